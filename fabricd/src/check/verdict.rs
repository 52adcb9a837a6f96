//! Works out which failures a stripe would survive, by removing the fullest machines or disks one after another.
//! This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use kos_types::check::FindingKind;
use kos_types::{Class, Geometry, Policy};

/// The number of a machine, or of a standalone node's disk. `None` stands for that node's RAM.
pub(super) type Holder = Option<usize>;

/// The units that fail independently and are meant to hold shards.
#[derive(Debug, Clone, Default)]
pub(super) struct Topology {
    pub(super) count: usize,
    pub(super) has_machines: bool,
    /// The name of the rack of each machine that has one.
    pub(super) racks: BTreeMap<usize, Arc<str>>,
}

/// What the checker found of one stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct StripeCondition {
    code: Geometry,
    class: Class,
    pub(super) shards: u8,
    /// The largest number of holders that can fail in any combination.
    survives: u8,
    /// Whether any one rack can fail.
    survives_rack: bool,
}

impl StripeCondition {
    /// `holders` has one item for each shard that exists.
    pub(super) fn new(
        policy: Policy,
        holders: impl IntoIterator<Item = Holder>,
        topology: &Topology,
    ) -> Self {
        let mut counts = BTreeMap::<Holder, u8>::new();
        holders.into_iter().for_each(|holder| *counts.entry(holder).or_default() += 1);
        let shards: u8 = counts.values().sum();
        counts.remove(&None);
        let mut by_rack = BTreeMap::<&str, u8>::new();
        for (holder, count) in &counts {
            if let Some(rack) = holder.and_then(|machine| topology.racks.get(&machine)) {
                *by_rack.entry(rack).or_default() += count;
            }
        }
        let survives_rack = by_rack.values().all(|lost| usize::from(shards - lost) >= policy.geometry.k());
        let mut losses: Vec<u8> = counts.into_values().collect();
        losses.sort_unstable_by_key(|&count| Reverse(count));
        let mut left = shards;
        let fatal = losses.into_iter().position(|loss| {
            left -= loss;
            usize::from(left) < policy.geometry.k()
        });
        Self {
            code: policy.geometry,
            class: policy.class,
            shards,
            survives: fatal.map_or(u8::MAX, |at| at as u8),
            survives_rack,
        }
    }
}

impl Topology {
    pub(super) const fn default_code(&self) -> Geometry {
        if self.count == 2 { Geometry::FOR_TWO_DIRS } else { Geometry::DEFAULT }
    }

    /// Whether a stripe can survive the loss of any rack if no machine holds more than `per_machine` of its shards.
    fn can_spare_a_rack(&self, code: Geometry, per_machine: usize) -> bool {
        let mut room = BTreeMap::<&str, usize>::new();
        self.racks.values().for_each(|rack| *room.entry(rack).or_default() += per_machine);
        let without_rack = self.count.saturating_sub(self.racks.len()) * per_machine;
        room.into_values().map(|shards| shards.min(code.m())).sum::<usize>() + without_rack >= code.n()
    }

    /// Compares a stripe with the policy of a file that uses it.
    pub(super) fn judge(&self, stripe: StripeCondition, policy: Policy) -> Option<(FindingKind, String)> {
        let (shards, k, n) = (usize::from(stripe.shards), stripe.code.k(), stripe.code.n());
        // A policy promises what its code achieves when no holder has more shards than necessary.
        let even = policy.geometry.n().div_ceil(self.count);
        let across_racks =
            (even..=policy.geometry.m()).find(|most| self.can_spare_a_rack(policy.geometry, *most));
        let per_holder = across_racks.unwrap_or(even);
        let holders = (0..policy.geometry.n()).map(|shard| Some(shard / per_holder));
        let ideal = StripeCondition::new(policy, holders, &Self::default());
        let unit = if self.has_machines { "machine" } else { "disk" };
        Some(if shards < k {
            (
                FindingKind::Lost,
                format!("part of it is unreadable: a stripe has {shards} of the {k} shards that it needs"),
            )
        } else if stripe.survives < ideal.survives {
            let failures = match stripe.survives {
                0 => format!("one {unit}"),
                more => format!("{} {unit}s", more + 1),
            };
            (FindingKind::Exposed, format!("the loss of {failures} could destroy it"))
        } else if across_racks.is_some() && !stripe.survives_rack {
            (FindingKind::Exposed, "the loss of one rack could destroy it".to_owned())
        } else if policy.class == Class::Disk && stripe.class != Class::Disk {
            (FindingKind::Volatile, "a power failure could destroy it".to_owned())
        } else if shards < n {
            (FindingKind::Degraded, format!("a stripe has {shards} of its {n} shards"))
        } else if n - k < policy.geometry.m() {
            (
                FindingKind::Degraded,
                format!("a stripe has {} parity shards instead of {}", n - k, policy.geometry.m()),
            )
        } else {
            return None;
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a stripe against the default policy of `count` machines.
    fn judge(count: usize, stored: Policy, holders: &[usize]) -> Option<FindingKind> {
        judge_in(&Topology { count, has_machines: true, ..Topology::default() }, stored, holders)
    }

    fn judge_in(topology: &Topology, stored: Policy, holders: &[usize]) -> Option<FindingKind> {
        let stripe = StripeCondition::new(stored, holders.iter().copied().map(Some), topology);
        let policy = Policy { geometry: topology.default_code(), ..Policy::default() };
        topology.judge(stripe, policy).map(|(kind, _)| kind)
    }

    #[test]
    fn verdict_depends_on_the_spread_of_shards() {
        let cases: [(usize, &[usize], _); 9] = [
            (1, &[1; 6], None),
            (1, &[1; 5], Some(FindingKind::Degraded)),
            (2, &[1, 1, 1, 2, 2, 2], Some(FindingKind::Exposed)),
            (3, &[1, 1, 2, 2, 3, 3], None),
            (3, &[1, 1, 1, 2, 2, 3], Some(FindingKind::Exposed)),
            (3, &[1, 2, 3], Some(FindingKind::Lost)),
            (5, &[1, 2, 3, 4, 5], Some(FindingKind::Degraded)),
            (6, &[1, 2, 3, 4, 5, 5], Some(FindingKind::Exposed)),
            (6, &[1, 2, 3, 4, 5, 6], None),
        ];
        for (count, holders, verdict) in cases {
            assert_eq!(judge(count, Policy::default(), holders), verdict, "{holders:?} of {count}");
        }
    }

    #[test]
    fn rack_must_be_spared_if_there_are_three() {
        for (racks, holders, verdict) in [
            ("aabbc", [0, 1, 2, 3, 4, 4], None),
            ("aabbc", [0, 0, 1, 2, 3, 4], Some(FindingKind::Exposed)),
            ("aaabbc", [0, 1, 3, 4, 5, 5], None),
            ("aaabbc", [0, 1, 2, 3, 4, 5], Some(FindingKind::Exposed)),
            ("aaabbb", [0, 1, 2, 3, 4, 5], None),
        ] {
            let racks: BTreeMap<_, _> =
                racks.chars().map(|name| name.to_string().into()).enumerate().collect();
            let topology = Topology { count: racks.len(), has_machines: true, racks };
            assert_eq!(
                judge_in(&topology, Policy::default(), &holders),
                verdict,
                "{holders:?} in {topology:?}"
            );
        }
    }

    #[test]
    fn memory_stripe_in_a_disk_file_is_volatile() {
        let memory = Policy { class: Class::Memory, ..Policy::default() };
        assert_eq!(judge(3, memory, &[1, 1, 2, 2, 3, 3]), Some(FindingKind::Volatile));
    }
}
