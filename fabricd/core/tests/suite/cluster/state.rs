//! Tests of the cluster state: which entries it accepts, replica placement, and the stability of its
//! encoding.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::cluster::{ClusterEntry, ClusterMachine, ClusterState, MachineDetails, MachineRole, roles};
use kos_core::maintenance::MaintenanceWindow;
use kos_types::{Kind, NodeId};

const DAY: u64 = 24 * 3600;

fn nodes(nodes: &[u16]) -> BTreeSet<NodeId> {
    nodes.iter().map(|node| NodeId(*node)).collect()
}

fn about(rack: Option<&str>, speaks: u32) -> MachineDetails {
    MachineDetails { rack: rack.map(str::to_owned), speaks, ..MachineDetails::default() }
}

/// Returns the state of a cluster whose leader is node 1. The cluster has one machine for each item of
/// `racks`.
fn cluster(racks: &[Option<&str>]) -> ClusterState {
    let mut state = ClusterState::new(1, NodeId::FIRST, "key 1".to_owned(), about(racks[0], 1));
    for (nth, rack) in racks.iter().enumerate().skip(1) {
        let machine = ClusterMachine {
            key: format!("key {}", nth + 1),
            state: MachineRole::Member,
            about: about(*rack, 1),
        };
        state.apply(ClusterEntry::Machine { node: NodeId(nth as u16 + 1), machine }).expect("joins");
    }
    state.apply(ClusterEntry::Leads { term: 3, node: NodeId(1) }).expect("it leads");
    state
}

/// Asserts that `entry` is rejected without changing the state, and returns the error kind.
fn refused(state: &ClusterState, entry: ClusterEntry) -> Kind {
    let mut next = state.clone();
    let kind = next.apply(entry).expect_err("it does not fit").kind();
    assert_eq!(next, *state);
    kind
}

#[test]
fn access_entry_carries_only_the_changes() {
    let records = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|&(name, text)| (name.into(), text.into())).collect()
    };
    let (mut state, first) =
        (cluster(&[None; 2]), records(&[("a/1", "x = \"y\"\n"), ("b#[2]", ""), ("c", "3")]));
    state.version = 2;
    state.apply(state.access_change(3, first.clone()).expect("a change")).expect("applies");
    assert_eq!(state.access_change(3, first), None);
    assert_eq!(ClusterState::from_text(&state.to_text().expect("encodes")).as_ref(), Ok(&state));

    let second = records(&[("b#[2]", ""), ("c", "4")]);
    assert_eq!(refused(&state, state.access_change(2, second.clone()).expect("a change")), Kind::Stale);
    let text = state.access_change(3, second.clone()).expect("a change").to_text().expect("encodes");
    assert_eq!(text, "[access]\nterm = 3\nremove = [\"a/1\"]\n\n[access.put]\nc = \"4\"\n");
    state.apply(ClusterEntry::from_text(&text).expect("decodes")).expect("applies");
    assert_eq!(state.access, second);
    let huge = state.access_change(3, records(&[("d", &"x".repeat(2 << 20))])).expect("a change");
    assert_eq!(refused(&state, huge), Kind::TooLarge);
}

#[test]
fn replica_of_a_removed_machine_is_replaced_at_once() {
    let mut state = cluster(&[None; 4]);
    converge_placement(&mut state, &[]);
    state.apply(ClusterEntry::State { node: NodeId(3), state: MachineRole::Gone, now: 5 }).expect("removes");
    let replicas = roles::replicas(&state, &nodes(&[]), &nodes(&[]));
    state.apply(ClusterEntry::Copies { term: 3, nodes: replicas }).expect("valid replicas");
    assert_eq!(state.copies, nodes(&[1, 2, 4]));
}

#[test]
fn deposed_leaders_entries_are_rejected() {
    let mut state = cluster(&[None; 3]);
    state.apply(ClusterEntry::InSync { term: 3, nodes: nodes(&[1, 2]) }).expect("it leads");
    state.apply(ClusterEntry::Leads { term: 5, node: NodeId(2) }).expect("a later term");
    assert_eq!(refused(&state, ClusterEntry::Leads { term: 4, node: NodeId(3) }), Kind::Stale);
    assert_eq!(refused(&state, ClusterEntry::InSync { term: 3, nodes: nodes(&[1]) }), Kind::Stale);
    assert_eq!(refused(&state, ClusterEntry::Copies { term: 3, nodes: nodes(&[1]) }), Kind::Stale);
    for bad in [nodes(&[]), nodes(&[2, 9])] {
        assert_eq!(refused(&state, ClusterEntry::InSync { term: 5, nodes: bad }), Kind::Invalid);
    }
    assert_eq!(refused(&state, ClusterEntry::Leads { term: 6, node: NodeId(9) }), Kind::NotFound);
}

