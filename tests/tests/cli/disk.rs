//! Tests of `kos disk`: adding and draining disks under load, and remembering them across restarts.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use kos_tests::{Rng, is_mounted, wait_for};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::Value;

use crate::extremes::{sh, started};
use crate::test_env::{LEN, TestEnv, cmdline, entries, mentions_path, shard_bytes};

/// Mounts a tmpfs to act as a new disk. Returns the path to use for a data directory on that disk, without
/// creating the directory.
fn mount_disk(env: &TestEnv, name: &str, options: &std::ffi::CStr) -> PathBuf {
    let at = env.root.path().join(name);
    fs::create_dir(&at).expect("mkdir");
    mount("tmpfs", &at, "tmpfs", MountFlags::empty(), Some(options)).expect("tmpfs");
    at.join("kosfs")
}

/// Runs `kos disk` with the given arguments and `dir`, and asserts its exit code.
fn kos_disk(env: &TestEnv, words: &[&str], dir: &Path, code: i32) -> String {
    let dir = dir.to_str().expect("a path");
    env.kos_on(&[&env.data_dirs[0]], &[&["disk"], words, &[dir]].concat(), code)
}

fn disk_state(env: &TestEnv, dir: &Path) -> Option<String> {
    let output = env.kos_on(&[&env.data_dirs[0]], &["disk", "--json"], 0);
    let output: Value = serde_json::from_str(&output).expect("json");
    let disk = output["disks"].as_array()?.iter().find(|disk| disk["dir"] == *dir.to_string_lossy())?.clone();
    disk["state"].as_str().map(str::to_owned)
}

/// Starts a thread that repeatedly writes, syncs and verifies a file. Returns a flag that stops the thread,
/// and the thread's handle. Joining the thread gives the number of completed rounds.
fn start_workload(env: &TestEnv) -> (Arc<AtomicBool>, JoinHandle<u32>) {
    let (stop, path) = (Arc::new(AtomicBool::new(false)), env.mem("busy"));
    let stopped = Arc::clone(&stop);
    let run = move || {
        let (mut rng, mut rounds) = (Rng::new(50), 0);
        while !stopped.load(Ordering::SeqCst) {
            let data = rng.bytes(1 << 20);
            let mut file = File::create(&path).expect("create");
            file.write_all(&data).and_then(|()| file.sync_all()).expect("write");
            assert!(fs::read(&path).expect("read") == data);
            rounds += 1;
        }
        rounds
    };
    (stop, thread::spawn(run))
}

#[test]
fn disk_is_added_and_drained_under_load() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let (data, pid) = (Rng::new(51).bytes(LEN), env.pid());
    env.write_synced("file", &data);
    let new = mount_disk(&env, "new", c"size=512m");
    let (stop, program) = start_workload(&env);
    let output = kos_disk(&env, &["add"], &new, 0);
    assert!(mentions_path(&output, &new), "{output}");
    wait_for("an even spread", || env.health() == Some(0));
    assert!(shard_bytes(&new) > 4 << 20, "half of what is there");
    wait_for("a metadata mirror", || new.join("meta/CURRENT").exists());
    assert_eq!(disk_state(&env, &new).as_deref(), Some("up"));
    assert!(kos_disk(&env, &["add"], &new, 0).contains("already"));

    let output = kos_disk(&env, &["drain"], &new, 0);
    assert!(output.contains("to the other disks"), "{output}");
    wait_for("its end", || disk_state(&env, &new).as_deref() == Some("gone"));
    assert!(env.kos_on(&[&env.data_dirs[0]], &["disk"], 0).contains("can be removed"));
    assert!(entries(&new).is_empty(), "{:?}", entries(&new));
    // Retry the unmount, because the disk can be busy for a moment.
    let at = new.parent().expect("a mount").to_owned();
    wait_for("nothing that is open there", || unmount(&at, UnmountFlags::empty()).is_ok());
    stop.store(true, Ordering::SeqCst);
    assert!(program.join().expect("no error") > 0);
    assert_eq!(env.pid(), pid, "the same daemon");
    assert!(env.read("file") == data);
    wait_for("health", || env.health() == Some(0));
    env.kos(&["down"], 0);
    // An outdated start script may still name the drained disk. The node must start without using it.
    let output = env.kos_on(&[&env.data_dirs[0], &new], &["up"], 0);
    assert!(mentions_path(&output, &new) && output.contains("was drained"), "{output}");
    assert!(env.read("file") == data && !new.exists());
    env.kos(&["down"], 0);
}

#[test]
fn every_data_dir_remembers_the_others() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let three = env.root.path().join("three");
    env.kos(&["up"], 0);
    let data = Rng::new(52).bytes(LEN);
    env.write_synced("file", &data);
    let output = kos_disk(&env, &["add"], &three, 0);
    assert!(output.contains("on the same disk"), "{output}");
    env.write_synced("later", &data);
    // Kill the daemon so that its supervisor process restarts it. The supervisor's command line names only
    // two data directories, but the new daemon must also find the third.
    env.signal(rustix::process::Signal::KILL);
    wait_for("the next daemon", || env.health() == Some(0));
    assert!(env.read("later") == data && disk_state(&env, &three).as_deref() == Some("up"));
    env.kos(&["down"], 0);
    env.kos_on(&[&env.data_dirs[0]], &["up"], 0);
    let words = cmdline(env.pid().expect("running"));
    assert_eq!(words.iter().filter(|word| **word == b"--state").count(), 3);
    wait_for("copies", || [&env.data_dirs[1], &three].iter().all(|dir| dir.join("meta/CURRENT").exists()));
    wait_for("health", || env.health() == Some(0));
    env.kos(&["down"], 0);

    fs::rename(&env.data_dirs[0], env.root.path().join("lost")).expect("rename");
    env.kos_on(&[&env.data_dirs[0], &env.data_dirs[1]], &["up"], 0);
    assert!(env.read("file") == data && env.read("later") == data);
    assert!(disk_state(&env, &three).is_some(), "the second one remembered it");
    env.kos(&["down"], 0);
}

