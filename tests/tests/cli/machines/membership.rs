//! Tests of cluster membership: the status that each machine reports, finding the leader again, and removing
//! machines.

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster, connect, join_args, set_address};
use crate::test_env::LEN;

/// Returns the index and address of the current leader, if there is one.
fn leader(machines: &[Machine]) -> Option<(usize, String)> {
    let nth = machines.iter().position(Machine::is_leader)?;
    Some((nth, machines[nth].addr()))
}

#[test]
fn follower_reports_cluster_status() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three") };
    wait_for("good health", || third.status()["health"] == "ok");
    let status = third.status();
    assert_eq!((status["nodes_up"].as_u64(), status["mounts"].as_array().map(Vec::len)), (Some(3), Some(1)));
    assert_eq!(status["mounts"][0]["state"], "mounted");

    second.kos(&["down"]);
    wait_for("the report", || first.status()["nodes_up"] == 2 && first.replicas_in_sync() == 2);
    let (code, output) = third.try_kos(&["status"]);
    assert!(code == Some(4) && output.contains("no answer from node 2"), "{output}");
    let away = output.lines().find(|line| line.starts_with("node     2  down")).unwrap_or_default();
    assert!(away.contains(&second.name()) && away.contains(" for ") && away.contains("refused"), "{output}");
    assert!(
        output.contains("1 in sync, 2 behind, 3 in sync")
            && output.contains("0 of the nodes (leader excluded)"),
        "{output}"
    );
    second.kos(&["up"]);
    wait_for("good health", || third.status()["leader_may_fail"] == true && third.status()["health"] == "ok");
    assert!(second.kos(&["status"]).contains("1 of the nodes (leader included) can fail"));
    assert!(third.expect(&["cat", "/kos/nodes/node-1/status"]).contains("\nleads yes\ncopy in sync\n"));
    assert_eq!(third.kos(&["status", "--mount", "/kos"]).lines().next(), Some("health   ok"));

    // A follower redirects a new mount to the leader.
    third.expect(&["mount", "-t", "kosfs", "10.77.0.9, 10.77.0.2:/", "/mnt"]);
    third.expect(&["ls", "/mnt/mem"]);
    third.expect(&["umount", "/mnt"]);

    // A machine whose node runs without a mount reports itself as degraded.
    third.expect(&["umount", "/kos"]);
    let status = third.status();
    assert_eq!((&status["health"], status["mounts"].as_array().map(Vec::len)), (&"degraded".into(), Some(0)));

    // Without a quorum, the status names the unreachable machines.
    [first, second].into_iter().for_each(Machine::reboot);
    let (code, output) = third.try_kos(&["status"]);
    let awaited = format!(
        "the cluster has no leader: no answer from node-1 ({}), node-2 ({})",
        first.name(),
        second.name()
    );
    assert!(code == Some(4) && output.contains(&awaited) && output.contains("kos recover"), "{output}");
    third.kos(&["down"]);
}

#[test]
fn machine_that_missed_failover_finds_new_leader() {
    let (mut machines, switch) = cluster(3);
    let data = Rng::new(2).bytes(LEN);
    machines[0].write("file", &data);
    let mount_only = Machine::boot();
    connect(&switch, &mount_only, 4);
    let output = machines[0].kos(&["init"]);
    let [join, host, token] = join_args(&output)[..] else { panic!("{output}") };
    let joined = mount_only.kos(&[join, "10.77.0.9,", host, token, "--only-mount"]);
    assert!(joined.contains("the cluster of 10.77.0.9:7660,10.77.0.1:7660"), "{joined}");
    mount_only.kos(&["down"]);
    let former = machines.remove(0);
    former.reboot();
    wait_for("a new leader", || leader(&machines).is_some());
    assert!(machines[1].read("file") == data);
    mount_only.kos(&["up"]);
    assert!(mount_only.read("file") == data);

    // Move the other machines to new addresses, so that every address that the former leader knows is stale.
    let (first, at) = leader(&machines).expect("a leader");
    assert!(at.ends_with(":7660"), "{at}");
    for (number, machine) in (2..).zip(&machines) {
        machine.reboot();
        set_address(machine, 78, number);
    }
    let address = format!("10.78.0.{}", first + 2);
    std::thread::scope(|scope| {
        for (nth, machine) in machines.iter().enumerate() {
            let words = if nth == first { vec!["up"] } else { vec!["join", &address] };
            scope.spawn(move || machine.kos(&[&words[..], &["--tier-ram", "64M"]].concat()));
        }
    });
    set_address(&former, 78, 1);
    former.kos(&["join", &address, "--tier-ram", "64M"]);
    assert!(former.read("file") == data);
}

