//! Tests one-way network partitions, using the network namespaces of `kos up --nodes N --netns`.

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

#[test]
fn one_way_partition_loses_no_data() {
    let cluster = LocalCluster::start(&["6", "--netns"]);
    let addr: SocketAddrV4 =
        cluster.status()["nodes"][1]["addr"].as_str().and_then(|addr| addr.parse().ok()).expect("an address");
    let [first, a, b, _] = addr.ip().octets();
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