#[test]
fn failed_disk_can_be_replaced() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    env.kos(&["up"], 0);
    let data = Rng::new(53).bytes(LEN);
    env.write_synced("file", &data);
    env.kos(&["down"], 0);
    fs::remove_dir_all(&env.data_dirs[1]).expect("remove");
    env.kos_on(&[&env.data_dirs[0]], &["up"], 0);
    assert_eq!(disk_state(&env, &env.data_dirs[1]).as_deref(), Some("failed"));
    // Jobs must run although a data directory is missing.
    fs::write(env.mount().join("jobs/job"), "#!/bin/sh\ntrue\n").expect("a job");
    env.kos_verbatim(&["wait", "--mount", &env.mount().to_string_lossy(), "1"], 0);
    let four = env.root.path().join("four");
    kos_disk(&env, &["add"], &four, 0);
    kos_disk(&env, &["drain"], &env.data_dirs[1], 0);
    // A drained directory is listed only while it exists.
    wait_for("its end", || disk_state(&env, &env.data_dirs[1]).is_none());
    wait_for("health", || env.health() == Some(0));
    env.kos(&["down"], 0);
    // With redundancy restored, the data must survive the loss of another of the three disks.
    fs::remove_dir_all(&env.data_dirs[2]).expect("remove");
    env.kos_on(&[&env.data_dirs[0]], &["up"], 0);
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}

#[test]
fn invalid_disk_is_refused_with_its_path() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let [one, two, other] = ["one", "two", "other"].map(|name| env.root.path().join(name));
    let refused = |words: &[&str], dir: &Path, why: &str| {
        let output = kos_disk(&env, words, dir, 1);
        assert!(mentions_path(&output, dir) && output.contains(why), "{output}");
    };
    kos_disk(&env, &["add"], &other, 3);
    env.kos(&["up"], 0);
    assert!(env.kos_on(&[&one], &["disk"], 0).lines().count() == 3);
    env.kos_on(&[&one], &["disk", "add"], 2);
    fs::create_dir(&other).and_then(|()| fs::write(other.join("x"), "")).expect("somebody's file");
    refused(&["add"], &other, "is not empty");
    refused(&["add"], &one.join("below"), "one contains the other");
    refused(&["add"], &env.mem("below"), "one contains the other");
    refused(&["drain"], &other, "is not a data directory of this node");
    env.kos(&["down"], 0);
    kos_disk(&env, &["drain"], &two, 3);
    assert!(env.kos_on(&[&one], &["disk"], 3).contains("down"));
    let output = env.kos_on(&[&one, &other], &["up"], 1);
    assert!(output.contains("kos disk add"), "{output}");
    assert!(!is_mounted(&env.mount()));
}

/// smartd itself does not run here. The test sets the variables that smartd passes to its hook.
#[test]
fn smartd_hook_drains_only_the_failing_disk() {
    let env = started();
    let script = "cd $OUTSIDE; mkdir old; mkfs.ext4 -q image 1G > /dev/null; mount -o loop image old; findmnt -no SOURCE $PWD/old";
    let (device, dir) = (sh(&env, script, 0), env.root.path().join("old/kosfs"));
    kos_disk(&env, &["add"], &dir, 0);
    let data = Rng::new(89).bytes(LEN);
    env.write_synced("file", &data);
    let hook = format!("env -u KOS_MOUNT kos disk --smartd --state {}", env.state().display());
    let warn = |device: &str, kind: &str, code| {
        let variables =
            format!("SMARTD_DEVICE={} SMARTD_FAILTYPE={kind} SMARTD_MESSAGE=$'worn\\nout'", device.trim());
        sh(&env, &format!("{variables} {hook}"), code)
    };
    assert!(sh(&env, &hook, 1).contains("SMARTD_DEVICE"));
    assert!(warn("$OUTSIDE/image", "Health", 1).contains("not a device"));
    assert!(warn("/dev/null", "Health", 0).contains("no data directory"));
    assert!(warn(&device, "EmailTest", 0).contains("does not drain"));
    assert_eq!(disk_state(&env, &dir).as_deref(), Some("up"));

    warn(&device, "Health", 0);
    wait_for("the drain", || disk_state(&env, &dir).as_deref() == Some("gone"));
    sh(
        &env,
        "grep 'disk-warning.*Health: draining.*worn.*out' <(timeout 2 cat ../sys/events); umount -l $OUTSIDE/old",
        0,
    );
    assert!(env.read("file") == data);
}

#[test]
fn every_start_closes_the_data_directories_to_other_users() {
    let env = TestEnv::with_data_dirs(&["first", "second"]);
    let is_closed = |dir: &PathBuf| fs::metadata(dir).expect("stat").permissions().mode() & 0o777 == 0o700;
    for _ in 0..2 {
        for dir in &env.data_dirs {
            fs::create_dir_all(dir)
                .and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o755)))
                .expect("chmod");
        }
        env.kos(&["up"], 0);
        wait_for("closed directories", || env.data_dirs.iter().all(is_closed));
        env.kos(&["down"], 0);
    }
}