#[test]
fn forgotten_machine_stays_excluded_after_failover() {
    let (mut machines, switch) = cluster(3);
    let data = Rng::new(3).bytes(LEN);
    machines[0].write("file", &data);
    let join = |first: &Machine, number, option: &[&str]| {
        let machine = Machine::boot();
        connect(&switch, &machine, number);
        let output = first.kos(&["init"]);
        machine.kos(&[&join_args(&output)[..], option].concat());
        machine
    };
    // Join with a follower's token and address.
    let fourth = join(&machines[2], 4, &["--tier-ram", "64M"]);
    machines.push(fourth);
    let mount_only = [5, 6].map(|number| join(&machines[0], number, &["--only-mount"]));
    let is_healthy = || machines[0].status()["health"] == "ok" && machines[0].status()["nodes_may_fail"] == 1;
    wait_for("good health", is_healthy);
    let (code, output) = machines[1].try_kos(&["forget", "node-1"]);
    assert!(code == Some(1) && output.contains("is the leader; run `kos down` on it"), "{output}");
    for (name, why) in
        [("node-9", "no such node"), ("10.77.0.9", "10.77.0.5"), ("1.2.3", "no mount-only machine")]
    {
        let (code, output) = machines[0].try_kos(&["forget", name]);
        assert!(code == Some(1) && output.contains(why), "{output}");
    }

    // Remove a machine that has only a mount and no node. The other machines must not be affected.
    machines[0].kos(&["forget", "10.77.0.5"]);
    machines[0].write("new", &data[7..]);
    // Read with a timeout, because reads block on the machine that `kos forget` has removed.
    let read = ["timeout", "--signal=KILL", "5", "cat", "/kos/mem/new"];
    assert_ne!(mount_only[0].run(&read).0, Some(0));
    assert!(mount_only[1].read("new") == data[7..]);

    let gone = machines.remove(3);
    let output = machines[1].kos(&["forget", &gone.name()]);
    assert!(output.contains("new signing key"), "{output}");
    let is_outside = || {
        gone.run(&["umount", "-l", "/kos"]);
        let (code, output) = gone.try_kos(&["up"]);
        assert!(code == Some(1) && output.contains("not in the same cluster"), "{output}");
    };
    is_outside();
    // Removing a member with `kos forget` has replaced the cluster's signing key. The remaining machines must
    // keep their access, and a new machine must be able to join.
    let new = join(&machines[0], 7, &["--tier-ram", "64M"]);
    machines.push(new);
    for machine in machines.iter().chain([&mount_only[1]]) {
        assert!(machine.read("file") == data);
    }
    wait_for("good health", || {
        let status = machines[0].status();
        status["health"] == "ok" && status["nodes_up"] == 4
    });

    // Before killing the leader, wait until every machine that could replace it knows about the new machine.
    wait_for("every replica to know the new machine", || {
        let sites = machines[1..].iter().map(|machine| machine.root().join("var/lib/kosfs/first/site"));
        let sites: Vec<_> = sites.filter_map(|site| std::fs::read(site).ok()).collect();
        let is_known = |site: &Vec<u8>| site.windows(9).any(|text| text == b"10.77.0.7");
        sites.len() > 1 && sites.iter().all(is_known)
    });

    drop(machines.remove(0));
    wait_for("a new leader", || leader(&machines).is_some());
    for machine in machines.iter().chain([&mount_only[1]]) {
        assert!(machine.read("file") == data);
    }
    let (_, at) = leader(&machines).expect("a leader");
    let (code, output) = gone.try_kos(&["join", &at]);
    assert!(code == Some(1) && output.contains("not in the same cluster"), "{output}");
    assert_ne!(gone.run(&read).0, Some(0));
}

