//! Assesses the health of stripes, and maintains the repair queue. A stripe is unhealthy if it lacks shards,
//! or if too many of its shards are in one failure domain. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard};

use kos_types::{Geometry, Placement, StripeId, lock};

use super::safety;
use crate::local::location::{Destination, ShardLocation, TierId};
use crate::storage::placement_view::PlacementView;

/// Describes how a stripe falls short of full redundancy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Defect {
    /// The number of shards that are missing or damaged.
    pub(crate) missing: u8,
    /// The number of shards on nodes that are temporarily unreachable. These shards are not counted in
    /// `missing`. They are rebuilt only if their node stays unreachable for longer than the rebuild delay.
    pub(crate) unreachable: u8,
    /// True if the missing shards should not be rebuilt yet. This requires both of the following:
    /// - The nodes that hold those shards may still come back.
    /// - A rebuild on the remaining nodes would add no fault tolerance.
    pub(crate) is_postponed: bool,
    /// How many more shards the stripe can lose. A negative value means that the stripe is lost.
    pub(crate) spare: i8,
    /// How many more remote nodes can fail, in the worst case, without losing the stripe.
    pub(crate) nodes_spare: u8,
    /// A disk, machine or rack holds more of the stripe's shards than an even spread allows.
    pub(crate) crowded: bool,
    /// True if the stripe would be lost if one particular data directory or node failed. That directory or
    /// node holds more shards than the parity can replace.
    pub(crate) exposed: bool,
    /// A bit mask of the shards that reads have found to be damaged.
    pub(crate) damaged: u32,
}

impl Defect {
    /// Whether a repair can improve the stripe. A repair can recreate and move shards, but cannot change the
    /// erasure code.
    const fn is_repairable(&self) -> bool {
        self.missing > 0 && !self.is_postponed || self.crowded
    }

    /// The sort key of the repair queue. Stripes that are closest to being lost come first, and stripes that
    /// are already lost come last. An exposed stripe is one failure away from being lost.
    fn urgency(&self) -> (bool, bool, i8) {
        (
            self.spare < 0,
            self.missing == 0 && !self.exposed,
            if self.exposed { self.spare.min(0) } else { self.spare },
        )
    }
}

/// Assesses a stripe's redundancy, and returns `None` if the stripe is healthy. `good[i]` is the location of
/// shard `i`, or `None` if that shard is missing or damaged.
pub(crate) fn assess(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &PlacementView,
) -> Option<Defect> {
    // The cast is safe: a stripe has at most 20 shards.
    let count = good.iter().flatten().count() as u8;
    let missing = geometry.n() as u8 - count;
    let crowded = excess(geometry, good, live).is_some();
    let spare = count.cast_signed() - geometry.k() as i8;
    let exposed = geometry.m() > 0 && is_exposed(geometry, good, live);
    let unreachable = good.iter().flatten().filter(|shard| live.is_unreachable(shard)).count() as u8;
    (missing > 0 || unreachable > 0 || crowded || exposed).then(|| {
        let nodes_spare = nodes_spare(good, spare, live);
        Defect { missing, unreachable, is_postponed: false, spare, nodes_spare, crowded, exposed, damaged }
    })
}

/// Assesses a committed stripe like [`assess`], and also decides whether to postpone its rebuild. The rebuild
/// is postponed if both of these hold:
/// - The missing shards are on unreachable nodes that may come back.
/// - Rebuilding them on other nodes would add no fault tolerance.
pub(crate) fn assess_committed(
    geometry: Geometry,
    placement: &Placement,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &PlacementView,
) -> Option<Defect> {
    let defect = assess(geometry, good, damaged, live)?;
    Some(Defect { is_postponed: safety::is_rebuild_useless(geometry, placement, good, live), ..defect })
}

