//! How stripes stand: which lack shards or have too many on one place. Decides, and keeps the
//! list of those that are not whole; it reads and writes nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard};

use kos_types::{Geometry, Placement, StripeId, lock};

use super::location::{PlaceId, ShardLocation, TierId, WorkingPlaces};
use super::safety;

/// The state of a stripe that is not whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Defect {
    /// Shards that are missing or damaged.
    pub(crate) lacking: u8,
    /// Further shards that are on nodes which do not answer, and that are not rebuilt yet.
    pub(crate) unreachable: u8,
    /// The missing shards are not rebuilt, because that would add no fault tolerance.
    pub(crate) is_postponed: bool,
    /// Shards that may still be lost; below 0 the stripe is lost.
    pub(crate) spare: i8,
    /// Other nodes that may still fail, whichever they are.
    pub(crate) nodes_spare: u8,
    /// A place holds more than its share.
    pub(crate) crowded: bool,
    /// With one directory more shards would go than may be lost.
    pub(crate) exposed: bool,
    /// Shards that reading showed to be damaged, as bits.
    pub(crate) damaged: u32,
}

impl Defect {
    /// Whether anything can be done about it: how a stripe is coded stays.
    const fn is_mendable(&self) -> bool {
        self.lacking > 0 && !self.is_postponed || self.crowded
    }

    /// What is to be done first: the next loss away from lost before the rest; what is lost last.
    fn urgency(&self) -> (bool, bool, i8) {
        (self.spare < 0, self.lacking == 0, self.spare)
    }
}

/// The state of a stripe with these good shards, each at its index; none when it is whole.
pub(crate) fn judge(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &WorkingPlaces,
) -> Option<Defect> {
    // A geometry holds at most 20 shards.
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

/// As [`judge`], for a committed stripe whose placement says which nodes have the missing shards.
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

/// How many other nodes may fail where so many shards may: those first that have the most.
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
    // It would do without all of them.
    u8::MAX
}

/// Whether losing one place of the disk tier, or a node, loses the stripe.
fn is_exposed(geometry: Geometry, good: &[Option<ShardLocation>], live: &WorkingPlaces) -> bool {
    let may_go = |spot: &ShardLocation| match spot.tier {
        TierId::Disk => live.apart,
        TierId::Memory => false,
        TierId::Nodes => true,
    };
    let is_here = live.others > 0 && held_here(good) > geometry.m();
    is_here || good.iter().flatten().any(|spot| may_go(spot) && live.held(good, spot.at()) > geometry.m())
}

/// A shard on the place or the node that is furthest above its share.
pub(crate) fn excess(geometry: Geometry, good: &[Option<ShardLocation>], live: &WorkingPlaces) -> Option<u8> {
    let here = held_here(good).saturating_sub(live.limit_of_node(geometry));
    let over = |spot: &ShardLocation| {
        let at_place = live.held(good, spot.at()).saturating_sub(live.limit(geometry, spot.at()));
        if spot.tier == TierId::Nodes { at_place } else { at_place.max(here) }
    };
    let all = (0..).zip(good).filter_map(|(index, spot)| Some((over(spot.as_ref()?), index)));
    all.filter(|(over, _)| *over > 0).max().map(|(_, index)| index)
}

/// Whether a place may take one more shard of the stripe beside these.
pub(crate) fn has_room(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    live: &WorkingPlaces,
    at: PlaceId,
) -> bool {
    live.held(good, at) < live.limit(geometry, at)
        && (live.others == 0 || at.0 == TierId::Nodes || held_here(good) < live.limit_of_node(geometry))
}

/// Shards on this node.
fn held_here(good: &[Option<ShardLocation>]) -> usize {
    good.iter().flatten().filter(|spot| spot.tier != TierId::Nodes).count()
}

/// How many stripes are not as they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Redundancy {
    /// Stripes with fewer good shards on reachable nodes than their geometry says.
    pub under_replicated: u64,
    /// Of these, stripes with fewer good shards than reading them takes.
    pub lost: u64,
    /// Stripes with more shards on one place than an even spread puts there.
    pub under_spread: u64,
    /// Stripes that are lost with one state directory, because they are coded so.
    pub exposed: u64,
}

impl Redundancy {
    /// Nothing is lacking that could be put right.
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
    /// What is to be put right, most urgent first.
    queue: BTreeSet<((bool, bool, i8), StripeId)>,
    /// What could not be put right lately.
    parked: BTreeSet<StripeId>,
    counts: Redundancy,
    /// Those that lack shards and are not lost, by how many more they may lose.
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

/// The stripes that are not whole, about 100 bytes for each.
#[derive(Default)]
pub(crate) struct Defects(Mutex<State>);

impl Defects {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    pub(crate) fn counts(&self) -> Redundancy {
        self.state().counts
    }

    /// Stripes that lack shards, by how many more they may lose: none, one and maybe more. And those that are to be put right now.
    pub(crate) fn standing(&self) -> (Vec<u64>, u64) {
        let state = self.state();
        let mut by_spare = state.by_spare.clone();
        by_spare.resize(by_spare.len().max(2), 0);
        (by_spare, state.queue.len() as u64)
    }

    /// Other nodes that may fail before the most endangered stripe is lost; none where all are whole. What is lost counts
    /// no more.
    pub(crate) fn nodes_spare(&self) -> Option<u8> {
        let state = self.state();
        // The caller accounts for nodes that do not answer.
        let counts =
            |defect: &&Defect| defect.spare >= 0 && (defect.lacking > 0 || defect.crowded || defect.exposed);
        state.defects.values().filter(counts).map(|defect| defect.nodes_spare).min()
    }

    /// Put a stripe's state down. `judge` is told which shards were known to be damaged, and runs
    /// under the lock, so that the last one to look is the last one to write.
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

    /// Whether any stripe is lost, counted or not.
    pub(crate) fn has_lost(&self) -> bool {
        let state = self.state();
        state.counts.lost > 0 || !state.uncounted.is_empty()
    }

    /// Leaves the lost ones of these stripes out of the counts, and counts all other stripes again.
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

    /// The stripe is gone.
    pub(crate) fn forget(&self, id: StripeId) {
        self.state().set(id, None);
    }

    /// The shards of a stripe that reading showed to be damaged.
    pub(crate) fn damaged(&self, id: StripeId) -> u32 {
        self.state().defects.get(&id).map_or(0, |defect| defect.damaged)
    }

    /// At most `max` stripes to put right, most urgent first.
    pub(crate) fn next(&self, max: usize) -> Vec<StripeId> {
        self.state().queue.iter().take(max).map(|&(_, id)| id).collect()
    }

    /// It could not be put right: leave it until [`Self::unpark`].
    pub(crate) fn park(&self, id: StripeId) {
        let mut state = self.state();
        if let Some(defect) = state.defects.get(&id).copied() {
            state.queue.remove(&(defect.urgency(), id));
            state.parked.insert(id);
        }
    }

    /// Try again what could not be put right.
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
        assert_eq!(judge(two(4, 0)), None, "without parity nobody expects it");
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

    /// As that of a machine whose other node has shards, too.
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
