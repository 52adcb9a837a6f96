//! Tests of a node's lifecycle: `kos up`, `status`, `sync` and `down`, and cleanup after a crash.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use kos_tests::{Rng, binary, is_mounted, wait_for};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, getsid};
use serde_json::Value;

use crate::test_env::*;

#[test]
fn up_and_down_keep_the_data_and_may_be_repeated() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.assert_mounted();
    let pid = env.pid();
    let output = env.kos(&["up"], 0);
    assert!(output.contains("already up") && mentions_path(&output, &env.mount()), "{output}");
    assert_eq!((env.pid(), env.daemons().len()), (pid, 1), "it does nothing");
    env.assert_mounted();
    let data = Rng::new(1).bytes(LEN);
    env.write("file", &data);
    env.write("small", b"not synced");
    env.kos(&["down"], 0);
    env.assert_stopped();
    assert!(!is_mounted(&env.ram()), "memory is given back");
    let output = env.kos(&["down"], 3);
    assert!(output.contains("not running"), "{output}");
    env.kos(&["up"], 0);
    assert!(env.read("file") == data && env.read("small") == b"not synced");
    env.kos(&["down"], 0);
}

#[test]
fn agents_start_and_stop_with_the_node() {
    let env = TestEnv::new();
    let socket = env.state().join("kos.sock");
    let left = || {
        let names = fs::read_dir("/proc").expect("/proc").map(|entry| entry.expect("/proc").file_name());
        let pids = names.filter_map(|name| Pid::from_raw(name.to_str()?.parse().ok()?));
        pids.filter(|pid| cmdline(*pid).contains(&socket.as_os_str().as_encoded_bytes().to_vec())).count()
    };
    let up = || {
        env.kos(&["up", "--agents", "2"], 0);
        wait_for("the agents", || {
            let status = env.status(0);
            let workers = status["workers"].as_array().expect("workers");
            workers.len() == 2 && workers.iter().all(|worker| worker["state"] == "up")
        });
        assert_eq!(left(), 2);
    };
    up();
    env.kos(&["down"], 0);
    assert_eq!(left(), 0);
    up();
    // Kill both the daemon and the supervisor that would restart it. No daemon will serve the mount again, so
    // the job agents must exit.
    env.kill();
    wait_for("the agents' end", || left() == 0);
    env.kos(&["down"], 0);
}

#[test]
fn down_removes_mount_point_only_if_up_created_it() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
    assert!(!env.mount().exists(), "made by up");
    fs::create_dir(env.mount()).expect("mkdir");
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
    assert!(env.mount().exists(), "there before");
    fs::remove_dir(env.mount()).expect("rmdir");
    env.kos(&["up"], 0);
    env.kill();
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
    assert!(!env.mount().exists(), "made by up, and found again after a kill");
}

#[test]
fn down_flushes_what_programs_still_have_open() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let data = Rng::new(2).bytes(LEN);
    let (path, bytes) = (env.mem("open"), data.clone());
    let file = with_timeout("write", move || {
        let mut file = File::create(path)?;
        file.write_all(&bytes)?;
        Ok(file)
    });
    env.kos(&["down"], 0);
    env.assert_stopped();
    drop(file);
    env.kos(&["up"], 0);
    assert!(env.read("open") == data);
    env.kos(&["down"], 0);
}

#[test]
fn concurrent_up_and_down_take_effect_once() {
    let env = TestEnv::new();
    let at_once = |args: &[&str], codes: &[i32]| -> Vec<String> {
        thread::scope(|scope| {
            let all: Vec<_> = codes.iter().map(|code| scope.spawn(|| env.kos(args, *code))).collect();
            all.into_iter().map(|one| one.join().expect("kos")).collect()
        })
    };
    for dead in [false, true] {
        let output = at_once(&["up"], &[0; 6]);
        let started = output.iter().filter(|output| output.contains("kosfs is up")).count();
        let found = output.iter().filter(|output| output.contains("already up")).count();
        assert_eq!((started, found), (1, 5), "after a kill: {dead}: {output:?}");
        assert_eq!(env.daemons(), [env.pid().expect("running")]);
        env.assert_mounted();
        env.kill();
    }
    env.kos(&["up"], 0);
    let ended = thread::scope(|scope| {
        let down = || {
            let mut command = env.command();
            command.arg("down").arg("--state").arg(env.state());
            run(command).0
        };
        let all: Vec<_> = (0..4).map(|_| scope.spawn(down)).collect();
        let mut ended: Vec<_> = all.into_iter().map(|one| one.join().expect("down")).collect();
        ended.sort_unstable();
        ended
    });
    assert_eq!(ended, [Some(0), Some(3), Some(3), Some(3)], "one stops it, the others find it stopped");
    env.assert_stopped();
}

