//! What an administrator reads and writes on a cluster.

use kos_tests::wait_for;

use super::cluster;

#[test]
fn settings_and_events_survive_a_failover() {
    let (machines, _switch) = cluster(3);
    let leader = machines.iter().position(super::Machine::leads).expect("a leader");
    let other = &machines[(leader + 1) % 3];
    let script = "printf 'hourly 24\\ndaily 14\\n' >/kos/sys/snapshots; echo 'weekly 8' >>/kos/sys/snapshots; \
                  echo collect >/kos/nodes/node-1/ctl";
    other.expect(&["bash", "-ec", script]);
    machines[leader].kos(&["down"]);
    wait_for("a new leader", || (0..3).any(|nth| nth != leader && machines[nth].leads()));
    wait_for("the earlier event", || other.run(&["cat", "/kos/sys/events"]).1.contains("Z ctl collect\n"));
    assert_eq!(other.expect(&["cat", "/kos/sys/snapshots"]), "hourly 24\ndaily 14\nweekly 8\n");
}
