//! Step-by-step tests of the rules that the leader follows in the lease protocol.

use kos_core::lease::{
    Epoch, GrantId, LeaseAction, LeaseEvent, LeaseLimits, LeaseSpec, LeaseTable, Mode, RequestId, Span,
    ToClient, ToLeader,
};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Ino, SessionId};

pub(super) const LIMITS: LeaseLimits = LeaseLimits::DEFAULT;
pub(super) const FILE: Ino = Ino(9);

pub(super) struct Leader {
    pub(super) table: LeaseTable,
    pub(super) now: u64,
    requests: u64,
}

impl Leader {
    pub(super) fn new(sessions: u64, limits: LeaseLimits) -> Self {
        let mut leader = Self { table: LeaseTable::new(0, 1, limits, None), now: 0, requests: 0 };
        for n in 0..sessions {
            leader.step(LeaseEvent::Opened { session: SessionId(n), epoch: Epoch(1) });
        }
        leader
    }

    pub(super) fn step(&mut self, event: LeaseEvent) -> Vec<LeaseAction> {
        self.now += 10_000;
        self.table.step(self.now, event)
    }

    pub(super) fn receive(&mut self, session: u64, message: ToLeader) -> Vec<LeaseAction> {
        self.step(LeaseEvent::Message { session: SessionId(session), epoch: Epoch(1), message })
    }

    pub(super) fn ask(&mut self, session: u64, wants: &[LeaseSpec]) -> Vec<LeaseAction> {
        self.requests += 1;
        self.receive(session, ToLeader::Acquire { request: RequestId(self.requests), wants: wants.to_vec() })
    }
}

/// Returns the session and ID of each grant in `actions`.
pub(super) fn grants(actions: &[LeaseAction]) -> Vec<(u64, GrantId)> {
    let grant = |action: &LeaseAction| match action {
        LeaseAction::Send { session, message: ToClient::Granted { id, .. }, .. } => Some((session.0, *id)),
        _ => None,
    };
    actions.iter().filter_map(grant).collect()
}

pub(super) fn recalls(actions: &[LeaseAction]) -> Vec<(u64, GrantId, Ino)> {
    let recall = |action: &LeaseAction| match action {
        LeaseAction::Send { session, message: ToClient::Recall { id, ino, .. }, .. } => {
            Some((session.0, *id, *ino))
        }
        _ => None,
    };
    actions.iter().filter_map(recall).collect()
}

#[test]
fn lease_on_the_end_of_a_file_overtakes_a_blocked_request() {
    let mut leader = Leader::new(2, LIMITS);
    let want = |span| [LeaseSpec { span, ..LeaseSpec::data(FILE, 0, 1, Mode::Exclusive) }];
    leader.ask(0, &want(Span::ALL));
    let (_, recall, _) = recalls(&leader.ask(1, &want(Span::END)))[0];
    leader.receive(0, ToLeader::Ack { recall, seq: 0 });
    assert!(grants(&leader.ask(1, &want(Span::ALL))).is_empty());
    let (holder, recall, _) = recalls(&leader.ask(0, &want(Span::END)))[0];
    assert!(matches!(grants(&leader.receive(holder, ToLeader::Ack { recall, seq: 0 }))[..], [(0, _)]));
}

#[test]
fn unresponsive_holder_is_fenced_and_lease_moves_after_expiry() {
    let mut leader = Leader::new(2, LIMITS);
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    leader.ask(0, &[want]);
    assert_eq!(recalls(&leader.ask(1, &[want])).len(), 1);
    let mut fence = Vec::new();
    while fence.is_empty() {
        leader.receive(0, ToLeader::Renew { sent: 0 });
        let actions = leader.receive(1, ToLeader::Renew { sent: 0 });
        fence.extend(actions.into_iter().filter(|action| matches!(action, LeaseAction::Fence { .. })));
        assert!(leader.now < 2 * LIMITS.recall);
    }
    assert_eq!(fence, [LeaseAction::Fence { session: SessionId(0), epoch: Epoch(1) }]);
    // Fencing the lease holder must not yet free its lease for another session. The holder may keep serving
    // from its caches until its session expires.
    let fenced = leader.step(LeaseEvent::Fenced { session: SessionId(0), epoch: Epoch(2) });
    assert!(grants(&fenced).is_empty());
    let from = leader.now;
    let mut granted = Vec::new();
    while granted.is_empty() {
        granted = grants(&leader.receive(1, ToLeader::Renew { sent: 0 }));
    }
    assert!(leader.now - from >= LIMITS.ttl && leader.now - from < 2 * LIMITS.ttl);
}

