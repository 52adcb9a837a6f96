//! Tests of the supervisor, which keeps the mount alive while the daemon restarts: startup, upgrades, and
//! cleanup on exit.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::{binary, is_mounted, wait_for};
use rustix::fs::{major, minor};
use rustix::mount::MountFlags;
use rustix::process::{Pid, Signal, getsid};
use serde_json::Value;

use crate::test_env::*;

fn run(env: &TestEnv) -> Value {
    serde_json::from_slice(&fs::read(env.state().join("run.json")).expect("run.json")).expect("json")
}

fn raw(pid: Pid) -> Value {
    pid.as_raw_nonzero().get().into()
}

fn supervisor(env: &TestEnv) -> Pid {
    let all = env.supervisors();
    assert_eq!(all.len(), 1, "{all:?}");
    all[0]
}

#[test]
fn up_and_down_control_daemon_and_supervisor() {
    let env = TestEnv::new();
    assert!(env.status(3)["supervisor_pid"].is_null());
    env.kos(&["up"], 0);
    let (daemon, parent) = (env.pid().expect("running"), supervisor(&env));
    assert_eq!(env.daemons(), [daemon]);
    assert_eq!((&run(&env)["pid"], &run(&env)["supervisor"]), (&raw(daemon), &raw(parent)));
    assert_eq!(env.status(0)["supervisor_pid"], raw(parent));
    assert_eq!(getsid(Some(parent)).expect("session"), parent, "a session of its own");
    let output = env.kos(&["up"], 0);
    assert!(
        output.contains("already up") && output.contains(&format!("pid {},", daemon.as_raw_nonzero())),
        "{output}"
    );
    env.kos(&["down"], 0);
    env.assert_stopped();
    assert!(env.status(3)["supervisor_pid"].is_null());
}

#[test]
fn up_cleans_up_after_daemon_and_supervisor_are_killed() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write_synced("file", b"words");
    env.kill();
    let output = env.kos(&["up"], 0);
    assert!(output.contains("cleaning up") && output.contains("unmounted the dead kosfs mount"), "{output}");
    assert_eq!(env.read("file"), b"words");
    assert_eq!((env.daemons().len(), env.supervisors().len()), (1, 1));
    env.kos(&["down"], 0);
    env.assert_stopped();
}

/// Simulates killing a container in which kosfs runs. The FUSE connection must not outlive the processes.
#[test]
fn killing_last_processes_of_namespace_closes_fuse_connection() {
    let env = TestEnv::new();
    let mut command = Command::new("unshare");
    command.args(["-m", "--propagation", "private"]).arg(binary("kos")).args(["up", "--tier-ram", "64M"]);
    command.arg("--state").arg(env.state()).arg("--mount").arg(env.mount());
    expect(command, 0);
    let (daemon, parent) = (env.pid().expect("running"), supervisor(&env));
    let mount = env.mount().strip_prefix("/").expect("absolute").to_owned();
    let mount = PathBuf::from(format!("/proc/{}/root", daemon.as_raw_nonzero())).join(mount);
    let dev = fs::metadata(mount).expect("the mount").dev();
    let list = env.root.path().join("connections");
    fs::create_dir(&list).expect("directory");
    rustix::mount::mount("none", &list, "fusectl", MountFlags::empty(), None).expect("fusectl");
    let connection = list.join((major(dev) << 20 | minor(dev)).to_string());
    assert!(connection.exists());
    // Pause the supervisor before killing the daemon. The supervisor then cannot start a new daemon, and is
    // left as the last process in the namespace.
    assert!(env.send(parent, Signal::STOP) && env.send(daemon, Signal::KILL));
    let threads = format!("/proc/{}/task", daemon.as_raw_nonzero());
    wait_for("the end of all but the first", || fs::read_dir(&threads).map_or(0, Iterator::count) <= 1);
    assert!(env.send(parent, Signal::KILL));
    let began = Instant::now();
    while connection.exists() && began.elapsed() < FILE_DEADLINE {
        thread::sleep(Duration::from_millis(20));
    }
    let hangs = connection.exists();
    if hangs {
        // Abort the leaked connection, or every sync(2) on the host would hang on it.
        fs::write(connection.join("abort"), "1").expect("abort");
    }
    assert!(!hangs);
}

