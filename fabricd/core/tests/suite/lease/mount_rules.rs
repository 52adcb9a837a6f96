//! Step-by-step tests of the rules that a mount follows in the lease protocol.

use kos_core::lease::{
    Epoch, GrantId, HeldPages, LeaseAction, LeaseEvent, LeaseInput, LeaseOutput, LeaseSpec, Locality, Mode,
    MountLeaseState, RequestId, Span, ToClient, ToLeader,
};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Ino, SessionId};

use super::leader_rules::{FILE, LIMITS, Leader};

/// The byte range of a file's first two stripes.
const BOTH: Span = Span { start: 0, end: 2 * STRIPE_BYTES_MAX as u64 };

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
    begin_holding(&mut client, 2, &parts, HeldPages::WriteBack);
    begin_holding(&mut client, 3, &parts, HeldPages::Pages(BOTH));
    // This request's pages are outside the recalled range, so it does not block the recall.
    begin_holding(&mut client, 4, &parts[1..], HeldPages::Pages(parts[1].span));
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
    begin_holding(&mut client, 3, &parts, HeldPages::WriteBack);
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

/// Requests with locked pages must wait while the leader is unreachable, because programs do not retry them.
#[test]
fn requests_with_locked_pages_wait_while_session_is_in_doubt() {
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
    begin_holding(&mut client, 9, &[want], HeldPages::Pages(span));
    let rest = Span { start: pages[2].start, end: pages[2].end };
    assert_eq!(touch(&mut client, 2), []);
    // The mount cannot empty its cache, because the waiting requests have locked some pages. Check that the
    // mount does not resolve this by failing the requests. It must not even fail the newest request.
    assert_eq!(client.step(over, LeaseInput::Admit { recalls: vec![], ino, span }), []);
    assert_eq!(client.step(over, LeaseInput::Admit { recalls: vec![], ino, span: rest }), []);
    let renewed = ToClient::Renewed { sent: over, alone: false };
    let thawed = client.step(over, LeaseInput::Message { epoch: Epoch(1), message: renewed });
    assert!([3, 4, 9].iter().all(|&request| thawed.contains(&ready(request))), "{thawed:?}");
}

/// A lease recall must not make waiting writes fail while the session is frozen. A session is frozen
/// while the mount cannot tell whether the session has expired. In this test, the recall finishes flushing
/// buffered writes during that time.
#[test]
fn recall_on_frozen_session_fails_no_write() {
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
fn cleanup_of_lost_session_interrupts_only_the_truncation_that_blocks_it() {
    let (want, other) = (LeaseSpec::attr(FILE, Mode::Exclusive), LeaseSpec::attr(Ino(10), Mode::Exclusive));
    let mut client = holding(&[]);
    begin(&mut client, 2, &[want]);
    begin_holding(&mut client, 3, &[want], HeldPages::WriteBack);
    begin_holding(&mut client, 4, &[other], HeldPages::WriteBack);
    assert_eq!(client.step(2, LeaseInput::UnblockWriteBack { ino: FILE }), [], "the session is valid");
    assert_eq!(deliver(&mut client, ToClient::SessionEnded), [LeaseOutput::Abandon]);
    assert_eq!(client.step(2, LeaseInput::Admit { recalls: vec![], ino: FILE, span: Span::ALL }), []);
    let interrupted = client.step(2, LeaseInput::UnblockWriteBack { ino: FILE });
    assert_eq!(interrupted, [LeaseOutput::Interrupted { request: RequestId(3) }]);
    let retried = begin_holding(&mut client, 5, &[want], HeldPages::WriteBack);
    assert_eq!(retried, [LeaseOutput::Interrupted { request: RequestId(5) }]);
    assert_eq!(client.step(2, LeaseInput::Abandoned), [LeaseOutput::Open]);
    assert_eq!(begin_holding(&mut client, 6, &[want], HeldPages::WriteBack), []);
    assert_eq!(client.step(2, LeaseInput::UnblockWriteBack { ino: other.ino }), [], "the cleanup has ended");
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
