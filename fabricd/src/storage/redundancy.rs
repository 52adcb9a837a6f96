//! Assesses the health of stripes, which may be missing shards or have too many in one failure domain, and
//! maintains the repair queue. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard};

use kos_types::{Geometry, Placement, StripeId, lock};

use super::location::{PlaceId, ShardLocation, TierId, WorkingPlaces};
use super::safety;

/// Describes how a stripe falls short of full redundancy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Defect {
    /// The number of shards that are missing or damaged.
    pub(crate) lacking: u8,
    /// The number of additional shards on unreachable nodes. They are not rebuilt until their node is marked
    /// out.
    pub(crate) unreachable: u8,
    /// The missing shards are not rebuilt, because that would add no fault tolerance.
    pub(crate) is_postponed: bool,
    /// How many more shards the stripe can lose. A negative value means that the stripe is lost.
    pub(crate) spare: i8,
    /// How many more remote nodes can fail, in the worst case, without losing the stripe.
    pub(crate) nodes_spare: u8,
    /// A disk or node holds more of the stripe's shards than an even spread allows.
    pub(crate) crowded: bool,
    /// The failure of a single data directory or node would lose more shards than the parity covers.
    pub(crate) exposed: bool,
    /// A bit mask of the shards that reads have found to be damaged.
    pub(crate) damaged: u32,
}

impl Defect {
    /// Whether the rebuilder can improve the stripe. It can recreate and move shards, but cannot change the
    /// erasure code.
    const fn is_mendable(&self) -> bool {
        self.lacking > 0 && !self.is_postponed || self.crowded
    }

    /// The sort key of the repair queue. Stripes that are closest to being lost come first, and stripes that
    /// are already lost come last.
    fn urgency(&self) -> (bool, bool, i8) {
        (self.spare < 0, self.lacking == 0, self.spare)
    }
}

/// Assesses a stripe from `good`, the locations of its intact shards by index. Returns `None` if the stripe
/// is healthy.
pub(crate) fn judge(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &WorkingPlaces,
) -> Option<Defect> {
    // The cast is safe: a stripe has at most 20 shards.
    let count = good.iter().flatten().count() as u8;
    let lacking = geometry.n() as u8 - count;
    let crowded = excess(geometry, good, live).is_some();
    let spare = count.cast_signed() - geometry.k() as i8;
    let exposed = geometry.m() > 0 && is_exposed(geometry, good, live);
    let unreachable = good.iter().flatten().filter(|spot| live.is_silent(spot)).count() as u8;
    (lacking > 0 || unreachable > 0 || crowded || exposed).then(|| {
        let nodes_spare = nodes_spare(good, spare);
        Defect { lacking, unreachable, is_postponed: false, spare, nodes_spare, crowded, exposed, damaged }
    })
}

/// Assesses a committed stripe like [`judge`]. Also decides whether to postpone its rebuild, based on the
/// nodes that hold the missing shards.
pub(crate) fn judge_placed(
    geometry: Geometry,
    placement: &Placement,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &WorkingPlaces,
) -> Option<Defect> {
    let defect = judge(geometry, good, damaged, live)?;
    Some(Defect { is_postponed: safety::is_rebuild_useless(geometry, placement, good, live), ..defect })
}

/// Returns how many remote nodes can fail if the stripe can lose `spare` shards, assuming that the nodes with
/// the most shards fail first.
fn nodes_spare(good: &[Option<ShardLocation>], spare: i8) -> u8 {
    let elsewhere = good.iter().flatten().filter(|spot| spot.tier == TierId::Nodes);
    let nodes: BTreeSet<_> = elsewhere.clone().map(|spot| spot.place).collect();
    let of = |node| elsewhere.clone().filter(|spot| spot.place == node).count();
    let mut held: Vec<_> = nodes.into_iter().map(of).collect();
    held.sort_unstable_by_key(|&held| Reverse(held));
    let mut spare = usize::try_from(spare).unwrap_or(0);
    for (nodes, held) in (0..).zip(held) {
        let Some(left) = spare.checked_sub(held) else { return nodes };
        spare = left;
    }
    // The stripe would survive the failure of all remote nodes.
    u8::MAX
}

/// Whether a single data directory or node holds more shards than the parity covers.
fn is_exposed(geometry: Geometry, good: &[Option<ShardLocation>], live: &WorkingPlaces) -> bool {
    let may_go = |spot: &ShardLocation| match spot.tier {
        TierId::Disk => live.apart,
        TierId::Memory => false,
        TierId::Nodes => true,
    };
    let is_here = live.others > 0 && held_here(good) > geometry.m();
    is_here || good.iter().flatten().any(|spot| may_go(spot) && live.held(good, spot.at()) > geometry.m())
}

