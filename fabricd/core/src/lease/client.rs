//! The mount's side of the lease protocol. This module tracks the mount's leases and renews its session. It
//! also queues (*parks*) filesystem requests until their leases arrive.
//!
//! The `recall` module returns leases when the leader asks for them. The `loss` module cleans up after the
//! mount has lost its session.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::lease::LeaseHandoff;
use kos_types::{Ino, SessionId};

use super::LeaseOffer;
use super::offers::RecentRecalls;
use super::ranges::{LeaseRange, LeaseRanges};
use super::recall::RecallInProgress;
use super::{Epoch, GrantId, HeldPages, LeaseLimits, LeaseSpec, RequestId, Span, TREE, ToClient, ToLeader};
use super::{LeaseInput, LeaseOutput};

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
    pub(super) lost: bool,
}

#[derive(Debug)]
pub(super) struct ParkedRequest {
    pub(super) wants: Vec<LeaseSpec>,
    deadline: u64,
    pub(super) holds: HeldPages,
    /// The request's deadline while the leader is unreachable. During an outage, it replaces the normal
    /// deadline. When the mount reconnects, the normal deadline applies again, extended by the time spent
    /// disconnected.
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
    /// The mount has lost its session and is emptying its caches. The `again` field is true if filesystem
    /// requests were still running when the emptying began. Those requests may cache more data, so the caches
    /// must later be emptied a second time.
    Abandoning {
        again: bool,
    },
    /// The mount has lost its session, and is waiting for its running filesystem requests to finish. It has
    /// already emptied its caches once. It will empty them again afterwards, because those requests may cache
    /// or buffer more data.
    Draining,
    Opening,
}

/// A reserved request ID, which the mount uses to ask for a lease on the whole filesystem. A mount asks for
/// that lease when it is the only mount.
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
    pub(super) parked: BTreeMap<RequestId, ParkedRequest>,
    pub(super) running: BTreeMap<RequestId, RunningRequest>,
    pub(super) recalls: BTreeMap<GrantId, RecallInProgress>,
    tree_requested: bool,
    recent_recalls: RecentRecalls,
    /// The open files whose write-back a request has blocked during the current cleanup after a lost session.
    pub(super) awaited_write_backs: BTreeSet<Ino>,
    pub(super) out: Vec<LeaseOutput>,
}

