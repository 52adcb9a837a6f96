//! Summarizes the stripes in one range of IDs, so that most events need not read their records. This module does no
//! I/O.

use std::collections::BTreeMap;

use kos_core::placement::{Domain, Limits, Membership, tolerated_losses};
use kos_core::record::Stripe;
use kos_rpc::ShardDigest;
use kos_types::{Geometry, NodeId, Policy, StripeId};

use super::defects::SpareCounts;
use super::placement_view::PlacementView;

/// One node's shards in a range.
#[derive(Debug, Clone, Copy, Default)]
struct NodeShare {
    digest: ShardDigest,
    /// The stripes with a shard on the node, by how many more shards they could lose without it.
    by_spare: SpareCounts,
    /// Whether some stripe cannot be read without the node.
    is_essential: bool,
}

/// What decides whether a stripe meets a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StripeKind {
    pub(crate) policy: Policy,
    /// False if the stripe is known to survive the loss of any machine.
    pub(crate) may_be_exposed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct RangeSummary {
    shares: BTreeMap<NodeId, NodeShare>,
    /// The distinct kinds of the stripes.
    pub(crate) kinds: Vec<StripeKind>,
    /// Whether every stripe is complete and well spread while all members are up.
    is_sound: bool,
}

impl RangeSummary {
    pub(crate) fn of(stripes: &[(StripeId, Stripe)], members: &Membership) -> Self {
        let mut summary = Self { is_sound: true, ..Self::default() };
        let (mut nodes, mut holders, mut known_limits) = (Vec::new(), Vec::new(), None::<(Geometry, Limits)>);
        for &(id, Stripe { policy, ref placement, .. }) in stripes {
            let code = policy.geometry;
            nodes.clear();
            nodes.extend((0..).take(code.n()).map(|index| placement.node(index)));
            summary.add_shards(id, code, &nodes);

            holders.clear();
            holders.extend(nodes.iter().filter_map(|node| members.domains.get(node)));
            known_limits.take_if(|(known, _)| *known != code);
            let (_, limits) = *known_limits.get_or_insert_with(|| (code, members.pool.limits(code)));
            let is_spread = holders.len() == code.n()
                && holders.iter().all(|&at| limits.excess(holders.iter().copied(), at) == 0);
            let machines = holders.iter().map(|holder: &Domain| Some(holder.machine));
            // The first condition only saves time.
            let survives =
                is_spread && limits.machine <= code.m() || tolerated_losses(code.k(), machines) > Some(0);
            summary.is_sound &= is_spread && (survives || code.m() == 0);
            let kind = StripeKind { policy, may_be_exposed: !survives };
            if !summary.kinds.contains(&kind) {
                summary.kinds.push(kind);
            }
        }
        summary
    }

    fn add_shards(&mut self, id: StripeId, code: Geometry, nodes: &[NodeId]) {
        for (index, node) in nodes.iter().enumerate() {
            let share = self.shares.entry(*node).or_default();
            share.digest.add((id, index as u8));
            if !nodes[..index].contains(node) {
                match code.m().checked_sub(nodes.iter().filter(|other| *other == node).count()) {
                    Some(spare) => share.by_spare[spare] += 1,
                    None => share.is_essential = true,
                }
            }
        }
    }

    /// Returns the digest of the shards that `node` should store.
    pub(crate) fn digest(&self, node: NodeId) -> ShardDigest {
        self.shares.get(&node).map(|share| share.digest).unwrap_or_default()
    }

    /// Counts the stripes that have a shard on an unreachable node, if that is all that can be wrong with this range and
    /// only one such node is involved. Otherwise the stripes have to be assessed one by one.
    pub(crate) fn count_unreachable(&self, live: &PlacementView) -> Option<SpareCounts> {
        let mut absent =
            self.shares.iter().filter(|(node, _)| live.unreachable.contains(node) || live.is_out(**node));
        match (absent.next(), absent.next()) {
            _ if !self.is_sound => None,
            (None, _) => Some(SpareCounts::default()),
            (Some((&node, share)), None) if !share.is_essential && !live.is_out(node) => Some(share.by_spare),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Placement, Seq};

    use super::*;
    use crate::storage::defects::Defects;
    use crate::storage::rebuild_delay::RebuildHold;
    use crate::storage::redundancy::assess_record;

    fn stripes(code: Geometry, placements: &[[u16; 6]]) -> Vec<(StripeId, Stripe)> {
        let stripe = |nodes: &[u16; 6]| {
            let mut placement = Placement::FIRST;
            (0..).zip(nodes).for_each(|(index, &node)| placement.set(index, NodeId(node)));
            Stripe {
                birth: Seq(1),
                refs: 1,
                policy: Policy { geometry: code, ..Policy::default() },
                len: 1,
                placement,
            }
        };
        (1..).map(StripeId).zip(placements.iter().map(stripe)).collect()
    }

    fn summary(stripes: &[(StripeId, Stripe)], machines: usize) -> RangeSummary {
        let pool = PlacementView::of_machines(machines).pool;
        let domains =
            pool.machines().iter().map(|machine| (machine.domain.machine, machine.domain)).collect();
        RangeSummary::of(stripes, &Membership { domains, pool })
    }

    fn without(unreachable: &[u16]) -> PlacementView {
        PlacementView {
            unreachable: unreachable.iter().copied().map(NodeId).collect(),
            ..PlacementView::of_machines(4)
        }
    }

    #[test]
    fn counts_equal_those_of_assessing_each_stripe() {
        let stripes =
            stripes(Geometry::DEFAULT, &[[1, 2, 3, 4, 1, 2], [4, 3, 2, 4, 3, 2], [3, 4, 1, 3, 4, 2]]);
        for absent in [&[][..], &[1], &[2], &[4]] {
            let (live, defects) = (without(absent), Defects::default());
            for (id, stripe) in &stripes {
                defects.update(*id, |_| Ok::<_, ()>(assess_record(*id, stripe, &live))).expect("assesses");
            }
            let counted = summary(&stripes, 4).count_unreachable(&live).expect("the summary suffices");
            assert_eq!(counted[..2], defects.backlog().0, "{absent:?}");
            assert_eq!(counted.iter().sum::<u64>(), defects.counts().under_replicated);
        }
    }

    #[test]
    fn any_other_problem_needs_the_records() {
        let count = |code, nodes, live| summary(&stripes(code, &[nodes]), 4).count_unreachable(&live);
        let (code, even) = (Geometry::DEFAULT, [1, 2, 3, 4, 1, 2]);
        for nodes in [[1, 1, 1, 2, 3, 4], [1, 2, 3, 4, 1, 0], [1, 2, 3, 4, 1, 9]] {
            assert_eq!(count(code, nodes, without(&[])), None, "{nodes:?}");
        }
        assert_eq!(count(code, even, without(&[3, 4])), None);
        assert_eq!(
            count(code, even, PlacementView { out: vec![(NodeId(3), RebuildHold::All)], ..without(&[3]) }),
            None
        );
        let no_parity = Geometry::new(4, 0).expect("a code");
        assert!(
            count(no_parity, even, without(&[])).is_some() && count(no_parity, even, without(&[3])).is_none()
        );
    }

    #[test]
    fn digest_is_that_of_the_nodes_shards() {
        let summary = summary(&stripes(Geometry::DEFAULT, &[[1, 2, 3, 4, 1, 2], [4, 3, 2, 4, 3, 2]]), 4);
        assert_eq!(summary.digest(NodeId(1)), [(StripeId(1), 0), (StripeId(1), 4)].into_iter().collect());
        assert_eq!(summary.digest(NodeId(5)), ShardDigest::default());
    }
}
