//! Tests of clusters whose disks are full. No node may need a restart.

use kos_tests::wait_for;

use super::{Machine, form_cluster};

/// Gives each of the first `$2` files in the directory `$1` an attribute of 60 kB.
const ADD_METADATA: &str = "import os, sys
os.makedirs(sys.argv[1], exist_ok=True)
for number in range(int(sys.argv[2])):
    with open(f'{sys.argv[1]}/{number}', 'w') as file:
        os.setxattr(file.fileno(), 'user.filler', os.urandom(60000))";

fn cluster_with_disks(size: &str) -> (Vec<Machine>, Machine) {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    for machine in &machines {
        machine.expect(&["mount", "-o", &format!("remount,size={size}"), "/var/lib"]);
    }
    form_cluster(machines)
}

fn node_pids(machines: &[Machine]) -> Vec<impl PartialEq + std::fmt::Debug> {
    machines.iter().map(|machine| machine.processes_with_option(&["--store"])).collect()
}

fn await_writes(machines: &[Machine]) {
    let write = "head -c 1M /dev/urandom >/kos/mem/again && sync /kos/mem/again";
    wait_for("a write", || machines[1].run(&["sh", "-c", write]).0 == Some(0));
    wait_for("three replicas", || machines[1].replicas_in_sync() == 3);
}

fn nearly_fill(machine: &Machine) {
    let fill = "fallocate -l $(($(df --output=avail -k /var/lib | tail -n 1) - 20000))K /var/lib/foreign";
    machine.expect(&["sh", "-ec", fill]);
}

#[test]
fn files_in_a_snapshot_can_be_deleted_from_a_full_pool() {
    let (machines, _switch) = cluster_with_disks("700M");
    let (first, pids) = (&machines[0], node_pids(&machines));
    first.expect(&["python3", "-c", ADD_METADATA, "/kos/mem/small", "1800"]);
    first.kos(&["snap", "create", "before"]);
    let (_, output) = first.run(&["dd", "if=/dev/urandom", "of=/kos/mem/large", "bs=4M", "conv=fsync"]);
    assert!(output.contains("No space left"), "{output}");
    first.expect(&["rm", "-r", "/kos/mem/small", "/kos/mem/large"]);
    first.kos(&["snap", "rm", "before"]);
    await_writes(&machines);
    assert_eq!(node_pids(&machines), pids);
}

#[test]
fn replicas_resume_after_other_software_has_filled_their_disks() {
    let (machines, _switch) = cluster_with_disks("400M");
    let (first, pids) = (&machines[0], node_pids(&machines));
    first.expect(&["python3", "-c", ADD_METADATA, "/kos/mem/small", "700"]);
    first.kos(&["snap", "create", "before"]);
    for machine in &machines {
        let (_, output) = machine.run(&["dd", "if=/dev/zero", "of=/var/lib/foreign", "bs=1M"]);
        assert!(output.contains("No space left"), "{output}");
    }
    // The snapshot keeps the deleted attributes, so the logs grow beyond what they have allocated.
    let mut deleting = first.command(&["rm", "-r", "/kos/mem/small"]).spawn().expect("starts");
    // A full disk cannot log, so allow the time in which the replicas fail, sync and elect another leader.
    std::thread::sleep(std::time::Duration::from_secs(12));
    machines.iter().for_each(|machine| drop(machine.expect(&["rm", "/var/lib/foreign"])));
    await_writes(&machines);
    deleting.wait().expect("ends");
    first.expect(&["rm", "-rf", "/kos/mem/small"]);
    assert_eq!(node_pids(&machines), pids);
}

#[test]
fn leader_whose_disk_fills_passes_the_leadership_on() {
    let (machines, _switch) = cluster_with_disks("400M");
    wait_for("good health", || machines[1].run(&["grep", "-qx", "ok", "/kos/sys/health"]).0 == Some(0));
    assert!(machines[0].is_leader());
    nearly_fill(&machines[0]);
    let mut names = 0..;
    wait_for("another leader", || {
        machines[1].write(&format!("{:?}", names.next()), b"small");
        machines[1..].iter().any(Machine::is_leader)
    });
}

#[test]
fn leadership_does_not_stay_on_a_machine_whose_disk_was_already_full() {
    let (machines, _switch) = cluster_with_disks("400M");
    let [first, second, third] = &machines[..] else { unreachable!() };
    wait_for("good health", || third.run(&["grep", "-qx", "ok", "/kos/sys/health"]).0 == Some(0));
    nearly_fill(second);
    first.kos(&["maintenance", "begin"]);
    wait_for("the machine with space to lead", || third.is_leader());
    third.write("new", b"small");
}
