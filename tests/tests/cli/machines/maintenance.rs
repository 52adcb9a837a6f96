//! Tests of what scripts do to a cluster: installing machines, and stopping them in turn.

use std::fs;

use kos_tests::wait_for;

use super::{Machine, cluster, lan};
use crate::test_env::{CONFIG, run};

#[test]
fn machines_stop_in_turn_and_never_together() {
    let (machines, _switch) = cluster(3);
    let [first, second, _] = &machines[..] else { unreachable!() };
    let data = kos_tests::Rng::new(1).bytes(3 << 20);
    first.write("data", &data);
    first.kos(&["maintenance", "begin", "--reason", "new kernel"]);
    first.kos(&["maintenance", "check", "--wait", "--timeout", "2m"]);
    assert!(!first.is_leader());
    let refusal = || second.try_kos(&["maintenance", "check"]);
    assert!(
        matches!(refusal(), (Some(4), why) if why.contains("node-1 is in maintenance")),
        "{:?}",
        refusal()
    );
    first.shut_down();
    wait_for("the outage", || refusal().1.contains("while node-1 is away"));
    assert_eq!(second.status()["stop"]["may_stop"], false);
    first.kos(&["up"]);
    second.submit_job("held", "--on=node=node-1", "true");
    wait_for("the reason", || second.expect(&["cat", "/kos/jobs/by-name/held/why"]).contains("draining"));
    second.kos(&["maintenance", "end", &first.name()]);
    second.kos(&["wait", "held"]);
    second.kos(&["maintenance", "check", "--wait", "--timeout", "2m"]);
    assert!(second.kos(&["status"]).contains("% of "));
    assert!(first.read("data") == data);
}

#[test]
fn check_notices_a_machine_that_has_just_stopped() {
    let (machines, _switch) = cluster(4);
    let [_, second, _, fourth] = &machines[..] else { unreachable!() };
    second.kos(&["maintenance", "check", "--wait", "--timeout", "2m"]);
    fourth.kos(&["down"]);
    let (code, why) = second.try_kos(&["maintenance", "check"]);
    assert!(code == Some(4) && why.contains("while node-4 is away"), "{code:?}: {why}");
}

#[test]
fn machines_that_run_no_jobs_reboot_in_turn() {
    let (machines, _switch) = cluster(3);
    let [first, second, _] = &machines[..] else { unreachable!() };
    for machine in machines.iter().rev() {
        machine.kos(&["maintenance", "begin", "--for", "none"]);
    }
    for machine in [first, second] {
        machine.kos(&["maintenance", "begin"]);
    }
    first.kos(&["maintenance", "check", "--wait", "--timeout", "2m"]);
    assert!(!first.is_leader());
    let (code, why) = second.try_kos(&["maintenance", "check"]);
    assert!(code == Some(4) && why.contains("node-1 is in maintenance"), "{code:?}: {why}");
}

#[test]
fn jobs_save_their_state_when_the_leader_is_evacuated_and_when_a_machine_stops() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { unreachable!() };
    let count = |name: &str| third.run(&["cat", &format!("/kos/mem/{name}")]).1.matches("once").count();
    let script = "trap 'sleep 2; echo once >>/kos/mem/saved; exit 0' USR1; echo once >>/kos/mem/began; while :; do sleep 0.1; done";
    for other in ["node-2", "node-3"] {
        first.expect(&["sh", "-c", &format!("echo begin {other} none >>/kos/sys/maintenance")]);
    }
    first.submit_job("counter", "--checkpoint=USR1:1h", script);
    wait_for("the job", || count("began") == 1);
    second.kos(&["maintenance", "end"]);
    first.kos(&["maintenance", "begin", "--within", "1m"]);
    wait_for("the move", || count("began") == 2);
    assert_eq!(count("saved"), 1);
    second.kos(&["down"]);
    assert_eq!(count("saved"), 2);
    assert!(third.kos(&["maintenance", "begin"]).contains("--for none"));
}

