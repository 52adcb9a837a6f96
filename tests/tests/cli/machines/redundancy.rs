//! Tests that file data stays readable when a machine is down for a long time, even if a second fault occurs.

use kos_tests::{Rng, binary, wait_for};

use super::{Machine, cluster};
use crate::test_env::LEN;

/// Starts a machine's node, and shortens the time that it waits before rebuilding the shards of an
/// unreachable node.
fn start(machine: &Machine) {
    let kos = binary("kos");
    let kos = kos.to_str().expect("a path");
    machine.expect(&["env", "KOS_TEST_REBUILD_DELAY=8", kos, "up", "--tier-ram", "64M"]);
}

fn wait_until_healthy(machine: &Machine) {
    wait_for("full redundancy", || {
        let status = machine.status();
        status["health"] == "ok" && status["leader_may_fail"] == true
    });
}

fn code(machine: &Machine) -> String {
    machine.expect(&["getfattr", "--absolute-names", "--only-values", "-n", "user.kos.ec", "/kos/mem"])
}

#[test]
fn files_survive_a_long_outage_followed_by_the_loss_of_another_machine() {
    let (machines, _switch) = cluster(3);
    for machine in &machines {
        wait_until_healthy(machine);
        machine.kos(&["down"]);
        start(machine);
    }
    let [first, second, third] = &machines[..] else { panic!("three machines") };
    wait_until_healthy(second);
    wait_for("the usual code", || code(second) == "4+2");
    let data = Rng::new(21).bytes(LEN);
    first.write("old", &data);

    third.reboot();
    wait_for("the reduced code", || code(second) == "2+2");
    wait_for("the count", || second.status()["under_replicated_stripes"].as_u64() > Some(0));
    first.write("new", &data[5..]);
    wait_for("the end of the delay", || {
        second.expect(&["cat", "/kos/sys/events"]).contains("is still unreachable")
    });

    first.reboot();
    start(third);
    assert!(second.read("old") == data, "written before the outage");
    assert!(second.read("new") == data[5..], "written during the outage");
}

fn has_event(machine: &Machine, text: &str) -> bool {
    machine.run(&["grep", "-qF", text, "/kos/sys/events"]).0 == Some(0)
}

#[test]
fn a_cut_off_leader_frees_nothing_on_a_recovered_machine() {
    let (machines, switch) = cluster(2);
    let [old, recovered] = &machines[..] else { panic!("two machines") };
    wait_for("two replicas", || recovered.replicas_in_sync() == 2 && recovered.status()["health"] == "ok");
    switch.expect(&["ip", "link", "set", "port1", "down"]);
    recovered.shut_down();
    recovered.kos(&["recover"]);
    recovered.kos(&["up", "--tier-ram", "64M"]);
    let data = Rng::new(22).bytes(LEN);
    recovered.write("new", &data);

    // Reconnect the old leader without letting it learn that `kos recover` was run on another machine. To do
    // so, block that machine's outgoing connections to the old leader. The old leader then makes the first
    // contact, still unaware of the recovery.
    let rule = |verb| recovered.expect(&["ip", "rule", verb, "to", "10.77.0.1", "dport", "7660", "prohibit"]);
    rule("add");
    switch.expect(&["ip", "link", "set", "port1", "up"]);
    wait_for("the old leader's comparison", || {
        let ends = ["-e", "refusing to remove shards", "-e", "freed [1-9]"];
        let logs = ["/var/lib/kosfs/log", "/var/lib/kosfs/first/log"];
        old.run(&[&["grep", "-rq"], &ends[..], &logs].concat()).0 == Some(0)
    });
    rule("del");
    // Restart to empty the caches, so that the read below has to use the stored shards.
    recovered.kos(&["down"]);
    recovered.kos(&["up", "--tier-ram", "64M"]);
    assert!(recovered.read("new") == data);
}

#[test]
#[ignore = "long: part of make soak"]
fn soak_a_returning_machine_has_its_surplus_shards_adopted() {
    let (machines, _switch) = cluster(5);
    for machine in &machines {
        wait_until_healthy(machine);
        machine.kos(&["down"]);
        start(machine);
    }
    wait_until_healthy(&machines[0]);
    let data = Rng::new(23).bytes(3 * LEN);
    machines[0].write("file", &data);
    let mut followers = machines.iter().rev().filter(|machine| !machine.is_leader());
    let returning = followers.next().expect("a follower");
    let reader = machines.iter().find(|machine| machine.is_leader()).expect("a leader");
    let stored_kib = |machine: &Machine| -> u64 {
        let usage = machine.expect(&["du", "-sk", "/var/lib/kosfs/shards"]);
        usage.split_whitespace().next().and_then(|size| size.parse().ok()).expect("a size")
    };
    let followers: Vec<_> = followers.map(|machine| (machine, stored_kib(machine))).collect();

    returning.reboot();
    wait_for("the rebuild", || {
        has_event(reader, "is still unreachable") && reader.status()["under_replicated_stripes"] == 0
    });
    // A surplus shard is needed only if its rebuilt copy is lost, so lose a machine that has received such copies.
    let grown =
        followers.into_iter().max_by_key(|&(machine, before)| stored_kib(machine).saturating_sub(before));
    let (lost, _) = grown.expect("a follower");
    lost.reboot();
    start(returning);
    wait_for("the adoption", || has_event(reader, "surplus shards were needed"));
    assert!(reader.read("file") == data);
}