#[test]
fn mount_learns_of_its_fence_only_once_that_is_stored() {
    let (mut leader, session, epoch) = (Leader::new(1, LIMITS), SessionId(0), Epoch(1));
    leader.now += LIMITS.ttl + LIMITS.margin;
    assert_eq!(leader.step(LeaseEvent::Tick), [LeaseAction::Fence { session, epoch }]);
    assert_eq!(leader.receive(0, ToLeader::Renew { sent: 0 }), []);
    let told = leader.step(LeaseEvent::Fenced { session, epoch: Epoch(2) });
    assert!(
        told.contains(&LeaseAction::Send { session, epoch, message: ToClient::SessionEnded }),
        "{told:?}"
    );
}

#[test]
fn only_writers_of_a_fenced_mounts_large_files_wait_for_its_cache() {
    const DELAY: u64 = 2_000_000;
    let mut leader = Leader::new(2, LIMITS);
    leader.step(LeaseEvent::SlowFiles(SessionId(0), vec![(FILE, DELAY)]));
    leader.step(LeaseEvent::Fenced { session: SessionId(0), epoch: Epoch(2) });
    let mut is_granted = |ino, mode| !grants(&leader.ask(1, &[LeaseSpec::data(ino, 0, 1, mode)])).is_empty();
    assert!(!is_granted(FILE, Mode::Exclusive));
    assert!(is_granted(FILE, Mode::Shared) && is_granted(Ino(10), Mode::Exclusive));
    let due = LIMITS.ttl + LIMITS.margin + DELAY;
    while grants(&leader.receive(1, ToLeader::Renew { sent: 0 })).is_empty() {
        assert!(leader.now < due + 100_000);
    }
    assert!(leader.now >= due);
}

#[test]
fn crossed_upgrades_and_renames_do_not_deadlock() {
    let mut leader = Leader::new(2, LIMITS);
    let shared = LeaseSpec::data(FILE, 0, 1, Mode::Shared);
    let exclusive = LeaseSpec { mode: Mode::Exclusive, ..shared };
    for session in 0..2 {
        assert_eq!(grants(&leader.ask(session, &[shared])).len(), 1);
    }
    let (who, recall, _) = recalls(&leader.ask(0, &[exclusive]))[0];
    assert_eq!(who, 1);
    // Session 1 also asks for an exclusive lease. Its request must wait behind the request of session 0.
    // Session 1 then gives up its shared lease, so session 0 gets the exclusive lease.
    assert!(recalls(&leader.ask(1, &[exclusive])).is_empty());
    assert_eq!(grants(&leader.receive(1, ToLeader::Ack { recall, seq: 0 }))[0].0, 0);

    let dirs = [LeaseSpec::names(Ino(20), Mode::Exclusive), LeaseSpec::names(Ino(21), Mode::Exclusive)];
    assert_eq!(grants(&leader.ask(0, &dirs))[0].0, 0);
    let asked = recalls(&leader.ask(1, &[dirs[1], dirs[0]]));
    assert_eq!(asked.len(), 2);
    assert!(grants(&leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 })).is_empty());
    assert_eq!(grants(&leader.receive(0, ToLeader::Ack { recall: asked[1].1, seq: 0 }))[0].0, 1);
}

#[test]
fn new_lease_has_minimum_hold_time() {
    let mut leader = Leader::new(2, LIMITS);
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    leader.ask(0, &[want]);
    let ask = ToLeader::Acquire { request: RequestId(7), wants: vec![want] };
    let message = |message| LeaseEvent::Message { session: SessionId(1), epoch: Epoch(1), message };
    assert!(recalls(&leader.table.step(leader.now + 1, message(ask))).is_empty());
    let due = leader.table.next_deadline().expect("a hold");
    assert_eq!(due, leader.now + LIMITS.min_hold);
    assert_eq!(recalls(&leader.table.step(due, LeaseEvent::Tick)).len(), 1);
}

