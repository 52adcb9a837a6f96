//! The mount's side of the lease protocol. It tracks the leases that the mount holds, *parks* (queues)
//! requests until their leases arrive, and renews the session. `recall` handles recalls, and `loss` handles
//! fencing.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::lease::LeaseHandoff;
use kos_types::{Ino, SessionId};

use super::ranges::{LeaseRange, LeaseRanges};
use super::recall::RecallInProgress;
use super::{
    Epoch, GrantId, HeldPages, Lane, LeaseLimits, LeaseSpec, Mode, RequestId, Span, TREE, ToClient, ToLeader,
};

/// An event for the mount's lease state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseInput {
    /// The leader has opened a session for this mount.
    Opened {
        session: SessionId,
        /// The session's epoch, a number that every commit carries. The leader fences the session by raising
        /// the epoch and rejecting commits with the old number.
        epoch: Epoch,
        /// The election term of the leader that opened the session.
        term: u64,
        /// The local time at which the mount requested the session.
        sent: u64,
    },
    /// The mount has established a new connection to a leader.
    Connected {
        /// The election term of the connected leader.
        term: u64,
    },
    /// The connection to the leader was lost.
    Disconnected,
    /// The leader has given the mount a different session, so the current session has ended.
    Replaced,
    /// A message has arrived from the leader.
    Message {
        /// The session epoch to which the message is addressed.
        epoch: Epoch,
        message: ToClient,
    },
    /// A filesystem request needs all of the listed leases at once. It may run after [`LeaseOutput::Ready`].
    Begin {
        /// A unique ID for the request. `u64::MAX` is reserved.
        request: RequestId,
        /// The leases that the request needs.
        wants: Vec<LeaseSpec>,
        /// The time at which the request fails if it is still waiting.
        deadline: u64,
        /// The page-cache pages that the Linux kernel keeps locked until the request completes. If the leader
        /// recalls the lease on these pages, the mount cannot invalidate them until then.
        holds: HeldPages,
    },
    /// A running request has completed. Its changes are buffered or committed, and the kernel has received
    /// the reply. Between getting its leases and reporting this event, a request must never wait for another
    /// lease.
    End { request: RequestId },
    /// Makes a request that is waiting for leases time out immediately, because the calling process was
    /// killed.
    Interrupt { request: RequestId },
    /// A [`LeaseOutput::Flush`] has completed, with one of three outcomes:
    ///
    /// - The data was committed.
    /// - The data was discarded and reported as lost.
    /// - The data remains in the buffer, because the session has ended.
    Flushed {
        /// The recall that required the flush.
        recall: GrantId,
    },
    /// A [`LeaseOutput::Invalidate`] has completed, so the recalled range is no longer cached.
    Invalidated {
        /// The recall that required the invalidation.
        recall: GrantId,
    },
    /// A [`LeaseOutput::FlushAll`] has completed.
    FlushedAll {
        /// The ID of the leader's flush request.
        id: GrantId,
    },
    /// A [`LeaseOutput::Abandon`] has completed.
    Abandoned,
    /// Breaks a deadlock between lease recalls and filesystem requests. To finish a recall, the mount must
    /// drop pages from the page cache. The kernel has locked those pages for a request. That request is
    /// waiting for a lease, which it cannot get until the recall has finished.
    ///
    /// Each waiting request is handled as follows:
    ///
    /// - A request with locked pages runs now, if the mount has not yet given back the leases that the
    ///   request needs. This is safe, because the blocked recalls will afterwards invalidate whatever the
    ///   request caches. The request may not use a lease under any other recall, because that recall may
    ///   already have invalidated the cache.
    /// - A request whose pages span several leases ([`HeldPages::AcrossLeases`]) fails if any of them is
    ///   missing.
    /// - A request without locked pages keeps waiting. Otherwise a stream of new requests could delay the
    ///   recalls forever.
    /// - If the session is lost, every request with locked pages fails.
    /// - If it is not known yet whether the session has expired, the requests keep waiting. An error would
    ///   kill programs that have mapped the file. Only the mount inside the leader's process fails them in
    ///   this case.
    Admit {
        /// The recalls that are waiting for the locked pages. The list is empty if the mount needs to drop
        /// the pages because its session has expired.
        recalls: Vec<GrantId>,
        /// The file to which the locked pages belong.
        ino: Ino,
        /// The byte range that is being invalidated.
        span: Span,
    },
    /// The mount has found that no leader was running at the given time. This counts as a session renewal at
    /// that time, so the mount keeps its leases.
    ///
    /// No other mount can get a conflicting lease before the renewed session expires. A newly started leader
    /// waits for one full session lifetime before it grants any lease.
    Leaderless {
        /// The local time at which the leader was found to be absent.
        at: u64,
    },
    /// A timer has fired; see `MountLeaseState::next_deadline`.
    Tick,
}