#[test]
fn membership_changes_reach_running_machines() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three") };
    let data = Rng::new(4).bytes(LEN);
    first.write("file", &data);
    // The second machine mounted before node 3 joined, but must still see node 3's control files.
    let has_files = || second.run(&["cat", "/kos/nodes/node-3/status"]).0 == Some(0);
    wait_for("the files of the third one", has_files);

    // Change the third machine's address. Its node is unreachable until `kos up` announces the new address.
    let is_whole = || {
        let status = first.status();
        status["health"] == "ok" && status["nodes_up"] == 3
    };
    wait_for("good health", is_whole);
    set_address(third, 77, 33);
    assert!(third.kos(&["up", "--tier-ram", "64M"]).contains("this machine's address is now 10.77.0.33"));
    wait_for("the third one", is_whole);
    assert!(third.read("file") == data);
    set_address(third, 77, 3);
    third.kos(&["down"]);
    third.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the third one", is_whole);

    // A drained and stopped node does not degrade the cluster's health, even after the leader restarts.
    first.expect(&["sh", "-c", "echo drain > /kos/nodes/node-3/ctl"]);
    let may_go = || first.run(&["grep", "-qx", "may_go yes", "/kos/nodes/node-3/status"]).0 == Some(0);
    wait_for("the drain", may_go);
    third.kos(&["down"]);
    first.kos(&["upgrade"]);
    wait_for("two nodes to be up", || first.status()["nodes_up"] == 2);
    let health = || first.expect(&["cat", "/kos/sys/health"]);
    wait_for("the new leader's checks", || !health().contains("checking"));
    wait_for("the second replica", || !health().contains("metadata replicas are ready"));
    assert_eq!(health(), "ok\n");
}

/// Returns the number of times that a leader has started, and the current leader's term and node ID.
fn leadership(leader: &Machine) -> (usize, String) {
    let events = leader.expect(&["cat", "/kos/sys/events"]);
    let term = leader.expect(&["cat", "/var/lib/kosfs/first/beside"]);
    (events.matches("is now the leader").count(), term.split_whitespace().take(2).collect())
}

#[test]
fn join_drain_and_forget_keep_the_leader_and_its_sessions() {
    // Use two machines, because the leader is then the only voter. A slow test host therefore cannot cause an
    // unwanted election.
    let (machines, switch) = cluster(2);
    let [first, second] = &machines[..] else { panic!("two") };
    let data = Rng::new(5).bytes(LEN);
    first.write("file", &data);
    let before = leadership(first);
    first.expect(&["sh", "-c", "flock /kos/mem/lock sh -c 'touch /locked; sleep 600' >/dev/null 2>&1 &"]);
    wait_for("the lock", || first.root().join("locked").exists());

    first.kos(&["drain", "--no-wait", "node-2"]);
    first.kos(&["undrain", "node-2"]);
    second.kos(&["down"]);
    first.kos(&["forget", "--accept-loss", "node-2"]);
    assert_eq!(first.status()["nodes"].as_array().map(Vec::len), Some(1));

    let third = Machine::boot();
    connect(&switch, &third, 3);
    third.kos(&[&join_args(&first.kos(&["init"]))[..], &["--tier-ram", "64M"]].concat());
    wait_for("the new node's files", || first.run(&["cat", "/kos/nodes/node-3/status"]).0 == Some(0));
    wait_for("shards on the new node", || {
        let status = first.status();
        status["health"] == "ok" && status["nodes_may_fail"] == 1
    });
    assert!(third.read("file") == data);
    assert_eq!(third.run(&["flock", "-n", "/kos/mem/lock", "true"]).0, Some(1), "the lock is still held");
    assert_eq!(leadership(first), before);
    let log = third.expect(&["cat", "/var/lib/kosfs/log/fabricd.log"]);
    assert_eq!(log.matches("start: this node stores").count(), 1, "the new node has restarted: {log}");
}

