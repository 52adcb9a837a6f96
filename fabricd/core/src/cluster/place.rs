//! Which machines have copies of the metadata, and which of those vote.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use kos_types::NodeId;

use super::record::{Machine, Record, State};

/// Copies that so many machines have. With two, either has all when the other is gone; of three one may go, and of five two.
const fn wanted(machines: usize) -> usize {
    match machines {
        0..=2 => machines,
        3 | 4 => 3,
        _ => 5,
    }
}

/// The machines that are to have copies from now on, where these were not heard for [`super::GONE`]. Those that have one go only
/// once the new ones are in sync.
#[must_use]
pub fn copies(record: &Record, silent: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let members: Vec<(NodeId, &Machine)> =
        record.there().filter(|(_, machine)| machine.state == State::Member).collect();
    let answer = members.iter().filter(|(node, _)| !silent.contains(node)).count();
    // Where no other machine can take a place, five become three; of three the silent one stays, as two cannot lose any.
    let count = wanted(members.len()).min(wanted(answer).max(3));
    let leads = |node| record.leader.is_some_and(|(_, leader)| leader == node);
    let mut left = members;
    let mut chosen: Vec<(NodeId, &Machine)> = Vec::new();
    while chosen.len() < count {
        // No two are to depend on one rack; and none is made without need.
        let beside = |machine: &Machine| {
            chosen
                .iter()
                .filter(|(_, other)| machine.about.rack.is_some() && other.about.rack == machine.about.rack)
                .count()
        };
        let rank = |(node, machine): &(NodeId, &Machine)| {
            (!leads(*node), silent.contains(node), beside(machine), !record.copies.contains(node), *node)
        };
        let Some(next) = (0..left.len()).min_by_key(|&nth| rank(&left[nth])) else { break };
        chosen.push(left.swap_remove(next));
    }
    let mut next: BTreeSet<NodeId> = chosen.into_iter().map(|(node, _)| node).collect();
    // A drained leader keeps its replica until it has transferred the leadership (see `successor`).
    if !next.is_empty() {
        next.extend(record.leader.map(|(_, leader)| leader).filter(|leader| is_drained(record, *leader)));
    }
    let is_ready = next.iter().all(|node| record.in_sync.contains(node) || silent.contains(node));
    // None of them is left where all members are drained.
    if next.is_empty() {
        record.copies.clone()
    } else if is_ready {
        next
    } else {
        let stay = record.copies.iter().filter(|node| !silent.contains(node));
        next.iter().chain(stay).copied().collect()
    }
}

/// Those that elect the leader. Only who has a copy can lead, and so nobody else votes. Of two machines one does, as neither could
/// know whether the other one is gone or only the network between them. Nor could others lead where one alone has everything: it
/// goes on when they end.
///
/// A machine is added to the `current` voters only while it is `answering`, and the voters never change to a set without an
/// answering majority: such a change could not be committed or undone. The leader must be in `answering`.
#[must_use]
pub fn voters(record: &Record, current: &BTreeSet<NodeId>, answering: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let is_eligible = |node: &NodeId| current.contains(node) || answering.contains(node);
    let eligible: BTreeSet<NodeId> = record.copies.iter().copied().filter(is_eligible).collect();
    match record.leader {
        Some((_, leader)) if eligible.len() < 3 || record.in_sync.len() < 2 => BTreeSet::from([leader]),
        _ if 2 * eligible.intersection(answering).count() > eligible.len() => eligible,
        _ => current.clone(),
    }
}

/// Returns the machine to which a drained leader transfers its leadership: one of the `ready` machines that is in sync and not
/// drained. Returns `None` if the leader is not drained or no machine qualifies.
#[must_use]
pub fn successor(record: &Record, ready: &BTreeSet<NodeId>) -> Option<NodeId> {
    record.leader.filter(|(_, leader)| is_drained(record, *leader))?;
    record.in_sync.intersection(ready).copied().find(|node| !is_drained(record, *node))
}

/// Returns true if the machine is to give up its replica and its vote.
#[must_use]
pub fn is_drained(record: &Record, node: NodeId) -> bool {
    record.machines.get(&node).is_some_and(|machine| machine.state == State::Drained)
}