/// Returns how many remote nodes can fail without losing the stripe. This assumes the worst case, in which
/// the nodes with the most shards fail first. `spare` is the number of shards that the stripe can afford to
/// lose.
fn nodes_spare(good: &[Option<ShardLocation>], spare: i8, live: &PlacementView) -> u8 {
    let remote = good.iter().flatten().filter_map(|shard| Some(live.machines.of(shard.as_remote()?.0)));
    let nodes: BTreeSet<_> = remote.clone().collect();
    let of = |node| remote.clone().filter(|other| *other == node).count();
    let mut held: Vec<_> = nodes.into_iter().map(of).collect();
    held.sort_unstable_by_key(|&held| Reverse(held));
    let mut spare = usize::try_from(spare).unwrap_or(0);
    for (nodes, held) in (0..).zip(held) {
        let Some(left) = spare.checked_sub(held) else { return nodes };
        spare = left;
    }
    // The stripe would survive the failure of all remote nodes, so report that any number of them may fail.
    u8::MAX
}

/// Whether the failure of a single data directory or node could destroy the stripe. That is the case if one
/// directory or node holds more shards than the parity can replace.
fn is_exposed(geometry: Geometry, good: &[Option<ShardLocation>], live: &PlacementView) -> bool {
    let can_fail = |shard: &ShardLocation| match shard.tier {
        TierId::Disk => live.has_multiple_disks,
        TierId::Memory => false,
        TierId::Nodes => true,
    };
    good.iter()
        .flatten()
        .any(|shard| can_fail(shard) && live.shards_in_domain(good, shard.destination()) > geometry.m())
}

/// Returns the index of a shard to move off the most overloaded disk or node, or `None` if the stripe is
/// evenly spread.
pub(crate) fn excess(geometry: Geometry, good: &[Option<ShardLocation>], live: &PlacementView) -> Option<u8> {
    let over = |shard: &ShardLocation| live.excess_at(geometry, good, (shard.destination(), 0));
    let all = (0..).zip(good).filter_map(|(index, shard)| Some((over(shard.as_ref()?), index)));
    all.filter(|(over, _)| *over > 0).max().map(|(_, index)| index)
}

/// Whether the stripe stays evenly spread if one more shard is placed at the given destination. `good` holds
/// the locations of the stripe's existing intact shards.
pub(crate) fn can_place(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    live: &PlacementView,
    at: Destination,
) -> bool {
    live.excess_at(geometry, good, (at, 1)) == 0
}

/// The numbers of stripes with each kind of redundancy problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Redundancy {
    /// The number of stripes with at least one shard that is missing, damaged or on an unreachable node.
    pub under_replicated: u64,
    /// The under-replicated stripes that have too few intact shards to be read.
    pub lost: u64,
    /// Stripes with more shards on one disk, machine or rack than an even spread allows.
    pub under_spread: u64,
    /// Stripes that would be lost if a single data directory or node failed. In each of them, one directory
    /// or node holds more shards than the parity can replace.
    pub exposed: u64,
}

impl Redundancy {
    /// Whether every stripe has all its shards and is evenly spread.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.under_replicated == 0 && self.under_spread == 0
    }
}

impl fmt::Display for Redundancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { under_replicated, lost, under_spread, .. } = self;
        write!(
            f,
            "{under_replicated} stripes lack shards ({lost} of them lost), {under_spread} are unevenly spread"
        )
    }
}

#[derive(Default)]
struct DefectTable {
    defects: BTreeMap<StripeId, Defect>,
    /// The stripes to repair, most urgent first.
    queue: BTreeSet<((bool, bool, i8), StripeId)>,
    /// Stripes whose repair recently failed. They stay out of the queue until the next retry.
    parked: BTreeSet<StripeId>,
    counts: Redundancy,
    /// Element `n` counts the under-replicated stripes that can lose exactly `n` more shards.
    by_spare: Vec<u64>,
    /// Lost stripes that hold only deleted data (see `deleted_data`). No current file needs them, so they are
    /// left out of the statistics in the `counts` field.
    uncounted: BTreeSet<StripeId>,
    /// Stripes whose loss does not affect the cluster's health, because only files in cache directories use
    /// them. A stripe is added when it is found to be unavailable.
    expendable: BTreeSet<StripeId>,
}

