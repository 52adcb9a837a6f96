//! Decides whether a stripe is as safe as a file's policy promises. Commits, clones, renames, links, policy
//! changes, rebuilds and moves all rely on [`FailureDomains::shortfall`]. This module does no I/O.

use kos_core::placement::{tolerated_losses, tolerates_a_loss};
use kos_core::record::Stripe;
use kos_types::{Geometry, NodeId, Pin, Policy};

use super::machines::Machines;
use crate::local::location::{Destination, ShardLocation, TierId};
use crate::storage::placement_view::PlacementView;

/// Why a stripe has to be written again. Moving or rebuilding its shards would not help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortfall {
    /// The stripe was written under a weaker policy, for example in another directory.
    Policy,
    /// The loss of one failure domain would destroy the stripe, because the set of domains has changed.
    Exposed,
}

/// How far the recoder has come with the current failure domains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecodingState {
    Running,
    /// The latest pass has failed, for example because one of two machines is full.
    Failing,
    /// All stripes have been examined, and recoded where necessary.
    Done,
}

/// The units that fail independently: the machines of a cluster, or the disks of a standalone node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FailureDomains {
    /// The number of domains that are meant to hold shards.
    total: usize,
    /// The number of domains that accept shards now.
    usable: usize,
    /// The number of racks in which the machines stand, or zero if the domains are disks.
    racks: usize,
    /// `None` if the domains are disks.
    machines: Option<Machines>,
}

/// Returns how many of `domains` can fail at once without destroying an evenly spread stripe.
const fn tolerated_failures(geometry: Geometry, domains: usize) -> usize {
    geometry.m() / geometry.n().div_ceil(domains)
}

impl FailureDomains {
    pub(crate) fn of(live: &PlacementView) -> Self {
        if live.members > 1 {
            return Self {
                total: live.members,
                usable: live.nodes(),
                racks: live.racks,
                machines: Some(live.machines.clone()),
            };
        }
        let total = live.layout.dirs().max(1);
        Self { total, usable: live.disk.min(total), racks: 0, machines: None }
    }

    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    /// Returns the erasure code that is promised to files whose attributes specify none.
    pub(crate) const fn default_code(&self) -> Geometry {
        if self.total == 2 { Geometry::FOR_TWO_DIRS } else { Geometry::DEFAULT }
    }

    /// Returns the policy with which to write data now, so that it keeps the promise of `wanted` during an outage.
    pub(crate) fn policy_now(&self, wanted: Policy) -> Policy {
        let is_reduced = self.total > 2 && self.usable == 2;
        if is_reduced && (wanted.geometry, wanted.pin) == (Geometry::DEFAULT, Pin::None) {
            Policy { geometry: Geometry::FOR_TWO_DIRS, ..wanted }
        } else {
            wanted
        }
    }

    /// Whether a stripe that is written now with this code would survive the loss of one domain.
    pub(crate) const fn can_protect(&self, geometry: Geometry) -> bool {
        tolerates_a_loss(geometry, self.usable)
    }

    /// Returns why `stripe` does not meet the policy `wanted`, or `None` if it does. `wanted` must have been
    /// resolved with [`Self::default_code`].
    pub(crate) fn shortfall(&self, stripe: &Stripe, wanted: Policy) -> Option<Shortfall> {
        self.shortfall_of(stripe.policy, wanted, || self.depends_on_one_machine(stripe))
    }

    /// Like [`Self::shortfall`], for any stripe with the policy `stored`.
    pub(crate) fn shortfall_of(
        &self,
        stored: Policy,
        wanted: Policy,
        depends_on_one_machine: impl FnOnce() -> bool,
    ) -> Option<Shortfall> {
        let (code, wanted_code) = (stored.geometry, wanted.geometry);
        if wanted.class.is_safer_than(stored.class) || wanted_code.m() > code.m() {
            return Some(Shortfall::Policy);
        }
        if tolerated_failures(code, self.total) < tolerated_failures(wanted_code, self.total) {
            let default_has_changed = (code, wanted_code) == (Geometry::DEFAULT, self.default_code());
            return Some(if default_has_changed { Shortfall::Exposed } else { Shortfall::Policy });
        }
        if tolerates_a_loss(wanted_code, self.racks) && !tolerates_a_loss(code, self.racks) {
            return Some(Shortfall::Policy);
        }
        let needs_other_code = !self.can_protect(code) && self.can_protect(self.policy_now(wanted).geometry);
        (needs_other_code && depends_on_one_machine()).then_some(Shortfall::Exposed)
    }

    /// Whether the loss of one machine would destroy the stripe even after all unreachable machines have returned.
    pub(crate) fn depends_on_one_machine(&self, stripe: &Stripe) -> bool {
        let Some(machines) = &self.machines else { return false };
        let nodes = (0..).take(stripe.policy.geometry.n()).map(|shard| stripe.placement.node(shard));
        let holders = nodes.filter(|&node| node != NodeId::NONE).map(|node| Some(machines.of(node)));
        tolerated_losses(stripe.policy.geometry.k(), holders) < Some(1)
    }

