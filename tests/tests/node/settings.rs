//! Tests that settings files support appends and partial writes, and that a write with an invalid line
//! changes nothing.

use std::fs;
use std::process::Command;

use kos_tests::{Daemon, wait_for};

#[test]
fn settings_are_appended_to_and_written_in_pieces() {
    let mut daemon = Daemon::start();
    let mount = daemon.mount();
    let bash = |script: &str| {
        Command::new("bash").args(["-ec", script]).current_dir(&mount).status().expect("bash").success()
    };
    let read = |name: &str| fs::read_to_string(mount.join(name)).expect("reads");
    assert!(bash("printf 'hourly 24\\ndaily 14\\n' >sys/snapshots; echo 'weekly 8' >>sys/snapshots"));
    assert!(!bash("printf 'hourly 1\\nyearly 2\\n' >sys/snapshots"));
    assert_eq!(read("sys/snapshots"), "hourly 24\ndaily 14\nweekly 8\n");
    assert!(bash("printf 3 | dd of=sys/snapshots bs=1 seek=7 conv=notrunc; truncate -s 19 sys/snapshots"));
    assert_eq!(read("sys/snapshots"), "hourly 34\ndaily 14\n");

    assert!(bash(
        "echo 'policy = \"fair\"' >sched/policy; echo 'placement = \"pack\"' | tee -a sched/policy"
    ));
    let policy = read("sched/policy");
    assert!(policy.contains("\"fair\"") && policy.contains("\"pack\""), "{policy}");

    assert!(bash(
        "echo 'busy_percent = 25' >sys/repair; printf 'rate_max = \"1G\"\\n' | dd of=sys/repair bs=1 oflag=append conv=notrunc"
    ));
    assert!(!bash("echo 'busy_percent = 0' >sys/repair"));
    let repair = read("sys/repair");
    assert!(repair.contains("busy_percent = 25\nrate_max = \"1024M\"\nscrub_rate = \"48M\"\n"), "{repair}");

    let presets = read("sched/quotas");
    assert!(bash("printf '[users.7]\\ncpus = 1\\n' | dd of=sched/quotas bs=1 oflag=append conv=notrunc"));
    assert_eq!(read("sched/quotas"), presets + "[users.7]\ncpus = 1\n");
    assert!(bash(": >sched/quotas"));
    wait_for("the truncation", || read("sched/quotas").is_empty());
    daemon.stop();
}
