//! Tests of Raft-based leadership: any leader can crash or stop, and later rejoin the cluster.

use std::fs;
use std::thread;
use std::time::Duration;

use kos_tests::{Rng, wait_for};

use super::failover::write_during;
use super::{Machine, cluster};
use crate::test_env::LEN;

/// A script that repeatedly creates and syncs a file, and measures the latency. Whenever the latency reaches
/// a new maximum, the script prints it in seconds.
const LATENCY_PROBE: &str = "
import os, sys, time
longest = 0
for number in range(100000):
    began = time.monotonic()
    file = os.open(f'/kos/mem/made-{number % 9}', os.O_CREAT | os.O_TRUNC | os.O_WRONLY)
    os.write(file, b'words')
    os.fsync(file)
    os.close(file)
    if time.monotonic() - began > longest:
        longest = time.monotonic() - began
        print(f'{longest:.2f}', flush=True)
    time.sleep(0.01)
";

/// Waits until there is a leader and returns its index.
fn leader(machines: &[Machine]) -> usize {
    let mut found = None;
    wait_for("a leader", || {
        found = machines.iter().position(Machine::is_leader);
        found.is_some()
    });
    found.expect("a leader")
}

/// Measures how long a failover delays programs. Calls `action` on the leader to cause the failover, while a
/// follower keeps creating and syncing files. Returns the longest time that one file took, in seconds.
fn max_failover_latency(machines: &[Machine], action: impl FnOnce(&Machine)) -> f64 {
    let old_leader = leader(machines);
    let other = &machines[(old_leader + 1) % machines.len()];
    other.expect(&["bash", "-c", "python3 -c \"$1\" makes > /var/lib/longest 2>&1 &", "bash", LATENCY_PROBE]);
    let output = || fs::read_to_string(other.root().join("var/lib/longest")).unwrap_or_default();
    wait_for("the first output", || !output().is_empty());
    action(&machines[old_leader]);
    wait_for("a new leader", || {
        machines.iter().enumerate().any(|(nth, one)| nth != old_leader && one.is_leader())
    });
    // Wait until the probe script writes another file. By then, the operation that the failover blocked has
    // finished and the script has printed its latency.
    let more = "touch /var/lib/now; until [ /kos/mem/made-8 -nt /var/lib/now ]; do sleep 0.1; done";
    other.expect(&["timeout", "60", "sh", "-c", more]);
    let last = output().lines().last().map(|line| line.parse().unwrap_or_else(|_| panic!("{line}")));
    other.kill_by_argument("makes");
    last.expect("a time")
}

#[test]
fn leader_can_crash_or_stop_and_rejoin() {
    let (machines, switch) = cluster(3);
    let data = Rng::new(8).bytes(LEN);
    machines[2].write("file", &data);
    machines[0].write("other", &data[7..]);
    assert!(machines[0].is_leader() && machines.iter().all(|machine| machine.status()["nodes_up"] == 3));

    // Let the leader run for a while before killing it. If a leader fails soon after it starts, the next
    // leader has to wait for the mount on the failed machine, which would add to the measured latency.
    thread::sleep(Duration::from_secs(6));
    // Take the link down too, because a machine without power does not even reset its connections.
    let cable = format!("port{}", leader(&machines) + 1);
    let killed = max_failover_latency(&machines, |old_leader| {
        switch.expect(&["ip", "link", "set", &cable, "down"]);
        old_leader.kill();
    });
    switch.expect(&["ip", "link", "set", &cable, "up"]);
    let ended = machines.iter().position(|machine| machine.processes().is_empty()).expect("one was killed");
    machines[ended].reboot();
    machines[ended].kos(&["up", "--tier-ram", "64M"]);
    wait_for("three replicas", || machines[leader(&machines)].replicas_in_sync() == 3);
    let ended = max_failover_latency(&machines, |old_leader| drop(old_leader.kos(&["down"])));
    let events = machines[leader(&machines)].expect(&["cat", "/kos/sys/events"]);
    let (_, since) = events.rsplit_once("is now the leader").expect("it has begun");
    assert!(!since.contains("fenced"), "the next leader has waited for a mount that ended in order: {since}");
    eprintln!("a file took {killed} s at most when the leader was killed, and {ended} s when it ended");
    for machine in &machines {
        if machine.processes().is_empty() {
            machine.kos(&["up", "--tier-ram", "64M"]);
        }
        assert!(machine.read("file") == data && machine.read("other") == data[7..]);
    }
    wait_for("three replicas", || machines[leader(&machines)].replicas_in_sync() == 3);
    // Kill only the leader's node process, leaving its mount running through the failover.
    let old_leader = leader(&machines);
    write_during(&machines, || {
        machines[old_leader].kill_by_argument("--store");
        thread::sleep(Duration::from_secs(1));
        machines[old_leader].kos(&["up", "--tier-ram", "64M"]);
    });
    machines.iter().for_each(Machine::shut_down);
}

