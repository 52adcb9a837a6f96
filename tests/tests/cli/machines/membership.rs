//! Tests of cluster membership: the status that each machine reports, finding the leader again, and removing
//! machines.

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster, connect, line, move_to};
use crate::place::LEN;

/// Returns the index and address of the current leader, if there is one.
fn leader(machines: &[Machine]) -> Option<(usize, String)> {
    let nth = machines.iter().position(Machine::leads)?;
    Some((nth, machines[nth].addr()))
}

#[test]
fn a_machine_that_joined_says_how_the_cluster_is() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three") };
    wait_for("good health", || third.status()["health"] == "ok");
    let status = third.status();
    assert_eq!((status["nodes_up"].as_u64(), status["mounts"].as_array().map(Vec::len)), (Some(3), Some(1)));
    assert_eq!(status["mounts"][0]["state"], "mounted");

    second.kos(&["down"]);
    wait_for("the report", || first.status()["health"] == "degraded");
    let (code, said) = third.try_kos(&["status"]);
    assert!(code == Some(4) && said.contains("no answer from node 2"), "{said}");
    let away = said.lines().find(|line| line.starts_with("node     2  down")).unwrap_or_default();
    assert!(away.contains(&second.name()) && away.contains(" for ") && away.contains("refused"), "{said}");
    assert!(
        said.contains("1 in sync, 2 behind, 3 in sync") && said.contains("0 of the nodes (leader excluded)"),
        "{said}"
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

    let two = ["join", "10.77.0.1", &"0".repeat(64), "--state", "/var/lib/a", "--state", "/var/lib/b"];
    let (code, said) = third.try_kos(&two);
    assert!(code == Some(1) && said.contains("omit --state /var/lib/b"), "{said}");

    // Without a quorum, the status names the unreachable machines.
    [first, second].into_iter().for_each(Machine::reboot);
    let (code, said) = third.try_kos(&["status"]);
    let awaited = format!(
        "the cluster has no leader: no answer from node-1 ({}), node-2 ({})",
        first.name(),
        second.name()
    );
    assert!(code == Some(4) && said.contains(&awaited) && said.contains("kos recover"), "{said}");
    third.kos(&["down"]);
}

#[test]
fn who_was_off_while_another_machine_took_over_finds_it() {
    let (mut machines, switch) = cluster(3);
    let data = Rng::new(2).bytes(LEN);
    machines[0].write("file", &data);
    let only_mounts = Machine::boot();
    connect(&switch, &only_mounts, 4);
    let said = machines[0].kos(&["init"]);
    let [join, host, token] = line(&said)[..] else { panic!("{said}") };
    let joined = only_mounts.kos(&[join, "10.77.0.9,", host, token, "--only-mount"]);
    assert!(joined.contains("the cluster of 10.77.0.9:7660,10.77.0.1:7660"), "{joined}");
    only_mounts.kos(&["down"]);
    let former = machines.remove(0);
    former.reboot();
    wait_for("a new leader", || leader(&machines).is_some());
    assert!(machines[1].read("file") == data);
    only_mounts.kos(&["up"]);
    assert!(only_mounts.read("file") == data);

    // Move the other machines to new addresses, so that every address that the former leader knows is stale.
    let (first, at) = leader(&machines).expect("a leader");
    assert!(at.ends_with(":7660"), "{at}");
    for (number, machine) in (2..).zip(&machines) {
        machine.reboot();
        move_to(machine, 78, number);
    }
    let address = format!("10.78.0.{}", first + 2);
    std::thread::scope(|scope| {
        for (nth, machine) in machines.iter().enumerate() {
            let words = if nth == first { vec!["up"] } else { vec!["join", &address] };
            scope.spawn(move || machine.kos(&[&words[..], &["--tier-ram", "64M"]].concat()));
        }
    });
    move_to(&former, 78, 1);
    former.kos(&["join", &address, "--tier-ram", "64M"]);
    assert!(former.read("file") == data);
}