#[test]
fn join_reads_the_configuration_replaces_an_unused_node_and_can_be_repeated() {
    let machines = [(); 2].map(|()| Machine::boot());
    let ([first, second], _switch) = (&machines, lan(&machines));
    let configure = |dirs: &str| {
        let text = format!("state = [\"/var/lib/kosfs\", {dirs}]\nrack = \"R3\"\ntier-ram = \"64M\"\n");
        fs::write(second.root().join("etc/kosfs.toml"), text).expect("writes");
    };
    let try_kos = |words: &[&str]| {
        let mut command =
            second.command(&[&[kos_tests::binary("kos").to_str().expect("a path")], words].concat());
        command.env(CONFIG, "/etc/kosfs.toml");
        run(command)
    };
    let kos = |words: &[&str]| {
        let (code, output) = try_kos(words);
        assert_eq!(code, Some(0), "kos {words:?}: {output}");
        output
    };
    let init = format!("{} init --json --tier-ram 64M 2>/dev/null", kos_tests::binary("kos").display());
    let invitation: serde_json::Value =
        serde_json::from_str(&first.expect(&["sh", "-c", &init])).expect("only JSON");
    let [address, token] = ["address", "token"].map(|key| invitation[key].as_str().expect("text"));
    configure("\"/var/lib/b\"");
    kos(&["up"]);
    second.write("file", b"kept");
    assert!(matches!(try_kos(&["join", address, token]), (Some(1), why) if why.contains("holds files")));
    assert_eq!(second.read("file"), b"kept");
    kos(&["snap", "create", "with-file"]);
    second.expect(&["rm", "/kos/mem/file"]);
    kos(&["sync"]);
    assert!(matches!(try_kos(&["join", address, token]), (Some(1), why) if why.contains("holds files")));
    kos(&["down", "--wipe"]);
    kos(&["up"]);
    kos(&["snap", "create", "empty"]);
    assert_eq!(try_kos(&["join", address, &"0".repeat(64)]).0, Some(1));
    assert_eq!(second.status()["health"], "ok", "a bad token changes nothing");

    kos(&["join", address, token]);
    let disks_in_use = || try_kos(&["disk"]).1.lines().filter(|line| line.ends_with(" up")).count();
    wait_for("both disks", || disks_in_use() == 2);
    wait_for("the leader's first poll", || second.status()["nodes"][1]["rack"] == "R3");
    configure("\"/var/lib/b\", \"/var/lib/c\"");
    assert!(kos(&["up"]).contains("kos disk add /var/lib/c"));
    assert!(try_kos(&["doctor"]).1.contains("kos disk add /var/lib/c"));
    kos(&["join", address, token]);
    assert_eq!(disks_in_use(), 3);
    assert_eq!(try_kos(&["join", "--only-mount", address, token]).0, Some(1));

    second.expect(&["sh", "-c", "mkdir /kos/mem/home; echo '10.77.0.1:/mem/home /mnt kosfs defaults 0 0' >/etc/fstab; mount -a; mount -a"]);
    assert_eq!(second.expect(&["grep", "-c", " /mnt .*kosfs", "/proc/self/mountinfo"]), "1\n");
}

#[test]
fn jobs_wait_for_the_mounts_of_fstab_and_sync_flushes_them() {
    let (machines, _switch) = cluster(3);
    let [first, second, _] = &machines[..] else { unreachable!() };
    first.expect(&["mkdir", "/kos/mem/home"]);
    fs::write(second.root().join("etc/fstab"), "10.77.0.1:/mem/home /mnt kosfs defaults 0 0\n")
        .expect("writes");
    second.kos(&["down"]);
    second.kos(&["up"]);
    first.submit_job("early", "--on=node=node-2", "ls /mnt/marker");
    first.expect(&["sh", "-c", ": >/kos/mem/home/marker; sleep 3"]);
    second.expect(&["mount", "-a"]);
    first.kos(&["wait", "early"]);
    // Closing a file flushes it, so this one stays open.
    let mut open = fs::File::create(second.root().join("mnt/open")).expect("create");
    std::io::Write::write_all(&mut open, b"buffered").expect("write");
    fs::copy(kos_tests::binary("kos"), second.root().join("tmp/kos")).expect("copy");
    let synced =
        second.expect(&["setpriv", "--reuid=54321", "--regid=54321", "--clear-groups", "/tmp/kos", "sync"]);
    assert_eq!(synced, second.kos(&["sync"]), "an ordinary user syncs the same mounts as root");
    assert!(
        synced.contains("written to /mnt is flushed") && synced.contains("written to /kos is flushed"),
        "{synced}"
    );
    second.kill();
    assert_eq!(first.read("home/open"), b"buffered");
}
