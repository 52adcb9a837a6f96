//! Failover tests: the leader fails and the remaining machines take over.

use std::fs;
use std::thread;
use std::time::Duration;

use kos_tests::{Rng, binary, repository, wait_for};
use rustix::process::Signal;
use rustix::time::{ClockId, clock_gettime};

use super::{Machine, cluster, connect, join_args, set_address};
use crate::test_env::LEN;

/// Calls `action` while every machine writes and syncs a series of files. Asserts that no write fails and
/// that every machine then sees all the files.
pub(super) fn write_during(machines: &[Machine], action: impl FnOnce()) {
    let write =
        "for i in $(seq 60); do echo $i > /kos/mem/n$i && sync /kos/mem/n$i || exit 1; sleep 0.1; done";
    thread::scope(|scope| {
        let writers = machines.iter().map(|machine| {
            let write = write.replace("/n", &format!("/n{}-", machine.namespace_holder.id()));
            scope.spawn(move || machine.expect(&["bash", "-c", &write]))
        });
        let writers: Vec<_> = writers.collect();
        thread::sleep(Duration::from_secs(2));
        action();
        writers.into_iter().for_each(|writer| drop(writer.join().expect("no error")));
    });
    // Every machine wrote the numbers 1 to 60. Check that each number occurs as many times as there are
    // machines.
    let count = "cat /kos/mem/n*-* | sort -n | uniq -c | awk '{print $1}' | uniq -c";
    let expected = format!("60 {}", machines.len());
    for machine in machines {
        assert_eq!(machine.expect(&["sh", "-c", count]).trim(), expected);
    }
}

/// Stops all machines. The leader stops last, because the other machines flush their mounts to it.
fn stop_all(machines: &[Machine]) {
    let (leader, others): (Vec<_>, Vec<_>) = machines.iter().partition(|machine| machine.is_leader());
    others.into_iter().chain(leader).for_each(Machine::shut_down);
}

#[test]
fn leader_crash_fails_over_without_errors() {
    let (mut machines, switch) = cluster(3);
    machines.push(Machine::boot());
    connect(&switch, &machines[3], 4);
    let output = machines[0].kos(&["init"]);
    machines[3].kos(&[&join_args(&output)[..], &["--only-mount"]].concat());
    let mount_only = machines.remove(3);
    let data = Rng::new(8).bytes(LEN);
    machines[2].write("file", &data);
    machines[0].write("other", &data[7..]);
    // The upgraded daemon must continue with the existing metadata replicas.
    machines[0].kos(&["upgrade"]);
    let dead = machines.remove(0);
    write_during(&machines, || drop(dead));
    let [second, third] = &machines[..] else { panic!("two are left") };
    for machine in [second, third, &mount_only] {
        assert!(machine.read("file") == data && machine.read("other") == data[7..]);
    }
    // Kill only the node and its supervisor on the new leader.
    let leading = if second.is_leader() { second } else { third };
    leading.kill_by_argument("--store");
    // Wait for the killed process to exit. Otherwise `kos up` would think that the node is still running.
    wait_for("its end", || leading.processes_with_option(&["--store"]).is_empty());
    leading.kos(&["up"]);
    third.write("new", &data[11..]);
    assert!(second.read("new") == data[11..]);
    let is_healthy = || {
        let status = second.status();
        let why = status["remarks"].to_string();
        let counts_its_shards = status["under_replicated_stripes"].as_u64() > Some(0);
        counts_its_shards && status["lost_stripes"] == 0 && why.contains("no answer from node 1")
    };
    wait_for("only node 1 to be reported down", is_healthy);
    for machine in [&mount_only, third, second] {
        machine.shut_down();
    }
}

#[test]
fn leader_can_be_drained_and_stopped() {
    for count in [2, 3] {
        let (machines, _switch) = cluster(count);
        let data = Rng::new(5).bytes(LEN);
        machines[0].write("file", &data);
        let host = machines[0].expect(&["uname", "-n"]);
        let about = format!("/kos/nodes/{}", host.trim());
        let has =
            |line: &str| machines[1].run(&["grep", "-qx", line, &format!("{about}/status")]).0 == Some(0);
        // Any machine can request the drain, and the drain continues after the leader restarts.
        machines[1].expect(&["sh", "-c", &format!("echo drain > {about}/ctl")]);
        machines[0].kos(&["upgrade"]);
        wait_for("the next leader to see it", || has("state draining"));
        wait_for("the drain", || has("may_go yes"));
        assert!(has("state draining"));
        write_during(&machines[1..], || drop(machines[0].kos(&["down"])));
        for machine in &machines[1..] {
            assert!(machine.read("file") == data);
        }
        // The former leader rejoins as an ordinary member.
        machines[0].kos(&["up"]);
        assert!(machines[0].read("file") == data);
        assert_eq!(machines.iter().filter(|machine| machine.is_leader()).count(), 1);
        stop_all(&machines);
    }
}