/// An action that the mount must carry out. Actions must be handled in the order in which they are returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseOutput {
    /// Send a message to the leader over the current connection. Do not resend it if the connection breaks.
    Send {
        /// The epoch of the session that sends the message.
        epoch: Epoch,
        message: ToLeader,
    },
    /// The request has its leases. Run it, and then report `LeaseInput::End`.
    Ready { request: RequestId },
    /// Run the request although its leases are being recalled, and then report `LeaseInput::End`.
    Admitted {
        request: RequestId,
        /// The file whose lease is being recalled. The recall cannot finish until this request completes.
        ino: Ino,
    },
    /// Fail the request, because it did not get its leases in time.
    TimedOut { request: RequestId },
    /// Fail the request, because too many requests are waiting or because it blocks a recall.
    Busy { request: RequestId },
    /// The session was lost while the request ran, so reply with `EIO`.
    Lost { request: RequestId },
    /// Commit the buffered writes in a recalled range. No new writes are buffered there until the recall is
    /// complete.
    Flush {
        /// The recall to name in `LeaseInput::Flushed`.
        recall: GrantId,
        /// The inode to flush, or [`TREE`] for all inodes.
        ino: Ino,
        /// The category of the recalled lease.
        lane: Lane,
        /// The byte range to flush.
        span: Span,
    },
    /// Commit all writes that are currently buffered. The mount keeps its leases, and continues to serve
    /// requests during the flush.
    FlushAll {
        /// The ID of the leader's flush request.
        id: GrantId,
    },
    /// Drop a recalled range from all caches. Invalidation can block until filesystem requests complete. To
    /// avoid deadlock, never run it on a thread that those requests may need.
    Invalidate {
        /// The recall to name in `LeaseInput::Invalidated`.
        recall: GrantId,
        /// The inode to invalidate, or [`TREE`] for all inodes.
        ino: Ino,
        /// The category of the recalled lease.
        lane: Lane,
        /// The byte range to invalidate.
        span: Span,
        /// The mode of the lease that is being returned.
        mode: Mode,
    },
    /// The session was not renewed in time and may have expired. Empty all caches, but keep the buffered
    /// writes. No request runs until the leader responds.
    Freeze,
    /// The session is lost, so empty all caches. The buffered writes are no longer covered by a lease. The
    /// mount must discard them, unless the leader later confirms that they can be committed in a new session
    /// (see [`Reclaims`](super::Reclaims)).
    Abandon,
    /// Ask the leader to end the previous session, if any, and to open a new one.
    Open,
}

#[derive(Debug)]
pub(super) struct MountSessionState {
    pub(super) id: SessionId,
    pub(super) epoch: Epoch,
    term: u64,
    /// The time of the last successful session renewal, on the mount's clock. This is when the mount sent the
    /// renewal, not when the leader acknowledged it.
    renewed: u64,
}

/// A request that has its leases and is executing.
#[derive(Debug)]
pub(super) struct RunningRequest {
    pub(super) wants: Vec<LeaseSpec>,
    holds: HeldPages,
    pub(super) lost: bool,
}

#[derive(Debug)]
pub(super) struct ParkedRequest {
    wants: Vec<LeaseSpec>,
    deadline: u64,
    holds: HeldPages,
    /// The deadline that applies instead of `deadline` while the leader is unreachable. When the mount
    /// reconnects, `deadline` is extended by the time spent disconnected.
    outage_deadline: Option<u64>,
}

impl ParkedRequest {
    fn expires_at(&self) -> u64 {
        self.outage_deadline.unwrap_or(self.deadline)
    }
}