/// Returns the index of a shard to move off the most overloaded disk or node, or `None` if the stripe is
/// evenly spread.
pub(crate) fn excess(geometry: Geometry, good: &[Option<ShardLocation>], live: &WorkingPlaces) -> Option<u8> {
    let here = held_here(good).saturating_sub(live.limit_of_node(geometry));
    let over = |spot: &ShardLocation| {
        let at_place = live.held(good, spot.at()).saturating_sub(live.limit(geometry, spot.at()));
        if spot.tier == TierId::Nodes { at_place } else { at_place.max(here) }
    };
    let all = (0..).zip(good).filter_map(|(index, spot)| Some((over(spot.as_ref()?), index)));
    all.filter(|(over, _)| *over > 0).max().map(|(_, index)| index)
}

/// Whether the destination `at` can take one more shard, in addition to `good`, without making the spread
/// uneven.
pub(crate) fn has_room(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    live: &WorkingPlaces,
    at: PlaceId,
) -> bool {
    live.held(good, at) < live.limit(geometry, at)
        && (live.others == 0 || at.0 == TierId::Nodes || held_here(good) < live.limit_of_node(geometry))
}

/// Counts the shards that are in this node's own tiers.
fn held_here(good: &[Option<ShardLocation>]) -> usize {
    good.iter().flatten().filter(|spot| spot.tier != TierId::Nodes).count()
}

/// The numbers of stripes with each kind of redundancy problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Redundancy {
    /// Stripes with fewer good shards on reachable nodes than their geometry says.
    pub under_replicated: u64,
    /// The under-replicated stripes that have too few intact shards to be read.
    pub lost: u64,
    /// Stripes with more shards on one disk or node than an even spread allows.
    pub under_spread: u64,
    /// Stripes that would be lost with a single data directory or node, because it holds more shards than
    /// their parity covers.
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
struct State {
    defects: BTreeMap<StripeId, Defect>,
    /// The stripes to repair, most urgent first.
    queue: BTreeSet<((bool, bool, i8), StripeId)>,
    /// Stripes whose repair recently failed. They stay out of the queue until the next retry.
    parked: BTreeSet<StripeId>,
    counts: Redundancy,
    /// Element `n` counts the under-replicated stripes that can lose exactly `n` more shards.
    by_spare: Vec<u64>,
    /// Lost stripes that only automatic snapshots reference. They are not counted.
    uncounted: BTreeSet<StripeId>,
}

impl State {
    fn set(&mut self, id: StripeId, defect: Option<Defect>) {
        if let Some(old) = self.defects.remove(&id) {
            self.queue.remove(&(old.urgency(), id));
            self.parked.remove(&id);
            self.count(id, &old, |count, by| *count -= by);
        }
        if let Some(new) = defect {
            self.defects.insert(id, new);
            if new.is_mendable() {
                self.queue.insert((new.urgency(), id));
            }
            self.count(id, &new, |count, by| *count += by);
        }
    }

