//! Tests of the cluster state: which entries it accepts, replica placement, and the stability of its
//! encoding.

use std::collections::BTreeSet;

use kos_core::cluster::{About, Entry, Record, Rights, State, Token, place};
use kos_types::{Kind, NodeId};

const DAY: u64 = 24 * 3600;

fn nodes(nodes: &[u16]) -> BTreeSet<NodeId> {
    nodes.iter().map(|node| NodeId(*node)).collect()
}

fn about(rack: Option<&str>, speaks: u32) -> About {
    About { rack: rack.map(str::to_owned), speaks, ..About::default() }
}

fn token(joins: u32) -> Token {
    Token { ends: DAY, joins, mounts: false, guest: None }
}

fn join(key: &str, about: About) -> Entry {
    Entry::Join { hash: "t".to_owned(), key: key.to_owned(), about, now: 5 }
}

/// Returns a cluster with one machine for each item of `racks`, in which node 1 is the leader.
fn cluster(racks: &[Option<&str>]) -> Record {
    let mut record = Record::new(1, NodeId::FIRST, "key 1".to_owned(), about(racks[0], 1));
    record.apply(Entry::Token { hash: "t".to_owned(), token: token(9) }).expect("a token");
    for (nth, rack) in racks.iter().enumerate().skip(1) {
        let joined = record.apply(join(&format!("key {}", nth + 1), about(*rack, 1)));
        assert_eq!(joined, Ok(Some(NodeId(nth as u16 + 1))));
    }
    record.apply(Entry::Leads { term: 3, node: NodeId(1) }).expect("it leads");
    record
}

/// Asserts that `entry` is rejected without changing the state, and returns the error kind.
fn refused(record: &Record, entry: Entry) -> Kind {
    let mut next = record.clone();
    let kind = next.apply(entry).expect_err("it does not fit").kind();
    assert_eq!(next, *record);
    kind
}

#[test]
fn a_token_lets_in_as_many_as_it_says() {
    let mut record = Record::new(1, NodeId::FIRST, "key 1".to_owned(), about(None, 1));
    record.apply(Entry::Token { hash: "t".to_owned(), token: token(2) }).expect("a token");
    assert_eq!(record.apply(join("key 2", about(None, 1))), Ok(Some(NodeId(2))));
    assert_eq!(record.apply(join("key 2", about(None, 1))), Ok(Some(NodeId(2))), "its answer was lost");
    assert_eq!(record.apply(join("key 3", about(None, 1))), Ok(Some(NodeId(3))));
    assert_eq!(refused(&record, join("key 4", about(None, 1))), Kind::NotPermitted);
    record.apply(Entry::State { node: NodeId(3), state: State::Gone, now: 6 }).expect("it goes");
    record.apply(Entry::Token { hash: "t".to_owned(), token: token(1) }).expect("a token");
    let late = Entry::Join { hash: "t".to_owned(), key: "key 4".to_owned(), about: about(None, 1), now: DAY };
    assert_eq!(refused(&record, late), Kind::NotPermitted);
    assert_eq!(record.apply(join("key 3", about(None, 1))), Ok(Some(NodeId(4))), "no number comes twice");

    let rights = Rights { path: "/mem/a".to_owned(), dir: 7, root: false };
    let guest = Token { guest: Some(rights.clone()), ..token(1) };
    record.apply(Entry::Token { hash: "t".to_owned(), token: guest }).expect("a token");
    assert_eq!(record.apply(join("guest", about(None, 1))), Ok(None));
    assert_eq!(record.guests.get("guest"), Some(&rights));
    record.apply(Entry::Forget { key: "guest".to_owned() }).expect("it is known");
    assert_eq!(refused(&record, Entry::Forget { key: "guest".to_owned() }), Kind::NotFound);
}

#[test]
fn a_leader_that_was_replaced_changes_nothing() {
    let mut record = cluster(&[None; 3]);
    record.apply(Entry::InSync { term: 3, nodes: nodes(&[1, 2]) }).expect("it leads");
    record.apply(Entry::Leads { term: 5, node: NodeId(2) }).expect("a later term");
    assert_eq!(refused(&record, Entry::Leads { term: 4, node: NodeId(3) }), Kind::Stale);
    assert_eq!(refused(&record, Entry::InSync { term: 3, nodes: nodes(&[1]) }), Kind::Stale);
    assert_eq!(refused(&record, Entry::Copies { term: 3, nodes: nodes(&[1]) }), Kind::Stale);
    for bad in [nodes(&[]), nodes(&[2, 9])] {
        assert_eq!(refused(&record, Entry::InSync { term: 5, nodes: bad }), Kind::Invalid);
    }
    assert_eq!(refused(&record, Entry::Leads { term: 6, node: NodeId(9) }), Kind::NotFound);
}