/// The state of the mount's session, including the steps from losing a session to opening the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionPhase {
    /// The mount has just started and has not requested a session yet.
    New,
    Live,
    /// The session was not renewed in time, and the mount does not know yet whether it is still valid. The
    /// leader may have fenced (revoked) the session. Or the leader may just be down, in which case the
    /// session remains valid.
    Frozen,
    /// The mount has lost its session and is emptying its caches. `again` is true if filesystem requests were
    /// still running when the mount began to do so. Those requests may cache more data, so the caches must
    /// later be emptied a second time.
    Abandoning {
        again: bool,
    },
    /// The mount has emptied its caches once. Running requests may still cache or buffer data, so the mount
    /// is waiting for them to finish before it empties the caches again.
    Draining,
    Opening,
}

/// The request ID that is reserved for requesting a lease on the whole filesystem. A mount requests that
/// lease when no other mount exists.
const TREE_REQUEST: RequestId = RequestId(u64::MAX);

/// The state machine for one mount's session and leases.
#[derive(Debug)]
pub struct MountLeaseState {
    pub(super) limits: LeaseLimits,
    pub(super) phase: SessionPhase,
    pub(super) session: Option<MountSessionState>,
    connected: bool,
    renew_at: u64,
    pub(super) held: BTreeMap<Ino, LeaseRanges>,
    parked: BTreeMap<RequestId, ParkedRequest>,
    pub(super) running: BTreeMap<RequestId, RunningRequest>,
    pub(super) recalls: BTreeMap<GrantId, RecallInProgress>,
    tree_requested: bool,
    /// True for the embedded mount, which runs inside the leader's process.
    is_in_process: bool,
    pub(super) out: Vec<LeaseOutput>,
}