#[test]
fn six_machines_survive_losing_leader_and_follower_together() {
    let (mut machines, _switch) = cluster(6);
    let data = Rng::new(6).bytes(LEN);
    machines[5].write("file", &data);
    machines[0].write("other", &data[3..]);
    let dead = [machines.remove(4), machines.remove(0)];
    write_during(&machines, || drop(dead));
    for machine in &machines {
        assert!(machine.read("file") == data && machine.read("other") == data[3..]);
    }
    for machine in machines.iter().rev() {
        machine.shut_down();
    }
}

/// A script that repeatedly reads a shared file, and prints the start time and result of each read.
const READ: &str = "
import os, time
file = os.open('/kos/mem/value', os.O_RDONLY)
for _ in range(3000):
    began = time.monotonic()
    try:
        said = os.pread(file, 9, 0).decode()
    except OSError as e:
        said = e.strerror
    print(began, said, flush=True)
    time.sleep(0.01)
";

/// Returns the monotonic time in seconds, comparable with the times that `READ` prints.
fn monotonic() -> f64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn assert_no_stale_reads(output: &str, changed: f64) {
    for (began, value) in output.lines().filter_map(|line| line.split_once(' ')) {
        let began: f64 = began.parse().expect("a time");
        assert!(began < changed || value != "old", "{value} at {began}, changed at {changed}");
    }
}

#[test]
fn cluster_restarts_at_new_addresses_after_power_loss() {
    let (mut machines, switch) = cluster(3);
    let data = Rng::new(7).bytes(LEN);
    machines[2].write("file", &data);
    machines[0].write("other", &data[9..]);
    let restart = |machines: &[Machine], network: u8, leader: usize| {
        thread::scope(|scope| machines.iter().for_each(|machine| drop(scope.spawn(|| machine.reboot()))));
        for (number, machine) in (1..).zip(machines) {
            set_address(machine, network, number);
        }
        let (host, memory) = (format!("10.{network}.0.{}", leader + 1), ["--tier-ram", "64M"]);
        thread::scope(|scope| {
            for (number, machine) in machines.iter().enumerate() {
                let words = if number == leader { vec!["up"] } else { vec!["join", &host] };
                scope.spawn(move || machine.kos(&[&words[..], &memory].concat()));
            }
        });
        for machine in machines {
            assert!(machine.read("file") == data && machine.read("other") == data[9..]);
        }
        machines[0].write("new", &data[5..]);
        assert!(machines[1].read("new") == data[5..]);
    };
    restart(&machines, 78, 0);
    // Repeat the restart at new addresses, this time with a leader that did not create the cluster. To get
    // such a leader, force a failover. Before that, start a reader on the old leader to detect stale reads.
    machines[0].write("value", b"old");
    machines[0].expect(&["bash", "-c", "python3 -c \"$1\" > /var/lib/values &", "bash", READ]);
    let values = machines[0].root().join("var/lib/values");
    let values = || fs::read_to_string(&values).unwrap_or_default();
    wait_for("the first output", || values().contains("old\n"));
    switch.expect(&["ip", "link", "set", "port1", "down"]);
    let cut_off = machines.remove(0);
    let mut next = None;
    wait_for("a new leader", || {
        next = machines.iter().position(Machine::is_leader);
        next.is_some()
    });
    let leader = next.expect("a new leader");
    assert!(machines[1 - leader].read("file") == data);
    // Programs on the partitioned former leader must not read stale data.
    machines[leader].write("value", b"new");
    let changed = monotonic();
    thread::sleep(Duration::from_secs(1));
    assert_no_stale_reads(&values(), changed);
    drop(cut_off);
    restart(&machines, 79, leader);
    stop_all(&machines);
}

/// A script that appends and syncs numbers. It prints each synced number, or the error.
const APPEND_DESPITE_ERRORS: &str = "
import os, time
file = os.open('/kos/mem/written', os.O_CREAT | os.O_WRONLY | os.O_APPEND)
for number in range(3000):
    try:
        os.write(file, b'%d\\n' % number)
        os.fsync(file)
        print(number, flush=True)
    except OSError as e:
        print(e.strerror, flush=True)
    time.sleep(0.01)
";

