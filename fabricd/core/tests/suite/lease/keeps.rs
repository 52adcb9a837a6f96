//! Tests of read leases, which the leader recalls before it changes an inode.

use kos_core::lease::{Action, Epoch, Event, GrantId, Lane, Limits, TREE, Table, ToClient, ToLeader, Want};
use kos_types::{Ino, SessionId};

use super::rules::{Leader, grants, recalls};

const LIMITS: Limits = Limits::DEFAULT;
const FILE: Ino = Ino(90);
const OTHER: Ino = Ino(91);

/// Requests a read lease and returns true if it is granted. Asserts that the response is immediate.
fn keep(leader: &mut Leader, session: u64, ino: Ino) -> bool {
    let actions = leader.ask(session, &[Want::keep(ino)]);
    let is_refused = matches!(actions[..], [Action::Send { message: ToClient::Refused { .. }, .. }]);
    assert_eq!(grants(&actions).len(), usize::from(!is_refused), "{actions:?}");
    !is_refused
}

fn release(leader: &mut Leader, session: u64, ino: Ino) {
    leader.say(session, ToLeader::Release { ino, lane: Lane::Attr, stamp: GrantId { term: 0, counter: 0 } });
}

fn hello() -> ToLeader {
    ToLeader::Hello { sent: 0, held: Vec::new() }
}

#[test]
fn a_change_waits_for_all_who_keep_its_inodes_and_none_is_granted_meanwhile() {
    let mut leader = Leader::new(3, LIMITS);
    assert!(keep(&mut leader, 0, FILE) && keep(&mut leader, 1, FILE) && keep(&mut leader, 2, OTHER));
    let asked = recalls(&leader.step(Event::Change(vec![FILE])));
    assert_eq!(asked.iter().map(|recall| (recall.0, recall.2)).collect::<Vec<_>>(), [(0, FILE), (1, FILE)]);
    assert_eq!(leader.step(Event::Change(vec![FILE])), [], "recalled once");
    for session in [0, 1] {
        assert!(!leader.table.may_change(&[FILE]));
        release(&mut leader, session, FILE);
    }
    assert!(leader.table.may_change(&[FILE]) && !leader.table.may_change(&[FILE, OTHER]));
    for _ in 0..2 {
        assert!(!keep(&mut leader, 0, FILE));
        leader.step(Event::Changed(vec![FILE]));
    }
    assert!(keep(&mut leader, 0, FILE));
    leader.say(0, ToLeader::Ack { recall: asked[0].1, seq: 0 });
    assert!(!leader.table.may_change(&[FILE]), "the ack was for the previous lease");
    leader.say(0, hello());
    assert!(leader.table.may_change(&[FILE]), "it went with its connection");
}

#[test]
fn who_is_fenced_keeps_until_its_time_is_over() {
    let mut leader = Leader::new(1, LIMITS);
    assert!(keep(&mut leader, 0, FILE));
    leader.step(Event::Change(vec![FILE]));
    leader.step(Event::Fenced { session: SessionId(0), epoch: Epoch(2) });
    assert!(!leader.table.may_change(&[FILE]));
    leader.now += LIMITS.ttl + LIMITS.margin;
    leader.step(Event::Tick);
    assert!(leader.table.may_change(&[FILE]));
}

#[test]
fn a_new_leader_changes_nothing_before_all_have_left_the_last_one() {
    let mut leader = Leader::new(0, LIMITS);
    leader.table = Table::new(0, 2, LIMITS, [0, 1].map(|session| (SessionId(session), Epoch(1))));
    assert!(leader.table.may_change(&[FILE]), "startup changes must not wait for sessions");
    leader.step(Event::Listening);
    for session in [0, 1] {
        assert!(!leader.table.may_change(&[FILE]));
        leader.say(session, hello());
    }
    assert!(leader.table.may_change(&[FILE]));
}

#[test]
fn keeps_are_bounded_and_end_with_the_leader() {
    let mut leader = Leader::new(2, Limits { session_keeps: 2, kept: 2, ..LIMITS });
    let granted = [(0, 100), (0, 101), (0, 102), (1, 100), (1, 103)];
    let granted = granted.map(|(session, ino)| keep(&mut leader, session, Ino(ino)));
    assert_eq!(granted, [true, true, false, true, false]);
    release(&mut leader, 0, TREE);
    assert!(keep(&mut leader, 1, Ino(103)));
    let asked = recalls(&leader.step(Event::RecallAll { retire: true }));
    assert!(matches!(asked[..], [(1, _, TREE)]), "{asked:?}");
    assert!(!keep(&mut leader, 0, FILE));
}