impl MountLeaseState {
    /// Creates the state for a mount without a session. The first `step` requests one.
    #[must_use]
    pub const fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            phase: SessionPhase::New,
            session: None,
            connected: false,
            renew_at: 0,
            held: BTreeMap::new(),
            parked: BTreeMap::new(),
            running: BTreeMap::new(),
            recalls: BTreeMap::new(),
            tree_requested: false,
            is_in_process: false,
            out: Vec::new(),
        }
    }

    /// Creates the state for the embedded mount, which runs inside the leader's process.
    ///
    /// This mount behaves differently when its session was not renewed in time. It fails requests that hold
    /// locked pages, whereas other mounts let them wait. A waiting request could block a shutdown, because
    /// the daemon cannot exit while the kernel waits for a reply.
    #[must_use]
    pub const fn in_process(limits: LeaseLimits) -> Self {
        let mut client = Self::new(limits);
        client.is_in_process = true;
        client
    }

    /// Creates the state for a mount that has lost its previous session. The state machine begins by telling
    /// the mount to discard everything that it cached in that session.
    #[must_use]
    pub fn after_loss(limits: LeaseLimits) -> Self {
        let phase = SessionPhase::Abandoning { again: false };
        Self { phase, out: Vec::from([LeaseOutput::Abandon]), ..Self::new(limits) }
    }

    /// Restores the session and leases of a mount that has moved to a new process. The mount starts
    /// disconnected.
    #[must_use]
    pub fn resume(
        limits: LeaseLimits,
        LeaseHandoff { session: id, epoch, term, renewed, held }: LeaseHandoff,
    ) -> Self {
        let session = Some(MountSessionState { id, epoch, term, renewed });
        let mut client = Self { phase: SessionPhase::Live, session, ..Self::new(limits) };
        held.iter().for_each(|want| {
            client.held.entry(want.ino).or_default().insert(LeaseRange::new(id, want, 0), 0)
        });
        client
    }

    /// Returns the session and leases to hand to the process that takes over this mount. Returns `None` if
    /// the mount is disconnected or its session may have expired.
    #[must_use]
    pub fn holdings(&self) -> Option<LeaseHandoff> {
        let is_valid = self.phase == SessionPhase::Live && self.connected;
        let &MountSessionState { id, epoch, term, renewed } = self.session.as_ref().filter(|_| is_valid)?;
        Some(LeaseHandoff { session: id, epoch, term, renewed, held: self.all_held() })
    }

    fn all_held(&self) -> Vec<LeaseSpec> {
        let of = |(&ino, pieces): (&Ino, &LeaseRanges)| {
            pieces
                .iter()
                .map(|p| LeaseSpec { ino, lane: p.lane, span: p.span, mode: p.mode })
                .collect::<Vec<_>>()
        };
        self.held.iter().flat_map(of).collect()
    }

    /// Handles one input and returns the resulting actions. `now` must never decrease.
    #[must_use]
    pub fn step(&mut self, now: u64, input: LeaseInput) -> Vec<LeaseOutput> {
        if self.phase == SessionPhase::Live && self.valid_until() <= Some(now) {
            self.phase = SessionPhase::Frozen;
            self.out.push(LeaseOutput::Freeze);
        }
        match input {
            LeaseInput::Opened { session, epoch, term, sent } => self.opened(now, session, epoch, term, sent),
            LeaseInput::Connected { term } => self.connect(now, term),
            LeaseInput::Disconnected => self.disconnect(now),
            LeaseInput::Replaced if self.has_session() => self.lose_session(),
            LeaseInput::Replaced => {}
            LeaseInput::Message { epoch, message } => {
                let own = self.session.as_ref().is_some_and(|s| s.epoch == epoch);
                if own && self.has_session() {
                    self.message(now, message);
                }
            }
            LeaseInput::Begin { request, wants, deadline, holds } => {
                self.begin(now, request, wants, (deadline, holds));
            }
            LeaseInput::End { request } => self.end(request),
            LeaseInput::Interrupt { request } => {
                if let Some(parked) = self.parked.get_mut(&request) {
                    (parked.deadline, parked.outage_deadline) = (now, None);
                }
            }
            LeaseInput::Flushed { recall } => self.flushed(recall),
            LeaseInput::Invalidated { recall } => self.invalidated(recall),
            LeaseInput::FlushedAll { id } if self.has_session() => {
                self.send(ToLeader::Ack { recall: id, seq: 0 })
            }
            LeaseInput::FlushedAll { .. } => {}
            LeaseInput::Abandoned => self.abandoned(),
            LeaseInput::Admit { recalls, ino, span } => self.admit(&recalls, ino, span),
            LeaseInput::Leaderless { at } => {
                if let Some(session) = self.session.as_mut().filter(|_| !self.connected) {
                    session.renewed = session.renewed.max(at);
                }
            }
            LeaseInput::Tick => {}
        }
        self.handle_timers(now);
        core::mem::take(&mut self.out)
    }

    /// Returns true if the mount has a session that is valid or may still be valid.
    const fn has_session(&self) -> bool {
        matches!(self.phase, SessionPhase::Live | SessionPhase::Frozen)
    }

    /// Returns true if the session was not renewed in time, and the mount does not know yet whether it was
    /// fenced.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.phase == SessionPhase::Frozen
    }

    /// Returns the time at which the session expires unless it is renewed. Entries in the kernel's caches
    /// must expire by then.
    #[must_use]
    pub fn valid_until(&self) -> Option<u64> {
        let session = self.session.as_ref().filter(|_| self.phase == SessionPhase::Live)?;
        Some(session.renewed + self.limits.ttl)
    }

    /// Returns the time at which the next [`LeaseInput::Tick`] is needed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let parked = self.parked.values().map(ParkedRequest::expires_at);
        let renewal = (self.has_session() && self.connected).then_some(self.renew_at);
        parked.chain(renewal).chain(self.valid_until()).min()
    }

    /// Returns true if the mount holds the given lease and may use it now. The session must be valid, and the
    /// lease must not be under recall. Any lease allows caching. An exclusive lease also allows buffering
    /// writes.
    #[must_use]
    pub fn may_use(&self, now: u64, want: &LeaseSpec) -> bool {
        self.valid_until().is_some_and(|until| now < until) && self.covers(want)
    }

    /// Returns true if the mount holds the given lease, even if the leader is recalling it. In this sense,
    /// the mount always holds a lease on every range for which it has buffered writes.
    #[must_use]
    pub fn holds(&self, want: &LeaseSpec) -> bool {
        self.has(want, |_| true)
    }

    /// Returns true if the mount holds the given lease, or a lease on the whole filesystem. Leases that are
    /// being recalled do not count.
    pub(super) fn covers(&self, want: &LeaseSpec) -> bool {
        self.has(want, |p| p.recall.is_none())
    }

    /// Returns true if the mount's leases cover the wanted lease. A lease on the whole filesystem counts too.
    /// `which` is a filter that selects the leases to consider.
    fn has(&self, want: &LeaseSpec, which: impl Fn(&LeaseRange) -> bool) -> bool {
        let by = |ino, want| self.held.get(&ino).is_some_and(|pieces| pieces.cover(want, &which));
        by(want.ino, want) || by(TREE, &LeaseSpec::TREE)
    }

    pub(super) fn send(&mut self, message: ToLeader) {
        if let Some(session) = self.session.as_ref().filter(|_| self.connected) {
            self.out.push(LeaseOutput::Send { epoch: session.epoch, message });
        }
    }

    fn opened(&mut self, now: u64, id: SessionId, epoch: Epoch, term: u64, sent: u64) {
        self.session = Some(MountSessionState { id, epoch, term, renewed: sent });
        self.phase = SessionPhase::Live;
        self.tree_requested = false;
        self.connect(now, term);
    }

    /// Handles a new connection to the leader. Tells the leader which leases the mount holds. Then resends
    /// the lease requests of all filesystem operations that are still waiting.
    fn connect(&mut self, now: u64, term: u64) {
        self.connected = true;
        for parked in self.parked.values_mut() {
            let outage =
                parked.outage_deadline.take().map_or(0, |until| now - (until - self.limits.leader_outage));
            parked.deadline = parked.deadline.saturating_add(outage);
        }
        let has_session = self.has_session();
        let Some(session) = self.session.as_mut().filter(|_| has_session) else { return };
        if session.term != term {
            session.term = term;
            // Recalls from the previous leader no longer apply.
            self.recalls.clear();
            self.held.values_mut().flat_map(LeaseRanges::iter_mut).for_each(|piece| piece.recall = None);
        }
        self.send(ToLeader::Hello { sent: now, held: self.all_held() });
        self.renew_at = now + self.limits.renew;
        self.request_all_leases();
        self.tree_requested = false;
    }

    fn request_all_leases(&mut self) {
        for request in self.parked.keys().copied().collect::<Vec<_>>() {
            self.request_leases(request);
        }
    }

    fn disconnect(&mut self, now: u64) {
        self.connected = false;
        let until = now + self.limits.leader_outage;
        for parked in self.parked.values_mut() {
            parked.outage_deadline.get_or_insert(until);
        }
    }

    /// Returns true if the mount has a connection to the leader.
    #[must_use]
    pub const fn is_connected(&self) -> bool {
        self.connected
    }

    fn request_leases(&mut self, request: RequestId) {
        if let Some(parked) = self.parked.get(&request).filter(|_| self.phase == SessionPhase::Live) {
            let wants = parked.wants.clone();
            self.send(ToLeader::Acquire { request, wants });
        }
    }

    fn message(&mut self, now: u64, message: ToClient) {
        match message {
            ToClient::Renewed { sent, alone } => {
                if let Some(session) = &mut self.session {
                    session.renewed = sent;
                    // Base the time of the next renewal on the session's remaining lifetime, because the
                    // leader gives some sessions a shorter lifetime than `ttl`.
                    let left = (sent + self.limits.ttl).saturating_sub(now);
                    self.renew_at = self.renew_at.min(now + self.limits.renewal_delay(left));
                    if self.phase == SessionPhase::Frozen && session.renewed + self.limits.ttl > now {
                        // The session was never fenced, so all of its leases have remained valid.
                        self.phase = SessionPhase::Live;
                        self.run_ready(None);
                        self.request_all_leases();
                    }
                }
                if alone && !self.tree_requested && !self.held.contains_key(&TREE) {
                    self.tree_requested = true;
                    self.send(ToLeader::Acquire {
                        request: TREE_REQUEST,
                        wants: Vec::from([LeaseSpec::TREE]),
                    });
                }
            }
            ToClient::Granted { request, grants, .. } => self.granted(request, &grants),
            ToClient::Recall { id, ino, lane, span } => self.recall(id, ino, lane, span),
            ToClient::Refused { request: TREE_REQUEST } => self.tree_requested = false,
            ToClient::Refused { request } => {
                if self.parked.remove(&request).is_some() {
                    self.out.push(LeaseOutput::Busy { request });
                }
            }
            ToClient::SessionEnded => self.lose_session(),
            ToClient::Flush { id } => self.out.push(LeaseOutput::FlushAll { id }),
        }
    }

    fn granted(&mut self, request: RequestId, grants: &[LeaseSpec]) {
        let Some(owner) = self.session.as_ref().map(|s| s.id) else { return };
        for want in grants {
            self.held.entry(want.ino).or_default().insert(LeaseRange::new(owner, want, 0), 0);
        }
        self.tree_requested &= request != TREE_REQUEST;
        if self.phase == SessionPhase::Live {
            self.run_ready(Some(request));
        }
    }

    /// Runs each waiting request for which the mount now holds all leases.
    ///
    /// `granted` identifies the request whose leases the leader has just granted. The same leases may also
    /// satisfy other requests. The leader still has those requests in its queue, so the mount cancels them
    /// there.
    fn run_ready(&mut self, granted: Option<RequestId>) {
        let ready = self.parked.iter().filter(|(_, parked)| parked.wants.iter().all(|w| self.covers(w)));
        for ready in ready.map(|(&id, _)| id).collect::<Vec<_>>() {
            let Some(parked) = self.parked.remove(&ready) else { continue };
            self.run(ready, parked.wants, parked.holds);
            if Some(ready) != granted {
                self.send(ToLeader::Cancel { request: ready });
            }
        }
    }

    fn begin(
        &mut self,
        now: u64,
        request: RequestId,
        wants: Vec<LeaseSpec>,
        (deadline, holds): (u64, HeldPages),
    ) {
        if self.phase == SessionPhase::Live && wants.iter().all(|want| self.covers(want)) {
            return self.run(request, wants, holds);
        }
        if self.parked.len() >= self.limits.session_requests {
            return self.out.push(LeaseOutput::Busy { request });
        }
        let outage_deadline = (!self.connected).then(|| now + self.limits.leader_outage);
        self.parked.insert(request, ParkedRequest { wants, deadline, holds, outage_deadline });
        self.request_leases(request);
    }

    fn run(&mut self, request: RequestId, wants: Vec<LeaseSpec>, holds: HeldPages) {
        self.running.insert(request, RunningRequest { wants, holds, lost: false });
        self.out.push(LeaseOutput::Ready { request });
    }

    fn admit(&mut self, recalls: &[GrantId], ino: Ino, span: Span) {
        if self.phase == SessionPhase::Frozen && !self.is_in_process {
            return;
        }
        let live = self.phase == SessionPhase::Live;
        let free = |p: &LeaseRange| p.recall.is_none_or(|recall| recalls.contains(&recall));
        let mut blocking = Vec::new();
        for (&request, parked) in self.parked.iter().filter(|(_, parked)| parked.holds.overlaps(span)) {
            let runs = live && parked.wants.iter().all(|want| self.has(want, free));
            let ends = runs || !live || matches!(parked.holds, HeldPages::AcrossLeases(_));
            if ends && parked.wants.iter().any(|want| want.ino == ino) {
                blocking.push((request, runs));
            }
        }
        for (request, runs) in blocking {
            let Some(ParkedRequest { wants, holds, .. }) = self.parked.remove(&request) else { continue };
            if !live {
                self.out.push(LeaseOutput::TimedOut { request });
                continue;
            }
            self.send(ToLeader::Cancel { request });
            if !runs {
                self.out.push(LeaseOutput::Busy { request });
                continue;
            }
            self.running.insert(request, RunningRequest { wants, holds, lost: false });
            self.out.push(LeaseOutput::Admitted { request, ino });
        }
    }

    /// Returns the ranges of a file whose pages stay locked and unreadable until pending requests complete.
    #[must_use]
    pub fn locked_pages(&self, ino: Ino) -> Vec<Span> {
        let parked = self.parked.values().map(|parked| (&parked.wants, parked.holds));
        let running = self.running.values().map(|running| (&running.wants, running.holds));
        let of_file = parked.chain(running).filter(|(wants, _)| wants.iter().any(|want| want.ino == ino));
        of_file.filter_map(|(_, holds)| holds.unreadable()).collect()
    }

    fn end(&mut self, request: RequestId) {
        let Some(running) = self.running.remove(&request) else { return };
        if running.lost {
            self.out.push(LeaseOutput::Lost { request });
            self.drained();
        } else {
            self.advance_all();
        }
    }

    fn handle_timers(&mut self, now: u64) {
        if self.phase == SessionPhase::New {
            self.phase = SessionPhase::Opening;
            self.out.push(LeaseOutput::Open);
        }
        if self.has_session() && self.connected && self.renew_at <= now {
            self.renew_at = now + self.limits.renew;
            self.send(ToLeader::Renew { sent: now });
        }
        let late = self.parked.iter().filter(|(_, parked)| parked.expires_at() <= now);
        for request in late.map(|(&request, _)| request).collect::<Vec<_>>() {
            self.parked.remove(&request);
            self.out.push(LeaseOutput::TimedOut { request });
            if self.phase == SessionPhase::Live {
                self.send(ToLeader::Cancel { request });
            }
        }
    }
}
