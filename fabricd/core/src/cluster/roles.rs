//! Chooses the machines that hold metadata replicas, and the Raft voters among them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::NodeId;

use super::state::{ClusterMachine, ClusterState, MachineRole};
use crate::maintenance::MaintenanceWindow;

/// Returns the number of metadata replicas for a cluster of this size:
///
/// - Two replicas preserve the metadata if one machine is lost.
/// - Three replicas still have a quorum after one failure.
/// - Five replicas still have a quorum after two failures.
const fn replica_count(machines: usize) -> usize {
    match machines {
        0..=2 => machines,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Returns the machines that should hold metadata replicas. `unreachable` lists the machines that have not
/// responded for at least [`super::REPLACE_REPLICA_AFTER`]. The nodes in `shards_only` get no replica unless they lead.
///
/// When a replica moves away from a reachable machine, the result includes both the old and the new machine.
/// The old machine is dropped once the new replicas are in sync.
#[must_use]
pub fn replicas(
    cluster: &ClusterState,
    unreachable: &BTreeSet<NodeId>,
    shards_only: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let members = one_node_per_machine(cluster, unreachable, shards_only);
    let reachable = members.iter().filter(|(node, _)| !unreachable.contains(node)).count();
    // If fewer than five machines are reachable, shrink from five replicas to three. Never shrink to two,
    // because two replicas lose their quorum after any failure.
    let count = replica_count(members.len()).min(replica_count(reachable).max(3));
    let leads = |node| cluster.leader.is_some_and(|(_, leader)| leader == node);
    let mut candidates = members;
    let mut chosen: Vec<(NodeId, &ClusterMachine)> = Vec::new();
    while chosen.len() < count {
        // Spread the replicas across racks. Among equally good machines, prefer those that already hold a
        // replica.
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
    // If the leader's machine is being drained, let it keep its replica for now. It must first transfer the
    // leadership (see `successor`).
    if !next.is_empty() {
        next.extend(cluster.leader.map(|(_, leader)| leader).filter(|leader| is_drained(cluster, *leader)));
    }
    let is_ready = next.iter().all(|node| cluster.in_sync.contains(node) || unreachable.contains(node));
    // No machine was chosen (`next` is empty) if all members are drained, that is, being taken out of
    // service. Keep the current replicas in that case.
    if next.is_empty() {
        cluster.copies.clone()
    } else if is_ready {
        next
    } else {
        // Drop the replicas of machines that were removed from the cluster, because the cluster state rejects
        // a replica set that includes such a machine.
        let is_current = |node: NodeId| cluster.current_machines().any(|(other, _)| other == node);
        let stay = cluster.copies.iter().filter(|node| !unreachable.contains(node) && is_current(**node));
        next.iter().chain(stay).copied().collect()
    }
}

/// Returns the machines that should be Raft voters. `current` is the present set of voters. `answering` is
/// the set of machines that respond, and must include the leader. `stopping` lists those that are shutting down.
///
/// A machine is eligible to vote if it meets two conditions. First, it has a metadata replica, without which
/// it could not lead. Second, it responds or is already a voter.
///
/// Normally all eligible machines become voters. There are three exceptions:
///
/// - If fewer than three machines are eligible, only the leader votes. Two machines cannot tell a dead peer
///   from a network partition.
/// - If only one replica is in sync, no voter is added. If a planned stop would then end the quorum, only the
///   leader votes, so that it keeps working. No failure or slowness takes a vote away.
/// - If half or more of the eligible machines do not respond, the voters stay unchanged. Without a majority,
///   Raft could neither commit nor undo a change of voters.
#[must_use]
pub fn voters(
    cluster: &ClusterState,
    current: &BTreeSet<NodeId>,
    answering: &BTreeSet<NodeId>,
    stopping: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let is_eligible = |node: &NodeId| current.contains(node) || answering.contains(node);
    let eligible: BTreeSet<NodeId> = cluster.copies.iter().copied().filter(is_eligible).collect();
    let staying = current.intersection(answering).filter(|node| !stopping.contains(node)).count();
    let is_stop_ending_quorum = !stopping.is_disjoint(answering) && 2 * staying <= current.len();
    let is_alone = cluster.in_sync.len() < 2 && (current.len() == 1 || is_stop_ending_quorum);
    match cluster.leader {
        Some((_, leader)) if eligible.len() < 3 || is_alone => BTreeSet::from([leader]),
        _ if 2 * eligible.intersection(answering).count() > eligible.len() => eligible,
        _ => current.clone(),
    }
}

/// A reason for a machine not to lead. A greater value is a stronger reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handicap {
    /// The machine is in a maintenance without an expiry, which only keeps jobs away.
    Maintenance,
    /// The disk of the machine's replica is so full that the machine would refuse new files.
    FullDisk,
    /// The machine is going to stop. The value is its position in the order in which machines may stop.
    PlannedStop(Reverse<usize>),
}

/// Returns the strongest handicap of each node that has one of the `windows`, or a full disk.
#[must_use]
pub fn handicaps(windows: &[MaintenanceWindow], full: &[NodeId]) -> BTreeMap<NodeId, Handicap> {
    let of_window = |(position, window): (usize, &MaintenanceWindow)| {
        let handicap =
            window.until.map_or(Handicap::Maintenance, |_| Handicap::PlannedStop(Reverse(position)));
        Some((NodeId::from_name(&window.machine)?, handicap))
    };
    let mut all: BTreeMap<_, _> = windows.iter().enumerate().filter_map(of_window).collect();
    for node in full {
        let handicap = all.entry(*node).or_insert(Handicap::FullDisk);
        *handicap = Handicap::FullDisk.max(*handicap);
    }
    all
}

/// Chooses the next leader if the current leader's machine is drained or has a handicap. The chosen machine must be in
/// the set `ready`, have an in-sync replica, not be drained, and have a smaller handicap than the leader. Returns `None`
/// if the leader can stay or no machine qualifies.
#[must_use]
pub fn successor(
    cluster: &ClusterState,
    ready: &BTreeSet<NodeId>,
    handicaps: &BTreeMap<NodeId, Handicap>,
) -> Option<NodeId> {
    let (_, leader) = cluster.leader?;
    let handicap = |node: &NodeId| handicaps.get(node);
    let candidates = cluster.in_sync.intersection(ready).copied().filter(|node| !is_drained(cluster, *node));
    candidates
        .min_by_key(handicap)
        .filter(|best| is_drained(cluster, leader) || handicap(best) < handicap(&leader))
}

/// Returns true if the machine is drained or being drained, and must therefore give up its metadata replica
/// and its Raft vote.
#[must_use]
pub fn is_drained(cluster: &ClusterState, node: NodeId) -> bool {
    cluster.machines.get(&node).is_some_and(|machine| machine.state == MachineRole::Drained)
}

/// Returns the nodes that may hold a metadata replica. A machine can run several nodes (`kos up --nodes`).
/// Only one of them is returned, because they would all fail together.
///
/// Nodes with the same IP address count as one machine. Loopback addresses are an exception, because they do
/// not identify a machine. Every node with a loopback address is returned.
fn one_node_per_machine<'a>(
    cluster: &'a ClusterState,
    unreachable: &BTreeSet<NodeId>,
    shards_only: &BTreeSet<NodeId>,
) -> Vec<(NodeId, &'a ClusterMachine)> {
    let mut members: Vec<_> =
        cluster.current_machines().filter(|(_, machine)| machine.state == MachineRole::Member).collect();
    let leader = cluster.leader.map(|(_, leader)| leader);
    members.retain(|(node, _)| leader == Some(*node) || !shards_only.contains(node));
    members.sort_by_key(|(node, _)| {
        (leader != Some(*node), unreachable.contains(node), !cluster.copies.contains(node), *node)
    });
    let mut seen = BTreeSet::new();
    members.retain(|(_, machine)| {
        machine.about.addresses.first().is_none_or(|addr| addr.ip().is_loopback() || seen.insert(addr.ip()))
    });
    members
}