#[test]
fn failed_leaders_shards_are_not_rebuilt_immediately() {
    let (machines, _switch) = cluster(3);
    let data = Rng::new(9).bytes(LEN);
    machines[1].write("file", &data);
    wait_for("good health", || {
        let status = machines[1].status();
        status["leader_may_fail"] == true && status["health"] == "ok"
    });
    let gone = leader(&machines);
    let other = &machines[(gone + 1) % 3];
    machines[gone].kill();
    assert!(other.read("file") == data);
    wait_for("two nodes up, neither of them spare", || {
        let status = other.status();
        let spare = [0, 1, 2].map(|nth| status["nodes"][nth]["spare"] == true);
        status["nodes_up"] == 2 && spare == [0, 1, 2].map(|nth| nth == gone)
    });
    let events = other.expect(&["cat", "/kos/sys/events"]);
    let (_, since) = events.rsplit_once("is now the leader").expect("it has begun");
    let lacks = |line: &str| line.contains("stripes lack shards") && !line.contains(" 0 stripes lack");
    assert!(!since.lines().take_while(|line| !line.contains("is still unreachable")).any(lacks), "{since}");
}

#[test]
fn consoles_agree_and_share_tokens_across_failover() {
    let (machines, _switch) = cluster(3);
    let token =
        format!("Authorization: Bearer {}", machines[1].kos(&["login", "--token", "test"]).trim_end());
    let curl = |machine: &Machine, words: &[&str], path: &str| {
        let address = format!("http://127.0.0.1:7670{path}");
        machine.run(&[&["curl", "-q", "-sf", "-m", "60", "--noproxy", "*", &address], words].concat())
    };
    for machine in &machines {
        wait_for("all machines on its page", || {
            let (_, page) = curl(machine, &[], "/nodes");
            machines.iter().all(|one| page.contains(&one.name()))
        });
    }
    wait_for("three replicas", || machines[leader(&machines)].replicas_in_sync() == 3);
    let old_leader = leader(&machines);
    machines[old_leader].kos(&["down"]);
    let [one, other] = [1, 2].map(|nth| &machines[(old_leader + nth) % 3]);
    one.expect(&["cat", "/kos/sys/status"]);
    let job = ["-d", r#"{"name": "greets", "command": ["echo", "from afar"]}"#];
    assert_eq!(curl(one, &job, "/api/jobs").0, Some(22), "nobody's job is refused");
    let (code, output) = curl(one, &[&job[..], &["-H", &token]].concat(), "/api/jobs");
    assert_eq!(code, Some(0), "{output}");
    let id = serde_json::from_str::<serde_json::Value>(&output).expect("json")["id"].to_string();
    wait_for("the job's output", || {
        curl(other, &["-H", &token], &format!("/api/jobs/{id}/stdout")).1 == "from afar\n"
    });
    for machine in [one, other] {
        machine.shut_down();
    }
}

#[test]
#[ignore = "long: part of make soak"]
fn soak_history_survives_a_failover() {
    let (machines, _switch) = cluster(3);
    wait_for("three replicas", || machines[leader(&machines)].replicas_in_sync() == 3);
    let old_leader = leader(&machines);
    let survivor = &machines[(old_leader + 1) % 3];
    let history = || survivor.run(&["cat", "/kos/sys/history"]).1;
    // Wait until the mounts have fetched the first row of `/kos/sys/history`. The leader adds a row to this
    // table at a fixed interval, and mounts fetch the table at the same interval. Waiting for three rows
    // therefore leaves them enough time.
    wait_for("three rows", || history().lines().count() > 3);
    let first_row = history().lines().nth(1).expect("a row").to_owned();

    machines[old_leader].kill();
    let survivors = [1, 2].map(|nth| &machines[(old_leader + nth) % 3]);
    wait_for("a new leader", || survivors.iter().any(|machine| machine.is_leader()));
    wait_for("the old leader's row", || history().lines().any(|row| row == first_row));
}
