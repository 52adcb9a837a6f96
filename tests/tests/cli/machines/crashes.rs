//! Tests that a request or a job that crashes a daemon costs seconds, and does not stop the service.

use std::fs;

use kos_tests::{copy_binary, faulty_daemon, wait_for};
use serde_json::Value;

use super::{Machine, cluster};

/// Starts a daemon that overflows its stack on the names `crash-in-command`, `crash-in-lookup` and `crash-in-job`.
fn start_with_failpoints(machine: &Machine) {
    start_with_faults(machine, "poison");
}

fn start_with_faults(machine: &Machine, faults: &str) {
    let dir = machine.root().join("opt");
    ["kos", "mount-kosfs"].iter().for_each(|name| copy_binary(name, &dir.join(name)));
    fs::copy(faulty_daemon(), dir.join("fabricd")).expect("a copy");
    machine.shell(&format!("ulimit -c 0; KOS_FAULTS={faults} /opt/kos up --tier-ram 64M"));
}

fn survives_each_crash(machine: &Machine) {
    let await_health = || wait_for("health", || machine.run(&["cat", "/kos/sys/health"]).1 == "ok\n");
    let as_user = ["setpriv", "--reuid=4321", "--regid=4321", "--clear-groups"];
    machine.shell("mkdir -m 777 /kos/mem/open; echo kept >/kos/mem/file");
    for command in [["stat", "/kos/mem/crash-in-lookup"], ["mkdir", "/kos/mem/open/crash-in-command"]] {
        await_health();
        let (_, output) = machine.run(&[&as_user[..], &command].concat());
        assert!(output.contains("Input/output error"), "{command:?}: {output}");
    }
    machine.shell("grep ' crash .*user 4321' /kos/sys/events");
    await_health();
    machine.submit_job("crash-in-job", "--cpus=1", "true");
    wait_for("the job's failure", || machine.run(&["cat", "/kos/jobs/1/status"]).1.contains("failed"));
    await_health();
    machine.submit_job("harmless", "--cpus=1", "true");
    machine.kos(&["wait", "2"]);
    assert_eq!(machine.read("file"), b"kept\n");
    let events = machine.shell("grep ' crash ' /kos/sys/events");
    assert!(events.contains("job 1"), "{events}");
}

#[test]
fn mount_of_a_machine_that_reboots_before_its_fence_is_not_awaited() {
    let (machines, _switch) = cluster(3);
    machines[2].write("file", b"data");
    machines[2].shell("ip link set eth0 down");
    machines[2].reboot();
    machines[2].shell("ip link set eth0 up");
    machines[2].kos(&["up", "--tier-ram", "64M"]);
    wait_for("the old mount's end", || {
        let status: Value = serde_json::from_str(&machines[0].shell("cat /kos/sys/status")).expect("JSON");
        status["mounts"].as_array().map(Vec::len) == Some(3) && status["silent_mounts"].is_null()
    });
}

#[test]
fn health_reports_a_panic_on_a_follower() {
    let (machines, _switch) = cluster(3);
    machines[2].kos(&["down"]);
    start_with_faults(&machines[2], "panic:spare-memory");
    let problem = "thread of node 3 panicked and is being restarted: spare-memory";
    wait_for("the report", || machines[0].run(&["cat", "/kos/sys/health"]).1.contains(problem));
}

#[test]
fn standalone_node_refuses_what_has_crashed_it() {
    let machine = Machine::boot();
    start_with_failpoints(&machine);
    survives_each_crash(&machine);
}

#[test]
fn cluster_refuses_what_has_crashed_a_leader_and_restarts_its_nodes() {
    let (machines, _switch) = cluster(3);
    for machine in machines.iter().rev() {
        machine.kos(&["down"]);
        start_with_failpoints(machine);
        wait_for("health", || machine.status()["health"] == "ok");
    }
    survives_each_crash(&machines[1]);
}
