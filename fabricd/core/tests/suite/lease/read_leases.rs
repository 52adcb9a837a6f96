//! Tests of read leases, which the leader recalls before it changes an inode.

use kos_core::lease::{Epoch, GrantId, Lane, LeaseEvent, LeaseLimits, LeaseTable, TREE, ToLeader};
use kos_types::{Ino, SessionId};

use super::leader_rules::{Leader, recalls};

const LIMITS: LeaseLimits = LeaseLimits::DEFAULT;
const FILE: Ino = Ino(90);
const OTHER: Ino = Ino(91);

/// Requests a read lease and returns true if it is granted.
fn request_read_lease(leader: &mut Leader, session: u64, ino: Ino) -> bool {
    leader.table.grant_read_leases((SessionId(session), Epoch(1)), vec![ino]).0 == [ino]
}

fn release(leader: &mut Leader, session: u64, ino: Ino) {
    leader.receive(
        session,
        ToLeader::Release { ino, lane: Lane::Attr, stamp: GrantId { term: 0, counter: 0 } },
    );
}

fn hello() -> ToLeader {
    ToLeader::Hello { sent: 0, held: Vec::new() }
}

#[test]
fn change_waits_for_read_leases_and_blocks_new_ones() {
    let mut leader = Leader::new(3, LIMITS);
    assert!(
        request_read_lease(&mut leader, 0, FILE)
            && request_read_lease(&mut leader, 1, FILE)
            && request_read_lease(&mut leader, 2, OTHER)
    );
    let asked = recalls(&leader.step(LeaseEvent::BeginChange(vec![FILE])));
    assert_eq!(asked.iter().map(|recall| (recall.0, recall.2)).collect::<Vec<_>>(), [(0, FILE), (1, FILE)]);
    assert_eq!(leader.step(LeaseEvent::BeginChange(vec![FILE])), [], "recalled once");
    for session in [0, 1] {
        assert!(!leader.table.may_change(&[FILE]));
        release(&mut leader, session, FILE);
    }
    assert!(leader.table.may_change(&[FILE]) && !leader.table.may_change(&[FILE, OTHER]));
    for _ in 0..2 {
        assert!(!request_read_lease(&mut leader, 0, FILE));
        leader.step(LeaseEvent::EndChange(vec![FILE]));
    }
    assert!(request_read_lease(&mut leader, 0, FILE));
    leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 });
    assert!(!leader.table.may_change(&[FILE]), "the ack was for the previous lease");
    leader.receive(0, hello());
    assert!(leader.table.may_change(&[FILE]), "it went with its connection");
}

#[test]
fn fenced_session_holds_read_lease_until_expiry() {
    let mut leader = Leader::new(1, LIMITS);
    assert!(request_read_lease(&mut leader, 0, FILE));
    leader.step(LeaseEvent::BeginChange(vec![FILE]));
    leader.step(LeaseEvent::Fenced { session: SessionId(0), epoch: Epoch(2) });
    assert!(!leader.table.may_change(&[FILE]));
    leader.now += LIMITS.ttl + LIMITS.margin;
    leader.step(LeaseEvent::Tick);
    assert!(leader.table.may_change(&[FILE]));
}

#[test]
fn new_leader_changes_nothing_until_sessions_reconnect() {
    let mut leader = Leader::new(0, LIMITS);
    leader.table = LeaseTable::new(0, 2, LIMITS, [0, 1].map(|session| (SessionId(session), Epoch(1))));
    assert!(leader.table.may_change(&[FILE]), "startup changes must not wait for sessions");
    leader.step(LeaseEvent::Listening);
    for session in [0, 1] {
        assert!(!leader.table.may_change(&[FILE]));
        leader.receive(session, hello());
    }
    assert!(leader.table.may_change(&[FILE]));
}

#[test]
fn read_leases_are_bounded_and_recalled_at_shutdown() {
    let mut leader = Leader::new(2, LeaseLimits { session_read_leases: 2, read_leased_inodes: 2, ..LIMITS });
    let granted = [(0, 100), (0, 101), (0, 102), (1, 100), (1, 103)];
    let granted = granted.map(|(session, ino)| request_read_lease(&mut leader, session, Ino(ino)));
    assert_eq!(granted, [true, true, false, true, false]);
    release(&mut leader, 0, TREE);
    assert!(request_read_lease(&mut leader, 1, Ino(103)));
    let asked = recalls(&leader.step(LeaseEvent::RecallAll { retire: true }));
    assert!(matches!(asked[..], [(1, _, TREE)]), "{asked:?}");
    assert!(!request_read_lease(&mut leader, 0, FILE));
}