#[test]
fn programs_on_partitioned_leader_resume_after_failover() {
    let (machines, switch) = cluster(3);
    machines[0].write("value", b"old");
    for (program, file) in [(READ, "values"), (APPEND_DESPITE_ERRORS, "synced")] {
        let background = format!("python3 -c \"$1\" survivor > /var/lib/{file} &");
        machines[0].expect(&["bash", "-c", &background, "bash", program]);
    }
    let output =
        |file: &str| fs::read_to_string(machines[0].root().join("var/lib").join(file)).unwrap_or_default();
    wait_for("the first output", || output("values").contains("old\n") && output("synced").contains("9\n"));
    // Unmount on both followers, so that the leader's machine has the only mount. A mount needs leases to
    // cache data and to buffer writes. With no other mount competing for them, this mount keeps its leases.
    machines[1..].iter().for_each(|other| drop(other.expect(&["umount", "/kos"])));
    thread::sleep(Duration::from_secs(3));
    switch.expect(&["ip", "link", "set", "port1", "down"]);
    wait_for("a new leader", || machines[1..].iter().any(Machine::is_leader));
    machines[1..].iter().for_each(|other| drop(other.kos(&["up"])));
    machines[1].write("value", b"new");
    let changed = monotonic();
    thread::sleep(Duration::from_secs(1));
    switch.expect(&["ip", "link", "set", "port1", "up"]);
    wait_for("the new value", || output("values").contains("new\n"));
    let text = output("values");
    let values = text.lines().filter_map(|line| Some(line.split_once(' ')?.1));
    assert!(values.into_iter().all(|value| value == "old" || value == "new"), "{text}");
    assert_no_stale_reads(&text, changed);
    let has = output("synced").len();
    wait_for("more to be synced", || output("synced").len() > has + 99);
    machines[0].kill_by_argument("survivor");
    let (synced, there) = (output("synced"), machines[2].read("written"));
    let there: Vec<&str> = std::str::from_utf8(&there).expect("text").lines().collect();
    let numbers = synced.lines().filter(|line| line.parse::<u32>().is_ok());
    assert!(numbers.clone().all(|number| there.contains(&number)), "{synced}");
    wait_for("the old leader to rejoin", || machines[0].status()["health"] == "ok");
    machines[0].write("more", b"words");
    assert!(machines[2].read("more") == b"words");
    stop_all(&machines);
    wait_for("the supervisor's end", || machines[0].processes().is_empty());
}

/// A script that increments a counter in a shared SQLite database. Its argument is the number of increments.
/// Each increment is a separate transaction.
const ADD: &str = "
import sqlite3, sys
file = sqlite3.connect('/kos/mem/numbers', timeout=60, isolation_level=None)
for _ in range(int(sys.argv[1])):
    file.execute('begin immediate')
    (number,) = file.execute('select number from one').fetchone()
    file.execute('update one set number = ?', (number + 1,))
    file.execute('commit')
";
const TIMES: u64 = 100;
/// A script that appends and syncs numbers for 25 seconds or until an error. Each number that it prints was
/// acknowledged and must never be lost.
const SYNC: &str = "
import os, sys, time
file = os.open('/kos/mem/' + sys.argv[1], os.O_CREAT | os.O_WRONLY | os.O_APPEND)
end, number = time.monotonic() + 25, 0
while time.monotonic() < end:
    number += 1
    os.write(file, b'%d\\n' % number)
    os.fsync(file)
    print(number, flush=True)
";

/// Runs two self-verifying workloads: fio with unsynced random writes, and fsx with mixed file operations.
fn exercise(machine: &Machine, round: usize) {
    let (fsx, how) = (binary("../suites/bin/fsx"), repository().join("tests/suites/fsx.toml"));
    let fsx = format!("{} -f {} -N 1000 -S {round} -P /var/lib fsx-{round}", fsx.display(), how.display());
    let fio = format!(
        "fio --name=fio-{round} --size=4M --rw=randwrite --bs=4k --rate_iops=150 --verify=crc32c --output=/var/lib/fio"
    );
    for command in [fio, fsx] {
        machine.expect(&["bash", "-c", &format!("cd /kos/mem && {command}")]);
    }
}

