//! Chooses the machines that hold metadata replicas, and the Raft voters among them.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use kos_types::NodeId;

use super::state::{ClusterMachine, ClusterState, MachineRole};

/// Returns the number of replicas for a cluster of this size. Two replicas preserve the metadata if one
/// machine is lost. Three keep a quorum after one failure, and five after two.
const fn replica_count(machines: usize) -> usize {
    match machines {
        0..=2 => machines,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Returns the machines that should hold metadata replicas. `unreachable` lists the machines that have been
/// unreachable for [`super::REPLACE_REPLICA_AFTER`]. A reachable machine that is to lose its replica stays in
/// the result until the new replicas are in sync.
#[must_use]
pub fn replicas(cluster: &ClusterState, unreachable: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let members = one_node_per_machine(cluster, unreachable);
    let reachable = members.iter().filter(|(node, _)| !unreachable.contains(node)).count();
    // If fewer than five machines are reachable, shrink from five replicas to three. Never shrink to two,
    // because two replicas lose their quorum after any failure.
    let count = replica_count(members.len()).min(replica_count(reachable).max(3));
    let leads = |node| cluster.leader.is_some_and(|(_, leader)| leader == node);
    let mut candidates = members;
    let mut chosen: Vec<(NodeId, &ClusterMachine)> = Vec::new();
    while chosen.len() < count {
        // Spread the replicas across racks, and otherwise prefer machines that already have one.
        let in_same_rack = |machine: &ClusterMachine| {
            chosen
                .iter()
                .filter(|(_, other)| machine.about.rack.is_some() && other.about.rack == machine.about.rack)
                .count()
        };
        let rank = |(node, machine): &(NodeId, &ClusterMachine)| {
            (
                !leads(*node),
                unreachable.contains(node),
                in_same_rack(machine),
                !cluster.copies.contains(node),
                *node,
            )
        };
        let Some(next) = (0..candidates.len()).min_by_key(|&nth| rank(&candidates[nth])) else { break };
        chosen.push(candidates.swap_remove(next));
    }
    let mut next: BTreeSet<NodeId> = chosen.into_iter().map(|(node, _)| node).collect();
    // A drained leader keeps its replica until it has transferred the leadership (see `successor`).
    if !next.is_empty() {
        next.extend(cluster.leader.map(|(_, leader)| leader).filter(|leader| is_drained(cluster, *leader)));
    }
    let is_ready = next.iter().all(|node| cluster.in_sync.contains(node) || unreachable.contains(node));
    // `next` is empty if all members are drained. Keep the current replicas in that case.
    if next.is_empty() {
        cluster.copies.clone()
    } else if is_ready {
        next
    } else {
        let stay = cluster.copies.iter().filter(|node| !unreachable.contains(node));
        next.iter().chain(stay).copied().collect()
    }
}

/// Returns the machines that should be Raft voters. Only machines with a metadata replica vote, because only
/// they can lead. The leader must be in `answering`, the set of machines that currently respond.
///
/// The leader is the sole voter in two cases:
///
/// - There are fewer than three candidates. Two machines cannot tell a dead peer from a network partition.
/// - Only one replica is in sync. No other machine could take over anyway, and a sole voter keeps working if
///   the others fail.
///
/// A machine is added to the `current` voters only if it responds. The voters also never change to a set
/// without a responding majority, because Raft could neither commit nor undo that change.
#[must_use]
pub fn voters(
    cluster: &ClusterState,
    current: &BTreeSet<NodeId>,
    answering: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_eligible = |node: &NodeId| current.contains(node) || answering.contains(node);
    let eligible: BTreeSet<NodeId> = cluster.copies.iter().copied().filter(is_eligible).collect();
    match cluster.leader {
        Some((_, leader)) if eligible.len() < 3 || cluster.in_sync.len() < 2 => BTreeSet::from([leader]),
        _ if 2 * eligible.intersection(answering).count() > eligible.len() => eligible,
        _ => current.clone(),
    }
}

/// Returns the machine to which a drained leader transfers its leadership: one of the `ready` machines that is in sync and not
/// drained. Returns `None` if the leader is not drained or no machine qualifies.
#[must_use]
pub fn successor(cluster: &ClusterState, ready: &BTreeSet<NodeId>) -> Option<NodeId> {
    cluster.leader.filter(|(_, leader)| is_drained(cluster, *leader))?;
    cluster.in_sync.intersection(ready).copied().find(|node| !is_drained(cluster, *node))
}

/// Returns true if the machine is drained or being drained, and must therefore give up its metadata replica
/// and its Raft vote.
#[must_use]
pub fn is_drained(cluster: &ClusterState, node: NodeId) -> bool {
    cluster.machines.get(&node).is_some_and(|machine| machine.state == MachineRole::Drained)
}

/// Returns the members that may hold a metadata replica. Nodes that share an IP address (`kos up --nodes`)
/// fail together, so only one of them is returned. Nodes with a loopback address are all returned, because
/// such an address does not identify a machine.
fn one_node_per_machine<'a>(
    cluster: &'a ClusterState,
    unreachable: &BTreeSet<NodeId>,
) -> Vec<(NodeId, &'a ClusterMachine)> {
    let mut members: Vec<_> =
        cluster.current_machines().filter(|(_, machine)| machine.state == MachineRole::Member).collect();
    let leader = cluster.leader.map(|(_, leader)| leader);
    members.sort_by_key(|(node, _)| {
        (leader != Some(*node), unreachable.contains(node), !cluster.copies.contains(node), *node)
    });
    let mut seen = BTreeSet::new();
    members.retain(|(_, machine)| {
        machine.about.addresses.first().is_none_or(|addr| addr.ip().is_loopback() || seen.insert(addr.ip()))
    });
    members
}
