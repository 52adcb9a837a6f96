//! Decides how much the benchmark may write, and with how many machines and threads.

use serde::Serialize;

pub(super) const MIB: u64 = 1 << 20;
pub(super) const THREADS_MAX: usize = 16;
/// The durability classes that are measured. The files of each are in a directory of the same name.
pub(super) const MEMORY: &str = "memory";
pub(super) const DISK: &str = "disk";
/// With less data than this, caches and fixed costs distort the results.
const RELIABLE_BYTES: u64 = 512 * MIB;

#[derive(Debug, Clone, Copy)]
pub(super) struct NodeSpace {
    pub(super) tier_total: u64,
    pub(super) tier_used: u64,
    /// The free bytes of the node's fullest disk.
    pub(super) disk_free: u64,
}

#[derive(Debug)]
pub(super) struct Space {
    pub(super) nodes: Vec<NodeSpace>,
    /// The number of machines that the nodes run on.
    pub(super) machines: usize,
    /// The bytes stored for each byte of a file, including parity.
    pub(super) expansion: f64,
}

/// The most that one machine writes in one measurement, for each durability class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Plan {
    /// `None` if some node's memory tier has no room.
    pub(super) memory_bytes: Option<u64>,
    pub(super) disk_bytes: u64,
}

impl Plan {
    /// Returns `None` if the disks have no room. Shards are spread evenly, so the fullest node decides.
    pub(super) fn new(space: &Space, bytes_max: u64) -> Option<Self> {
        // Deleted data is freed with a delay, so the files of all scopes must fit at once.
        let writes: usize = Scope::all(space.machines, THREADS_MAX).iter().map(|scope| scope.machines).sum();
        let divide = |room: u64, nodes: usize| {
            let bytes = (room as f64 * nodes as f64 / space.expansion / writes as f64) as u64;
            Some(bytes.min(bytes_max) / MIB * MIB).filter(|&bytes| bytes > 0)
        };
        // Take half of the room below 80%. A tier starts to move other files to disk at 90%.
        let tier_room = |node: &NodeSpace| (node.tier_total / 5 * 4).saturating_sub(node.tier_used) / 2;
        // Take a tenth of the free space: half for large files, and half for small files and metadata.
        let disk_room = |node: &NodeSpace| node.disk_free / 20;
        Some(Self {
            memory_bytes: divide(space.nodes.iter().map(tier_room).min()?, space.nodes.len()),
            // The nodes of one machine may share a disk.
            disk_bytes: divide(space.nodes.iter().map(disk_room).min()?, space.machines)?,
        })
    }

    /// Returns the number of threads for a machine. Each thread writes at least 1 MiB.
    pub(super) fn threads(self, cores: usize) -> usize {
        cores.min(THREADS_MAX).min((self.smallest_bytes() / MIB) as usize)
    }

    fn smallest_bytes(self) -> u64 {
        self.disk_bytes.min(self.memory_bytes.unwrap_or(u64::MAX))
    }

    /// Returns what a reader of the results must know about this plan.
    pub(super) fn notes(self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.memory_bytes.is_none() {
            notes.push("A memory tier has no room, so all files had the class disk.".to_owned());
        }
        if self.smallest_bytes() < RELIABLE_BYTES {
            let mib = self.smallest_bytes() / MIB;
            notes.push(format!("Free space or --size allowed only {mib} MiB, so the results are rough."));
        }
        notes
    }
}

/// How many machines run a workload at once, and with how many threads each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Scope {
    pub(super) machines: usize,
    pub(super) threads: usize,
}

impl Scope {
    /// Returns one thread, one whole machine and all machines, without duplicates.
    pub(super) fn all(machines: usize, threads: usize) -> Vec<Self> {
        let mut scopes =
            vec![Self { machines: 1, threads: 1 }, Self { machines: 1, threads }, Self { machines, threads }];
        scopes.dedup();
        scopes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for two empty machines and one with the given usage. All sizes are in MiB.
    fn plan(tier_used: u64, disk_free: u64, size: u64) -> Option<(Option<u64>, u64)> {
        let empty = NodeSpace { tier_total: 1000 * MIB, tier_used: 0, disk_free: u64::MAX };
        let used = NodeSpace { tier_used: tier_used * MIB, disk_free: disk_free * MIB, ..empty };
        let space = Space { nodes: vec![empty, used, empty], machines: 3, expansion: 1.5 };
        let plan = Plan::new(&space, size * MIB)?;
        Some((plan.memory_bytes.map(|bytes| bytes / MIB), plan.disk_bytes / MIB))
    }

    #[test]
    fn the_fullest_node_limits_the_data() {
        // Five writes of 40 MiB store 100 MiB on each node, which is half of the room between 60% and 80%.
        assert_eq!(plan(600, 10_000, 4096), Some((Some(40), 200)));
        assert_eq!(plan(600, 10_000, 8), Some((Some(8), 8)));
        assert_eq!(plan(850, 10_000, 4096), Some((None, 200)));
        assert_eq!(plan(0, 40, 4096), None);
    }

    #[test]
    fn every_thread_has_a_core_and_data() {
        let threads = |mib, cores| Plan { memory_bytes: Some(mib * MIB), disk_bytes: 1 << 40 }.threads(cores);
        assert_eq!([threads(100, 2), threads(100, 64), threads(3, 64)], [2, THREADS_MAX, 3]);
    }
}