    /// Whether a move may add a shard at `to`. `others` lists the stripe's other shards.
    ///
    /// A move must not make the stripe depend on one more domain. The exception is a code that cannot survive
    /// a loss on these domains. Once recoding is done, only files whose owners chose that code still use it. Until then
    /// such stripes stay where they are, unless the recoder fails: harmless moves may free the space that it needs.
    pub(super) fn may_move(
        &self,
        geometry: Geometry,
        others: &[Option<ShardLocation>],
        (live, to): (&PlacementView, Destination),
        recoding: RecodingState,
    ) -> bool {
        let domain_tier = if self.machines.is_some() { TierId::Nodes } else { TierId::Disk };
        if self.total == 1 || geometry.m() == 0 || to.0 != domain_tier {
            true
        } else if tolerates_a_loss(geometry, self.total) || recoding == RecodingState::Failing {
            live.shards_in_domain(others, to) != geometry.m()
        } else {
            recoding == RecodingState::Done
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Class, Placement, Seq, StripeId};

    use super::*;

    fn cluster(members: usize, working: usize) -> PlacementView {
        PlacementView { members, ..PlacementView::of_machines(working) }
    }

    fn policy(class: Class, k: u8, m: u8) -> Policy {
        Policy { class, geometry: Geometry::new(k, m).expect("a code"), ..Policy::default() }
    }

    fn stripe(policy: Policy, nodes: &[u16]) -> Stripe {
        let mut placement = Placement::FIRST;
        (0..).zip(nodes).for_each(|(shard, &node)| placement.set(shard, NodeId(node)));
        Stripe { birth: Seq(1), refs: 1, policy, len: 1, placement }
    }

    #[test]
    fn a_lower_class_or_a_weaker_code_falls_short() {
        let domains = FailureDomains::of(&cluster(3, 3));
        for (stored, expected) in [
            (policy(Class::Scratch, 4, 0), Some(Shortfall::Policy)),
            (policy(Class::Memory, 4, 2), Some(Shortfall::Policy)),
            (policy(Class::Disk, 1, 1), Some(Shortfall::Policy)),
            (policy(Class::Disk, 8, 2), Some(Shortfall::Policy)),
            (policy(Class::Disk, 2, 2), None),
            (policy(Class::Disk, 4, 2), None),
        ] {
            let stripe = stripe(stored, &[1, 2, 3].repeat(4));
            assert_eq!(domains.shortfall(&stripe, Policy::default()), expected, "{stored:?}");
            assert_eq!(domains.shortfall(&stripe, policy(Class::Scratch, 4, 0)), None, "{stored:?}");
        }
    }

    #[test]
    fn a_code_that_is_too_wide_for_the_racks_falls_short() {
        let judge = |racks| {
            FailureDomains::of(&PlacementView { racks, ..cluster(5, 5) })
                .shortfall(&stripe(policy(Class::Disk, 8, 2), &[1, 2, 3, 4, 5].repeat(2)), Policy::default())
        };
        assert_eq!([2, 3, 5].map(judge), [None, Some(Shortfall::Policy), None]);
    }

    #[test]
    fn two_machines_expose_the_usual_code_unless_the_owner_chose_it() {
        let (domains, stored) = (FailureDomains::of(&cluster(2, 2)), stripe(Policy::default(), &[1; 6]));
        let default = Policy { geometry: domains.default_code(), ..Policy::default() };
        assert_eq!(domains.shortfall(&stored, default), Some(Shortfall::Exposed));
        assert_eq!(domains.shortfall(&stored, Policy::default()), None);
    }

    #[test]
    fn an_outage_exposes_only_stripes_without_shards_on_the_absent_machine() {
        let judge = |usable, nodes: [u16; 6]| {
            FailureDomains::of(&cluster(3, usable))
                .shortfall(&stripe(Policy::default(), &nodes), Policy::default())
        };
        assert_eq!(judge(2, [1, 2, 3, 1, 2, 3]), None);
        assert_eq!(judge(2, [1, 2, 0, 1, 2, 0]), Some(Shortfall::Exposed));
        assert_eq!(judge(2, [1, 2, 1, 1, 2, 2]), Some(Shortfall::Exposed));
        assert_eq!(judge(3, [1, 2, 1, 1, 2, 2]), None, "moves repair it");
    }

    #[test]
    fn no_move_makes_a_stripe_depend_on_one_machine() {
        let others = [1, 1, 2, 2, 3].map(|node| Some(ShardLocation::remote(NodeId(node), (StripeId(1), 0))));
        let may_move = |live: PlacementView, node, recoding| {
            FailureDomains::of(&live).may_move(
                Geometry::DEFAULT,
                &others,
                (&live, (TierId::Nodes, node)),
                recoding,
            )
        };
        assert!(may_move(cluster(3, 3), 4, RecodingState::Running));
        assert!(!may_move(cluster(3, 2), 1, RecodingState::Done));
        assert!(!may_move(cluster(2, 2), 1, RecodingState::Running));
        assert!(may_move(cluster(2, 2), 1, RecodingState::Done));
        assert!(!may_move(cluster(2, 2), 1, RecodingState::Failing));
        assert!(!may_move(cluster(2, 2), 3, RecodingState::Running));
        assert!(may_move(cluster(2, 2), 3, RecodingState::Failing));
    }
}