impl MountLeaseState {
    /// Creates the state for a mount that has no session yet. The first call to `step` requests a session.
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
            recent_recalls: RecentRecalls::new(),
            awaited_write_backs: BTreeSet::new(),
            out: Vec::new(),
        }
    }

    /// Creates the state for a mount that has lost its previous session. The state machine begins by telling
    /// the mount to discard everything that it cached in that session.
    #[must_use]
    pub fn after_loss(limits: LeaseLimits) -> Self {
        let phase = SessionPhase::Abandoning { again: false };
        Self { phase, out: Vec::from([LeaseOutput::Abandon]), ..Self::new(limits) }
    }

    /// Restores a mount's session and leases in a new process that has taken over the mount. The new process
    /// is not connected to the leader yet.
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

    /// Returns the mount's session and leases, so that a new process can take over the mount. Returns `None`
    /// if the mount is disconnected from the leader, or if its session may have expired.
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
            LeaseInput::Offered(offer) => self.accept_offer(offer),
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
            LeaseInput::UnblockWriteBack { ino } => self.unblock_write_back(ino),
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

    /// Returns true if the session's validity is unknown. The session was not renewed in time, and the mount
    /// has not yet learned whether the leader revoked it.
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

    /// Returns true if the mount holds the given lease. A lease that the leader is recalling still counts.
    /// The result is therefore true for every range in which the mount has buffered writes.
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
                    // Schedule the next renewal based on how soon the session expires. A fixed interval could
                    // be too long, because the leader renews some sessions for less than the normal lifetime
                    // (`ttl`).
                    let left = (sent + self.limits.ttl).saturating_sub(now);
                    self.renew_at = self.renew_at.min(now + self.limits.renewal_delay(left));
                    if self.phase == SessionPhase::Frozen && session.renewed + self.limits.ttl > now {
                        // The late renewal succeeded, so the leader never revoked the session. All of its
                        // leases are still valid, and requests can run again.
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
            ToClient::Granted { request, grants, .. } => self.granted(Some(request), &grants),
            ToClient::Recall { id, ino, lane, span } => {
                self.recent_recalls.record(ino, id);
                self.recall(id, ino, lane, span);
            }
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

    /// Accepts the leases that the leader attached to a response. Ignores leases from an earlier session or
    /// leader, because the current leader does not know of them.
    fn accept_offer(&mut self, offer: LeaseOffer) {
        let is_current = |own: &MountSessionState| {
            (own.id, own.epoch, own.term) == (offer.session, offer.epoch, offer.id.term)
        };
        if self.has_session() && self.session.as_ref().is_some_and(is_current) {
            self.granted(None, &self.recent_recalls.still_valid(offer));
        }
    }

    /// Records granted leases, and runs the requests that were waiting for them.
    fn granted(&mut self, request: Option<RequestId>, grants: &[LeaseSpec]) {
        let Some(owner) = self.session.as_ref().map(|s| s.id) else { return };
        for want in grants {
            self.held.entry(want.ino).or_default().insert(LeaseRange::new(owner, want, 0), 0);
        }
        self.tree_requested &= request != Some(TREE_REQUEST);
        if self.phase == SessionPhase::Live {
            self.run_ready(request);
        }
    }

    /// Runs the waiting filesystem requests that now have all their leases.
    ///
    /// The `granted` argument is the request for which the leader has just granted leases. The same leases
    /// may also satisfy other waiting requests. Those no longer need a grant of their own, so the mount
    /// cancels their lease requests at the leader.
    fn run_ready(&mut self, granted: Option<RequestId>) {
        let ready = self.parked.iter().filter(|(_, parked)| parked.wants.iter().all(|w| self.covers(w)));
        for ready in ready.map(|(&id, _)| id).collect::<Vec<_>>() {
            let Some(parked) = self.parked.remove(&ready) else { continue };
            self.run(ready, parked.wants);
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
            return self.run(request, wants);
        }
        if self.parked.len() >= self.limits.session_requests {
            return self.out.push(LeaseOutput::Busy { request });
        }
        let outage_deadline = (!self.connected).then(|| now + self.limits.leader_outage);
        self.parked.insert(request, ParkedRequest { wants, deadline, holds, outage_deadline });
        self.request_leases(request);
        if holds == HeldPages::WriteBack {
            self.interrupt_resizes();
        }
    }

    fn run(&mut self, request: RequestId, wants: Vec<LeaseSpec>) {
        self.running.insert(request, RunningRequest { wants, lost: false });
        self.out.push(LeaseOutput::Ready { request });
    }

    fn admit(&mut self, recalls: &[GrantId], ino: Ino, span: Span) {
        if self.phase != SessionPhase::Live {
            return;
        }
        let free = |p: &LeaseRange| p.recall.is_none_or(|recall| recalls.contains(&recall));
        let mut blocking = Vec::new();
        for (&request, parked) in self.parked.iter().filter(|(_, parked)| parked.holds.overlaps(span)) {
            let runs = parked.wants.iter().all(|want| self.has(want, free));
            let ends = runs || parked.holds == HeldPages::WriteBack;
            if ends && parked.wants.iter().any(|want| want.ino == ino) {
                blocking.push((request, runs));
            }
        }
        for (request, runs) in blocking {
            let Some(ParkedRequest { wants, .. }) = self.parked.remove(&request) else { continue };
            self.send(ToLeader::Cancel { request });
            if !runs {
                self.out.push(LeaseOutput::Busy { request });
                continue;
            }
            self.running.insert(request, RunningRequest { wants, lost: false });
            self.out.push(LeaseOutput::Admitted { request, ino });
        }
    }

    /// Whether the mount has yet to acknowledge a recall of the current leader in the current session.
    #[must_use]
    pub fn is_recalling(&self, recall: GrantId) -> bool {
        self.recalls.contains_key(&recall)
    }

    /// Whether a running request began in a session that has since been lost.
    #[must_use]
    pub fn is_lost(&self, request: RequestId) -> bool {
        self.running.get(&request).is_some_and(|running| running.lost)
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