#[test]
fn daemon_survives_loss_of_supervisor() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let daemon = env.pid().expect("running");
    assert!(env.send(supervisor(&env), Signal::KILL));
    wait_for("the report", || run(&env)["supervisor"].is_null());
    let events = env.mount().join("sys/events");
    let events = with_timeout("events", move || fs::read_to_string(events));
    assert!(events.contains("supervisor the supervisor has exited"), "{events}");
    env.write("file", b"words");
    assert!(env.status(0)["supervisor_pid"].is_null());
    let output = env.kos(&["up"], 0);
    assert!(output.contains("already up"), "{output}");
    let output = env.kos(&["upgrade"], 1);
    assert!(output.contains("no supervisor") && output.contains("kos down; kos up"), "{output}");
    assert_eq!(env.pid(), Some(daemon));
    env.kos(&["down"], 0);
    env.assert_stopped();
    env.kos(&["up"], 0);
    assert_eq!(env.read("file"), b"words");
    env.kos(&["down"], 0);
}

#[test]
fn a_signal_to_the_supervisor_ends_both_cleanly() {
    for signal in [Signal::TERM, Signal::INT] {
        let env = TestEnv::new();
        env.kos(&["up"], 0);
        env.write("file", b"not synced");
        assert!(env.send(supervisor(&env), signal));
        wait_for("the end", || env.processes().is_empty());
        assert!(!is_mounted(&env.mount()) && !env.state().join("run.json").exists());
        let output = env.kos(&["up"], 0);
        assert!(!output.contains("without a clean stop"), "{output}");
        assert_eq!(env.read("file"), b"not synced");
        env.kos(&["down"], 0);
    }
}

#[test]
fn an_upgrade_needs_a_node() {
    let env = TestEnv::new();
    let output = env.kos(&["upgrade"], 3);
    assert!(output.contains("not running") && !env.state().exists(), "{output}");
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
    let output = env.kos(&["upgrade"], 3);
    assert!(output.contains("not running"), "{output}");
}

/// Creates a directory with a copy of `kos` and a custom `fabricd`, and returns the path of the `kos` copy.
/// The callback `program` must create the `fabricd` binary at the path that it is given.
fn install_kos_with(env: &TestEnv, name: &str, program: impl FnOnce(&Path)) -> PathBuf {
    let dir = env.root.path().join(name);
    fs::create_dir(&dir).expect("mkdir");
    kos_tests::copy_binary("kos", &dir.join("kos"));
    program(&dir.join("fabricd"));
    dir.join("kos")
}

fn upgrade(env: &TestEnv, kos: &Path, code: i32) -> String {
    let mut command = Command::new(kos);
    command.arg("upgrade").arg("--state").arg(env.state());
    expect(command, code)
}

#[test]
fn upgrade_preserves_open_files() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let (before, parent) = (env.pid().expect("running"), supervisor(&env));
    let path = env.mem("file");
    let mut file = fs::File::options().read(true).write(true).create_new(true).open(&path).expect("create");
    file.write_all(b"before").expect("write");
    let new = install_kos_with(&env, "new", |program| kos_tests::copy_binary("fabricd", program));
    for (round, kos) in [&new, &binary("kos"), &new].into_iter().enumerate() {
        let old = env.pid().expect("running");
        let output = upgrade(&env, kos, 0);
        let now = env.pid().expect("running");
        let line = format!("pid {} → pid {}", old.as_raw_nonzero(), now.as_raw_nonzero());
        assert!(now != old && output.contains(&line), "{output}");
        assert_eq!((env.daemons(), supervisor(&env)), (vec![now], parent));
        let executed = fs::read_link(format!("/proc/{}/exe", now.as_raw_nonzero())).expect("exe");
        assert_eq!(executed, kos.with_file_name("fabricd"));
        env.assert_mounted();
        file.write_all(format!(", {round}").as_bytes()).expect("write");
        assert_eq!(env.read("file"), format!("before{}", &", 0, 1, 2"[..3 * (round + 1)]).into_bytes());
    }
    assert_ne!(env.pid(), Some(before));
    drop(file);
    env.kos(&["down"], 0);
    env.assert_stopped();
}