#[test]
fn each_machine_can_lead_fail_and_rejoin() {
    let (machines, switch) = cluster(3);
    let make = "import sqlite3; file = sqlite3.connect('/kos/mem/numbers'); \
                file.execute('create table one (number)'); file.execute('insert into one values (0)'); file.commit()";
    machines[0].expect(&["python3", "-c", make]);
    let data = Rng::new(4).bytes(LEN);
    let mut leader = 0;
    let rounds = std::env::var("KOS_FIRSTS").map_or(3, |n| n.parse().expect("KOS_FIRSTS: a number"));
    for round in 0..rounds {
        let name = format!("file-{round}");
        machines[leader].write(&name, &data[round..]);
        let others: Vec<_> = (0..3).filter(|other| *other != leader).collect();
        let (cable, acked) = (format!("port{}", leader + 1), format!("acked-{round}"));
        let background = format!("python3 -c \"$1\" {acked} > /var/lib/{acked} 2> /dev/null &");
        machines[leader].expect(&["bash", "-c", &background, "bash", SYNC]);
        let synced = machines[leader].root().join("var/lib").join(&acked);
        let synced = || fs::read(&synced).unwrap_or_default();
        wait_for("the first output", || !synced().is_empty());
        thread::scope(|scope| {
            let add = |other: &usize| machines[*other].expect(&["python3", "-c", ADD, &TIMES.to_string()]);
            let adding: Vec<_> = others.iter().map(|other| scope.spawn(move || add(other))).collect();
            // An open but unlinked file must survive the failover.
            let open = "exec 3<>/kos/mem/open; rm /kos/mem/open; echo words >&3; sleep 10; cat /dev/fd/3";
            let opened = scope.spawn(|| machines[others[0]].expect(&["bash", "-c", open]));
            let exercised = scope.spawn(|| exercise(&machines[others[1]], round));
            thread::sleep(Duration::from_secs(1));
            match round % 3 {
                0 => drop(switch.expect(&["ip", "link", "set", &cable, "down"])),
                1 => {
                    switch.expect(&["ip", "link", "set", &cable, "down"]);
                    machines[leader].reboot();
                }
                _ => machines[leader].signal(Signal::STOP),
            }
            adding.into_iter().for_each(|one| drop(one.join().expect("no error")));
            assert!(opened.join().expect("no error").ends_with("words\n"));
            exercised.join().expect("no error");
        });
        // Write a file while the old leader is away, so that its metadata has no record of the file. When the
        // old leader returns, it must not mistake the file's shards for garbage and free them.
        let later = format!("later-{round}");
        machines[others[1]].write(&later, &data[round + 9..]);
        let next = *others.iter().find(|other| machines[**other].is_leader()).expect("a new leader");
        switch.expect(&["ip", "link", "set", &cable, "up"]);
        machines[leader].signal(Signal::CONT);
        // A leader that was only partitioned or paused learns that it was replaced, and rejoins as a
        // follower.
        let state = machines[leader].root().join("var/lib/kosfs");
        let is_over = || {
            if round % 3 == 1 {
                return machines[leader].status()["health"] == "down";
            }
            state.join("joined.toml").exists() && !machines[leader].is_leader()
        };
        wait_for("its end", is_over);
        machines[leader].kos(&["up", "--tier-ram", "64M"]);
        // Stop the `SYNC` script on the old leader, unless it has already exited.
        machines[leader].kill_by_argument(&acked);
        let (synced, there) = (synced(), machines[next].read(&acked));
        assert!(!synced.is_empty());
        assert!(there.starts_with(&synced), "{} of {} bytes", there.len(), synced.len());
        let read = "import sqlite3; print(sqlite3.connect('/kos/mem/numbers').execute('select number from one').fetchone()[0])";
        for machine in &machines {
            assert!(machine.read(&name) == data[round..] && machine.read(&later) == data[round + 9..]);
            let sum = 2 * TIMES * (round as u64 + 1);
            assert_eq!(machine.expect(&["python3", "-c", read]), format!("{sum}\n"));
        }
        let is_healthy = || machines[next].run(&["grep", "-qx", "ok", "/kos/sys/health"]).0 == Some(0);
        wait_for("three healthy replicas", || machines[next].replicas_in_sync() == 3 && is_healthy());
        leader = next;
    }
    stop_all(&machines);
}

#[test]
fn survivor_of_two_machines_takes_over_on_recover() {
    let (mut machines, _switch) = cluster(2);
    let data = Rng::new(9).bytes(LEN);
    machines[0].write("file", &data);
    let (code, output) = machines[1].try_kos(&["recover"]);
    assert!(code == Some(1) && output.contains("the leader is responding"), "{output}");
    drop(machines.remove(0));
    machines[0].kos(&["recover"]);
    assert!(machines[0].read("file") == data);
    machines[0].write("new", &data[5..]);
    machines[0].kos(&["down"]);
    machines[0].kos(&["up"]);
    assert!(machines[0].read("new") == data[5..]);
    machines[0].kos(&["down"]);
}