#[test]
fn adjacent_ranges_have_separate_hold_times() {
    let mut leader = Leader::new(2, LIMITS);
    let part = |nth: u64| LeaseSpec::data(FILE, nth * STRIPE_BYTES_MAX as u64, 1, Mode::Exclusive);
    // Session 0 asks for one range. It is granted a lease on the whole file, because no other session uses
    // the file. Session 1 then asks for two ranges, which the leader recalls from session 0.
    leader.ask(0, &[part(0)]);
    for nth in [1, 2] {
        let asked = recalls(&leader.ask(1, &[part(nth)]));
        assert_eq!((asked.len(), asked[0].0), (1, 0));
        assert_eq!(grants(&leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 })).len(), 1);
    }
    let ask = |n| ToLeader::Acquire { request: RequestId(100 + n), wants: vec![part(n)] };
    let message = |message| LeaseEvent::Message { session: SessionId(0), epoch: Epoch(1), message };
    assert!(recalls(&leader.table.step(leader.now + 1, message(ask(2)))).is_empty(), "new");
    assert_eq!(recalls(&leader.table.step(leader.now + 1, message(ask(1)))).len(), 1, "old");
    assert_eq!(recalls(&leader.table.step(leader.now + LIMITS.min_hold, LeaseEvent::Tick)).len(), 1);
}

#[test]
fn inherited_sessions_expire_relative_to_listening() {
    let mut table = LeaseTable::new(0, 2, LIMITS, [(SessionId(0), Epoch(1))]);
    let late = LIMITS.ttl + LIMITS.margin - 1;
    assert!(table.step(late, LeaseEvent::Listening).is_empty());
    assert!(table.step(2 * late, LeaseEvent::Tick).is_empty());
    assert!(matches!(table.step(2 * late + 1, LeaseEvent::Tick)[..], [LeaseAction::Fence { .. }, ..]));
}

#[test]
fn one_session_has_the_tree_until_another_asks() {
    let mut leader = Leader::new(1, LIMITS);
    assert_eq!(grants(&leader.ask(0, &[LeaseSpec::TREE])).len(), 1);
    leader.step(LeaseEvent::Opened { session: SessionId(1), epoch: Epoch(1) });
    let asked = recalls(&leader.ask(1, &[LeaseSpec::attr(FILE, Mode::Shared)]));
    assert_eq!((asked.len(), asked[0].0), (1, 0));
    assert_eq!(grants(&leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 }))[0].0, 1);
    // The leader must refuse a lease on the whole filesystem, because a second session now exists.
    let refused = leader.ask(0, &[LeaseSpec::TREE]);
    assert!(matches!(refused[0], LeaseAction::Send { message: ToClient::Refused { .. }, .. }));
}

#[test]
fn offers_continue_after_a_session_has_reached_its_limit() {
    let mut leader = Leader::new(1, LeaseLimits { session_leases: 512, ttl: u64::MAX / 4, ..LIMITS });
    for first in (100..3000).step_by(16) {
        let wants: Vec<_> =
            (first..first + 16).map(|ino| LeaseSpec::attr(Ino(ino), Mode::Exclusive)).collect();
        let offer = leader.table.offer(leader.now, (SessionId(0), Epoch(1)), &wants);
        assert_eq!(offer.map(|offer| offer.leases), Some(wants));
        for (_, recall, _) in recalls(&leader.step(LeaseEvent::Tick)) {
            leader.receive(0, ToLeader::Ack { recall, seq: 0 });
        }
        assert!(leader.table.leased() <= 512);
    }
}

#[test]
fn a_session_holds_a_bounded_number_of_leases() {
    const BOUND: u64 = 100;
    let mut leader = Leader::new(1, LeaseLimits { session_leases: BOUND as usize, ..LIMITS });
    let mut held = 0;
    for ino in 0..10 * BOUND {
        let mode = if ino == 0 { Mode::Exclusive } else { Mode::Shared };
        let actions = leader.ask(0, &[LeaseSpec::attr(Ino(100 + ino), mode)]);
        held += grants(&actions).len() as u64;
        for (_, recall, given) in recalls(&actions) {
            // Inode 100 has the only exclusive lease. That lease must not be evicted while shared leases
            // remain.
            assert!(given > Ino(100));
            held -= 1;
            held += grants(&leader.receive(0, ToLeader::Ack { recall, seq: 0 })).len() as u64;
        }
        assert!(held <= BOUND);
    }
    assert!(held > BOUND / 2);
}

