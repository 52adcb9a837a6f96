//! Safety rules for automatic actions such as rebuilding or freeing shards. The rules ensure that these
//! actions do not reduce a stripe's fault tolerance. This module does no I/O.
//!
//! A stripe's metadata names one node for each shard. A copy of that shard on any other node is called a
//! *surplus* shard.

use std::collections::BTreeMap;

use kos_core::placement::tolerates_a_loss;
use kos_types::{Class, Geometry, NodeId, Pin, Placement, Policy};

use super::rebuild_delay::RebuildHold;
use super::redundancy::{can_place, excess};
use crate::local::location::ShardLocation;
use crate::storage::placement_view::PlacementView;

/// What to do with a surplus shard. That is an extra copy of a shard, which the stripe's metadata does not
/// reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SurplusDecision {
    /// Free the shard: the stripe has full redundancy without it, or is lost and must leave a draining node.
    Free,
    /// Update the stripe's metadata to reference the extra copy instead of the current copy.
    Adopt,
    /// Leave the shard in place: using it would not help now, but it may be needed after another fault.
    Keep,
}

/// Decides whether to free, use or keep a surplus shard. That is an extra copy of a shard, which the stripe's
/// metadata does not reference.
///
/// - `index` is the shard's number within the stripe.
/// - `good` lists the locations of the shards that the metadata does reference. An entry is `None` if that
///   shard is known to be missing or damaged.
pub(super) fn decide_surplus(
    geometry: Geometry,
    good: &[Option<ShardLocation>],
    (index, surplus): (u8, ShardLocation),
    live: &PlacementView,
) -> SurplusDecision {
    let mut reachable: Vec<_> =
        good.iter().map(|location| location.filter(|location| !live.is_unreachable(location))).collect();
    let is_complete = reachable.iter().all(Option::is_some);
    let is_safe = is_complete && !is_needlessly_exposed(geometry, good, live);
    let is_spread = is_safe && excess(geometry, good, live).is_none();
    // If a full machine keeps the stripe from being spread evenly, the drain must end nevertheless.
    let is_draining = |shard: &ShardLocation| live.is_draining(shard.destination());
    if is_safe && is_draining(&surplus) && !good.iter().flatten().any(is_draining) {
        return SurplusDecision::Free;
    }
    let Some(slot) = reachable.get_mut(usize::from(index)) else {
        return if is_spread { SurplusDecision::Free } else { SurplusDecision::Keep };
    };
    let Some(placed) = slot.take() else { return SurplusDecision::Adopt };
    // A lost stripe never becomes complete, so keeping its moved shards would block the drain.
    if good.iter().flatten().count() < geometry.k() && live.is_draining(surplus.destination()) {
        return SurplusDecision::Free;
    }
    let fits = |location: ShardLocation| can_place(geometry, &reachable, live, location.destination());
    if is_spread {
        // A machine that returns after its rebuild keeps its shards, which balancing would otherwise copy back.
        let domain = |shard: ShardLocation| Some(live.domains.of(shard.as_remote()?.0));
        let is_emptier =
            domain(surplus).zip(domain(placed)).is_some_and(|(to, from)| live.pool.is_emptier(to, from));
        return if is_emptier && fits(surplus) { SurplusDecision::Adopt } else { SurplusDecision::Free };
    }
    // The stripe depends on the machine of the surplus with or without it, and survives the loss of the other machine.
    // The recoder may need the space.
    if is_complete
        && !tolerates_a_loss(geometry, live.members)
        && live.shards_in_domain(good, surplus.destination()) > geometry.m()
        && live.shards_in_domain(good, placed.destination()) <= geometry.m()
    {
        return SurplusDecision::Free;
    }
    if !fits(placed) && fits(surplus) { SurplusDecision::Adopt } else { SurplusDecision::Keep }
}

/// Whether the stripe is at avoidable risk: one node failure would destroy it, although the cluster has
/// enough members to prevent that. Shards on unreachable nodes are treated as missing.
pub(super) fn is_needlessly_exposed(
    geometry: Geometry,
    shards: &[Option<ShardLocation>],
    live: &PlacementView,
) -> bool {
    let reachable = shards.iter().flatten().filter(|shard| !live.is_unreachable(shard));
    tolerates_a_loss(geometry, live.members) && live.tolerated_losses(geometry, reachable) < Some(1)
}

/// Whether this is a standalone node with enough disks for a stripe to survive the loss of one disk. Disks
/// that have already failed are included in the count.
fn should_survive_disk_loss(geometry: Geometry, live: &PlacementView) -> bool {
    tolerates_a_loss(geometry, live.layout.dirs())
}

/// Whether a stripe on a standalone node is at avoidable risk: one disk failure would destroy it, although
/// the node has enough disks to prevent that.
pub(super) fn depends_on_one_disk(
    geometry: Geometry,
    shards: &[Option<ShardLocation>],
    live: &PlacementView,
) -> bool {
    should_survive_disk_loss(geometry, live)
        && live.tolerated_losses(geometry, shards.iter().flatten()) < Some(1)
}

