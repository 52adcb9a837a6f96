//! The topology of the disk tier: which shard directories share a failure domain, which are draining, and
//! which disks need rebalancing. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::placement::{BALANCE_START, BALANCE_STOP, fullness};
use kos_rpc::Disks;
use kos_store::Disk;

/// Describes which of a node's shard directories can fail together, and which are being drained. It is
/// derived from the node's list of disks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DiskTopology {
    /// Maps each shard directory to its failure domain. All shard directories in one data directory form a
    /// domain. The domain's ID is the number of its first shard directory.
    ///
    /// The map is empty if only one data directory is in use. Each shard directory is then its own domain.
    failure_domains: BTreeMap<usize, usize>,
    /// The shard directories that are being drained.
    draining: BTreeSet<usize>,
    /// The number of data directories that accept shards.
    dirs: usize,
}

impl DiskTopology {
    pub(crate) fn of(disks: &Disks) -> Self {
        let (all, dirs) = (disks.all().iter(), disks.all().iter().filter(|disk| disk.is_active()).count());
        let draining =
            all.clone().filter(|disk| disk.is_draining).flat_map(|disk| disk.shard_dirs.clone()).collect();
        let unit = |&place| {
            Some((place, *all.clone().find(|disk| disk.shard_dirs.contains(&place))?.shard_dirs.first()?))
        };
        let places = disks.all().iter().flat_map(|disk| &disk.shard_dirs);
        // With a single data directory, each shard directory is its own failure domain, which still protects
        // against localized corruption.
        let failure_domains = if dirs > 1 { places.filter_map(unit).collect() } else { BTreeMap::new() };
        Self { failure_domains, draining, dirs }
    }

    /// Returns the ID of the failure domain that contains a shard directory. `place` is the directory's
    /// number. A domain's ID is the number of its first shard directory.
    pub(crate) fn failure_domain(&self, place: usize) -> usize {
        self.failure_domains.get(&place).copied().unwrap_or(place)
    }

    /// Whether the shard directory is being drained.
    pub(crate) fn is_draining(&self, place: usize) -> bool {
        self.draining.contains(&place)
    }

    /// The number of data directories that accept shards. Each is assumed to fail independently.
    pub(crate) const fn dirs(&self) -> usize {
        self.dirs
    }
}

/// Returns the fullest and the emptiest disk if they differ enough to rebalance. The threshold is lower while
/// rebalancing is already in progress.
pub(crate) fn find_imbalance(disks: &[Disk], in_progress: bool) -> Option<(&Disk, &Disk)> {
    let full = |disk: &&Disk| fullness(disk.usage.bytes_free, disk.usage.bytes_total);
    let works = || disks.iter().filter(|disk| disk.accepts_appends);
    let (from, to) = (works().max_by_key(full)?, works().min_by_key(full)?);
    (full(&from) - full(&to) >= if in_progress { BALANCE_STOP } else { BALANCE_START }).then_some((from, to))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use kos_store::{Location, Usage};
    use kos_types::Geometry;

    use super::*;
    use crate::local::location::{ShardLocation, TierId};
    use crate::storage::placement_view::PlacementView;
    use crate::storage::redundancy::{assess, can_place, excess};

    fn live(disks: &Disks) -> PlacementView {
        let layout = Arc::new(DiskTopology::of(disks));
        let used = disks.all().iter().filter(|disk| disk.is_active());
        let failure_domains: BTreeSet<_> =
            used.flat_map(|disk| &disk.shard_dirs).map(|&place| layout.failure_domain(place)).collect();
        PlacementView {
            disk: failure_domains.len(),
            has_multiple_disks: layout.dirs() > 1,
            layout,
            ..PlacementView::default()
        }
    }

    /// Moves shards as the rebuilder would until the stripe is evenly spread. Returns each shard's final
    /// directory and the number of moves.
    fn spread_evenly(disks: &Disks, from: [usize; 6]) -> ([usize; 6], usize) {
        let (live, geometry) = (live(disks), Geometry::DEFAULT);
        let location = Location { segment: 0, offset: 0, len: 4096 };
        let mut good =
            from.map(|place| Some(ShardLocation { tier: TierId::Disk, shard_dir: place, location }));
        for moved in 0..10 {
            let Some(index) = excess(geometry, &good, &live) else {
                assert!(assess(geometry, &good, 0, &live).is_none_or(|defect| !defect.crowded));
                return (good.map(|shard| shard.expect("a shard").shard_dir), moved);
            };
            let mut others = good;
            others[usize::from(index)] = None;
            let places = disks.all().iter().flat_map(|disk| disk.shard_dirs.iter().copied());
            let to = places.rev().find(|&place| can_place(geometry, &others, &live, (TierId::Disk, place)));
            good[usize::from(index)].as_mut().expect("a shard").shard_dir = to.expect("one has room");
        }
        panic!("it does not end");
    }

    #[test]
    fn new_directory_gets_its_share_with_minimal_moves() {
        let mut disks = Disks::initial(&["/a".into()]);
        assert!(disks.add(Path::new("/b")));
        let (placed, moved) = spread_evenly(&disks, [0, 1, 2, 3, 4, 5]);
        assert_eq!((placed.iter().filter(|place| **place == 6).count(), moved), (3, 3));
        assert!(disks.add(Path::new("/c")));
        let (placed, moved) = spread_evenly(&disks, placed);
        assert_eq!((placed.iter().filter(|place| **place == 7).count(), moved), (2, 2));
    }

    #[test]
    fn drain_empties_directory_and_last_directory_holds_all_shards() {
        let mut disks = Disks::initial(&["/a".into(), "/b".into(), "/c".into()]);
        disks.start_drain(Path::new("/b"));
        let (placed, moved) = spread_evenly(&disks, [0, 1, 2, 0, 1, 2]);
        assert!(moved == 2 && !placed.contains(&1), "{placed:?}");
        disks.start_drain(Path::new("/c"));
        let (mut placed, _) = spread_evenly(&disks, placed);
        placed.sort_unstable();
        assert_eq!(placed, [0, 3, 4, 5, 6, 7], "one on each of the first directory");
    }

    #[test]
    fn rebalancing_pairs_fullest_with_emptiest_until_balanced() {
        let disk = |place: usize, bytes_free: u64| Disk {
            device: place as u64,
            shard_dirs: vec![place],
            accepts_appends: true,
            usage: Usage { bytes_total: 1 << 40, bytes_free: bytes_free << 30 },
        };
        let found = |disks: &[Disk], in_progress| {
            find_imbalance(disks, in_progress).map(|(from, to)| (from.shard_dirs[0], to.shard_dirs[0]))
        };
        let disks = [disk(0, 500), disk(1, 300), disk(2, 1000), disk(3, 600)];
        assert_eq!(found(&disks, false), Some((1, 2)));
        let similar = [disk(0, 500), disk(1, 540)];
        assert_eq!((found(&similar, false), found(&similar, true)), (None, Some((0, 1))));
        assert_eq!((found(&similar[..1], true), found(&[], true)), (None, None));
        let broken = Disk { accepts_appends: false, ..disk(2, 1000) };
        assert_eq!(found(&[disk(0, 500), disk(1, 510), broken], false), None);
    }
}
