//! Stripes stay readable through long outages and second faults.

use kos_tests::{Rng, binary, wait_for};

use crate::machines::{Machine, cluster};
use crate::place::LEN;

/// Starts a machine's node with a short rebuild delay.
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