#[test]
fn membership_survives_failover_to_a_machine_with_outdated_files() {
    let (mut machines, switch) = cluster(3);
    let bundle = "/var/lib/kosfs/first/site";
    let [node, guest, late] = [4, 5, 6].map(|number| {
        let machine = Machine::boot();
        connect(&switch, &machine, number);
        machine
    });
    let former = machines.remove(0);
    let used = machines[0].kos(&["init"]);
    // Keep the followers from updating `bundle`, the file that holds their copy of the cluster's
    // configuration. Bind-mount it onto itself, because a mount point cannot be replaced.
    machines.iter().for_each(|machine| drop(machine.expect(&["mount", "--bind", bundle, bundle])));
    node.kos(&[&join_args(&used)[..], &["--tier-ram", "64M"]].concat());
    former.write("file", b"shared");
    guest.kos(&join_args(&machines[0].kos(&["init", "--share", "/kos/mem"])));
    guest.kos(&["down"]);
    let unused = machines[0].kos(&["init"]);
    former.reboot();
    machines.iter().for_each(|machine| drop(machine.expect(&["umount", "-l", bundle])));
    wait_for("a new leader", || leader(&machines).is_some());

    wait_for("the fourth node", || machines[0].status()["nodes_up"] == 3);
    let (code, output) = late.try_kos(&[&join_args(&used)[..], &["--only-mount"]].concat());
    assert!(code == Some(1) && output.contains("already used"), "{output}");
    late.kos(&[&join_args(&unused)[..], &["--only-mount"]].concat());
    guest.kos(&["up"]);
    assert_eq!(guest.expect(&["cat", "/kos/mem/file"]), "shared");

    // Removing a machine replaces the key that signs the cluster's certificates. All nodes must switch to the
    // new key, because machines that join later trust only that key.
    let roots = |machine: &Machine| machine.expect(&["cat", "/var/lib/kosfs/tls/ca.pem"]);
    let old = roots(&node);
    node.kos(&["forget", "--accept-loss", "node-1"]);
    wait_for("new certificates", || machines.iter().chain([&node]).all(|machine| roots(machine) != old));
}

#[test]
fn node_1_renews_its_certificate_when_another_leader_replaces_the_signing_key() {
    let (mut machines, _switch) = cluster(4);
    let (removed, first) = (machines.remove(3), machines.remove(0));
    first.kos(&["down"]);
    wait_for("a new leader", || leader(&machines).is_some());
    first.kos(&["up"]);
    wait_for("all nodes", || first.status()["nodes_up"] == 4);
    removed.kos(&["down"]);
    wait_for("the stopped node", || first.status()["nodes_up"] == 3);
    assert!(!first.is_leader());

    let old = certificate(&first);
    first.kos(&["forget", "--accept-loss", "node-4"]);
    wait_for("a new certificate", || certificate(&first) != old);
}

fn certificate(machine: &Machine) -> String {
    machine.expect(&["cat", "/var/lib/kosfs/tls/cert.pem"])
}

/// Each removal replaces the signing key, but running processes keep the key that they loaded at startup.
#[test]
fn failover_works_after_eight_machines_were_forgotten() {
    let (machines, switch) = cluster(3);
    machines[0].write("file", b"data");
    let visitor = Machine::boot();
    connect(&switch, &visitor, 4);
    for node in 4..12 {
        let old: Vec<_> = machines.iter().map(certificate).collect();
        visitor.kos(&[&join_args(&machines[0].kos(&["init"]))[..], &["--tier-ram", "64M"]].concat());
        visitor.kos(&["down"]);
        machines[0].kos(&["forget", "--accept-loss", &format!("node-{node}")]);
        visitor.expect(&["find", "/var/lib/kosfs", "-mindepth", "1", "-delete"]);
        wait_for("new certificates", || machines.iter().zip(&old).all(|(one, old)| certificate(one) != *old));
    }
    machines[0].reboot();
    wait_for("a new leader", || leader(&machines[1..]).is_some());
    machines[1].write("later", b"more");
    assert_eq!([machines[2].read("file"), machines[2].read("later")], [b"data", b"more"]);
}

#[test]
fn machine_that_missed_a_new_signing_key_completes_the_quorum() {
    let (machines, _switch) = cluster(4);
    let [failing, renewed, absent, removed] = &machines[..] else { panic!("four") };
    removed.kos(&["down"]);
    absent.kos(&["down"]);
    let old = certificate(renewed);
    failing.kos(&["forget", "--accept-loss", "node-4"]);
    let has_new_list = || renewed.run(&["grep", "-q", "^signer", "/var/lib/kosfs/tls/keys"]).0 == Some(0);
    wait_for("a new certificate and allowlist", || certificate(renewed) != old && has_new_list());
    failing.write("file", b"data");
    failing.expect(&["sync", "/kos/mem/file"]);
    failing.reboot();
    renewed.reboot();
    std::thread::scope(|scope| {
        scope.spawn(|| renewed.kos(&["up"]));
        absent.kos(&["up"]);
    });
    wait_for("a new leader", || renewed.is_leader());
    assert_eq!(absent.read("file"), b"data");
}
