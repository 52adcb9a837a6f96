//! Tests of adding, draining and losing disks on the machines of a cluster.

use kos_tests::{Rng, wait_for};
use serde_json::Value;

use super::failover::write_during;
use super::{Machine, form_cluster};
use crate::test_env::LEN;

impl Machine {
    /// Mounts a tmpfs of the given size at `dir`, to act as a new disk.
    fn attach_disk(&self, dir: &str, size: &str) {
        self.expect(&["sh", "-ec", &format!("mkdir {dir}; mount -t tmpfs -o size={size} disk {dir}")]);
    }

    /// Returns the entry for `dir` from `kos disk --json`, or null if there is none.
    pub(super) fn disk_status(&self, dir: &str) -> Value {
        let output: Value = serde_json::from_str(&self.kos(&["disk", "--json"])).expect("json");
        let found = output["disks"].as_array().and_then(|all| all.iter().find(|disk| disk["dir"] == dir));
        found.cloned().unwrap_or_default()
    }
}

#[test]
fn capacity_includes_all_disks_of_the_leader() {
    let (machines, _switch) = form_cluster((0..3).map(|_| Machine::boot()).collect());
    wait_for("three replicas", || machines[0].replicas_in_sync() == 3);
    let free_mib = |machine: &Machine, dir: &str| -> u64 {
        let script = format!("df -BM --output=avail {dir} | tr -dc 0-9");
        machine.expect(&["sh", "-ec", &script]).trim().parse().expect("a size")
    };
    // Every machine gets a second disk, so it does not matter which one leads afterwards.
    let mut raw = 0;
    for machine in &machines {
        machine.attach_disk("/two", "12G");
        machine.kos(&["disk", "add", "/two/kosfs"]);
        raw += free_mib(machine, "/var/lib/kosfs") + free_mib(machine, "/two");
    }
    // The margin covers the space that each node reserves for metadata. A missing disk would cost 8 GiB.
    wait_for("the capacity of six disks", || free_mib(&machines[0], "/kos/mem").abs_diff(raw / 3 * 2) < 1024);
}

#[test]
fn disks_can_be_added_and_drained_on_any_machine() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    // The machine that creates the cluster starts with two disks.
    machines[0].attach_disk("/two", "1G");
    machines[0].kos(&["up", "--state", "/var/lib/kosfs", "--state", "/two/kosfs", "--tier-ram", "64M"]);
    let data = Rng::new(12).bytes(LEN);
    machines[0].write("old", &data);
    let (machines, _switch) = form_cluster(machines);
    let [first, second, third] = &machines[..] else { panic!("three") };
    wait_for("three replicas", || third.replicas_in_sync() == 3);
    assert!(first.disk_status("/two/kosfs")["bytes_shards"].as_u64() > Some(0));
    assert!(!first.root().join("two/kosfs/meta").exists(), "a copy that is left behind");

    second.attach_disk("/two", "1G");
    write_during(&machines, || {
        assert!(second.kos(&["disk", "add", "/two/kosfs"]).contains("being rebalanced onto it"));
        first.kos(&["disk", "drain", "/two/kosfs"]);
    });
    third.write("new", &data[3..]);
    wait_for("its share", || second.disk_status("/two/kosfs")["bytes_shards"].as_u64() > Some(1 << 20));
    wait_for("the drain", || first.disk_status("/two/kosfs")["state"] == "gone");
    first.expect(&["umount", "/two"]);

    // After a restart, the node must find the added disk without being given its path.
    let is_healthy = || third.status()["health"] == "ok" && third.status()["nodes_may_fail"] == 1;
    second.kos(&["down"]);
    second.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the disk", || second.disk_status("/two/kosfs")["state"] == "up");
    wait_for("good health", is_healthy);
    // The shards of a lost disk must be rebuilt.
    second.kos(&["down"]);
    second.expect(&["umount", "/two"]);
    second.kos(&["up", "--tier-ram", "64M"]);
    wait_for("the report", || second.disk_status("/two/kosfs")["state"] == "failed");
    second.kos(&["disk", "drain", "/two/kosfs"]);
    wait_for("the drain", || second.disk_status("/two/kosfs")["state"] != "draining");
    wait_for("good health", is_healthy);
    third.kos(&["down"]);
    assert!(first.read("old") == data && first.read("new") == data[3..]);
    for machine in [second, first] {
        machine.shut_down();
    }
}