impl DefectTable {
    fn set(&mut self, id: StripeId, defect: Option<Defect>) {
        if let Some(old) = self.defects.remove(&id) {
            self.queue.remove(&(old.urgency(), id));
            self.parked.remove(&id);
            self.count(id, &old, |count, by| *count -= by);
        }
        if let Some(new) = defect {
            self.defects.insert(id, new);
            if new.is_repairable() {
                self.queue.insert((new.urgency(), id));
            }
            self.count(id, &new, |count, by| *count += by);
        }
    }

    /// Whether the defect is left out of the cluster's health.
    fn is_harmless(&self, id: StripeId, defect: &Defect) -> bool {
        defect.spare < 0 && self.uncounted.contains(&id) || self.expendable.contains(&id)
    }

    fn count(&mut self, id: StripeId, defect: &Defect, change: impl Fn(&mut u64, u64)) {
        if self.is_harmless(id, defect) {
            return;
        }
        let absent = defect.missing + defect.unreachable;
        change(&mut self.counts.under_replicated, u64::from(absent > 0));
        change(&mut self.counts.lost, u64::from(defect.spare < 0));
        change(&mut self.counts.under_spread, u64::from(defect.crowded));
        change(&mut self.counts.exposed, u64::from(defect.exposed));
        if let (Ok(spare), 1..) = (usize::try_from(defect.spare - defect.unreachable.cast_signed()), absent) {
            self.by_spare.resize(self.by_spare.len().max(spare + 1), 0);
            change(&mut self.by_spare[spare], 1);
        }
    }
}

/// The unhealthy stripes and their repair queue. Each entry takes about 100 bytes.
#[derive(Default)]
pub(crate) struct Defects(Mutex<DefectTable>);