#[test]
fn concurrent_initial_ups_start_one_daemon() {
    for _ in 0..4 {
        let env = TestEnv::new();
        let output: Vec<String> = thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|_| scope.spawn(|| env.kos(&["up"], 0))).collect();
            all.into_iter().map(|one| one.join().expect("kos")).collect()
        });
        let started = output.iter().filter(|output| output.contains("kosfs is up")).count();
        assert_eq!((started, env.daemons().len()), (1, 1), "{output:?}");
        env.kos(&["down"], 0);
    }
}

#[test]
fn status_reports_all_stable_keys() {
    let env = TestEnv::new();
    let down = |status: &Value| {
        assert!(STABLE_STATUS_KEYS.iter().all(|key| status.get(key).is_some()), "{status}");
        assert_eq!((&status["health"], &status["nodes_up"]), (&"down".into(), &0.into()));
    };
    down(&env.status(3));
    let output = env.kos(&["status"], 3);
    assert!(output.contains("down") && output.contains("kos up"), "{output}");
    assert!(!env.state().exists(), "asking makes nothing");

    env.kos(&["up"], 0);
    let pid = Value::from(env.pid().expect("running").as_raw_nonzero().get());
    let dir = Value::from(env.mount().to_string_lossy());
    let source = Value::from(TestEnv::mounts(&env.mount())[0].1.clone());
    let status = env.status(0);
    assert!(STABLE_STATUS_KEYS.iter().all(|key| !status[key].is_null()), "{status}");
    assert_eq!((&status["health"], &status["nodes_up"]), (&"ok".into(), &1.into()));
    assert_eq!(
        (&status["under_replicated_stripes"], &status["under_spread_stripes"]),
        (&0.into(), &0.into())
    );
    let (mounts, nodes) =
        (status["mounts"].as_array().expect("list"), status["nodes"].as_array().expect("list"));
    assert_eq!((mounts.len(), nodes.len()), (1, 1), "{status}");
    assert_eq!((&mounts[0]["dir"], &mounts[0]["source"], &mounts[0]["pid"]), (&dir, &source, &pid));
    assert!(mounts[0]["state"].is_string(), "{status}");
    assert_eq!((&nodes[0]["state"], &nodes[0]["pid"]), (&"up".into(), &pid));
    assert!(nodes[0]["addr"].is_string(), "{status}");
    assert_eq!(status["mount_source"], source);
    assert_eq!((&status["leader"], &status["leader_pid"]), (&nodes[0]["id"], &pid));
    let output = env.kos(&["status"], 0);
    let first = output.lines().next().expect("a line");
    assert!(first.starts_with("health") && first.ends_with("ok"), "{output}");
    assert!(mentions_path(&output, &env.mount()) && output.contains(&pid.to_string()), "{output}");

    env.kos(&["down"], 0);
    down(&env.status(3));
}

#[test]
fn daemon_is_detached_from_its_caller() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let pid = env.pid().expect("running");
    assert_eq!(getsid(Some(pid)).expect("session"), pid, "a session of its own");
    let link = |name: &str| fs::read_link(format!("/proc/{}/{name}", pid.as_raw_nonzero())).expect("link");
    let log = env.state().join("log/fabricd.log");
    assert_eq!((link("fd/0"), link("fd/1"), link("fd/2")), ("/dev/null".into(), log.clone(), log));
    assert_eq!(link("cwd"), Path::new("/"), "it keeps no directory busy");
    let mode = fs::metadata(env.state()).expect("state").mode();
    assert_eq!(mode & 0o777, 0o700, "raw data is root's");
    env.kos(&["down"], 0);
}

#[test]
fn daemon_gets_data_dir_path_verbatim() {
    let env = TestEnv::new();
    fs::create_dir(env.root.path().join("real")).expect("mkdir");
    symlink("real", env.state()).expect("symlink");
    let absolute = env.state();
    for given in ["state", "./state", "real/../state", &absolute.to_string_lossy()] {
        env.kos_on(&[Path::new(given)], &["up", "--mount", "mnt"], 0);
        env.assert_mounted_from(given);
        let status = env.status(0);
        let pid = Pid::from_raw(i32::try_from(status["leader_pid"].as_i64().expect("pid")).expect("pid"));
        let words = cmdline(pid.expect("pid"));
        let state = words.windows(2).find(|pair| pair[0] == b"--state").map(|pair| pair[1].clone());
        assert_eq!(state.as_deref(), Some(given.as_bytes()));
        // Other paths to the same data directory must address the same node.
        for other in ["./state", "real"] {
            env.kos_on(&[Path::new(other)], &["status"], 0);
            env.kos_on(&[Path::new(other)], &["sync"], 0);
        }
        env.kos_on(&[Path::new("real")], &["down"], 0);
        env.assert_stopped();
    }
}