#[test]
fn too_many_requests_are_refused() {
    let mut leader = Leader::new(2, LeaseLimits { session_requests: 10, ..LIMITS });
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    leader.ask(0, &[want]);
    let refused = |actions: &[LeaseAction]| {
        actions.iter().any(|a| matches!(a, LeaseAction::Send { message: ToClient::Refused { .. }, .. }))
    };
    assert_eq!((0..12).filter(|_| refused(&leader.ask(1, &[want]))).count(), 2);
    assert!(refused(&leader.ask(0, &[want; LIMITS.request_wants + 1])));
}

#[test]
fn recall_all_completes_after_every_acknowledgement() {
    let mut leader = Leader::new(3, LIMITS);
    let buffered = [LeaseSpec::attr(FILE, Mode::Exclusive), LeaseSpec::attr(Ino(10), Mode::Exclusive)];
    leader.ask(0, &[buffered[0]]);
    leader.ask(1, &[buffered[1]]);
    leader.ask(2, &[LeaseSpec::attr(Ino(11), Mode::Shared)]);
    // Session 1 requests a lease that session 0 holds, so that one recall is already in progress before
    // `RecallAll`.
    let (_, earlier, _) = recalls(&leader.ask(1, &[buffered[0]]))[0];
    let asked = recalls(&leader.step(LeaseEvent::RecallAll { retire: false }));
    assert_eq!(
        asked.iter().map(|&(who, ..)| who).collect::<Vec<_>>(),
        [1],
        "nobody buffers under a shared one"
    );
    let (done, since) = leader.table.poll_recalls(None);
    assert!(!done);
    leader.receive(1, ToLeader::Ack { recall: asked[0].1, seq: 0 });
    assert!(!leader.table.poll_recalls(Some(since)).0, "the earlier one is open");
    leader.receive(0, ToLeader::Ack { recall: earlier, seq: 0 });
    // `poll_recalls` must ignore this new recall, which starts after the first poll.
    assert_eq!(recalls(&leader.ask(2, &[buffered[0]])).len(), 1);
    assert!(leader.table.poll_recalls(Some(since)).0);
}

#[test]
fn stopping_leader_recalls_all_and_grants_only_in_process() {
    let mut leader = Leader::new(1, LIMITS);
    leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
    let files = [20, 21, 22].map(Ino);
    assert_eq!(grants(&leader.ask(0, &[LeaseSpec::attr(files[0], Mode::Shared)])).len(), 1);
    assert_eq!(grants(&leader.ask(9, &[LeaseSpec::attr(files[1], Mode::Exclusive)])).len(), 1);
    let asked = recalls(&leader.step(LeaseEvent::RecallAll { retire: true }));
    assert_eq!(asked.iter().map(|&(who, _, ino)| (who, ino)).collect::<Vec<_>>(), [(0, files[0])]);
    leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 });
    assert!(leader.table.poll_recalls(None).0);
    assert!(grants(&leader.ask(0, &[LeaseSpec::attr(files[2], Mode::Shared)])).is_empty());
    assert_eq!(grants(&leader.ask(9, &[LeaseSpec::attr(files[0], Mode::Exclusive)])).len(), 1);
}

#[test]
fn leader_stepping_down_recalls_only_exclusive_leases() {
    let mut leader = Leader::new(1, LIMITS);
    leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
    let files = [20, 21, 22].map(Ino);
    leader.ask(0, &[LeaseSpec::attr(files[0], Mode::Shared)]);
    leader.ask(0, &[LeaseSpec::attr(files[1], Mode::Exclusive)]);
    leader.ask(9, &[LeaseSpec::attr(Ino(23), Mode::Exclusive)]);
    assert!(leader.step(LeaseEvent::StopGranting).is_empty());
    let asked = recalls(&leader.step(LeaseEvent::RecallAll { retire: false }));
    assert_eq!(asked.iter().map(|&(who, _, ino)| (who, ino)).collect::<Vec<_>>(), [(0, files[1])]);
    leader.receive(0, ToLeader::Ack { recall: asked[0].1, seq: 0 });
    assert!(leader.table.poll_recalls(None).0);
    assert!(grants(&leader.ask(0, &[LeaseSpec::attr(files[2], Mode::Exclusive)])).is_empty());
}

#[test]
fn held_back_request_does_not_block_the_restarting_mount() {
    for pause in [LeaseEvent::Resuming(true), LeaseEvent::StopGranting] {
        let mut leader = Leader::new(1, LIMITS);
        leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
        leader.step(pause);
        let want = LeaseSpec::attr(FILE, Mode::Exclusive);
        assert!(grants(&leader.ask(0, &[want])).is_empty());
        assert_eq!(grants(&leader.ask(9, &[want])).len(), 1);
    }
}

