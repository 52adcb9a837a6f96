//! Tests of the leader's memory use when many mounts read the same files, and of lease eviction at its
//! limits.

use std::collections::BTreeSet;

use kos_core::lease::{Action, Epoch, Event, Limits, Mode, RequestId, ToLeader, Want};
use kos_types::{Ino, SessionId};

use super::rules::{Leader, grants, recalls};

/// Limits with timeouts so long that no session expires during a test.
const LIMITS: Limits = Limits { ttl: u64::MAX / 4, recall: u64::MAX / 4, ..Limits::DEFAULT };

const fn read(ino: u64) -> Want {
    Want::data(Ino(ino), 0, 1, Mode::Shared)
}

/// Acknowledges each recall in `actions`. Returns the recalled sessions, and the sessions that got a lease as
/// a result.
fn give_back(leader: &mut Leader, actions: &[Action]) -> (BTreeSet<u64>, Vec<u64>) {
    let (mut asked, mut granted) = (BTreeSet::new(), Vec::new());
    for (who, recall, _) in recalls(actions) {
        asked.insert(who);
        granted
            .extend(grants(&leader.say(who, ToLeader::Ack { recall, seq: 0 })).iter().map(|grant| grant.0));
    }
    (asked, granted)
}

#[test]
fn a_thousand_mounts_that_read_the_same_files_take_one_entry_each_file_and_a_writer_waits_for_all() {
    let mut leader = Leader::new(1001, LIMITS);
    let files: Vec<Want> = (100..140).map(read).collect();
    for session in 0..1000 {
        assert_eq!(grants(&leader.ask(session, &files)).len(), 1);
    }
    assert_eq!(leader.table.leased(), files.len());
    // The new session reuses the closed session's bit, but must not inherit its leases.
    leader.step(Event::Closed { session: SessionId(70) });
    leader.step(Event::Opened { session: SessionId(2000), epoch: Epoch(1) });
    let asked = leader.ask(1000, &[Want { mode: Mode::Exclusive, ..read(100) }]);
    assert!(grants(&asked).is_empty());
    let (asked, granted) = give_back(&mut leader, &asked);
    assert_eq!(asked, (0..1000).filter(|&session| session != 70).collect());
    assert_eq!(granted, [1000]);
}

#[test]
fn who_holds_most_gives_back_when_all_hold_too_much_and_nobody_waits_for_that() {
    let mut leader = Leader::new(3, Limits { leased: 400, ..LIMITS });
    let mut gave = BTreeSet::new();
    for (session, files) in [(0, 1000..1350), (1, 2000..2100), (2, 3000..3100)] {
        for ino in files {
            let actions = leader.ask(session, &[read(ino)]);
            assert_eq!(grants(&actions).len(), 1);
            gave.extend(give_back(&mut leader, &actions).0);
            assert!(leader.table.leased() <= 400);
        }
    }
    assert_eq!(gave, BTreeSet::from([0]));
}

/// Recalls must come in bounded batches, because a connection is closed if too many messages queue up.
#[test]
fn a_mount_that_has_read_a_large_tree_gives_back_a_thousand_at_a_time() {
    let mut leader = Leader::new(1, LIMITS);
    let mut most = 0;
    for nth in 0..(LIMITS.session_leases as u64 + 3000) / 32 {
        let wants = (0..32).map(|ino| read(100 + 32 * nth + ino)).collect();
        let actions = leader.say(0, ToLeader::Ask { request: RequestId(nth), wants });
        most = most.max(actions.len());
        assert_eq!(grants(&actions).len() + give_back(&mut leader, &actions).1.len(), 1);
    }
    assert_eq!(most, 1024);
}
