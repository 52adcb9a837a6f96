//! Tests of the leader's memory use when many mounts read the same files. They also check that the leader
//! evicts leases when there are too many.

use std::collections::BTreeSet;

use kos_core::lease::{Epoch, LeaseAction, LeaseEvent, LeaseLimits, LeaseSpec, Mode, RequestId, ToLeader};
use kos_types::{Ino, SessionId};

use super::leader_rules::{Leader, grants, recalls};

/// Limits with timeouts so long that no session expires during a test.
const LIMITS: LeaseLimits = LeaseLimits { ttl: u64::MAX / 4, recall: u64::MAX / 4, ..LeaseLimits::DEFAULT };

const fn read(ino: u64) -> LeaseSpec {
    LeaseSpec::data(Ino(ino), 0, 1, Mode::Shared)
}

/// Acknowledges each lease recall in `actions`. Returns the sessions that had to give up a lease, and the
/// sessions that were granted a lease as a result.
fn acknowledge_recalls(leader: &mut Leader, actions: &[LeaseAction]) -> (BTreeSet<u64>, Vec<u64>) {
    let (mut asked, mut granted) = (BTreeSet::new(), Vec::new());
    for (who, recall, _) in recalls(actions) {
        asked.insert(who);
        granted.extend(
            grants(&leader.receive(who, ToLeader::Ack { recall, seq: 0 })).iter().map(|grant| grant.0),
        );
    }
    (asked, granted)
}

#[test]
fn readers_share_one_entry_per_file_and_writer_recalls_all() {
    let mut leader = Leader::new(1001, LIMITS);
    let files: Vec<LeaseSpec> = (100..140).map(read).collect();
    for session in 0..1000 {
        assert_eq!(grants(&leader.ask(session, &files)).len(), 1);
    }
    assert_eq!(leader.table.leased(), files.len());
    // Close a session and open a new one. The leader tracks lease holders in bitmaps, and the new session
    // reuses the closed session's bit. The new session must not inherit any leases through that bit.
    leader.step(LeaseEvent::Closed { session: SessionId(70) });
    leader.step(LeaseEvent::Opened { session: SessionId(2000), epoch: Epoch(1) });
    let asked = leader.ask(1000, &[LeaseSpec { mode: Mode::Exclusive, ..read(100) }]);
    assert!(grants(&asked).is_empty());
    let (asked, granted) = acknowledge_recalls(&mut leader, &asked);
    assert_eq!(asked, (0..1000).filter(|&session| session != 70).collect());
    assert_eq!(granted, [1000]);
}

#[test]
fn global_limit_evicts_from_largest_holder_without_blocking() {
    let mut leader = Leader::new(3, LeaseLimits { leased_inodes: 400, ..LIMITS });
    let mut gave = BTreeSet::new();
    for (session, files) in [(0, 1000..1350), (1, 2000..2100), (2, 3000..3100)] {
        for ino in files {
            let actions = leader.ask(session, &[read(ino)]);
            assert_eq!(grants(&actions).len(), 1);
            gave.extend(acknowledge_recalls(&mut leader, &actions).0);
            assert!(leader.table.leased() <= 400);
        }
    }
    assert_eq!(gave, BTreeSet::from([0]));
}

/// When a session holds too many leases, the leader must recall them in batches of limited size. Otherwise
/// too many messages could queue up, which would close the connection.
#[test]
fn session_limit_evicts_in_bounded_batches() {
    let mut leader = Leader::new(1, LIMITS);
    let mut most = 0;
    for nth in 0..(LIMITS.session_leases as u64 + 3000) / 32 {
        let wants = (0..32).map(|ino| read(100 + 32 * nth + ino)).collect();
        let actions = leader.receive(0, ToLeader::Acquire { request: RequestId(nth), wants });
        most = most.max(actions.len());
        assert_eq!(grants(&actions).len() + acknowledge_recalls(&mut leader, &actions).1.len(), 1);
    }
    assert_eq!(most, 1024);
}
