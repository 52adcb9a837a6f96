//! The topology of the disk tier: which shard directories share a failure domain, which are draining, and
//! which disks need rebalancing. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kos_rpc::Disks;
use kos_store::Disk;

/// Thresholds for the difference in utilization between two disks, in thousandths. Rebalancing starts at
/// `UNEVEN`, and continues until the difference is below `EVEN`.
const UNEVEN: u64 = 100;
const EVEN: u64 = 30;

/// The failure domains and the draining shard directories that follow from one disk list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Layout {
    /// Maps each shard directory to the first shard directory in the same data directory. Empty if only one
    /// data directory is in use.
    units: BTreeMap<usize, usize>,
    /// The shard directories that are being drained.
    left: BTreeSet<usize>,
    /// The number of data directories that accept shards.
    dirs: usize,
}

impl Layout {
    pub(crate) fn of(disks: &Disks) -> Self {
        let (all, dirs) = (disks.all().iter(), disks.all().iter().filter(|disk| disk.is_used()).count());
        let left = all.clone().filter(|disk| disk.leaves).flat_map(|disk| disk.places.clone()).collect();
        let unit =
            |&place| Some((place, *all.clone().find(|disk| disk.places.contains(&place))?.places.first()?));
        let places = disks.all().iter().flat_map(|disk| &disk.places);
        // With a single data directory, each shard directory is its own failure domain, which still protects
        // against localized corruption.
        let units = if dirs > 1 { places.filter_map(unit).collect() } else { BTreeMap::new() };
        Self { units, left, dirs }
    }

    /// Returns the failure domain of a shard directory, identified by the first shard directory in that
    /// domain.
    pub(crate) fn unit(&self, place: usize) -> usize {
        self.units.get(&place).copied().unwrap_or(place)
    }

    /// Whether the shard directory is being drained.
    pub(crate) fn is_left(&self, place: usize) -> bool {
        self.left.contains(&place)
    }

    /// The number of data directories that accept shards. Each is assumed to fail independently.
    pub(crate) const fn dirs(&self) -> usize {
        self.dirs
    }
}

/// Returns the fullest and the emptiest disk if they differ enough to rebalance. The threshold is lower while
/// rebalancing is already in progress.
pub(super) fn uneven(disks: &[Disk], goes_on: bool) -> Option<(&Disk, &Disk)> {
    let full = |disk: &&Disk| {
        let (free, total) = (u128::from(disk.usage.bytes_free), u128::from(disk.usage.bytes_total).max(1));
        // The cast is safe: free space does not exceed the total, so the quotient is at most 1000.
        1000_u64.saturating_sub((free * 1000 / total) as u64)
    };
    let works = || disks.iter().filter(|disk| disk.takes_appends);
    let (from, to) = (works().max_by_key(full)?, works().min_by_key(full)?);
    (full(&from) - full(&to) >= if goes_on { EVEN } else { UNEVEN }).then_some((from, to))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use kos_store::{Location, Usage};
    use kos_types::Geometry;

    use super::*;
    use crate::storage::location::{ShardLocation, TierId, WorkingPlaces};
    use crate::storage::redundancy::{excess, has_room, judge};

    fn live(disks: &Disks) -> WorkingPlaces {
        let layout = Arc::new(Layout::of(disks));
        let used = disks.all().iter().filter(|disk| disk.is_used());
        let units: BTreeSet<_> =
            used.flat_map(|disk| &disk.places).map(|&place| layout.unit(place)).collect();
        WorkingPlaces { disk: units.len(), apart: layout.dirs() > 1, layout, ..WorkingPlaces::default() }
    }

    /// Moves shards as the rebuilder would until the stripe is evenly spread. Returns each shard's final
    /// directory and the number of moves.
    fn settle(disks: &Disks, from: [usize; 6]) -> ([usize; 6], usize) {
        let (live, geometry) = (live(disks), Geometry::DEFAULT);
        let location = Location { segment: 0, offset: 0, len: 4096 };
        let mut good = from.map(|place| Some(ShardLocation { tier: TierId::Disk, place, location }));
        for moved in 0..10 {
            let Some(index) = excess(geometry, &good, &live) else {
                assert!(judge(geometry, &good, 0, &live).is_none_or(|defect| !defect.crowded));
                return (good.map(|spot| spot.expect("a shard").place), moved);
            };
            let mut others = good;
            others[usize::from(index)] = None;
            let places = disks.all().iter().flat_map(|disk| disk.places.iter().copied());
            let to = places.rev().find(|&place| has_room(geometry, &others, &live, (TierId::Disk, place)));
            good[usize::from(index)].as_mut().expect("a shard").place = to.expect("one has room");
        }
        panic!("it does not end");
    }

    #[test]
    fn a_new_directory_takes_its_share_and_no_more_is_moved() {
        let mut disks = Disks::begun(&["/a".into()]);
        assert!(disks.add(Path::new("/b")));
        let (there, moved) = settle(&disks, [0, 1, 2, 3, 4, 5]);
        assert_eq!((there.iter().filter(|place| **place == 6).count(), moved), (3, 3));
        assert!(disks.add(Path::new("/c")));
        let (there, moved) = settle(&disks, there);
        assert_eq!((there.iter().filter(|place| **place == 7).count(), moved), (2, 2));
    }

    #[test]
    fn a_directory_that_is_to_go_is_left_by_all_and_the_last_one_has_places_enough() {
        let mut disks = Disks::begun(&["/a".into(), "/b".into(), "/c".into()]);
        disks.leave(Path::new("/b"));
        let (there, moved) = settle(&disks, [0, 1, 2, 0, 1, 2]);
        assert!(moved == 2 && !there.contains(&1), "{there:?}");
        disks.leave(Path::new("/c"));
        let (mut there, _) = settle(&disks, there);
        there.sort_unstable();
        assert_eq!(there, [0, 3, 4, 5, 6, 7], "one on each of the first directory");
    }

    #[test]
    fn shards_go_from_the_fullest_disk_to_the_emptiest_until_they_are_alike() {
        let disk = |place: usize, bytes_free: u64| Disk {
            device: place as u64,
            places: vec![place],
            takes_appends: true,
            usage: Usage { bytes_total: 1 << 40, bytes_free: bytes_free << 30 },
        };
        let found =
            |disks: &[Disk], goes_on| uneven(disks, goes_on).map(|(from, to)| (from.places[0], to.places[0]));
        let disks = [disk(0, 500), disk(1, 300), disk(2, 1000), disk(3, 600)];
        assert_eq!(found(&disks, false), Some((1, 2)));
        let alike = [disk(0, 500), disk(1, 550)];
        assert_eq!((found(&alike, false), found(&alike, true)), (None, Some((0, 1))));
        assert_eq!((found(&alike[..1], true), found(&[], true)), (None, None));
        let broken = Disk { takes_appends: false, ..disk(2, 1000) };
        assert_eq!(found(&[disk(0, 500), disk(1, 510), broken], false), None);
    }
}
