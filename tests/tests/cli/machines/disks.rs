//! Tests of adding, draining and losing disks on the machines of a cluster.

use kos_tests::{Rng, wait_for};
use serde_json::Value;

use super::firsts::write_through;
use super::{Machine, join};
use crate::place::LEN;

impl Machine {
    /// Mounts a tmpfs of the given size at `dir`, to act as a new disk.
    fn plug(&self, dir: &str, size: &str) {
        self.expect(&["sh", "-ec", &format!("mkdir {dir}; mount -t tmpfs -o size={size} disk {dir}")]);
    }

    /// Returns the entry for `dir` from `kos disk --json`, or null if there is none.
    fn disk(&self, dir: &str) -> Value {
        let said: Value = serde_json::from_str(&self.kos(&["disk", "--json"])).expect("json");
        let found = said["disks"].as_array().and_then(|all| all.iter().find(|disk| disk["dir"] == dir));
        found.cloned().unwrap_or_default()
    }
}

#[test]
fn disks_come_and_go_on_any_machine() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    // The machine that creates the cluster starts with two disks.
    machines[0].plug("/two", "1G");
    machines[0].kos(&["up", "--state", "/var/lib/kosfs", "--state", "/two/kosfs", "--tier-ram", "64M"]);
    let data = Rng::new(12).bytes(LEN);
    machines[0].write("old", &data);
    let (machines, _switch) = join(machines);
    let [first, second, third] = &machines[..] else { panic!("three") };
    wait_for("three replicas", || third.copies() == 3);
    assert!(first.disk("/two/kosfs")["bytes_shards"].as_u64() > Some(0));
    assert!(!first.root().join("two/kosfs/meta").exists(), "a copy that is left behind");

    second.plug("/two", "1G");
    write_through(&machines, || {
        assert!(second.kos(&["disk", "add", "/two/kosfs"]).contains("being rebalanced onto it"));
        first.kos(&["disk", "drain", "/two/kosfs"]);
    });
    third.write("new", &data[3..]);
    wait_for("its share", || second.disk("/two/kosfs")["bytes_shards"].as_u64() > Some(1 << 20));
    wait_for("the drain", || first.disk("/two/kosfs")["state"] == "gone");
    first.expect(&["umount", "/two"]);

    // After a restart, the node must find the added disk without being given its path.
    let is_well = || third.status()["health"] == "ok" && third.status()["nodes_may_fail"] == 1;
    second.kos(&["down"]);
    second.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the disk", || second.disk("/two/kosfs")["state"] == "up");
    wait_for("good health", is_well);
    // The shards of a lost disk must be rebuilt.
    second.kos(&["down"]);
    second.expect(&["umount", "/two"]);
    second.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the report", || second.disk("/two/kosfs")["state"] == "failed");
    second.kos(&["disk", "drain", "/two/kosfs"]);
    wait_for("the drain", || second.disk("/two/kosfs")["state"] != "draining");
    wait_for("good health", is_well);
    third.kos(&["down"]);
    assert!(first.read("old") == data && first.read("new") == data[3..]);
    for machine in [second, first] {
        machine.kos(&["down"]);
    }
}