#[test]
fn sync_makes_durable_and_needs_a_node() {
    let env = TestEnv::new();
    let output = env.kos(&["sync"], 3);
    assert!(output.contains("not running"), "{output}");
    assert!(!env.state().exists(), "it makes nothing");
    env.kos(&["up"], 0);
    let data = Rng::new(3).bytes(LEN);
    let path = env.mem("open");
    let mut file = with_timeout("create", move || File::create(path));
    let bytes = data.clone();
    let file = with_timeout("write", move || {
        file.write_all(&bytes)?;
        Ok(file)
    });
    env.kos(&["sync"], 0);
    env.kill();
    drop(file);
    env.kos(&["sync"], 3);
    env.kos(&["up"], 0);
    assert!(env.read("open") == data, "synced, though it was still open");
    env.kos(&["down"], 0);
    env.kos(&["sync"], 3);
}

#[test]
fn unprivileged_users_can_run_status_and_sync() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    // Copy `kos` to a directory from which an unprivileged user can run it.
    let programs = tempfile::tempdir().expect("directory");
    fs::set_permissions(programs.path(), Permissions::from_mode(0o755)).expect("chmod");
    fs::set_permissions(env.root.path(), Permissions::from_mode(0o755)).expect("chmod");
    fs::copy(binary("kos"), programs.path().join("kos")).expect("copy");
    let kos = |args: &[&str], code: i32| {
        let mut command = Command::new(programs.path().join("kos"));
        command.uid(65534).gid(65534).current_dir("/").args(args).arg("--mount").arg(env.mount());
        expect(command, code)
    };
    // Ignore the free-space line, because concurrent tests use the same disk.
    let lines = |output: &str| {
        output.lines().filter(|line| !line.starts_with("space ")).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(lines(&kos(&["status"], 0)), lines(&env.kos(&["status"], 0)));
    assert!(kos(&["sync"], 0).contains("flushed and synced"));
    assert!(kos(&["down"], 1).contains("sudo"));
    let mount = env.mount();
    let at = |command: &str, dir: &Path, code| {
        env.kos_verbatim(&[command, "--mount", &dir.to_string_lossy()], code)
    };
    assert!(at("sync", &mount, 0).contains("flushed"));
    assert!(at("down", Path::new("/proc"), 3).contains("is not the mount point of a node"));
    assert_eq!(at("ps", &mount, 0), env.kos(&["ps"], 0), "jobs, by the state");
    at("down", &mount, 0);
    env.assert_stopped();
}

#[test]
fn destructive_commands_ask_for_confirmation() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write("file", b"kept");
    let job = "#!/bin/sh\nsleep 100\n";
    fs::write(env.mount().join("jobs/long"), job).expect("submit");
    wait_for("the job", || env.mount().join("jobs/running/1").is_symlink());
    let asked = |words: &str, answer: &str, code| {
        let typed = format!("'{}' {words} --state '{}'", binary("kos").display(), env.state().display());
        let mut terminal = Command::new("sh");
        let script = "(sleep 1; echo \"$2\"; sleep 1) | script --quiet --return --command \"$1\" /dev/null";
        terminal.args(["-c", script, "sh", &typed, answer]);
        expect(terminal, code)
    };
    // An upgrade needs no confirmation, because it loses nothing and the job keeps running.
    assert!(asked("upgrade", "n", 0).contains("upgraded"));
    let status = fs::read_to_string(env.mount().join("jobs/1/status")).expect("status");
    assert!(status.contains("state = \"running\"") && status.contains("attempt = 1\n"), "{status}");
    assert!(asked("down --wipe", "no", 1).contains("nothing was done"));
    assert_eq!(env.read("file"), b"kept");
    assert!(asked("down --wipe", "y", 0).contains("wiped"));
    assert!(entries(&env.state()).is_empty());
}

#[test]
fn up_cleans_up_after_a_kill() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let data = Rng::new(4).bytes(LEN);
    env.write_synced("file", &data);
    env.kill();
    let status = env.status(3);
    assert_eq!(status["mounts"][0]["state"], "stale", "{status}");
    let output = env.kos(&["status"], 3);
    assert!(output.contains("kos up") && mentions_path(&output, &env.mount()), "{output}");
    let output = env.kos(&["up"], 0);
    assert!(output.contains("cleaning up") && output.contains("unmounted the dead kosfs mount"), "{output}");
    env.assert_mounted();
    assert!(env.read("file") == data);

    env.kill();
    let output = env.kos(&["down"], 0);
    assert!(output.contains("cleaning up"), "{output}");
    env.assert_stopped();
    env.kos(&["down"], 3);
    let output = env.kos(&["up"], 0);
    assert!(!output.contains("clean"), "there is nothing to clean: {output}");
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}

