//! Tests of cluster administration: settings, the event log, and warnings from `kos status` and `kos down`.

use kos_tests::wait_for;
use rustix::process::{Signal, kill_process};

use super::cluster;

#[test]
fn settings_and_events_survive_a_failover() {
    let (machines, _switch) = cluster(3);
    let leader = machines.iter().position(super::Machine::is_leader).expect("a leader");
    let other = &machines[(leader + 1) % 3];
    let script = "printf 'hourly 24\\ndaily 14\\n' >/kos/sys/snapshots; echo 'weekly 8' >>/kos/sys/snapshots; \
                  echo collect >/kos/nodes/node-1/ctl";
    other.expect(&["bash", "-ec", script]);
    machines[leader].kos(&["down"]);
    wait_for("a new leader", || (0..3).any(|nth| nth != leader && machines[nth].is_leader()));
    wait_for("the earlier event", || other.run(&["cat", "/kos/sys/events"]).1.contains("Z ctl collect\n"));
    assert_eq!(other.expect(&["cat", "/kos/sys/snapshots"]), "hourly 24\ndaily 14\nweekly 8\n");
}

#[test]
fn status_reports_a_hung_mount_and_down_warns_of_a_second_loss() {
    let (machines, _switch) = cluster(3);
    wait_for("a healthy cluster", || machines.iter().all(|machine| machine.status()["health"] == "ok"));
    machines[0].write("file", &vec![7; 3 << 20]);
    let hung = &machines[2];
    let mounts = hung.processes_with_option(&["mount.kosfs"]);
    let signal = |signal| mounts.iter().for_each(|pid| kill_process(*pid, signal).expect("a signal"));
    signal(Signal::STOP);
    let own = hung.status();
    assert!(own["health"] != "ok" && own["mounts"][0]["state"] == "hung", "{own}");
    wait_for("the leader's report", || machines[0].status()["silent_mounts"][0]["state"] == "silent");
    signal(Signal::CONT);
    wait_for("a healthy cluster", || machines.iter().all(|machine| machine.status()["health"] == "ok"));

    assert!(!hung.kos(&["down"]).contains("warning"), "one of three machines may stop");
    wait_for("the loss to be counted", || machines[0].status()["nodes_up"] == 2);
    let output = machines[1].kos(&["down"]);
    assert!(output.contains("warning: some files may be unreadable"), "{output}");
}

#[test]
fn down_stops_a_mount_that_a_container_also_has() {
    let (machines, _switch) = cluster(2);
    let machine = &machines[1];
    let container =
        "unshare --mount --propagation unchanged sh -c 'touch /tmp/ready; exec sleep 999' >/dev/null 2>&1 &";
    machine.expect(&["sh", "-c", container]);
    wait_for("the container", || machine.root().join("tmp/ready").exists());
    machine.kos(&["down"]);
    assert_eq!(machine.processes_with_option(&["--serve"]), []);
}
