//! Tests that stopped clusters of older releases open. A cluster that did not use Raft must switch to it.
//!
//! The tests start from archived data directories of three machines:
//! - `formatN`: a cluster with on-disk format N, and a listing of its files.
//! - `versionN`: a Raft cluster at cluster version N with a file named `before`. Machine 3 was stopped first.
//! - `legacy-crashed`: all three machines ran release 0.1.0. A file named `before` was synced, and then the
//!   machines were killed.
//! - `legacy-failover`: the same, except that machine 1 was killed first. Machine 2 took over, and a file
//!   named `after` was synced as well.

use std::fs;
use std::thread;

use kos_tests::{repository, wait_for};

use super::{Machine, lan};

const UP: [&str; 3] = ["up", "--tier-ram", "64M"];

/// Boots three machines and unpacks the data directories of the archived cluster `name` on them, without
/// starting kosfs. Returns the machines and their network switch.
fn restore(name: &str) -> ([Machine; 3], Machine) {
    let machines = [(); 3].map(|()| Machine::boot());
    let switch = lan(&machines);
    for (number, machine) in (1..).zip(&machines) {
        let archive = repository().join(format!("tests/states/machines/{name}-{number}.tar.gz"));
        let unpack = "mkdir -p /var/lib/kosfs && exec tar --xattrs -C /var/lib/kosfs -xzf $1";
        machine.expect(&["sh", "-c", unpack, "sh", &archive.display().to_string()]);
    }
    (machines, switch)
}

fn start_together(machines: &[Machine]) {
    thread::scope(|scope| machines.iter().for_each(|machine| drop(scope.spawn(|| machine.kos(&UP)))));
}

/// Asserts that a file from an archived cluster has its original contents, which are the file's name repeated
/// on every line.
fn assert_intact(machine: &Machine, name: &str) {
    let expected: Vec<u8> = format!("{name}\n").bytes().cycle().take(700_000).collect();
    assert!(machine.read(name) == expected, "{name} has changed");
}

fn await_three_replicas(machines: &[Machine]) {
    wait_for("three replicas", || machines.iter().all(|machine| machine.replicas_in_sync() == 3));
}

/// Starts a stored cluster, and compares its files with the stored listing before and after its first machine stops.
fn open_and_compare(name: &str) {
    let (machines, _switch) = restore(name);
    let states = repository().join("tests/states");
    let expected = fs::read_to_string(states.join(format!("machines/{name}.expected"))).expect("the listing");
    let list = |machine: &Machine| {
        machine.expect(&["python3", &states.join("look.py").display().to_string(), "/kos"])
    };
    start_together(&machines);
    await_three_replicas(&machines);
    machines.iter().for_each(|machine| assert_eq!(list(machine), expected));

    let [first, second, third] = &machines;
    assert!(third.kos(&["upgrade", "--finish"]).contains("no upgrade to finish"));
    first.kos(&["down"]);
    assert_eq!(list(second), expected);
}

#[test]
fn pre_release_cluster_migrates_and_survives_its_leader() {
    open_and_compare("format6-1500aec");
}

#[test]
fn stopped_cluster_of_0_3_0_opens() {
    open_and_compare("format7-62dfd75e");
}

#[test]
fn stopped_cluster_of_0_4_0_opens() {
    open_and_compare("format7-8c36edeb");
}

/// Starts two machines of a stored Raft cluster, and then the one that had stopped first.
fn open_with_a_late_machine(name: &str) {
    let (machines, _switch) = restore(name);
    start_together(&machines[..2]);
    assert_intact(&machines[1], "before");
    assert!(machines[1].status()["upgrade"].is_null(), "a majority raises the version to the minimum");
    machines[2].kos(&UP);
    await_three_replicas(&machines);
    assert!(machines[2].kos(&["upgrade", "--finish"]).contains("no upgrade to finish"));
    wait_for("full redundancy", || machines[2].status()["health"] == "ok");
    machines[2].kos(&["check", "--deep"]);
    machines[0].kos(&["down"]);
    assert_intact(&machines[2], "before");
}

#[test]
fn stopped_cluster_of_0_1_0_opens() {
    open_with_a_late_machine("version1-be8417ba");
}

#[test]
fn stopped_cluster_of_0_2_0_opens_at_version_1() {
    open_with_a_late_machine("version1-4a0ff05c");
}

#[test]
fn stopped_cluster_of_0_2_0_opens_at_version_2() {
    open_with_a_late_machine("version2-4a0ff05c");
}

#[test]
fn crashed_legacy_cluster_migrates_with_two_of_three_machines() {
    let (machines, _switch) = restore("legacy-crashed-be8417ba");
    start_together(&machines[..2]);
    assert_intact(&machines[1], "before");
    machines[2].kos(&UP);
    await_three_replicas(&machines);
    assert_intact(&machines[2], "before");
}

#[test]
fn legacy_leader_that_was_replaced_while_off_never_leads() {
    let (machines, _switch) = restore("legacy-failover-be8417ba");
    let (code, output) = machines[0].try_kos(&UP);
    assert!(code == Some(1) && output.contains("no answer from node-2, node-3"), "{output}");
    start_together(&machines[1..]);
    assert!(machines[0].kos(&UP).contains("joins it as node 4"));
    assert!(machines[0].root().join("var/lib/kosfs/before-node-4/meta").exists());
    await_three_replicas(&machines);
    wait_for("full redundancy", || machines[0].status()["health"] == "ok");
    machines[1].kos(&["down"]);
    for name in ["before", "after"] {
        assert_intact(&machines[0], name);
    }
}

#[test]
fn legacy_follower_migrates_with_kos_recover() {
    let (machines, _switch) = restore("legacy-crashed-be8417ba");
    machines[1].kos(&["recover"]);
    start_together(&machines[1..]);
    assert_intact(&machines[2], "before");
}
