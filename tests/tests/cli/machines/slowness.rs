//! Tests that slow disks, slow networks and a missing leader only delay programs, and never make them fail.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::{binary, count_events, wait_for};

use super::{Machine, cluster, form_cluster, join_args, lan};

/// Source of a preload library that delays every sync on a machine by 350 ms while `/var/lib/slow` exists.
const SLOW_SYNC: &str = include_str!("../../../chaos/slow_sync.c");

fn leader(machines: &[Machine]) -> usize {
    wait_for("a leader", || machines.iter().any(Machine::is_leader));
    machines.iter().position(Machine::is_leader).expect("a leader")
}

fn await_replicas(machines: &[Machine]) {
    let is_healthy =
        |machine: &Machine| machine.replicas_in_sync() == 3 && machine.status()["health"] == "ok";
    wait_for("three replicas", || machines.iter().all(is_healthy));
}

#[test]
fn a_leader_is_elected_although_every_fsync_takes_350_ms() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    for machine in &machines {
        fs::write(machine.root().join("var/lib/slow.c"), SLOW_SYNC).expect("the source");
        let install = "cc -shared -fPIC -o /slow.so /var/lib/slow.c; echo /slow.so >/etc/ld.so.preload";
        machine.expect(&["sh", "-ec", install]);
    }
    let (machines, _switch) = form_cluster(machines);
    await_replicas(&machines);
    machines[0].write("before", b"fast");
    for machine in &machines {
        machine.expect(&["touch", "/var/lib/slow"]);
    }
    let first = leader(&machines);
    machines[first].reboot();
    let (writer, reader) = (&machines[(first + 1) % 3], &machines[(first + 2) % 3]);
    writer.write("after", b"slow");
    assert_eq!((reader.read("before"), reader.read("after")), (b"fast".to_vec(), b"slow".to_vec()));
}

#[test]
fn a_longer_failure_timeout_rides_out_a_silent_leader() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    for machine in &machines {
        fs::write(machine.root().join("etc/kosfs.toml"), "failure-timeout = 30\n").expect("the setting");
    }
    let switch = lan(&machines);
    // Name the configuration file in `KOS_CONFIG`, because tests run `kos` without a configuration file by
    // default.
    let configured = |machine: &Machine, words: &[&str]| {
        let kos = binary("kos");
        let start = ["env", "KOS_CONFIG=/etc/kosfs.toml", kos.to_str().expect("a path")];
        machine.expect(&[&start, words, &["--tier-ram", "64M"]].concat())
    };
    for other in &machines[1..] {
        configured(other, &join_args(&configured(&machines[0], &["init"])));
    }
    await_replicas(&machines);
    let first = leader(&machines);
    let other = &machines[(first + 1) % 3];
    other.write("before", b"before");
    let failovers = || {
        let events = other.expect(&["cat", "/kos/sys/events"]);
        count_events(&events, "fenced") + count_events(&events, "lead")
    };
    let (before, port) = (failovers(), format!("port{}", first + 1));
    assert!(before > 0, "the first leader's event is counted");
    // Disconnect the leader for five seconds. This must not cause a failover, because the test has configured
    // a longer timeout. With the default, another machine would take over after two seconds and reject the
    // writes of the old leader's mount.
    switch.expect(&["ip", "link", "set", &port, "down"]);
    thread::sleep(Duration::from_secs(5));
    switch.expect(&["ip", "link", "set", &port, "up"]);
    other.write("after", b"after");
    assert_eq!(machines[first].read("after"), b"after");
    assert_eq!((leader(&machines), failovers()), (first, before));
}

/// A script that opens a file, waits until `/var/lib/go` exists, and then executes the Python statement given
/// as its second argument.
const PROGRAM: &str = "
import os, sys, time
name, step = sys.argv[1:]
file = os.open('/kos/mem/' + name, os.O_CREAT | os.O_WRONLY)
os.write(file, b'before,')
print(os.getpid(), flush=True)
while not os.path.exists('/var/lib/go'):
    time.sleep(0.05)
exec(step)
print('done', flush=True)
";

#[test]
fn programs_wait_for_a_leader_until_they_are_killed() {
    let (machines, switch) = cluster(3);
    let machine = &machines[1];
    let printed =
        |name: &str| fs::read_to_string(machine.root().join("var/lib").join(name)).unwrap_or_default();
    let steps = [
        ("patient", "os.write(file, b'after'); os.fsync(file); os.close(file)"),
        ("write", "os.write(file, b'after')"),
        ("fsync", "os.fsync(file)"),
        ("close", "os.close(file); time.sleep(600)"),
        ("mkdir", "os.mkdir('/kos/mem/directory')"),
    ];
    let pids = steps.map(|(name, step)| {
        let start = "python3 -c \"$1\" \"$2\" \"$3\" >/var/lib/$2 2>&1 &";
        machine.expect(&["bash", "-c", start, "bash", PROGRAM, name, step]);
        wait_for("the program", || printed(name).ends_with('\n'));
        printed(name).trim().parse::<u32>().expect("a pid")
    });
    switch.expect(&["ip", "link", "set", "port2", "down"]);
    let cut = Instant::now();
    wait_for("the fence", || machines[0].expect(&["cat", "/kos/sys/events"]).contains(" fenced "));
    machine.expect(&["touch", "/var/lib/go"]);
    thread::sleep(Duration::from_secs(1));
    for &pid in &pids[1..] {
        kos_tests::send_signal(pid, rustix::process::Signal::TERM);
    }
    for (pid, (name, _)) in pids.iter().zip(steps).skip(1) {
        let has_ended =
            || fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |stat| stat.contains(") Z "));
        wait_for(&format!("the end of the killed {name}"), has_ended);
    }
    // Extend the outage to well over 30 s, to check that blocked calls do not time out. (Release 0.1.0 fails
    // them after 30 s.)
    thread::sleep(Duration::from_secs(42).saturating_sub(cut.elapsed()));
    assert_eq!(printed("patient").lines().count(), 1, "it still waits: {}", printed("patient"));
    switch.expect(&["ip", "link", "set", "port2", "up"]);
    wait_for("the patient program", || printed("patient").lines().count() > 1);
    assert!(printed("patient").ends_with("\ndone\n"), "{}", printed("patient"));
    assert_eq!(machines[0].read("patient"), b"before,after");
    assert!(!machines[0].root().join("kos/mem/directory").exists(), "a killed program changes nothing later");
}
