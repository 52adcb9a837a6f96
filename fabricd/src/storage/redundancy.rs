//! Assesses the health of a stripe. A stripe is unhealthy if it lacks shards,
//! or if too many of its shards are in one failure domain. This module does no I/O.

use std::fmt;

use kos_core::placement::tolerated_losses;
use kos_core::record::Stripe;
use kos_types::{Geometry, Placement, StripeId};

use super::safety;
use crate::local::location::{Destination, ShardLocation};
use crate::storage::placement_view::PlacementView;

/// Describes how a stripe falls short of full redundancy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Defect {
    /// The number of shards that are missing or damaged.
    pub(crate) missing: u8,
    /// The number of shards on nodes that are temporarily unreachable. These shards are not counted in
    /// `missing`. They are rebuilt only if their node stays unreachable for longer than the rebuild delay.
    pub(crate) unreachable: u8,
    /// True if the missing shards should not be rebuilt yet, because their nodes may come back.
    pub(crate) is_postponed: bool,
    /// How many more shards the stripe can lose. A negative value means that the stripe is lost.
    pub(crate) spare: i8,
    /// How many more machines or disks can fail, in the worst case, without losing the stripe.
    pub(crate) domains_spare: u8,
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
    pub(super) const fn is_repairable(&self) -> bool {
        self.missing > 0 && !self.is_postponed || self.crowded
    }

    pub(super) const fn lacks_shards(&self) -> bool {
        self.missing + self.unreachable > 0
    }

    /// The sort key of the repair queue. Stripes that one more failure would destroy come first, and stripes that are
    /// already lost come last.
    pub(super) const fn urgency(&self) -> (bool, bool, bool, i8) {
        (self.spare < 0, self.domains_spare > 0, self.missing == 0, self.spare)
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
        let domains_spare = live.tolerated_losses(geometry, good.iter().flatten()).unwrap_or(0);
        Defect { missing, unreachable, is_postponed: false, spare, domains_spare, crowded, exposed, damaged }
    })
}

/// Assesses a committed stripe like [`assess`], and also decides whether its repair waits for absent nodes.
pub(crate) fn assess_committed(
    geometry: Geometry,
    placement: &Placement,
    good: &[Option<ShardLocation>],
    damaged: u32,
    live: &PlacementView,
) -> Option<Defect> {
    let defect = assess(geometry, good, damaged, live)?;
    let is_held = safety::is_rebuild_held(geometry, placement, good, live);
    // While a node is expected back, the other nodes' limits are not the final ones. A move could then break a rule
    // that the stripe meets, such as sparing a rack.
    let must_move =
        defect.exposed || good.iter().flatten().any(|shard| live.is_draining(shard.destination()));
    Some(Defect {
        is_postponed: is_held || safety::is_rebuild_useless(geometry, placement, good, live),
        crowded: defect.crowded && (must_move || !is_held && defect.unreachable == 0),
        ..defect
    })
}

/// Assesses a cluster's stripe from its record, as if none of its shards were damaged.
pub(crate) fn assess_record(id: StripeId, stripe: &Stripe, live: &PlacementView) -> Option<Defect> {
    let (code, placement) = (stripe.policy.geometry, &stripe.placement);
    let location = |index| {
        let node = placement.node(index);
        (live.domains.contains(node) && !live.is_out(node)).then(|| ShardLocation::remote(node, (id, index)))
    };
    assess_committed(code, placement, &Vec::from_iter((0..).take(code.n()).map(location)), 0, live)
}

/// Whether the failure of a single disk or machine could destroy the stripe even if no shard were missing.
fn is_exposed(geometry: Geometry, good: &[Option<ShardLocation>], live: &PlacementView) -> bool {
    let domains = good.iter().map(|shard| live.failure_domain(shard.as_ref()?));
    tolerated_losses(geometry.k(), domains) == Some(0)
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

#[cfg(test)]
mod tests {
    use kos_store::Location;
    use kos_types::NodeId;

    use super::*;
    use crate::local::location::TierId;
    use crate::storage::defects::Defects;
    use crate::storage::rebuild_delay::RebuildHold;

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
        let spare = |nodes| on(nodes).expect("two were away when it was written").domains_spare;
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
    fn rebuild_waits_for_a_node_that_is_expected_back() {
        let is_repaired = |nodes: [u16; 6], hold, drained: &[NodeId]| {
            let (mut placement, absent) = (Placement::FIRST, NodeId(7));
            (0..).zip(nodes).for_each(|(index, node)| placement.set(index, NodeId(node)));
            let stripe = Stripe {
                birth: kos_types::Seq(1),
                refs: 1,
                policy: kos_types::Policy::default(),
                len: 1,
                placement,
            };
            let (unreachable, out, drained) = (vec![absent], vec![(absent, hold)], drained.to_vec());
            let live = PlacementView { unreachable, out, drained, ..PlacementView::of_machines(6) };
            assess_record(StripeId(1), &stripe, &live).expect("a shard is missing").is_repairable()
        };
        let (spread, critical) = ([1, 2, 3, 4, 5, 7], [1, 1, 2, 3, 4, 7]);
        let holds = [RebuildHold::None, RebuildHold::UnlessCritical, RebuildHold::All];
        assert_eq!(holds.map(|hold| is_repaired(spread, hold, &[])), [true, false, false]);
        assert_eq!(holds.map(|hold| is_repaired(critical, hold, &[])), [true, true, false]);
        assert!(is_repaired([0, 2, 3, 4, 5, 7], RebuildHold::All, &[]), "another shard will not come back");
        for drained in [NodeId(7), NodeId(1)] {
            assert!(is_repaired(spread, RebuildHold::All, &[drained]));
        }
    }
}