/// Whether a standalone node has too few working disks left to protect a new stripe. Such a stripe could not
/// survive one more disk failure.
pub(crate) fn has_too_few_disks(policy: Policy, live: &PlacementView) -> bool {
    policy.class == Class::Disk
        && should_survive_disk_loss(policy.geometry, live)
        && !tolerates_a_loss(policy.geometry, live.disk)
}

/// Whether it is urgent to rewrite a stripe with a new storage policy. A rewrite is urgent if a user's
/// setting requires it, or if it adds fault tolerance. It is not urgent if it only saves space.
///
/// `stored` is the current policy, and `wanted` is the new one. `domains` is the number of nodes or disks
/// over which stripes are spread.
pub(crate) fn is_recoding_urgent(stored: Policy, wanted: Policy, domains: usize) -> bool {
    (Policy { geometry: wanted.geometry, ..stored }) != wanted
        || wanted.geometry.m() > stored.geometry.m()
        || tolerates_a_loss(wanted.geometry, domains) && !tolerates_a_loss(stored.geometry, domains)
}

/// Whether a new stripe with these shard locations should be written again with the 2+2 erasure code. Unlike
/// 4+2, a 2+2 stripe survives a node failure even when it is spread over only two nodes.
pub(super) fn needs_degraded_code(
    policy: Policy,
    shards: &[Option<ShardLocation>],
    live: &PlacementView,
) -> bool {
    // Never switch pinned data to the 2+2 erasure code. It would take more memory than was reserved for the
    // data.
    (policy.geometry, policy.pin) == (Geometry::DEFAULT, Pin::None)
        && is_needlessly_exposed(policy.geometry, shards, live)
        && per_machine(shards, live).len() > 1
}

/// Whether all missing shards of a readable stripe are on nodes for which the rebuild still waits.
pub(super) fn is_rebuild_held(
    geometry: Geometry,
    placement: &Placement,
    good: &[Option<ShardLocation>],
    live: &PlacementView,
) -> bool {
    let hold = |node| {
        let found = live.out.iter().find(|(other, _)| *other == node && !live.drained.contains(&node));
        found.map_or(RebuildHold::None, |(_, hold)| *hold)
    };
    let missing = (0..).zip(good).filter(|(_, location)| location.is_none());
    let reachable = good.iter().flatten().filter(|shard| !live.is_unreachable(shard));
    match missing.map(|(index, _)| hold(placement.node(index))).min() {
        None | Some(RebuildHold::None) => false,
        Some(RebuildHold::UnlessCritical) => live.tolerated_losses(geometry, reachable) > Some(0),
        Some(RebuildHold::All) => good.iter().flatten().count() >= geometry.k(),
    }
}

/// Whether to postpone rebuilding a stripe's missing shards. Both of these conditions must hold:
/// - All missing shards are on unreachable nodes that may come back.
/// - The rebuild would add no fault tolerance. Any set of node failures that destroys the stripe now would
///   also destroy it after the rebuild.
pub(super) fn is_rebuild_useless(
    geometry: Geometry,
    placement: &Placement,
    good: &[Option<ShardLocation>],
    live: &PlacementView,
) -> bool {
    let may_return = |node: NodeId| live.unreachable.contains(&node) && !live.drained.contains(&node);
    let missing: Vec<u8> =
        (0..).zip(good).filter(|(_, location)| location.is_none()).map(|(index, _)| index).collect();
    let Some(spare) = geometry.m().checked_sub(missing.len()) else { return false };
    if missing.is_empty() || !missing.iter().all(|&index| may_return(placement.node(index))) {
        return false;
    }
    // Simulate the rebuild. Each node gets a pair of shard counts: (before the rebuild, after it). `targets`
    // holds the nodes that can receive shards, and `others` holds the rest.
    let (mut targets, mut others) = (Vec::new(), Vec::new());
    for (node, held) in per_machine(good, live) {
        let is_out = |node| live.unreachable.contains(&node) || live.drained.contains(&node);
        if is_out(node) { &mut others } else { &mut targets }.push((held, held));
    }
    targets.resize(targets.len().max(live.nodes()), (0, 0));
    for _ in &missing {
        if let Some((_, after)) = targets.iter_mut().min_by_key(|(_, after)| *after) {
            *after += 1;
        }
    }
    // Look for a set of nodes whose failure would destroy the stripe now, but not after the rebuild. The
    // rebuild is useful only if such a set exists.
    //
    // The search is a knapsack problem:
    // - A node's weight is its shard count after the rebuild.
    // - A node's value is its shard count now.
    // - `most[n]` is the highest total value that fits within a total weight of `n`.
    let mut most = vec![0; geometry.m() + 1];
    for (before, after) in targets.into_iter().chain(others) {
        for lost in (after..most.len()).rev() {
            most[lost] = most[lost].max(most[lost - after] + before);
        }
    }
    most[geometry.m()] <= spare
}

/// The number of shards on each machine, keyed by its lowest-numbered node.
fn per_machine(shards: &[Option<ShardLocation>], live: &PlacementView) -> BTreeMap<NodeId, usize> {
    let mut held = BTreeMap::new();
    for (node, _) in shards.iter().flatten().filter_map(ShardLocation::as_remote) {
        *held.entry(live.machines.of(node)).or_default() += 1;
    }
    held
}

#[cfg(test)]
mod tests;