#[test]
fn a_machine_is_forgotten_and_stays_outside_whoever_leads() {
    let (mut machines, switch) = cluster(3);
    let data = Rng::new(3).bytes(LEN);
    machines[0].write("file", &data);
    let join = |first: &Machine, number, option: &[&str]| {
        let machine = Machine::boot();
        connect(&switch, &machine, number);
        let said = first.kos(&["init"]);
        machine.kos(&[&line(&said)[..], option].concat());
        machine
    };
    // Join with a follower's token and address.
    let fourth = join(&machines[2], 4, &["--tier-ram", "64M"]);
    machines.push(fourth);
    let only_mounts = [5, 6].map(|number| join(&machines[0], number, &["--only-mount"]));
    let is_well = || machines[0].status()["health"] == "ok" && machines[0].status()["nodes_may_fail"] == 1;
    wait_for("good health", is_well);
    let (code, said) = machines[1].try_kos(&["forget", "node-1"]);
    assert!(code == Some(1) && said.contains("is the leader; run `kos down` on it"), "{said}");
    for (name, why) in
        [("node-9", "no such node"), ("10.77.0.9", "10.77.0.5"), ("1.2.3", "no mount-only machine")]
    {
        let (code, said) = machines[0].try_kos(&["forget", name]);
        assert!(code == Some(1) && said.contains(why), "{said}");
    }

    // Forgetting a mount-only machine does not affect the other machines.
    machines[0].kos(&["forget", "10.77.0.5"]);
    machines[0].write("new", &data[7..]);
    // Reads on the forgotten machine block, so they need a timeout.
    let read = ["timeout", "--signal=KILL", "5", "cat", "/kos/mem/new"];
    assert_ne!(only_mounts[0].run(&read).0, Some(0));
    assert!(only_mounts[1].read("new") == data[7..]);

    let gone = machines.remove(3);
    let said = machines[1].kos(&["forget", &gone.name()]);
    assert!(said.contains("new signing key"), "{said}");
    let is_outside = || {
        gone.run(&["umount", "-l", "/kos"]);
        let (code, said) = gone.try_kos(&["up"]);
        assert!(code == Some(1) && said.contains("not in the same cluster"), "{said}");
    };
    is_outside();
    // After the key change, the remaining machines keep their access and a new machine can join.
    let new = join(&machines[0], 7, &["--tier-ram", "64M"]);
    machines.push(new);
    for machine in machines.iter().chain([&only_mounts[1]]) {
        assert!(machine.read("file") == data);
    }
    wait_for("good health", || {
        let status = machines[0].status();
        status["health"] == "ok" && status["nodes_up"] == 4
    });

    // Every possible next leader must know about the new machine before the current leader is killed.
    wait_for("every replica to know the new machine", || {
        let sites = machines[1..].iter().map(|machine| machine.root().join("var/lib/kosfs/first/site"));
        let sites: Vec<_> = sites.filter_map(|site| std::fs::read(site).ok()).collect();
        let is_known = |site: &Vec<u8>| site.windows(9).any(|text| text == b"10.77.0.7");
        sites.len() > 1 && sites.iter().all(is_known)
    });

    drop(machines.remove(0));
    wait_for("a new leader", || leader(&machines).is_some());
    for machine in machines.iter().chain([&only_mounts[1]]) {
        assert!(machine.read("file") == data);
    }
    let (_, at) = leader(&machines).expect("a leader");
    let (code, said) = gone.try_kos(&["join", &at]);
    assert!(code == Some(1) && said.contains("not in the same cluster"), "{said}");
    assert_ne!(gone.run(&read).0, Some(0));
}

#[test]
fn what_changes_while_machines_run_is_known_to_all() {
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
    move_to(third, 77, 33);
    assert!(third.kos(&["up", "--tier-ram", "64M"]).contains("this machine's address is now 10.77.0.33"));
    wait_for("the third one", is_whole);
    assert!(third.read("file") == data);
    move_to(third, 77, 3);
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
    let said = first.expect(&["cat", "/kos/sys/health"]);
    assert_eq!(said, "ok\n");
}
