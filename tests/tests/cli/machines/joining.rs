//! An end-to-end test of forming a cluster with `kos init` and `kos join`.

use std::fs;

use kos_tests::{Rng, wait_for};

use super::{Machine, join_args};
use crate::test_env::LEN;

#[test]
fn machines_join_and_one_may_be_cut_off() {
    let machines = [(); 3].map(|()| Machine::boot());
    let [first, second, third] = &machines;
    first.connect(second, 1);
    first.connect(third, 2);
    let output = first.kos(&["init", "--joins", "2", "--tier-ram", "64M"]);
    assert!(output.contains("up to 2"), "{output}");
    let notes = || first.status()["remarks"].to_string();
    for (number, other) in [(1, second), (2, third)] {
        assert!(notes().contains(&format!("{} of 2 machines may still join", 3 - number)), "{}", notes());
        // Each machine has its own link to the leader, and so reaches it at a different address.
        let address = format!("10.77.{number}.1");
        let output = output.replace("10.77.1.1", &address);
        let words = join_args(&output);
        let joined = other.kos(&[&words[..], &["--tier-ram", "64M"]].concat());
        assert!(joined.contains(&format!("mounted the cluster of {address}:7660 at /kos")), "{joined}");
    }
    assert!(!notes().contains("may still join"), "{}", notes());
    let output = output.replace("10.77.1.1", "10.77.2.1");
    let (code, refused) = third.try_kos(&[&join_args(&output)[..], &["--state", "/var/lib/other"]].concat());
    assert!(code == Some(1) && refused.contains("used by all 2 machines"), "{refused}");
    let is_whole = || {
        let status = first.status();
        status["health"] == "ok" && status["nodes_up"] == 3 && status["nodes_may_fail"] == 1
    };
    wait_for("three nodes", is_whole);
    for (node, machine) in machines.iter().enumerate() {
        assert_eq!(third.status()["nodes"][node]["host"], machine.name());
    }
    let about = third.expect(&["cat", "/kos/nodes/node-2/status"]);
    assert!(about.contains(&format!("\nhost {}\n", second.name())), "{about}");
    let data = Rng::new(3).bytes(LEN);
    second.write("file", &data);
    assert!(second.kos(&["sync"]).contains("/kos is flushed"));
    for machine in &machines {
        assert!(machine.read("file") == data);
    }
    // A job can select a machine by node name or host name, and sees files written on other machines.
    for (number, other, name) in [(2, second, "node-2".to_owned()), (3, third, third.name())] {
        let command = format!("cp $KOS_MOUNT/mem/file $KOS_MOUNT/mem/copy-{number}; ip -brief address");
        let options = format!("--on=node={name} --network=yes");
        first.submit_job(&format!("on-{number}"), &options, &command);
        assert_eq!(first.expect(&["cat", &format!("/kos/jobs/by-name/on-{number}/wait")]), "0\n");
        let output = first.expect(&["cat", &format!("/kos/jobs/by-name/on-{number}/stdout")]);
        assert!(output.contains(&format!("10.77.{}.2", number - 1)), "{output}");
        assert!(first.read(&format!("copy-{number}")) == data && other.read("copy-2") == data);
    }
    // A running job survives an upgrade of the leader.
    first.submit_job("stays", "--on=node=node-2", "until [ -e go ]; do sleep 0.1; done; echo $KOS_ATTEMPT");
    let stays = |file: &str| format!("/kos/jobs/by-name/stays/{file}");
    wait_for("the job", || first.run(&["cat", &stays("why")]).1 == "it runs on node-2\n");
    first.kos(&["upgrade"]);
    first.expect(&["touch", &stays("work/go")]);
    assert_eq!(first.expect(&["cat", &stays("wait"), &stays("stdout")]), "0\n1\n");
    // Wait until node 1 is the leader again and the metadata replicas are in sync. Another machine may have
    // become leader during the upgrade, but only node 1 has a link to both other machines.
    wait_for("node 1 to lead", || first.is_leader() && first.status()["leader_may_fail"] == true);
    let moves = |file: &str| format!("/kos/jobs/by-name/moves/{file}");
    let options = format!("--on=!node={}", first.expect(&["uname", "-n"]).trim());
    first.submit_job("moves", &options, "until [ -e go ]; do sleep 0.1; done; echo $KOS_ATTEMPT");
    let runs_on = |node| first.run(&["cat", &moves("why")]).1 == format!("it runs on node-{node}\n");
    wait_for("the job", || runs_on(2) || runs_on(3));
    // Disconnect the machine that runs the job. The other two machines must keep working and restart the job.
    // The disconnected machine must catch up once it is reconnected.
    let (cut_off, other, cable, goes_to) =
        if runs_on(2) { (second, third, "to1", 3) } else { (third, second, "to2", 2) };
    first.expect(&["ip", "link", "set", cable, "down"]);
    other.write("more", &data[5..]);
    assert!(first.read("more") == data[5..] && other.read("file") == data);
    wait_for("the job", || runs_on(goes_to));
    first.expect(&["touch", &moves("work/go")]);
    assert_eq!(first.expect(&["cat", &moves("wait"), &moves("stdout")]), "0\n2\n");
    first.expect(&["ip", "link", "set", cable, "up"]);
    wait_for("all three", is_whole);
    assert!(cut_off.read("more") == data[5..]);
    // Mount from /etc/fstab, as at boot. The first host in the list does not resolve, and the second does not
    // respond.
    let line = "nobody,10.77.2.9,10.77.2.1:/mem /mnt kosfs _netdev,nofail 0 0\n";
    fs::write(third.root().join("etc/fstab"), line).expect("fstab");
    third.expect(&["mount", "/mnt"]);
    third.expect(&["cmp", "/mnt/more", "/kos/mem/more"]);
    third.expect(&["umount", "/mnt"]);
    for machine in [third, second, first] {
        machine.kos(&["down"]);
        assert_eq!(machine.status()["health"], "down");
    }
}