#[test]
fn recovered_cluster_has_higher_terms() {
    let state = cluster(&[None; 3]);
    let alone = state.successor_cluster(2, NodeId(3));
    assert_eq!(
        (alone.id, alone.in_sync.clone(), roles::voters(&alone, &nodes(&[3]), &nodes(&[3]), &nodes(&[]))),
        (2, nodes(&[3]), nodes(&[3]))
    );
    assert!(alone.term(1) > state.term(3));
    assert_eq!(alone.machines, state.machines);
}

#[test]
fn version_rises_a_week_after_all_support_it() {
    let mut state = cluster(&[None; 3]);
    let starts =
        |node, speaks, now| ClusterEntry::Starts { node: NodeId(node), about: about(None, speaks), now };
    state.apply(ClusterEntry::Copies { term: 3, nodes: nodes(&[1, 2]) }).expect("it leads");
    state.apply(starts(1, 2, 0)).expect("both versions work");
    assert_eq!(
        refused(&state, ClusterEntry::Raise { version: 2 }),
        Kind::Unsupported,
        "a replica is too old"
    );
    assert_eq!(refused(&state, starts(3, 3, 0)), Kind::Unsupported, "two versions ahead");
    state.apply(starts(2, 2, DAY)).expect("both versions work");
    assert_eq!(state.due_version_raise(90 * DAY), None, "one machine is not upgraded");
    state.apply(starts(3, 2, 2 * DAY)).expect("both versions work");
    state.apply(starts(3, 2, 3 * DAY)).expect("it starts again");
    assert_eq!(state.due_version_raise(9 * DAY - 1), None);
    for wrong in [DAY, 900 * DAY] {
        let mut state = state.clone();
        assert_eq!(state.seconds_until_raise(wrong), Some(7 * DAY));
        state.apply(state.due_version_raise(wrong).expect("the countdown is cancelled")).expect("applies");
        assert_eq!(
            (state.version, state.seconds_until_raise(wrong)),
            (1, None),
            "a wrong clock finalizes nothing"
        );
        state.apply(starts(1, 2, 4 * DAY)).expect("the next poll");
        assert_eq!(state.seconds_until_raise(5 * DAY), Some(6 * DAY));
    }
    let raise = state.due_version_raise(9 * DAY).expect("a week has passed");
    state.apply(raise).expect("all speak it");
    assert_eq!((state.version, state.due_version_raise(90 * DAY)), (2, None));
    assert_eq!(refused(&state, starts(3, 1, 90 * DAY)), Kind::Unsupported, "there is no way back");
}

/// Repeatedly chooses the machines that should hold metadata replicas, until the choice is stable. After each
/// round, it treats every reachable replica as having caught up with the leader.
fn converge_placement(state: &mut ClusterState, unreachable: &[u16]) -> BTreeSet<NodeId> {
    for _ in 0..3 {
        state.copies = roles::replicas(state, &nodes(unreachable), &nodes(&[]));
        state.in_sync = state.copies.iter().filter(|node| !unreachable.contains(&node.0)).copied().collect();
    }
    state.copies.clone()
}