#[test]
fn process_that_reused_daemon_pid_is_left_alone() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write_synced("file", b"data");
    env.kill();
    let mut other = Command::new("sleep").arg("300").spawn().expect("sleep");
    let run = env.state().join("run.json");
    let mut run_info: Value = serde_json::from_slice(&fs::read(&run).expect("run.json")).expect("json");
    run_info["pid"] = other.id().into();
    fs::write(&run, run_info.to_string()).expect("run.json");
    let codes = [(&["status"][..], 3), (&["sync"], 3), (&["down"], 0), (&["down"], 3), (&["up"], 0)];
    for (args, code) in codes {
        env.kos(args, code);
    }
    let ended = other.try_wait().expect("sleep");
    other.kill().and_then(|()| other.wait()).expect("sleep");
    assert!(ended.is_none(), "{ended:?}");
    assert_eq!(env.read("file"), b"data");
    env.kos(&["down"], 0);
}

#[test]
fn a_stale_mount_without_its_state_is_cleaned() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.kill();
    unmount(env.ram(), UnmountFlags::DETACH).expect("unmount");
    fs::remove_dir_all(env.state()).expect("remove");
    let output = env.kos(&["up"], 0);
    assert!(
        output.contains("unmounted the dead kosfs mount") && mentions_path(&output, &env.mount()),
        "{output}"
    );
    env.assert_mounted();
    env.write("file", b"new");
    env.kos(&["down"], 0);
    assert!(env.mount().exists(), "this up has not made it");
}

#[test]
fn manual_unmount_stops_node_cleanly() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let data = Rng::new(5).bytes(LEN);
    env.write("file", &data);
    wait_for("unmount", || unmount(env.mount(), UnmountFlags::empty()).is_ok());
    wait_for("the end", || env.processes().is_empty());
    env.kos(&["status"], 3);
    let output = env.kos(&["up"], 0);
    assert!(!output.contains("without a clean stop"), "{output}");
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}

#[test]
fn a_daemon_that_hangs_is_degraded() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.signal(Signal::STOP);
    // Wait until all threads have stopped, because a thread that is still running could answer the status
    // check.
    wait_for("the stop", || env.is_suspended());
    let status = env.status(4);
    assert_eq!((&status["health"], &status["mounts"][0]["state"]), (&"degraded".into(), &"hung".into()));
    let output = env.kos(&["status"], 4);
    assert!(output.contains("degraded") && mentions_path(&output, &env.mount()), "{output}");
    env.signal(Signal::CONT);
    wait_for("health", || env.health() == Some(0));
    env.write("file", b"resumed");
    env.kos(&["down"], 0);
    env.assert_stopped();
}

#[test]
fn up_without_options_uses_default_paths() {
    let env = TestEnv::new();
    // Use a private mount namespace, so that a real node on the host is not affected.
    let script = r#"
        set -eu
        awk '$5 == "/kos" { print $5 }' /proc/self/mountinfo | xargs -r -n 1 umount -l
        mount -t tmpfs none /var/lib
        "$1" up
        trap '"$1" down --wipe' EXIT
        "$1" status --json > status.json
        sed -n 's/^MemAvailable: *\([0-9]*\) kB/\1/p' /proc/meminfo > available
        pid=$(sed -n 's/.*"pid": *\([0-9]*\).*/\1/p' /var/lib/kosfs/run.json | head -n 1)
        tr '\0' '\n' < "/proc/$pid/cmdline" > cmdline
        echo written > /kos/mem/file
    "#;
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", script, "sh"]).arg(binary("kos")).current_dir(env.root.path());
    expect(command, 0);
    let read = |name: &str| fs::read_to_string(env.root.path().join(name)).expect("read");
    let status: Value = serde_json::from_str(&read("status.json")).expect("json");
    assert_eq!(status["mounts"][0]["dir"], "/kos");
    assert_eq!(status["mount_source"], "/var/lib/kosfs/kos.sock");
    let cmdline = read("cmdline");
    let words: Vec<&str> = cmdline.lines().collect();
    let after = |option: &str| words.windows(2).find(|pair| pair[0] == option).expect("option")[1];
    assert_eq!((after("--state"), after("--mount")), ("/var/lib/kosfs", "/kos"));
    let (given, available): (u64, u64) = (
        after("--tier-ram").parse().expect("bytes"),
        read("available").trim().parse::<u64>().expect("kB") * 1024,
    );
    // Allow a wide range, because other processes change the amount of available memory.
    assert!((available / 8..available / 2).contains(&given), "{given} of {available}");
}