#[test]
fn failed_upgrade_rolls_back() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let mut file = fs::File::create(env.mem("file")).expect("create");
    file.write_all(b"before").expect("write");
    let broken = install_kos_with(&env, "broken", |program| {
        let text = "#!/bin/bash\n[ \"$1\" = --version ] && echo fabricd 9.9.9 && exit 0\nexit 1\n";
        fs::write(program, text).expect("write");
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).expect("chmod");
    });
    for _ in 0..2 {
        let (old, parent) = (env.pid().expect("running"), supervisor(&env));
        let output = upgrade(&env, &broken, 1);
        let now = env.pid().expect("running");
        assert!(output.contains("the new version failed to start"), "{output}");
        assert!(output.contains("rolling back to the previous version"), "{output}");
        assert_ne!(now, old);
        assert_eq!((env.daemons(), supervisor(&env)), (vec![now], parent));
        assert!(!env.state().join("upgrade").exists());
        file.write_all(b" and after").expect("write");
    }
    assert_eq!(env.read("file"), b"before and after and after");
    assert_eq!(env.status(0)["health"], "ok");
    // After a rollback, a crash must restart the previous version, not the broken one.
    env.signal(Signal::KILL);
    file.write_all(b", always").expect("write");
    drop(file);
    assert_eq!(env.read("file"), b"before and after and after, always");
    wait_for("the next daemon", || env.pid().is_some());
    // A binary that cannot report its version is rejected without stopping the daemon.
    let silent = install_kos_with(&env, "silent", |program| kos_tests::copy_binary("mount-kosfs", program));
    let serving = env.pid();
    let output = upgrade(&env, &silent, 1);
    assert!(output.contains("did not report its version"), "{output}");
    assert_eq!(env.pid(), serving);
    env.kos(&["down"], 0);
    env.assert_stopped();
}

#[test]
fn fuser_backend_has_no_supervisor() {
    let env = TestEnv::new();
    env.kos(&["up", "--session", "fuser"], 0);
    assert!(env.supervisors().is_empty() && run(&env)["supervisor"].is_null());
    let output = env.kos(&["upgrade"], 1);
    assert!(output.contains("kos down; kos up"), "{output}");
    // SIGHUP requests an upgrade. The daemon must ignore it, because there is no supervisor to keep the mount
    // alive while the daemon is replaced.
    env.signal(Signal::HUP);
    let log = env.state().join("log/fabricd.log");
    wait_for("the refusal", || fs::read_to_string(&log).expect("log").contains("ignoring SIGHUP"));
    env.assert_mounted();
    env.kos(&["down"], 0);
    env.assert_stopped();
}

/// Starts a fake supervisor process. To `kos`, it looks like a real supervisor whose daemon has just crashed.
fn spawn_fake_supervisor(env: &TestEnv) -> Child {
    // The script creates the `READY` file once it has installed its SIGTERM handler. Wait for that file,
    // because an earlier SIGTERM would kill the script instead of letting it exit cleanly.
    let script = "trap 'exit 0' TERM; : > \"$READY\"; while :; do sleep 0.02; done";
    let ready = env.root.path().join("supervisor-is-ready");
    drop(fs::remove_file(&ready));
    let mut command = Command::new("bash");
    command.arg0("fabricd").args(["-c", script, "fabricd", "--supervise", "--state"]).arg(env.state());
    let child = command.env("READY", &ready).stdin(Stdio::null()).spawn().expect("bash");
    wait_for("the supervisor", || ready.exists() && !env.supervisors().is_empty());
    let mut run_info = run(env);
    run_info["supervisor"] = child.id().into();
    fs::write(env.state().join("run.json"), run_info.to_string()).expect("run.json");
    child
}

#[test]
fn between_two_daemons_up_waits_and_down_ends_the_supervisor() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write_synced("file", b"words");
    env.kill();
    let mut parent = spawn_fake_supervisor(&env);
    let status = env.status(4);
    assert_eq!((&status["health"], &status["supervisor_pid"]), (&"degraded".into(), &parent.id().into()));
    let output = env.kos(&["upgrade"], 1);
    assert!(output.contains("starting or stopping"), "{output}");

    let output = thread::scope(|scope| {
        let up = scope.spawn(|| env.kos(&["up"], 0));
        thread::sleep(Duration::from_millis(500));
        assert!(!up.is_finished() && is_mounted(&env.mount()), "what a supervisor keeps is not cleaned away");
        parent.kill().and_then(|()| parent.wait()).expect("bash");
        up.join().expect("up")
    });
    assert!(output.contains("unmounted the dead kosfs mount") && output.contains("kosfs is up"), "{output}");
    assert_eq!(env.read("file"), b"words");

    env.kill();
    let mut parent = spawn_fake_supervisor(&env);
    let reaped = thread::spawn(move || parent.wait().expect("bash").code());
    let output = env.kos(&["down"], 1);
    assert!(output.contains("without confirming that all data was flushed"), "{output}");
    assert_eq!(reaped.join().expect("bash"), Some(0), "asked to, and not killed");
    env.assert_stopped();
}
