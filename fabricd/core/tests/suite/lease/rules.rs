//! Step-by-step tests of individual rules of the lease protocol.

use kos_core::lease::{
    Epoch, GrantId, HeldPages, LeaseAction, LeaseEvent, LeaseInput, LeaseLimits, LeaseOutput, LeaseSpec,
    LeaseTable, Locality, Mode, MountLeaseState, RequestId, Span, ToClient, ToLeader,
};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Ino, SessionId};

const LIMITS: LeaseLimits = LeaseLimits::DEFAULT;
const FILE: Ino = Ino(9);
/// The byte range of a file's first two stripes.
const BOTH: Span = Span { start: 0, end: 2 * STRIPE_BYTES_MAX as u64 };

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
fn flush_request_becomes_a_recall_when_the_mount_is_rolled_back() {
    let mut leader = Leader::new(2, LIMITS);
    let support = |is_supported| LeaseEvent::FlushSupport { session: SessionId(0), is_supported };
    let has_flush = |actions: &[LeaseAction]| {
        actions.iter().any(|a| matches!(a, LeaseAction::Send { message: ToClient::Flush { .. }, .. }))
    };
    leader.step(support(true));
    leader.ask(0, &[LeaseSpec::data(FILE, 0, 1, Mode::Exclusive)]);
    assert!(has_flush(&leader.step(LeaseEvent::RecallAll { retire: false })));
    let (_, cutoff) = leader.table.poll_recalls(None);

    leader.step(support(false));
    let resent = leader.receive(0, ToLeader::Hello { sent: 0, held: Vec::new() });
    let [(0, recall, FILE)] = recalls(&resent)[..] else { panic!("{resent:?}") };
    assert!(!has_flush(&resent));
    assert!(!leader.table.poll_recalls(Some(cutoff)).0, "the writes are not committed yet");
    leader.receive(0, ToLeader::Ack { recall, seq: 0 });
    assert!(leader.table.poll_recalls(Some(cutoff)).0);
    assert!(!has_flush(&leader.step(LeaseEvent::RecallAll { retire: false })));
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
fn mount_without_its_session_cleans_up_before_opening_one() {
    let mut client = MountLeaseState::after_loss(LIMITS);
    assert_eq!(client.step(0, LeaseInput::Tick), [LeaseOutput::Abandon]);
    assert_eq!(client.step(5, LeaseInput::Tick), []);
    assert_eq!(client.step(9, LeaseInput::Abandoned), [LeaseOutput::Open]);
}

#[test]
fn a_lost_session_is_abandoned_before_the_next() {
    let mut client = MountLeaseState::new(LIMITS);
    let opened =
        |epoch, sent| LeaseInput::Opened { session: SessionId(1), epoch: Epoch(epoch), term: 1, sent };
    assert_eq!(client.step(0, LeaseInput::Tick), [LeaseOutput::Open]);
    assert!(client.step(10, opened(1, 5)).iter().all(|out| matches!(out, LeaseOutput::Send { .. })));
    let granted = ToClient::Granted {
        request: RequestId(1),
        id: GrantId { term: 1, counter: 1 },
        grants: vec![LeaseSpec::attr(Ino(0), Mode::Exclusive)],
    };
    let begin = |n| LeaseInput::Begin {
        request: RequestId(n),
        wants: vec![LeaseSpec::attr(Ino(0), Mode::Exclusive)],
        deadline: u64::MAX,
        holds: HeldPages::Nothing,
    };
    assert_eq!(client.step(20, begin(1)).len(), 1);
    let ready = client.step(30, LeaseInput::Message { epoch: Epoch(1), message: granted });
    assert_eq!(ready, [LeaseOutput::Ready { request: RequestId(1) }]);
    // The session's lifetime is counted from time 5, when the mount sent its request to open the session.
    let over = 5 + LIMITS.ttl;
    assert_eq!(client.valid_until(), Some(over));
    assert!(client.may_use(over - 1, &LeaseSpec::attr(Ino(0), Mode::Shared)));
    assert!(!client.may_use(over, &LeaseSpec::attr(Ino(0), Mode::Shared)));
    assert!(client.step(over, LeaseInput::Tick).contains(&LeaseOutput::Freeze));
    let gone = LeaseInput::Message { epoch: Epoch(1), message: ToClient::SessionEnded };
    assert_eq!(client.step(over, gone), [LeaseOutput::Abandon]);
    assert!(client.step(over, begin(2)).is_empty());
    // Report that the mount has emptied its cache after losing its session (`Abandoned`). Request 1 is still
    // running, and may add more data to the cache. The mount must therefore empty its cache again when that
    // request ends.
    assert!(client.step(over, LeaseInput::Abandoned).is_empty());
    let end = client.step(over, LeaseInput::End { request: RequestId(1) });
    assert_eq!(end, [LeaseOutput::Lost { request: RequestId(1) }, LeaseOutput::Abandon]);
    assert_eq!(client.step(over, LeaseInput::Abandoned), [LeaseOutput::Open]);
    // In the new session, the mount asks for the leases that request 2 is still waiting for.
    let again = client.step(over + 9, opened(2, over));
    assert!(again.iter().any(|out| matches!(
        out,
        LeaseOutput::Send { epoch: Epoch(2), message: ToLeader::Acquire { request: RequestId(2), .. } }
    )));
}

/// Returns a mount that has a session and holds the given leases.
fn holding(wants: &[LeaseSpec]) -> MountLeaseState {
    let mut client = MountLeaseState::new(LIMITS);
    assert_eq!(client.step(0, LeaseInput::Tick), [LeaseOutput::Open]);
    let opened = LeaseInput::Opened { session: SessionId(1), epoch: Epoch(1), term: 1, sent: 1 };
    assert!(matches!(
        client.step(1, opened)[..],
        [LeaseOutput::Send { message: ToLeader::Hello { .. }, .. }]
    ));
    let id = GrantId { term: 1, counter: 1 };
    deliver(&mut client, ToClient::Granted { request: RequestId(1), id, grants: wants.to_vec() });
    client
}

fn deliver(client: &mut MountLeaseState, message: ToClient) -> Vec<LeaseOutput> {
    client.step(2, LeaseInput::Message { epoch: Epoch(1), message })
}

fn begin(client: &mut MountLeaseState, request: u64, wants: &[LeaseSpec]) -> Vec<LeaseOutput> {
    begin_holding(client, request, wants, HeldPages::Pages(wants[0].span))
}

fn begin_holding(
    client: &mut MountLeaseState,
    request: u64,
    wants: &[LeaseSpec],
    holds: HeldPages,
) -> Vec<LeaseOutput> {
    let (request, wants) = (RequestId(request), wants.to_vec());
    client.step(2, LeaseInput::Begin { request, wants, deadline: u64::MAX, holds })
}

#[test]
fn request_blocking_recall_is_admitted_if_leases_are_held() {
    let (want, other) = (LeaseSpec::attr(FILE, Mode::Exclusive), LeaseSpec::attr(Ino(10), Mode::Exclusive));
    let mut client = holding(&[want]);
    let recall = GrantId { term: 1, counter: 2 };
    let asked =
        deliver(&mut client, ToClient::Recall { id: recall, ino: FILE, lane: want.lane, span: want.span });
    assert!(matches!(asked[..], [LeaseOutput::Flush { .. }]));
    assert!(matches!(client.step(2, LeaseInput::Flushed { recall })[..], [LeaseOutput::Invalidate { .. }]));
    // Requests that arrive during the recall must wait for new leases.
    for (request, wants) in [(2, vec![want]), (3, vec![want, other]), (4, vec![other])] {
        let parked = begin(&mut client, request, &wants);
        assert!(
            matches!(parked[..], [LeaseOutput::Send { message: ToLeader::Acquire { .. }, .. }]),
            "{parked:?}"
        );
    }
    // Only request 2 may run during the recall. Request 3 also needs a lease that the mount does not hold,
    // and request 4 is for another inode.
    let (epoch, request) = (Epoch(1), RequestId(2));
    let admitted = client.step(2, LeaseInput::Admit { recalls: vec![recall], ino: FILE, span: want.span });
    let cancel = LeaseOutput::Send { epoch, message: ToLeader::Cancel { request } };
    assert_eq!(admitted, [cancel, LeaseOutput::Admitted { request, ino: FILE }]);
    assert!(
        client.step(2, LeaseInput::Admit { recalls: vec![recall], ino: FILE, span: want.span }).is_empty(),
        "once"
    );
    assert!(client.holds(&want), "what it changes is committed under the lease");
    // Requests for other inodes proceed during the recall.
    let both = GrantId { term: 1, counter: 3 };
    deliver(&mut client, ToClient::Granted { request: RequestId(4), id: both, grants: vec![other] });
    assert!(client.step(2, LeaseInput::End { request: RequestId(4) }).is_empty());
    assert!(client.step(2, LeaseInput::End { request }).is_empty());
    let given = client.step(2, LeaseInput::Invalidated { recall });
    assert_eq!(given, [LeaseOutput::Send { epoch, message: ToLeader::Ack { recall, seq: 0 } }]);
    assert!(!client.holds(&want));
}

#[test]
fn resent_recall_applies_to_merged_ranges() {
    let part = |nth: u64, mode| LeaseSpec::data(FILE, nth * STRIPE_BYTES_MAX as u64, 1, mode);
    let mut client = holding(&[part(0, Mode::Shared), part(1, Mode::Shared)]);
    // Simulate reordered messages. A recall is lost when the connection breaks. On the new connection, a
    // newer grant arrives first, and the resent recall arrives after it.
    let (recall, newer) = (GrantId { term: 1, counter: 2 }, GrantId { term: 1, counter: 3 });
    let grants = vec![part(2, Mode::Shared)];
    deliver(&mut client, ToClient::Granted { request: RequestId(9), id: newer, grants });
    let LeaseSpec { ino, lane, span, .. } = part(1, Mode::Shared);
    let asked = deliver(&mut client, ToClient::Recall { id: recall, ino, lane, span });
    assert!(matches!(asked[..], [LeaseOutput::Invalidate { .. }]), "{asked:?}");
    assert!(!client.may_use(2, &part(1, Mode::Shared)));
    assert!(client.may_use(2, &part(0, Mode::Shared)) && client.may_use(2, &part(2, Mode::Shared)));
}

#[test]
fn multi_range_request_blocking_recall_fails() {
    let parts = [0, 1].map(|nth| LeaseSpec::data(FILE, nth * STRIPE_BYTES_MAX as u64, 1, Mode::Exclusive));
    let mut client = holding(&parts[..1]);
    let id = GrantId { term: 1, counter: 2 };
    let LeaseSpec { ino, lane, span, .. } = parts[0];
    assert!(matches!(
        deliver(&mut client, ToClient::Recall { id, ino, lane, span })[..],
        [LeaseOutput::Flush { .. }]
    ));
    begin_holding(&mut client, 2, &parts, HeldPages::AcrossLeases(BOTH));
    begin_holding(&mut client, 3, &parts, HeldPages::Pages(BOTH));
    // This request's pages are outside the recalled range, so it does not block the recall.
    begin_holding(&mut client, 4, &parts[1..], HeldPages::AcrossLeases(parts[1].span));
    let (epoch, request) = (Epoch(1), RequestId(2));
    let cancel = LeaseOutput::Send { epoch, message: ToLeader::Cancel { request } };
    assert_eq!(
        client.step(2, LeaseInput::Admit { recalls: vec![id], ino, span }),
        [cancel, LeaseOutput::Busy { request }]
    );
}

#[test]
fn request_without_locked_pages_waits_for_recall() {
    let want = LeaseSpec::data(FILE, 0, 1, Mode::Exclusive);
    let mut client = holding(&[want]);
    let recall = GrantId { term: 1, counter: 2 };
    deliver(&mut client, ToClient::Recall { id: recall, ino: FILE, lane: want.lane, span: want.span });
    begin_holding(&mut client, 2, &[want], HeldPages::Nothing);
    assert!(
        client.step(2, LeaseInput::Admit { recalls: vec![recall], ino: FILE, span: want.span }).is_empty()
    );
    assert!(matches!(client.step(2, LeaseInput::Flushed { recall })[..], [LeaseOutput::Invalidate { .. }]));
    assert!(matches!(client.step(2, LeaseInput::Invalidated { recall })[..], [LeaseOutput::Send { .. }]));
    let (id, request) = (GrantId { term: 1, counter: 3 }, RequestId(2));
    let granted = deliver(&mut client, ToClient::Granted { request, id, grants: vec![want] });
    assert_eq!(granted, [LeaseOutput::Ready { request }]);
}

/// Returns a mount that is in the middle of two lease recalls. Each recall is invalidating a different range
/// of the same file.
fn two_recalls() -> (MountLeaseState, [LeaseSpec; 2], [GrantId; 2]) {
    let parts = [0, 1].map(|nth| LeaseSpec::data(FILE, nth * STRIPE_BYTES_MAX as u64, 1, Mode::Exclusive));
    let mut client = holding(&parts);
    let ids = [2, 3].map(|counter| GrantId { term: 1, counter });
    for (want, id) in parts.iter().zip(ids) {
        deliver(&mut client, ToClient::Recall { id, ino: FILE, lane: want.lane, span: want.span });
        assert!(matches!(
            client.step(2, LeaseInput::Flushed { recall: id })[..],
            [LeaseOutput::Invalidate { .. }]
        ));
    }
    (client, parts, ids)
}

#[test]
fn request_under_another_recall_is_not_admitted() {
    let (mut client, parts, ids) = two_recalls();
    begin(&mut client, 2, &parts[..1]);
    begin_holding(&mut client, 3, &parts, HeldPages::AcrossLeases(BOTH));
    begin(&mut client, 4, &parts[1..]);
    let (epoch, both, second) = (Epoch(1), RequestId(3), RequestId(4));
    let cancel = |request| LeaseOutput::Send { epoch, message: ToLeader::Cancel { request } };
    let admitted =
        client.step(2, LeaseInput::Admit { recalls: vec![ids[1]], ino: FILE, span: parts[1].span });
    let busy = LeaseOutput::Busy { request: both };
    let runs = LeaseOutput::Admitted { request: second, ino: FILE };
    assert_eq!(admitted, [cancel(both), busy, cancel(second), runs]);
}

#[test]
fn overlapping_recall_is_acknowledged_after_earlier_one() {
    let parts = [0, 1].map(|nth| LeaseSpec::data(FILE, nth * STRIPE_BYTES_MAX as u64, 1, Mode::Exclusive));
    let mut client = holding(&parts);
    let [first, second] = [2, 3].map(|counter| GrantId { term: 1, counter });
    let recall = |id, span| ToClient::Recall { id, ino: FILE, lane: parts[0].lane, span };
    // The first recall covers the whole file, so it overlaps the second recall.
    assert!(matches!(deliver(&mut client, recall(first, Span::ALL))[..], [LeaseOutput::Flush { .. }]));
    assert!(deliver(&mut client, recall(second, parts[1].span)).is_empty(), "it is still in the caches");
    assert!(matches!(
        client.step(2, LeaseInput::Flushed { recall: first })[..],
        [LeaseOutput::Invalidate { .. }]
    ));
    let ack = |recall| LeaseOutput::Send { epoch: Epoch(1), message: ToLeader::Ack { recall, seq: 0 } };
    assert_eq!(client.step(2, LeaseInput::Invalidated { recall: first }), [ack(first), ack(second)]);
}

#[test]
fn recall_waits_for_admitted_request() {
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    let halves = [LeaseSpec::data(FILE, 0, 1, Mode::Exclusive), want];
    let mut client = holding(&halves);
    let ids = [2, 3].map(|counter| GrantId { term: 1, counter });
    let recall = |nth: usize| {
        let LeaseSpec { ino, lane, span, .. } = halves[nth];
        ToClient::Recall { id: ids[nth], ino, lane, span }
    };
    assert!(matches!(deliver(&mut client, recall(0))[..], [LeaseOutput::Flush { .. }]));
    begin(&mut client, 2, &halves);
    assert_eq!(
        client.step(2, LeaseInput::Admit { recalls: vec![ids[0]], ino: FILE, span: Span::ALL }).len(),
        2
    );
    // The second recall must wait until request 2 ends. Request 2 started during the first recall, but it
    // also uses the lease that the second recall takes back.
    assert!(deliver(&mut client, recall(1)).is_empty());
    let ended = client.step(2, LeaseInput::End { request: RequestId(2) });
    assert!(matches!(ended[..], [LeaseOutput::Flush { recall, .. }] if recall == ids[1]), "{ended:?}");
}

/// Page faults on a mapped file must wait while the leader is unreachable, because failing a page fault would
/// kill the program.
#[test]
fn page_faults_wait_while_session_is_in_doubt() {
    let want = LeaseSpec::data(FILE, 0, 1, Mode::Exclusive);
    let LeaseSpec { ino, span, .. } = want;
    let mut client = holding(&[want]);
    let pages = [2, 3, 4].map(|nth| Span { start: nth * 4096, end: (nth + 1) * 4096 });
    let touch = |client: &mut MountLeaseState, nth: usize| {
        begin_holding(client, 2 + nth as u64, &[want], HeldPages::Pages(pages[nth]))
    };
    let ready = |request| LeaseOutput::Ready { request: RequestId(request) };
    assert_eq!(touch(&mut client, 0), [ready(2)]);
    let over = 1 + LIMITS.ttl;
    assert!(client.step(over, LeaseInput::Tick).contains(&LeaseOutput::Freeze));
    assert_eq!(touch(&mut client, 1), []);
    begin_holding(&mut client, 9, &[want], HeldPages::Written(span));
    // `locked_pages` must list the pages that the page faults have locked. The mount skips those pages when
    // it empties its cache.
    assert_eq!(client.locked_pages(FILE), [pages[1], pages[0]]);
    let rest = Span { start: pages[2].start, end: pages[2].end };
    assert_eq!(touch(&mut client, 2), []);
    // The mount cannot empty its cache, because the waiting requests have locked some pages. Check that the
    // mount does not resolve this by failing the requests. It must not even fail the newest request, which
    // arrived after the locked pages were listed.
    assert_eq!(client.step(over, LeaseInput::Admit { recalls: vec![], ino, span }), []);
    assert_eq!(client.step(over, LeaseInput::Admit { recalls: vec![], ino, span: rest }), []);
    let renewed = ToClient::Renewed { sent: over, alone: false };
    let thawed = client.step(over, LeaseInput::Message { epoch: Epoch(1), message: renewed });
    assert!([3, 4, 9].iter().all(|&request| thawed.contains(&ready(request))), "{thawed:?}");
}

/// A lease recall must not make waiting page faults fail while the session is frozen. A session is frozen
/// while the mount cannot tell whether the session has expired. In this test, the recall finishes flushing
/// buffered writes during that time.
#[test]
fn recall_on_frozen_session_fails_no_page_fault() {
    let want = LeaseSpec::data(FILE, 0, 1, Mode::Exclusive);
    let LeaseSpec { ino, lane, span, .. } = want;
    let mut client = holding(&[want]);
    let recall = GrantId { term: 1, counter: 2 };
    let asked = deliver(&mut client, ToClient::Recall { id: recall, ino, lane, span });
    assert!(matches!(asked[..], [LeaseOutput::Flush { .. }]));
    let over = 1 + LIMITS.ttl;
    assert!(client.step(over, LeaseInput::Tick).contains(&LeaseOutput::Freeze));
    begin_holding(&mut client, 2, &[want], HeldPages::Pages(span));
    assert!(matches!(
        client.step(over, LeaseInput::Flushed { recall })[..],
        [LeaseOutput::Invalidate { .. }]
    ));
    let admit = LeaseInput::Admit { recalls: vec![recall], ino, span };
    assert_eq!(client.step(over, admit.clone()), []);
    let renewed = ToClient::Renewed { sent: over, alone: false };
    let (thawed, request) =
        (client.step(over, LeaseInput::Message { epoch: Epoch(1), message: renewed }), RequestId(2));
    assert!(!thawed.contains(&LeaseOutput::Ready { request }), "the recall is not done");
    assert!(client.step(over, admit).contains(&LeaseOutput::Admitted { request, ino }));
}

#[test]
fn request_blocking_cleanup_of_lost_session_fails() {
    let want = LeaseSpec::attr(FILE, Mode::Exclusive);
    let mut client = holding(&[]);
    begin(&mut client, 2, &[want]);
    begin(&mut client, 3, &[LeaseSpec::attr(Ino(10), Mode::Shared)]);
    assert_eq!(deliver(&mut client, ToClient::SessionEnded), [LeaseOutput::Abandon]);
    let refused = client.step(2, LeaseInput::Admit { recalls: vec![], ino: FILE, span: Span::ALL });
    assert_eq!(refused, [LeaseOutput::TimedOut { request: RequestId(2) }], "and only that");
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
fn remote_session_is_shorter_but_tolerates_the_same_pause() {
    let (mut leader, session) = (Leader::new(2, LIMITS), SessionId(0));
    leader.step(LeaseEvent::Connected { session, locality: Locality::Remote });
    let mut client = holding(&[]);
    // The first renewal must not make the session expire earlier than was promised when it was opened. The
    // mount may miss the response to the renewal, and would then still rely on the original expiry time.
    leader.receive(0, ToLeader::Renew { sent: 1 });
    assert_eq!(leader.table.next_deadline(), Some(10_000 + LIMITS.ttl + LIMITS.margin));

    leader.now = 2_000_000;
    leader.receive(1, ToLeader::Renew { sent: 1 });
    let sent = leader.now + 10_000;
    drop(client.step(sent, LeaseInput::Tick));
    let [LeaseAction::Send { epoch, message, .. }] = &leader.receive(0, ToLeader::Renew { sent })[..] else {
        panic!("one answer");
    };
    drop(client.step(sent, LeaseInput::Message { epoch: *epoch, message: message.clone() }));
    let (next, over) = (client.next_deadline(), leader.table.next_deadline());
    assert_eq!(client.valid_until(), Some(sent + 2_250_000));
    assert_eq!(over, Some(sent + 2_750_000));
    assert_eq!(
        over.zip(next).map(|(over, next)| over - next),
        Some(LIMITS.ttl + LIMITS.margin - LIMITS.renew)
    );
}

#[test]
fn session_stays_valid_without_a_leader() {
    let mut client = holding(&[LeaseSpec::attr(FILE, Mode::Exclusive)]);
    let later = 10 * LIMITS.ttl;
    // Tell the mount that no leader is running, while the mount still has a connection to the leader. The
    // mount must not extend its session in this case. The open connection means that the leader may only be
    // slow.
    assert!(client.step(3, LeaseInput::Leaderless { at: 3 }).is_empty());
    assert_eq!(client.valid_until(), Some(1 + LIMITS.ttl));
    assert!(client.step(3, LeaseInput::Disconnected).is_empty());
    for at in (3..later).step_by(LIMITS.renew as usize) {
        assert!(client.step(at, LeaseInput::Leaderless { at }).is_empty());
    }
    assert!(client.may_use(later, &LeaseSpec::attr(FILE, Mode::Exclusive)));
    let hello = client.step(later, LeaseInput::Connected { term: 2 });
    assert!(
        matches!(&hello[..], [LeaseOutput::Send { message: ToLeader::Hello { held, .. }, .. }] if held.len() == 1),
        "{hello:?}"
    );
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
