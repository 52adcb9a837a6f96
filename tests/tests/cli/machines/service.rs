//! Tests of running `kos up` as a systemd service on a cluster member.

use std::fs;
use std::os::unix::net::UnixDatagram;

use kos_tests::wait_for;
use rustix::process::{Pid, Signal, kill_process};

use super::{Machine, join_args};

/// Path of the `NOTIFY_SOCKET` on which the test listens in place of systemd.
const SOCKET: &str = "/var/lib/notify";

fn process(machine: &Machine, word: &str) -> Option<Pid> {
    let has = |pid: &Pid| {
        let line = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|other| other == word.as_bytes())
    };
    machine.processes().into_iter().find(has)
}

#[test]
fn service_restarts_member_processes_until_stopped() {
    let [first, second] = [(); 2].map(|()| Machine::boot());
    first.connect(&second, 1);
    let output = first.kos(&["init", "--tier-ram", "64M"]);
    second.kos(&[&join_args(&output)[..], &["--tier-ram", "64M"]].concat());
    second.write("file", b"words");
    second.kos(&["down"]);

    let manager = UnixDatagram::bind(second.root().join(&SOCKET[1..])).expect("bind");
    manager.set_nonblocking(true).expect("socket");
    let kos = kos_tests::binary("kos");
    let up = format!("NOTIFY_SOCKET={SOCKET} {} up --tier-ram 64M >/var/lib/said 2>&1 &", kos.display());
    let service = || {
        second.expect(&["sh", "-c", &up]);
        let mut bytes = [0; 64];
        wait_for("READY=1", || manager.recv(&mut bytes).is_ok_and(|len| &bytes[..len] == b"READY=1"));
    };
    service();
    let reads = || second.run(&["cat", "/kos/mem/file"]).1 == "words";
    assert!(reads());
    // Without its own supervisor, the node depends on the service.
    second.kill_by_argument("--restart");
    wait_for("the supervisor's end", || process(&second, "--restart").is_none());
    // The service must restart the node, the agent and the mount process when each is killed.
    for word in ["--store", "--agent", "--serve"] {
        let pid = process(&second, word).unwrap_or_else(|| panic!("{word} runs"));
        kill_process(pid, Signal::KILL).expect("kill");
        wait_for(word, || process(&second, word).is_some_and(|next| next != pid) && reads());
    }
    second.kos(&["upgrade"]);
    assert!(process(&second, "up").is_some() && reads());
    second.kos(&["down"]);
    wait_for("its end", || process(&second, "up").is_none());
    assert!(process(&second, "--store").is_none(), "the node is not restarted");

    // At boot, the service may start before the leader does, and must wait for it.
    first.kos(&["down"]);
    second.expect(&["sh", "-c", &up]);
    wait_for("the node", || process(&second, "--store").is_some());
    first.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the mount", reads);
    second.kos(&["down"]);
}