    fn count(&mut self, id: StripeId, defect: &Defect, change: impl Fn(&mut u64, u64)) {
        if defect.spare < 0 && self.uncounted.contains(&id) {
            return;
        }
        let absent = defect.lacking + defect.unreachable;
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
pub(crate) struct Defects(Mutex<State>);

impl Defects {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    pub(crate) fn counts(&self) -> Redundancy {
        self.state().counts
    }

    /// Returns a histogram of the under-replicated stripes by how many more shards they can lose (at least
    /// two buckets), and the length of the repair queue.
    pub(crate) fn standing(&self) -> (Vec<u64>, u64) {
        let state = self.state();
        let mut by_spare = state.by_spare.clone();
        by_spare.resize(by_spare.len().max(2), 0);
        (by_spare, state.queue.len() as u64)
    }

    /// Returns how many remote nodes can fail without losing the weakest stripe, or `None` if all stripes are
    /// healthy. Stripes that are already lost are ignored.
    pub(crate) fn nodes_spare(&self) -> Option<u8> {
        let state = self.state();
        // Ignore stripes whose only problem is an unreachable node, because the caller accounts for such
        // nodes.
        let counts =
            |defect: &&Defect| defect.spare >= 0 && (defect.lacking > 0 || defect.crowded || defect.exposed);
        state.defects.values().filter(counts).map(|defect| defect.nodes_spare).min()
    }

    /// Replaces a stripe's state with the result of the callback, which receives the bit mask of known
    /// damaged shards. The callback runs under the lock, so that an older assessment cannot overwrite a newer
    /// one.
    pub(crate) fn update<E>(
        &self,
        id: StripeId,
        judge: impl FnOnce(u32) -> Result<Option<Defect>, E>,
    ) -> Result<(), E> {
        let mut state = self.state();
        let damaged = state.defects.get(&id).map_or(0, |defect| defect.damaged);
        let defect = judge(damaged)?;
        state.set(id, defect);
        Ok(())
    }

    /// Whether any stripe is lost, including stripes that are excluded from the reported counts.
    pub(crate) fn has_lost(&self) -> bool {
        let state = self.state();
        state.counts.lost > 0 || !state.uncounted.is_empty()
    }

    /// Excludes the lost stripes among `ids` from the reported counts. This replaces the previous set of
    /// excluded stripes.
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

    /// Removes the entry of a deleted stripe.
    pub(crate) fn forget(&self, id: StripeId) {
        self.state().set(id, None);
    }

    /// Returns a bit mask of the stripe's shards that reads have found to be damaged.
    pub(crate) fn damaged(&self, id: StripeId) -> u32 {
        self.state().defects.get(&id).map_or(0, |defect| defect.damaged)
    }

    /// Returns up to `max` stripes to repair, most urgent first.
    pub(crate) fn next(&self, max: usize) -> Vec<StripeId> {
        self.state().queue.iter().take(max).map(|&(_, id)| id).collect()
    }

    /// Takes a stripe that could not be repaired out of the queue until [`Self::unpark`].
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

    fn spots(places: &[Option<usize>]) -> Vec<Option<ShardLocation>> {
        let location = Location { segment: 0, offset: 0, len: 4096 };
        places
            .iter()
            .map(|place| place.map(|place| ShardLocation { tier: TierId::Disk, place, location }))
            .collect()
    }

    fn of(places: &[Option<usize>], disk: usize) -> Option<Defect> {
        judge(Geometry::DEFAULT, &spots(places), 0, &WorkingPlaces { disk, ..WorkingPlaces::default() })
    }

    #[test]
    fn a_stripe_is_whole_with_all_shards_evenly_spread() {
        let on = |places: [usize; 6]| places.map(Some);
        assert_eq!(of(&on([0, 1, 2, 3, 4, 5]), 6), None);
        assert_eq!(of(&on([0, 1, 2, 0, 1, 2]), 3), None);
        assert_eq!(of(&on([0, 2, 2, 0, 0, 2]), 2), None, "three each, while one of three is lost");
        assert_eq!(of(&on([0; 6]), 0), None, "nothing takes shards");
        let crowded = of(&on([0, 2, 2, 0, 0, 2]), 3).expect("the third is back");
        assert_eq!((crowded.lacking, crowded.spare, crowded.crowded), (0, 2, true));
        let lacking = of(&[Some(0), None, Some(2), Some(3), None, Some(5)], 6).expect("two are missing");
        assert_eq!((lacking.lacking, lacking.spare, lacking.crowded), (2, 0, false));
        assert_eq!(of(&[None; 6], 6).map(|defect| defect.spare), Some(-4));
    }

    #[test]
    fn a_code_that_one_directory_can_lose_is_counted_and_left() {
        let live = WorkingPlaces { disk: 2, apart: true, ..WorkingPlaces::default() };
        let two = |k, m| (Geometry::new(k, m).expect("geometry"), spots(&[Some(0), Some(1)].repeat(3)));
        let judge = |(geometry, good): (Geometry, Vec<_>)| judge(geometry, &good[..geometry.n()], 0, &live);
        assert_eq!(judge(two(2, 2)), None);
        assert_eq!(judge(two(4, 0)), None, "not exposed without parity");
        let exposed = judge(two(4, 2)).expect("three of six are on each");
        assert!(exposed.exposed && !exposed.is_mendable());
        let standings = Defects::default();
        standings.update(StripeId(1), |_| Ok::<_, ()>(Some(exposed))).expect("judges");
        assert!(standings.counts().is_full() && standings.next(9).is_empty());
        assert_eq!(standings.counts().exposed, 1);
    }

    #[test]
    fn two_nodes_with_two_shards_each_may_not_both_fail() {
        let on = |nodes: [u16; 6]| {
            let place = |node| match node {
                1 => spots(&[Some(0)])[0],
                _ => Some(ShardLocation::on(NodeId(node), (StripeId(1), 0))),
            };
            judge(
                Geometry::DEFAULT,
                &nodes.map(place),
                0,
                &WorkingPlaces { disk: 1, others: 5, ..WorkingPlaces::default() },
            )
        };
        assert_eq!(on([1, 2, 3, 4, 5, 6]), None);
        let spare = |nodes| on(nodes).expect("two were away when it was written").nodes_spare;
        assert_eq!(
            (spare([1, 2, 2, 4, 4, 6]), spare([1, 1, 2, 4, 5, 6]), spare([1, 1, 1, 1, 2, 4])),
            (1, 2, u8::MAX)
        );
    }

    #[test]
    fn a_node_that_is_drained_is_left_shard_by_shard() {
        let live =
            &WorkingPlaces { disk: 1, others: 3, drained: vec![NodeId(3)], ..WorkingPlaces::default() };
        let on = |node| ShardLocation::on(NodeId(node), (StripeId(1), 0));
        let mut good = spots(&[Some(0); 6]);
        for (spot, node) in good.iter_mut().skip(1).zip([2, 3, 3, 4, 5]) {
            *spot = Some(on(node));
        }
        assert!(judge(Geometry::DEFAULT, &good, 0, live).is_some_and(|defect| defect.crowded));
        for _ in 0..2 {
            let index = usize::from(excess(Geometry::DEFAULT, &good, live).expect("one is there"));
            assert_eq!(good[index], Some(on(3)));
            let room = |node: u16| has_room(Geometry::DEFAULT, &good, live, (TierId::Nodes, node.into()));
            assert!(!room(3));
            good[index] = [2, 4, 5].into_iter().find(|&node| room(node)).map(on);
        }
        assert_eq!(judge(Geometry::DEFAULT, &good, 0, live), None);
    }

    /// This is the situation of a leader that shares its machine with a shard node.
    #[test]
    fn a_first_node_that_is_to_have_none_is_left_by_all_shards() {
        let live = &WorkingPlaces { disk: 1, others: 3, only_others: true, ..WorkingPlaces::default() };
        let on = |node: u16| ShardLocation::on(NodeId(node), (StripeId(1), 0));
        let mut good = spots(&[Some(0); 6]);
        for (spot, node) in good.iter_mut().skip(2).zip([2, 2, 3, 3]) {
            *spot = Some(on(node));
        }
        for _ in 0..2 {
            let index = usize::from(excess(Geometry::DEFAULT, &good, live).expect("one is here"));
            assert_eq!(good[index].map(|spot| spot.tier), Some(TierId::Disk));
            let room = |node: u16| has_room(Geometry::DEFAULT, &good, live, (TierId::Nodes, node.into()));
            assert!(!room(2) && room(4) && !has_room(Geometry::DEFAULT, &good, live, (TierId::Disk, 0)));
            good[index] = Some(on(4));
        }
        assert_eq!(judge(Geometry::DEFAULT, &good, 0, live), None);
    }

    #[test]
    fn shards_on_a_silent_node_are_counted_but_not_rebuilt() {
        let live = WorkingPlaces {
            others: 2,
            only_others: true,
            silent: vec![NodeId(3)],
            ..WorkingPlaces::default()
        };
        let good = [1, 2, 3, 1, 2, 3].map(|node| Some(ShardLocation::on(NodeId(node), (StripeId(1), 0))));
        let defects = Defects::default();
        defects
            .update(StripeId(1), |_| Ok::<_, ()>(judge(Geometry::DEFAULT, &good, 0, &live)))
            .expect("judges");
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (1, 0));
        assert_eq!(defects.standing(), (vec![1, 0], 0));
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
        defects.set_uncounted(std::iter::empty());
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (2, 1));
    }

