//! Tests of upgrading a three-machine cluster created by a pre-release build. The cluster keeps its old
//! protocol until the upgrade is finalized.

use std::fs;
use std::thread;

use kos_tests::{faulty_daemon, repository, wait_for};

use super::firsts::write_through;
use super::handover::OTHER;
use super::{Machine, lan};

/// Unpacks the archived data directories onto three machines and starts them with the current binaries.
/// Returns the machines and their switch.
fn earlier() -> ([Machine; 3], Machine) {
    let machines = [(); 3].map(|()| Machine::boot());
    let switch = lan(&machines);
    for (number, machine) in (1..).zip(&machines) {
        let archive = repository().join(format!("tests/states/machines/format6-1500aec-{number}.tar.gz"));
        let unpack = "mkdir -p /var/lib/kosfs && exec tar --xattrs -C /var/lib/kosfs -xzf $1";
        machine.expect(&["sh", "-c", unpack, "sh", &archive.display().to_string()]);
    }
    thread::scope(|scope| {
        for machine in &machines {
            scope.spawn(|| machine.kos(&["up", "--tier-ram", "64M"]));
        }
    });
    (machines, switch)
}

impl Machine {
    /// Asserts that the machine sees all the archived files, ignoring files that the tests added.
    fn assert_whole(&self) {
        let states = repository().join("tests/states");
        let seen =
            fs::read_to_string(states.join("machines/format6-1500aec.expected")).expect("what was seen");
        let now = self.expect(&["python3", &states.join("look.py").display().to_string(), "/kos"]);
        let old: Vec<_> = now.lines().filter(|line| !line.starts_with("'mem/n")).collect();
        assert_eq!(old, seen.lines().collect::<Vec<_>>());
    }

    fn keeps_record(&self) -> bool {
        self.root().join("var/lib/kosfs/first/raft.json").exists()
    }

    /// Waits until the status shows the one-week countdown to finalizing the upgrade, which starts when all
    /// machines run the new version.
    fn await_week(&self) {
        wait_for("the countdown", || self.status()["upgrade"]["seconds_left"].as_u64() > Some(6 * 24 * 3600));
    }
}

/// A script that holds a lock and appends numbers without fsync until `/var/lib/stop` exists, then prints the
/// count.
const HOLD: &str = "
import fcntl, os, time
file = os.open('/kos/mem/numbers', os.O_CREAT | os.O_WRONLY | os.O_APPEND)
fcntl.flock(file, fcntl.LOCK_EX)
count = 0
while not os.path.exists('/var/lib/stop'):
    count += 1
    os.write(file, b'%d\\n' % count)
    time.sleep(0.0005)
os.fsync(file)
print(count)
";