impl Defects {
    fn state(&self) -> MutexGuard<'_, DefectTable> {
        lock(&self.0)
    }

    pub(crate) fn counts(&self) -> Redundancy {
        self.state().counts
    }

    /// Returns a histogram of the under-replicated stripes, and the length of the repair queue. Bucket `n`
    /// counts the stripes that can lose exactly `n` more shards. There are always at least two buckets.
    pub(crate) fn backlog(&self) -> (Vec<u64>, u64) {
        let state = self.state();
        let mut by_spare = state.by_spare.clone();
        by_spare.resize(by_spare.len().max(2), 0);
        (by_spare, state.queue.len() as u64)
    }

    /// Returns how many more remote nodes can fail before one of the unhealthy stripes is lost. Stripes that
    /// are already lost are ignored. Returns `None` if all stripes are healthy.
    pub(crate) fn nodes_spare(&self) -> Option<u8> {
        let state = self.state();
        // Ignore stripes whose only problem is an unreachable node, because the caller accounts for such
        // nodes.
        let counts =
            |defect: &&Defect| defect.spare >= 0 && (defect.missing > 0 || defect.crowded || defect.exposed);
        state.defects.values().filter(counts).map(|defect| defect.nodes_spare).min()
    }

    /// Updates the recorded health of a stripe. The callback receives a bit mask of the shards that are known
    /// to be damaged, and returns the new assessment. It runs under the lock, so that an older assessment
    /// cannot overwrite a newer one.
    pub(crate) fn update<E>(
        &self,
        id: StripeId,
        evaluate: impl FnOnce(u32) -> Result<Option<Defect>, E>,
    ) -> Result<(), E> {
        let mut state = self.state();
        let damaged = state.defects.get(&id).map_or(0, |defect| defect.damaged);
        let defect = evaluate(damaged)?;
        state.set(id, defect);
        Ok(())
    }

    /// Whether any stripe may be lost, including stripes that are excluded from the reported counts.
    pub(crate) fn has_lost(&self) -> bool {
        let state = self.state();
        state.counts.lost > 0 || !state.uncounted.is_empty() || !state.expendable.is_empty()
    }

    /// Excludes the given lost stripes from the reported counts. Each call replaces the previous call's list.
    /// An ID is ignored if its stripe is not lost.
    pub(crate) fn set_uncounted(&self, ids: impl Iterator<Item = StripeId>) {
        let mut state = self.state();
        let new: BTreeSet<_> =
            ids.filter(|id| state.defects.get(id).is_some_and(|defect| defect.spare < 0)).collect();
        let changed = new.symmetric_difference(&state.uncounted);
        let changed: Vec<_> = changed.filter_map(|id| Some((*id, *state.defects.get(id)?))).collect();
        changed.iter().for_each(|(id, defect)| state.count(*id, defect, |count, by| *count -= by));
        state.uncounted = new;
        changed.iter().for_each(|(id, defect)| state.count(*id, defect, |count, by| *count += by));
    }

    /// Records that only files in cache directories use a stripe. Its defects then do not affect the
    /// cluster's health, and reads do not wait for its nodes to return.
    pub(crate) fn mark_expendable(&self, id: StripeId) {
        let mut state = self.state();
        if let Some(defect) = state.defects.get(&id).copied() {
            state.count(id, &defect, |count, by| *count -= by);
        }
        state.expendable.insert(id);
    }

    pub(crate) fn is_expendable(&self, id: StripeId) -> bool {
        self.state().expendable.contains(&id)
    }

    pub(crate) fn contains(&self, id: StripeId) -> bool {
        self.state().defects.contains_key(&id)
    }

    /// Whether the stripe has too few shards left to be read.
    pub(crate) fn is_lost(&self, id: StripeId) -> bool {
        self.state().defects.get(&id).is_some_and(|defect| defect.spare < 0)
    }

    /// Whether the stripe is lost, and holds only deleted data or data of cache directories.
    pub(crate) fn is_harmless_loss(&self, id: StripeId) -> bool {
        let state = self.state();
        state.defects.get(&id).is_some_and(|defect| defect.spare < 0 && state.is_harmless(id, defect))
    }

    /// Whether any shard of the stripe is missing, damaged or unreachable.
    pub(crate) fn lacks_shards(&self, id: StripeId) -> bool {
        self.state().defects.get(&id).is_some_and(|defect| defect.missing + defect.unreachable > 0)
    }

    /// Removes the entry of a deleted stripe.
    pub(crate) fn forget(&self, id: StripeId) {
        let mut state = self.state();
        state.set(id, None);
        state.expendable.remove(&id);
    }

    /// Returns a bit mask of the stripe's shards that reads have found to be damaged.
    pub(crate) fn damaged(&self, id: StripeId) -> u32 {
        self.state().defects.get(&id).map_or(0, |defect| defect.damaged)
    }

    /// Returns up to `max` stripes to repair, most urgent first.
    pub(crate) fn next(&self, max: usize) -> Vec<StripeId> {
        self.state().queue.iter().take(max).map(|&(_, id)| id).collect()
    }

    /// Removes a stripe from the repair queue after its repair has failed. [`Self::unpark`] puts it back.
    pub(crate) fn park(&self, id: StripeId) {
        let mut state = self.state();
        if let Some(defect) = state.defects.get(&id).copied() {
            state.queue.remove(&(defect.urgency(), id));
            state.parked.insert(id);
        }
    }

    /// Puts the stripes whose repair failed back into the queue.
    pub(crate) fn unpark(&self) {
        let mut state = self.state();
        for id in std::mem::take(&mut state.parked) {
            if let Some(defect) = state.defects.get(&id).copied() {
                state.queue.insert((defect.urgency(), id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_store::Location;
    use kos_types::NodeId;

    use super::*;

    fn locations(places: &[Option<usize>]) -> Vec<Option<ShardLocation>> {
        let location = Location { segment: 0, offset: 0, len: 4096 };
        places
            .iter()
            .map(|place| place.map(|place| ShardLocation { tier: TierId::Disk, shard_dir: place, location }))
            .collect()
    }

    fn of(places: &[Option<usize>], disk: usize) -> Option<Defect> {
        assess(Geometry::DEFAULT, &locations(places), 0, &PlacementView { disk, ..PlacementView::default() })
    }

    #[test]
    fn complete_evenly_spread_stripe_is_healthy() {
        let on = |places: [usize; 6]| places.map(Some);
        assert_eq!(of(&on([0, 1, 2, 3, 4, 5]), 6), None);
        assert_eq!(of(&on([0, 1, 2, 0, 1, 2]), 3), None);
        assert_eq!(of(&on([0, 2, 2, 0, 0, 2]), 2), None, "three each, while one of three is lost");
        assert_eq!(of(&on([0; 6]), 0), None, "nothing takes shards");
        let crowded = of(&on([0, 2, 2, 0, 0, 2]), 3).expect("the third is back");
        assert_eq!((crowded.missing, crowded.spare, crowded.crowded), (0, 2, true));
        let missing = of(&[Some(0), None, Some(2), Some(3), None, Some(5)], 6).expect("two are missing");
        assert_eq!((missing.missing, missing.spare, missing.crowded), (2, 0, false));
        assert_eq!(of(&[None; 6], 6).map(|defect| defect.spare), Some(-4));
    }

    #[test]
    fn exposed_stripe_is_counted_but_not_queued() {
        let live = PlacementView { disk: 2, has_multiple_disks: true, ..PlacementView::default() };
        let two = |k, m| (Geometry::new(k, m).expect("geometry"), locations(&[Some(0), Some(1)].repeat(3)));
        let evaluate =
            |(geometry, good): (Geometry, Vec<_>)| assess(geometry, &good[..geometry.n()], 0, &live);
        assert_eq!(evaluate(two(2, 2)), None);
        assert_eq!(evaluate(two(4, 0)), None, "not exposed without parity");
        let exposed = evaluate(two(4, 2)).expect("three of six are on each");
        assert!(exposed.exposed && !exposed.is_repairable());
        let defects = Defects::default();
        defects.update(StripeId(1), |_| Ok::<_, ()>(Some(exposed))).expect("judges");
        assert!(defects.counts().is_full() && defects.next(9).is_empty());
        assert_eq!(defects.counts().exposed, 1);
    }

    #[test]
    fn two_nodes_with_two_shards_each_may_not_both_fail() {
        let on = |nodes: [u16; 6]| {
            let place = |node| Some(ShardLocation::remote(NodeId(node), (StripeId(1), 0)));
            assess(Geometry::DEFAULT, &nodes.map(place), 0, &PlacementView::of_machines(6))
        };
        assert_eq!(on([1, 2, 3, 4, 5, 6]), None);
        let spare = |nodes| on(nodes).expect("two were away when it was written").nodes_spare;
        assert_eq!(
            (spare([1, 2, 2, 4, 4, 6]), spare([1, 1, 2, 4, 5, 6]), spare([1, 1, 1, 1, 2, 4])),
            (1, 1, 0)
        );
    }

    #[test]
    fn draining_node_is_emptied_shard_by_shard() {
        let live = &PlacementView { drained: vec![NodeId(3)], ..PlacementView::of_machines(4) };
        let on = |node| ShardLocation::remote(NodeId(node), (StripeId(1), 0));
        let mut good = [1, 2, 3, 3, 4, 5].map(|node| Some(on(node)));
        assert!(assess(Geometry::DEFAULT, &good, 0, live).is_some_and(|defect| defect.crowded));
        for _ in 0..2 {
            let index = usize::from(excess(Geometry::DEFAULT, &good, live).expect("one is there"));
            assert_eq!(good[index], Some(on(3)));
            let fits = |node: u16| can_place(Geometry::DEFAULT, &good, live, (TierId::Nodes, node.into()));
            assert!(!fits(3));
            good[index] = [2, 4, 5].into_iter().find(|&node| fits(node)).map(on);
        }
        assert_eq!(assess(Geometry::DEFAULT, &good, 0, live), None);
    }

    #[test]
    fn shards_on_unreachable_node_are_counted_but_not_rebuilt() {
        let live = PlacementView { unreachable: vec![NodeId(3)], ..PlacementView::of_machines(2) };
        let good = [1, 2, 3, 1, 2, 3].map(|node| Some(ShardLocation::remote(NodeId(node), (StripeId(1), 0))));
        let defects = Defects::default();
        defects
            .update(StripeId(1), |_| Ok::<_, ()>(assess(Geometry::DEFAULT, &good, 0, &live)))
            .expect("judges");
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (1, 0));
        assert_eq!(defects.backlog(), (vec![1, 0], 0));
    }

    #[test]
    fn lost_stripes_are_uncounted_only_while_listed() {
        let defects = Defects::default();
        let one_missing = [None, Some(1), Some(2), Some(3), Some(4), Some(5)];
        for (id, places) in [(1, [None; 6]), (2, one_missing)] {
            defects.update(StripeId(id), |_| Ok::<_, ()>(of(&places, 6))).expect("judges");
        }
        defects.set_uncounted([StripeId(1), StripeId(2)].into_iter());
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (1, 0));
        assert!(defects.is_harmless_loss(StripeId(1)) && !defects.is_harmless_loss(StripeId(2)));
        defects.set_uncounted(std::iter::empty());
        assert!(!defects.is_harmless_loss(StripeId(1)));
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (2, 1));
    }

    #[test]
    fn moving_the_excess_ends_and_spreads_evenly() {
        for places in 1..=6 {
            let live = &PlacementView { disk: places, ..PlacementView::default() };
            let mut good = locations(&[Some(0); 6]);
            for _ in 0..6 {
                let Some(index) = excess(Geometry::DEFAULT, &good, live) else { break };
                let to = (0..places).find(|&p| can_place(Geometry::DEFAULT, &good, live, (TierId::Disk, p)));
                good[usize::from(index)].as_mut().expect("it has a place").shard_dir =
                    to.expect("one has room");
            }
            assert_eq!(assess(Geometry::DEFAULT, &good, 0, live), None, "{places} places");
        }
    }

    #[test]
    fn queue_orders_by_urgency_and_counts_track_updates() {
        let defects = Defects::default();
        let set = |id: u64, defect| defects.update(StripeId(id), |_| Ok::<_, ()>(defect)).expect("judges");
        let defect = |missing, spare| {
            let crowded = missing == 0;
            Some(Defect {
                missing,
                unreachable: 0,
                is_postponed: false,
                spare,
                nodes_spare: 0,
                crowded,
                exposed: false,
                damaged: 0,
            })
        };
        for (id, state) in [(1, defect(0, 2)), (2, defect(1, 1)), (3, defect(3, -1)), (4, defect(2, 0))] {
            set(id, state);
        }
        let counts = defects.counts();
        assert_eq!((counts.under_replicated, counts.lost, counts.under_spread), (3, 1, 1));
        assert_eq!(defects.next(9), [4, 2, 1, 3].map(StripeId));
        defects.park(StripeId(4));
        assert_eq!(defects.backlog(), (vec![1, 1], 3));
        assert_eq!(defects.next(1), [StripeId(2)]);
        assert_eq!(defects.counts(), counts, "what is parked still counts");
        defects.unpark();
        assert_eq!(defects.next(1), [StripeId(4)]);
        for id in 1..=4 {
            set(id, None);
            defects.forget(StripeId(id));
        }
        assert!(defects.counts().is_full() && defects.next(9).is_empty());
        assert_eq!(defects.backlog(), (vec![0, 0], 0));
    }
}