    #[test]
    fn moving_the_excess_ends_and_spreads_evenly() {
        for places in 1..=6 {
            let live = &WorkingPlaces { disk: places, ..WorkingPlaces::default() };
            let mut good = spots(&[Some(0); 6]);
            for _ in 0..6 {
                let Some(index) = excess(Geometry::DEFAULT, &good, live) else { break };
                let to = (0..places).find(|&p| has_room(Geometry::DEFAULT, &good, live, (TierId::Disk, p)));
                good[usize::from(index)].as_mut().expect("it has a place").place = to.expect("one has room");
            }
            assert_eq!(judge(Geometry::DEFAULT, &good, 0, live), None, "{places} places");
        }
    }

    #[test]
    fn the_most_endangered_is_first_and_counts_follow() {
        let standings = Defects::default();
        let set = |id: u64, defect| standings.update(StripeId(id), |_| Ok::<_, ()>(defect)).expect("judges");
        let defect = |lacking, spare| {
            let crowded = lacking == 0;
            Some(Defect {
                lacking,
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
        let counts = standings.counts();
        assert_eq!((counts.under_replicated, counts.lost, counts.under_spread), (3, 1, 1));
        assert_eq!(standings.next(9), [4, 2, 1, 3].map(StripeId));
        standings.park(StripeId(4));
        assert_eq!(standings.standing(), (vec![1, 1], 3));
        assert_eq!(standings.next(1), [StripeId(2)]);
        assert_eq!(standings.counts(), counts, "what is parked still counts");
        standings.unpark();
        assert_eq!(standings.next(1), [StripeId(4)]);
        for id in 1..=4 {
            set(id, None);
            standings.forget(StripeId(id));
        }
        assert!(standings.counts().is_full() && standings.next(9).is_empty());
        assert_eq!(standings.standing(), (vec![0, 0], 0));
    }
}