#[test]
fn machines_of_an_earlier_program_are_alike_once_the_upgrade_is_finished_and_programs_go_on() {
    let (machines, _switch) = earlier();
    let [first, second, third] = &machines;
    second.assert_whole();
    third.await_week();
    assert!(third.kos(&["status"]).contains("kos upgrade --finish"));
    third.kos(&["down"]);
    wait_for("the report", || first.status()["upgrade"]["silent"][0] == 3);
    let (code, said) = second.try_kos(&["upgrade", "--finish"]);
    assert!(code == Some(1) && said.contains("--without node-3"), "{said}");
    third.kos(&["up", "--tier-ram", "64M"]);
    assert!(
        !machines.iter().any(Machine::keeps_record),
        "until then the earlier program can have them again"
    );

    first.expect(&["mount", "-t", "kosfs", "/var/lib/kosfs/kos.sock", "/mnt"]);
    let stays = |file: &str| format!("/kos/jobs/by-name/stays/{file}");
    let options = format!("--on=node={}", first.name());
    first.drop_job("stays", &options, "until [ -e go ]; do sleep 0.1; done; echo $KOS_ATTEMPT");
    wait_for("the job", || first.run(&["cat", &stays("why")]).1.starts_with("it runs on"));
    let count = thread::scope(|scope| {
        let holds = scope.spawn(|| first.expect(&["python3", "-c", HOLD]));
        wait_for("the first output", || third.run(&["test", "-s", "/kos/mem/numbers"]).0 == Some(0));
        let waits =
            scope.spawn(|| third.expect(&["flock", "/kos/mem/numbers", "wc", "-l", "/kos/mem/numbers"]));
        let finished = std::panic::catch_unwind(|| {
            write_through(&machines, || {
                assert!(second.kos(&["upgrade", "--finish"]).contains("you can no longer roll back"))
            });
        });
        fs::write(first.root().join("var/lib/stop"), b"").expect("the stop file");
        finished.expect("no error");
        let count = holds.join().expect("no error");
        assert_eq!(
            waits.join().expect("no error"),
            format!("{} /kos/mem/numbers\n", count.trim()),
            "after the other"
        );
        count
    });
    let numbers = second.expect(&["cat", "/kos/mem/numbers"]);
    assert!(
        numbers.lines().map(str::parse).eq((1..=count.trim().parse().expect("a number")).map(Ok::<u32, _>))
    );
    // The agent is still registered under the host name, but must obey the `ctl` file of node-1.
    for (word, state) in [("drain", "draining"), ("undrain", "up")] {
        first.expect(&["sh", "-c", &format!("echo {word} > /kos/nodes/node-1/ctl")]);
        let is_so = |one: &serde_json::Value| one["name"] == first.name() && one["state"] == state;
        wait_for(word, || first.status()["workers"].as_array().is_some_and(|all| all.iter().any(is_so)));
    }
    first.expect(&["touch", &stays("work/go")]);
    assert_eq!(first.expect(&["cat", &stays("wait"), &stays("stdout")]), "0\n1\n");
    let has_agent = |name: &str| {
        first.status()["workers"].as_array().is_some_and(|all| all.iter().any(|one| one["name"] == name))
    };
    wait_for("the agent to register as node-1", || has_agent("node-1") && !has_agent(&first.name()));
    // The old socket path must still work, both for the existing mount and for a new one.
    for _ in 0..2 {
        first.expect(&["cmp", "/mnt/mem/numbers", "/kos/mem/numbers"]);
        first.expect(&["sh", "-c", "umount /mnt && mount -t kosfs /var/lib/kosfs/kos.sock /mnt"]);
    }
    first.expect(&["umount", "/mnt"]);
    wait_for("three replicas", || machines.iter().all(|machine| machine.copies() == 3));
    machines.iter().for_each(Machine::assert_whole);
    assert!(third.kos(&["upgrade", "--finish"]).contains("no upgrade to finish"));
    machines.iter().for_each(|machine| drop(machine.kos(&["down"])));
}

#[test]
fn a_machine_that_speaks_the_older_version_serves_and_holds_up_the_finish() {
    let daemon = faulty_daemon();
    let (machines, _switch) = earlier();
    let [first, second, third] = &machines;
    first.await_week();
    third.install_with(&daemon);
    write_through(&machines, || {
        third.expect(&["env", "KOS_OLDER=1", &format!("{OTHER}/kos"), "upgrade"]);
        wait_for("the report", || first.status()["upgrade"]["older"][0] == 3);
    });
    assert!(first.status()["upgrade"]["seconds_left"].is_null(), "no week runs while one has gone back");
    let (code, said) = second.try_kos(&["upgrade", "--finish"]);
    assert!(code == Some(1) && said.contains("older version") && said.contains("node-3"), "{said}");
    wait_for("good health", || third.status()["health"] == "ok");
    third.assert_whole();
    assert!(!machines.iter().any(Machine::keeps_record));

    third.kos(&["upgrade"]);
    first.await_week();
    machines.iter().for_each(|machine| drop(machine.kos(&["down"])));
}

#[test]
fn an_upgrade_is_finished_where_another_machine_has_taken_the_place_of_the_first_one() {
    let (machines, switch) = earlier();
    let [first, others @ ..] = &machines;
    kos_tests::wait_for_copies(&first.root().join("var/lib/kosfs"));
    write_through(others, || {
        switch.expect(&["ip", "link", "set", "port1", "down"]);
        first.reboot();
    });
    switch.expect(&["ip", "link", "set", "port1", "up"]);
    first.kos(&["up", "--tier-ram", "64M"]);
    wait_for("good health", || first.status()["health"] == "ok" && first.status()["nodes_up"] == 4);
    first.await_week();
    first.expect(&["sh", "-c", "rm /kos/mem/n*-*"]);
    write_through(&machines, || drop(first.kos(&["upgrade", "--finish"])));
    wait_for("three replicas", || machines.iter().all(|machine| machine.copies() == 3));
    machines.iter().for_each(Machine::assert_whole);
    let (leads, rest): (Vec<_>, Vec<_>) = machines.iter().partition(|machine| machine.leads());
    leads[0].kos(&["down"]);
    rest[0].assert_whole();
    rest.iter().for_each(|machine| drop(machine.kos(&["down"])));
}
