//! Tests of the network namespaces of `kos up --nodes N --netns`.

use std::fs;
use std::net::SocketAddrV4;
use std::process::Command;
use std::time::Duration;

use kos_tests::{Rng, wait_for};

use crate::cluster::LocalCluster;
use crate::test_env::{LEN, entries, expect, run};

/// Delay after each file written, which limits the number of files to verify.
const PAUSE: Duration = Duration::from_millis(100);

/// A guard that deletes the named network namespaces on drop. It also deletes each namespace's network link,
/// which has the same name as the namespace.
struct NamespaceGuard(Vec<String>);

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        for name in &self.0 {
            // Ignore errors, because the link and namespace are left over only if the test failed.
            let _ = (run(ip(&format!("link del {name}"))), run(ip(&format!("netns del {name}"))));
        }
    }
}

fn ip(words: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(words.split(' '));
    command
}

/// Returns the first three octets of the namespaces' addresses.
fn network(cluster: &LocalCluster) -> [u8; 3] {
    let addr: SocketAddrV4 =
        cluster.status()["nodes"][1]["addr"].as_str().and_then(|addr| addr.parse().ok()).expect("an address");
    let [first, a, b, _] = addr.ip().octets();
    [first, a, b]
}

#[test]
fn cluster_starts_after_an_interrupted_init() {
    let cluster = LocalCluster::start(&["3", "--netns"]);
    let [first, a, b] = network(&cluster);
    let _namespaces = NamespaceGuard((2..=3).map(|node| format!("kos-{a}-{b}-{node}")).collect());
    cluster.0.write_synced("file", b"text");
    cluster.0.kos(&["down"], 0);
    // `kos init` gives the additional nodes their new addresses first, and the main node last.
    for node in 2..=3 {
        let path = cluster.0.state().join(format!("nodes/{node}/joined.toml"));
        let (before, inside) = (fs::read_to_string(&path).expect("read"), format!("{first}.{a}.{b}.{node}:"));
        assert!(before.contains(&inside), "{before}");
        fs::write(&path, before.replace(&inside, "127.0.0.1:")).expect("write");
    }
    cluster.0.kos(&["up"], 0);
    wait_for("all nodes", || cluster.status()["nodes_up"] == 3);
    assert_eq!(cluster.0.read("file"), b"text");
    cluster.0.kos(&["down", "--wipe"], 0);
}

#[test]
fn one_way_partition_loses_no_data() {
    let cluster = LocalCluster::start(&["6", "--netns"]);
    let [first, a, b] = network(&cluster);
    let namespaces = NamespaceGuard((2..=6).map(|node| format!("kos-{a}-{b}-{node}")).collect());
    let name = &namespaces.0[2];
    let old = Rng::new(1).bytes(LEN);
    cluster.0.write_synced("old", &old);
    cluster.wait_until_healthy(2);

    let directions = [
        (format!("-n {name} neigh"), format!("{first}.{a}.{b}.1 dev eth0")),
        ("neigh".to_owned(), format!("{first}.{a}.{b}.4 dev {name}")),
    ];
    let written = cluster.while_writing(&[cluster.0.mount(), cluster.0.mount()], PAUSE, || {
        for (nth, (neigh, neighbor)) in directions.iter().enumerate() {
            // Point the neighbour entry at an unused MAC address, so that packets in this direction are
            // dropped silently.
            expect(ip(&format!("{neigh} replace {neighbor} lladdr 02:00:00:00:00:01")), 0);
            assert!(cluster.local_mount(&format!("cut-{nth}")).read("old") == old);
            wait_for("the report", || cluster.status()["nodes_may_fail"] == 1);
            expect(ip(&format!("{neigh} del {neighbor}")), 0);
            wait_for("its return", || cluster.status()["nodes_up"] == 6);
        }
    });
    // The namespaces must persist when an upgrade restarts the nodes inside them.
    cluster.0.kos(&["upgrade"], 0);
    cluster.wait_until_healthy(2);
    let fresh = cluster.local_mount("healed");
    for (name, data) in &written {
        assert!(fresh.read(name) == *data, "{name}");
    }
    drop(fresh);

    cluster.0.kos(&["down", "--wipe"], 0);
    assert!(entries(&cluster.0.state()).is_empty() && (2..=6).all(|node| cluster.pid_of(node).is_none()));
    let left = expect(ip("link"), 0) + &expect(ip("netns"), 0);
    assert!(namespaces.0.iter().all(|name| !left.contains(name)), "{left}");
}