#[test]
fn who_goes_on_without_the_others_has_later_terms() {
    let record = cluster(&[None; 3]);
    let alone = record.without_others(2, NodeId(3));
    assert_eq!(
        (alone.id, alone.in_sync.clone(), place::voters(&alone, &nodes(&[3]), &nodes(&[3]))),
        (2, nodes(&[3]), nodes(&[3]))
    );
    assert!(alone.term(1) > record.term(3));
    assert_eq!(alone.machines, record.machines);
}

#[test]
fn the_version_rises_once_all_could_speak_it() {
    let mut record = cluster(&[None; 3]);
    let starts = |node, speaks, now| Entry::Starts { node: NodeId(node), about: about(None, speaks), now };
    record.apply(Entry::Copies { term: 3, nodes: nodes(&[1, 2]) }).expect("it leads");
    record.apply(starts(1, 2, 0)).expect("both versions work");
    assert_eq!(refused(&record, Entry::Raise { version: 2 }), Kind::Unsupported, "a replica is too old");
    assert_eq!(refused(&record, starts(3, 3, 0)), Kind::Unsupported, "two versions ahead");
    record.apply(starts(2, 2, DAY)).expect("both versions work");
    assert_eq!(record.raises(90 * DAY), None, "one machine is not upgraded");
    record.apply(starts(3, 2, 2 * DAY)).expect("both versions work");
    record.apply(starts(3, 2, 3 * DAY)).expect("it starts again");
    assert_eq!(record.raises(9 * DAY - 1), None);
    let raise = record.raises(9 * DAY).expect("a week has passed");
    record.apply(raise).expect("all speak it");
    assert_eq!((record.version, record.raises(90 * DAY)), (2, None));
    assert_eq!(refused(&record, starts(3, 1, 90 * DAY)), Kind::Unsupported, "there is no way back");
}

/// Runs replica placement until it converges, assuming that every reachable replica gets in sync.
fn next(record: &mut Record, silent: &[u16]) -> BTreeSet<NodeId> {
    for _ in 0..3 {
        record.copies = place::copies(record, &nodes(silent));
        record.in_sync = record.copies.iter().filter(|node| !silent.contains(&node.0)).copied().collect();
    }
    record.copies.clone()
}

#[test]
fn copies_are_where_the_next_loss_stops_nothing() {
    let copies = |count: usize, silent: &[u16]| next(&mut cluster(&vec![None; count]), silent);
    assert_eq!(copies(1, &[]), nodes(&[1]));
    assert_eq!(copies(2, &[]), nodes(&[1, 2]));
    assert_eq!([copies(3, &[]), copies(4, &[])], [nodes(&[1, 2, 3]), nodes(&[1, 2, 3])]);
    assert_eq!([copies(5, &[]), copies(9, &[])], [nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2, 3, 4, 5])]);
    assert_eq!(copies(4, &[2]), nodes(&[1, 3, 4]), "another one takes its place");
    assert_eq!(copies(5, &[2]), nodes(&[1, 3, 4]), "five become three");
    assert_eq!(copies(3, &[2]), nodes(&[1, 2, 3]), "three replicas never shrink to two");
    assert_eq!(copies(2, &[2]), nodes(&[1, 2]));

    let mut four = cluster(&[None; 4]);
    next(&mut four, &[]);
    assert_eq!(place::copies(&four, &nodes(&[2])), nodes(&[1, 3, 4]));
    four.apply(Entry::State { node: NodeId(3), state: State::Drained, now: 5 }).expect("it is drained");
    assert_eq!(
        place::copies(&four, &nodes(&[])),
        nodes(&[1, 2, 3, 4]),
        "it stays until the new one is in sync"
    );
    assert_eq!(next(&mut four, &[]), nodes(&[1, 2, 4]));
}