#[test]
fn replicas_are_placed_to_survive_the_next_failure() {
    let replicas =
        |count: usize, unreachable: &[u16]| converge_placement(&mut cluster(&vec![None; count]), unreachable);
    assert_eq!(replicas(1, &[]), nodes(&[1]));
    assert_eq!(replicas(2, &[]), nodes(&[1, 2]));
    assert_eq!([replicas(3, &[]), replicas(4, &[])], [nodes(&[1, 2, 3]), nodes(&[1, 2, 3])]);
    assert_eq!([replicas(5, &[]), replicas(9, &[])], [nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2, 3, 4, 5])]);
    assert_eq!(replicas(4, &[2]), nodes(&[1, 3, 4]), "another one takes its place");
    assert_eq!(replicas(5, &[2]), nodes(&[1, 3, 4]), "five become three");
    assert_eq!(replicas(3, &[2]), nodes(&[1, 2, 3]), "three replicas never shrink to two");
    assert_eq!(replicas(2, &[2]), nodes(&[1, 2]));

    let mut four = cluster(&[None; 4]);
    converge_placement(&mut four, &[]);
    assert_eq!(roles::replicas(&four, &nodes(&[2]), &nodes(&[])), nodes(&[1, 3, 4]));
    four.apply(ClusterEntry::State { node: NodeId(3), state: MachineRole::Drained, now: 5 })
        .expect("it is drained");
    assert_eq!(
        roles::replicas(&four, &nodes(&[]), &nodes(&[])),
        nodes(&[1, 2, 3, 4]),
        "it stays until the new one is in sync"
    );
    assert_eq!(converge_placement(&mut four, &[]), nodes(&[1, 2, 4]));
}

#[test]
fn replicas_are_spread_across_racks() {
    let (a, b, c) = (Some("a"), Some("b"), Some("c"));
    assert_eq!(converge_placement(&mut cluster(&[a, a, a, b]), &[]), nodes(&[1, 2, 4]));
    let mut state = cluster(&[a, a, b, b]);
    assert_eq!(converge_placement(&mut state, &[]), nodes(&[1, 2, 3]));
    state.apply(ClusterEntry::Starts { node: NodeId(4), about: about(c, 1), now: 5 }).expect("it has moved");
    assert_eq!(converge_placement(&mut state, &[]), nodes(&[1, 3, 4]));
}

#[test]
fn one_of_two_machines_votes_and_three_of_three() {
    let mut state = cluster(&[None; 2]);
    converge_placement(&mut state, &[]);
    assert_eq!(roles::voters(&state, &nodes(&[1]), &state.copies, &nodes(&[])), nodes(&[1]));
    let mut state = cluster(&[None; 3]);
    converge_placement(&mut state, &[]);
    assert_eq!(roles::voters(&state, &nodes(&[1]), &state.copies, &nodes(&[])), nodes(&[1, 2, 3]));
}

/// Sample Raft entries and a sample cluster state, as encoded at cluster version 1. Later binaries must read
/// these samples, and must write the same encoding while the cluster has that version.
const ENTRIES: &str = include_str!("entries-1.txt");
const RECORD: &str = include_str!("record-1.toml");

#[test]
fn texts_of_version_1_are_read_and_written() {
    for text in ENTRIES.split("---\n") {
        let entry = ClusterEntry::from_text(text).expect(text);
        assert_eq!(entry.to_text().as_deref(), Ok(text));
    }
    let state = ClusterState::from_text(RECORD).expect("a record");
    assert_eq!(state.to_text().as_deref(), Ok(RECORD));
    assert_eq!(state.machines.len(), 2);
}

#[test]
fn newer_encoding_is_rejected_with_upgrade_hint() {
    for later in ["[leads]\nterm = 3\nnode = 1\nsince = 5\n", "[sings]\nnode = 1\n"] {
        let refused = ClusterEntry::from_text(later).expect_err("unknown entries must be rejected");
        assert!(refused.kind() == Kind::Unsupported && refused.step().contains("kos upgrade"), "{refused}");
    }
    let later = ClusterState::from_text(&RECORD.replace("version = 1", "version = 5")).expect_err("too new");
    assert!(later.kind() == Kind::Unsupported && later.step().contains("kos upgrade"), "{later}");
    assert_eq!(ClusterState::from_text("id = ").map_err(|e| e.kind()), Err(Kind::Invalid));
}

#[test]
fn only_answering_machines_become_voters() {
    let mut state = cluster(&[None; 5]);
    (state.copies, state.in_sync) = (nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2]));
    let voters = |state: &ClusterState, current, answering| {
        roles::voters(state, &nodes(current), &nodes(answering), &nodes(&[]))
    };
    assert_eq!(voters(&state, &[1], &[1, 2]), nodes(&[1]));
    assert_eq!(voters(&state, &[1], &[1, 2, 4]), nodes(&[1, 2, 4]));
    assert_eq!(voters(&state, &[1, 2, 4], &[1, 2]), nodes(&[1, 2, 4]), "an unreachable voter keeps its vote");
    state.copies = nodes(&[1, 4, 5]);
    assert_eq!(
        voters(&state, &[1, 2, 3, 4, 5], &[1, 2, 3]),
        nodes(&[1, 2, 3, 4, 5]),
        "1, 4, 5 lack a quorum"
    );
}