#[test]
fn queued_request_overtakes_one_that_becomes_held_back() {
    for pause in [LeaseEvent::RecallAll { retire: true }, LeaseEvent::StopGranting] {
        let mut leader = Leader::new(2, LIMITS);
        leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
        let [busy, free] = [FILE, Ino(FILE.0 + 1)].map(|ino| LeaseSpec::attr(ino, Mode::Exclusive));
        assert_eq!(grants(&leader.ask(0, &[busy])).len(), 1);
        assert!(grants(&leader.ask(1, &[busy, free])).is_empty());
        assert!(grants(&leader.ask(9, &[free])).is_empty());
        assert_eq!(grants(&leader.step(pause)).len(), 1);
    }
}

#[test]
fn connected_mount_is_asked_to_flush_and_keeps_its_lease() {
    let mut leader = Leader::new(2, LIMITS);
    leader.step(LeaseEvent::SupportsFlush(SessionId(0)));
    leader.ask(0, &[LeaseSpec::data(FILE, 0, 1, Mode::Exclusive)]);
    let sent = leader.step(LeaseEvent::RecallAll { retire: false });
    assert!(sent.iter().any(|a| matches!(a, LeaseAction::Send { message: ToClient::Flush { .. }, .. })));
    assert!(recalls(&sent).is_empty());
}

#[test]
fn client_mounts_get_no_lease_during_a_handover() {
    let mut leader = Leader::new(1, LIMITS);
    leader.step(LeaseEvent::StopGranting);
    assert!(grants(&leader.ask(0, &[LeaseSpec::attr(FILE, Mode::Exclusive)])).is_empty());
}

#[test]
fn grants_wait_until_inherited_writes_are_committed() {
    let mut leader = Leader::new(1, LIMITS);
    leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
    leader.step(LeaseEvent::Resuming(true));
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    assert!(grants(&leader.ask(0, &[want])).is_empty());
    assert!(leader.table.is_recovering());
    assert_eq!(grants(&leader.ask(9, &[LeaseSpec::attr(Ino(23), Mode::Exclusive)])).len(), 1);
    assert_eq!(grants(&leader.step(LeaseEvent::Resuming(false))).len(), 1);
    assert!(!leader.table.is_recovering());
}

#[test]
fn in_process_session_is_never_fenced() {
    let mut leader = Leader::new(1, LIMITS);
    leader.step(LeaseEvent::OpenedInProcess { session: SessionId(9), epoch: Epoch(1) });
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    leader.ask(9, &[want]);
    assert_eq!(recalls(&leader.ask(0, &[want])).len(), 1);
    let until = leader.now + 100 * LIMITS.recall;
    let mut fenced = Vec::new();
    while leader.now < until {
        leader.now += LIMITS.renew;
        fenced.extend(leader.step(LeaseEvent::Tick));
    }
    let fenced: Vec<_> = fenced.iter().filter(|action| matches!(action, LeaseAction::Fence { .. })).collect();
    assert_eq!(fenced, [&LeaseAction::Fence { session: SessionId(0), epoch: Epoch(1) }], "the other one is");
    assert_eq!(grants(&leader.ask(9, &[LeaseSpec::attr(Ino(10), Mode::Exclusive)])).len(), 1);
}

#[test]
fn crashed_mounts_files_go_to_its_successor_first() {
    let mut leader = Leader::new(3, LIMITS);
    let (crashed, other, successor) = (SessionId(0), 1, 2);
    let write = |ino| [LeaseSpec::data(ino, 0, 1, Mode::Exclusive)];
    leader.ask(crashed.0, &write(FILE));
    leader.ask(other, &write(FILE));
    leader.step(LeaseEvent::BeginRestart { crashed, successor: None });
    assert_eq!(grants(&leader.step(LeaseEvent::Closed { session: crashed })), []);
    assert_eq!(grants(&leader.ask(other, &write(Ino(10)))).len(), 1, "other files are available");
    leader.step(LeaseEvent::BeginRestart { crashed, successor: Some(SessionId(successor)) });
    assert_eq!(grants(&leader.ask(successor, &write(FILE)))[0].0, successor);
    let (_, recall, _) = recalls(&leader.step(LeaseEvent::EndRestart(crashed)))[0];
    assert_eq!(grants(&leader.receive(successor, ToLeader::Ack { recall, seq: 0 }))[0].0, other);
}