#[test]
fn no_two_copies_are_in_one_rack_where_there_are_enough() {
    let (a, b, c) = (Some("a"), Some("b"), Some("c"));
    assert_eq!(next(&mut cluster(&[a, a, a, b]), &[]), nodes(&[1, 2, 4]));
    let mut record = cluster(&[a, a, b, b]);
    assert_eq!(next(&mut record, &[]), nodes(&[1, 2, 3]));
    record.apply(Entry::Starts { node: NodeId(4), about: about(c, 1), now: 5 }).expect("it has moved");
    assert_eq!(next(&mut record, &[]), nodes(&[1, 3, 4]));
}

#[test]
fn one_of_two_machines_votes_and_three_of_three() {
    let mut record = cluster(&[None; 2]);
    next(&mut record, &[]);
    assert_eq!(place::voters(&record, &nodes(&[1]), &record.copies), nodes(&[1]));
    let mut record = cluster(&[None; 3]);
    next(&mut record, &[]);
    assert_eq!(place::voters(&record, &nodes(&[1]), &record.copies), nodes(&[1, 2, 3]));
}

/// The encodings of cluster version 1. Later binaries must read them, and write them identically while the
/// cluster has that version.
const ENTRIES: &str = include_str!("entries-1.txt");
const RECORD: &str = include_str!("record-1.toml");

#[test]
fn texts_of_version_1_are_read_and_written() {
    for text in ENTRIES.split("---\n") {
        let entry = Entry::of_text(text).expect(text);
        assert_eq!(entry.to_text().as_deref(), Ok(text));
    }
    let record = Record::of_text(RECORD).expect("a record");
    assert_eq!(record.to_text().as_deref(), Ok(RECORD));
    assert_eq!(record.machines.len(), 2);
}

#[test]
fn what_a_later_version_adds_is_refused_with_what_to_type() {
    for later in ["[leads]\nterm = 3\nnode = 1\nsince = 5\n", "[sings]\nnode = 1\n"] {
        let refused = Entry::of_text(later).expect_err("unknown entries must be rejected");
        assert!(refused.kind() == Kind::Unsupported && refused.step().contains("kos upgrade"), "{refused}");
    }
    let later = Record::of_text(&RECORD.replace("version = 1", "version = 3")).expect_err("too new");
    assert!(later.kind() == Kind::Unsupported && later.step().contains("kos upgrade"), "{later}");
    assert_eq!(Record::of_text("id = ").map_err(|e| e.kind()), Err(Kind::Invalid));
}

#[test]
fn only_answering_machines_become_voters() {
    let mut record = cluster(&[None; 5]);
    (record.copies, record.in_sync) = (nodes(&[1, 2, 3, 4, 5]), nodes(&[1, 2]));
    let voters =
        |record: &Record, current, answering| place::voters(record, &nodes(current), &nodes(answering));
    assert_eq!(voters(&record, &[1], &[1, 2]), nodes(&[1]));
    assert_eq!(voters(&record, &[1], &[1, 2, 4]), nodes(&[1, 2, 4]));
    assert_eq!(
        voters(&record, &[1, 2, 4], &[1, 2]),
        nodes(&[1, 2, 4]),
        "an unreachable voter keeps its vote"
    );
    record.copies = nodes(&[1, 4, 5]);
    assert_eq!(
        voters(&record, &[1, 2, 3, 4, 5], &[1, 2, 3]),
        nodes(&[1, 2, 3, 4, 5]),
        "1, 4, 5 lack a quorum"
    );
}

#[test]
fn drained_leader_keeps_its_replica_until_it_has_a_successor() {
    let mut record = cluster(&[None; 4]);
    next(&mut record, &[]);
    assert_eq!(place::successor(&record, &record.copies), None);
    for node in [1, 2] {
        record.apply(Entry::State { node: NodeId(node), state: State::Drained, now: 5 }).expect("drains");
    }
    assert_eq!(place::successor(&record, &record.copies), Some(NodeId(3)));
    assert_eq!(place::successor(&record, &nodes(&[1, 2])), None);
    assert_eq!(next(&mut record, &[]), nodes(&[1, 3, 4]));
    record.apply(Entry::Leads { term: 4, node: NodeId(3) }).expect("a later term");
    assert_eq!(next(&mut record, &[]), nodes(&[3, 4]));
}