#[test]
fn only_a_planned_stop_that_ends_the_quorum_takes_votes_away() {
    let mut state = cluster(&[None; 3]);
    let all = nodes(&[1, 2, 3]);
    state.copies = all.clone();
    state.in_sync = nodes(&[1]);
    let voters = |answering, stopping| roles::voters(&state, &all, &nodes(answering), &nodes(stopping));
    assert_eq!(voters(&[1, 2], &[]), all);
    assert_eq!(voters(&[1], &[2]), all, "the stop was long ago");
    assert_eq!(voters(&[1, 2, 3], &[2]), all, "the third machine can catch up");
    assert_eq!(voters(&[1, 2], &[2]), nodes(&[1]));
}

fn handicaps(expiries: &[(u16, Option<i64>)], full: &[NodeId]) -> BTreeMap<NodeId, roles::Handicap> {
    let window = |&(node, until): &(_, _)| MaintenanceWindow {
        machine: format!("node-{node}"),
        since: 0,
        until,
        reason: String::new(),
    };
    roles::handicaps(&Vec::from_iter(expiries.iter().map(window)), full)
}

#[test]
fn leadership_moves_to_the_machine_that_stops_last() {
    let mut state = cluster(&[None; 3]);
    converge_placement(&mut state, &[]);
    let successor = |expiries| roles::successor(&state, &state.copies, &handicaps(expiries, &[]));
    assert_eq!(successor(&[(1, None), (2, None)]), Some(NodeId(3)));
    assert_eq!(successor(&[(3, None), (2, None), (1, None)]), None);
    assert_eq!(successor(&[(2, None), (3, None), (1, Some(9))]), Some(NodeId(2)));
    assert_eq!(successor(&[(1, Some(9)), (2, Some(9)), (3, Some(9))]), Some(NodeId(3)));
    assert_eq!(successor(&[(2, Some(9)), (3, Some(9)), (1, Some(9))]), None);
}

#[test]
fn leadership_avoids_full_disks_unless_the_leader_is_going_to_stop() {
    let mut state = cluster(&[None; 3]);
    converge_placement(&mut state, &[]);
    let successor = |expiries: &[_], full: &[u16]| {
        let full = Vec::from_iter(full.iter().copied().map(NodeId));
        roles::successor(&state, &state.copies, &handicaps(expiries, &full))
    };
    assert_eq!(successor(&[], &[1, 2]), Some(NodeId(3)));
    assert_eq!(successor(&[], &[1, 2, 3]), None);
    assert_eq!(successor(&[(1, Some(9)), (2, None), (3, None)], &[2]), Some(NodeId(3)));
    assert_eq!(successor(&[(1, None)], &[2, 3]), None);
    assert_eq!(successor(&[(1, Some(9))], &[1, 2, 3]), Some(NodeId(2)));
    assert_eq!(successor(&[(3, Some(9))], &[1, 2]), None);
}

#[test]
fn drained_leader_keeps_its_replica_until_it_has_a_successor() {
    let mut state = cluster(&[None; 4]);
    converge_placement(&mut state, &[]);
    assert_eq!(roles::successor(&state, &state.copies, &BTreeMap::new()), None);
    for node in [1, 2] {
        state
            .apply(ClusterEntry::State { node: NodeId(node), state: MachineRole::Drained, now: 5 })
            .expect("drains");
    }
    assert_eq!(roles::successor(&state, &state.copies, &BTreeMap::new()), Some(NodeId(3)));
    assert_eq!(roles::successor(&state, &nodes(&[1, 2]), &BTreeMap::new()), None);
    assert_eq!(roles::successor(&state, &state.copies, &handicaps(&[(3, None)], &[])), Some(NodeId(3)));
    assert_eq!(converge_placement(&mut state, &[]), nodes(&[1, 3, 4]));
    state.apply(ClusterEntry::Leads { term: 4, node: NodeId(3) }).expect("a later term");
    assert_eq!(converge_placement(&mut state, &[]), nodes(&[3, 4]));
}
