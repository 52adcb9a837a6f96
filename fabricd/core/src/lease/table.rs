//! The leader's lease table, which tracks sessions and their leases, and decides when to fence a session.
//!
//! The table exists only in memory, so a new leader learns the leases from the mounts when they reconnect.
//! The metadata stores only each session's *epoch*, a number that the leader raises to fence the session.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::{HolderBitmaps, SessionBit, SessionBits};
use super::queue::QueuedLeaseRequest;
use super::ranges::LeaseRanges;
use super::read_leases::ReadLeaseTable;
use super::{Epoch, GrantId, Lane, LeaseLimits, LeaseSpec, RequestId, TREE, ToClient, ToLeader};

/// Where a session's mount runs relative to the leader, which determines the session's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locality {
    /// The mount is on the leader's machine, and no failover is possible.
    Standalone,
    /// The mount is on the same machine as an elected leader, so the two may fail together. The mount's
    /// session is kept short enough to expire before another leader can be elected.
    Colocated,
    /// The mount is on another machine. Its session lasts for [`LeaseLimits::ttl_remote`].
    Remote,
}

/// An input to the leader's lease table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseEvent {
    /// A session was opened, or reopened with a higher epoch, in the metadata.
    Opened {
        session: SessionId,
        /// The session's current epoch.
        epoch: Epoch,
    },
    /// Registers the session of the embedded mount. This session never expires, because the mount runs in the
    /// leader's process and cannot outlive the leader.
    OpenedInProcess {
        /// The session's ID, which is not stored in the metadata.
        session: SessionId,
        epoch: Epoch,
    },
    /// A session's epoch was raised in the metadata, so commands with older epochs are now rejected.
    Fenced {
        session: SessionId,
        /// The session's new epoch.
        epoch: Epoch,
    },
    /// A session has returned all of its leases, and was closed in the metadata.
    Closed { session: SessionId },
    /// A message has arrived from a mount.
    Message {
        session: SessionId,
        /// The session epoch with which the message was sent.
        epoch: Epoch,
        message: ToLeader,
    },
    /// Makes all mounts commit their buffered writes.
    RecallAll {
        /// True if the leader is shutting down. Client mounts must then return all their leases, and are
        /// granted no more.
        retire: bool,
    },
    /// Stops granting leases to client mounts, because a new leader is about to take over. Their existing
    /// leases stay valid. After this event, `RecallAll` no longer affects the embedded mount, which runs in
    /// the leader's process.
    StopGranting,
    /// The leader has started accepting connections, so the previous leader's sessions can reconnect.
    Listening,
    /// A session has a new connection.
    Connected {
        session: SessionId,
        /// Where the session's mount runs.
        locality: Locality,
    },
    /// A session's mount understands [`ToClient::Flush`].
    SupportsFlush(SessionId),
    /// The previous leader's machine is down, and these sessions belonged to mounts on that machine. Each
    /// session expires immediately, unless its mount has contacted this leader.
    MachineDown(Vec<SessionId>),
    /// Reports whether a restarted mount on the leader's machine still has buffered writes from before its
    /// restart. No lease protects those writes, so other mounts are granted no leases while the value is
    /// true.
    Resuming(bool),
    /// The leader is about to change these inodes. Their read leases are recalled, and no new ones are
    /// granted. See [`LeaseTable::may_change`].
    BeginChange(Vec<Ino>),
    /// A change that was announced with `LeaseEvent::BeginChange` has been applied or abandoned.
    EndChange(Vec<Ino>),
    /// A timer has fired; see `LeaseTable::next_deadline`.
    Tick,
}

/// An action that the leader must carry out. Actions must be handled in the order in which they are returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseAction {
    /// Send a message to a session. First confirm that this node was still the leader when the table produced
    /// the message. Do not resend the message if the connection breaks.
    Send {
        session: SessionId,
        /// The session epoch to which the message is addressed.
        epoch: Epoch,
        message: ToClient,
    },
    /// Raise the session's epoch in the metadata, and then report [`LeaseEvent::Fenced`]. Until then, the
    /// session's leases are not granted to other mounts.
    Fence {
        session: SessionId,
        /// The epoch to invalidate.
        epoch: Epoch,
    },
    /// Close a fenced session in the metadata, so that future leaders do not wait for it to reconnect. This
    /// is safe because the session has expired, so its mount has stopped using cached data.
    Close {
        session: SessionId,
        /// The session's epoch after the fence.
        epoch: Epoch,
    },
}

/// A deadline that is never reached.
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionStatus {
    /// The session dates from a previous leader, and has not reported its leases yet.
    Unclaimed,
    Live,
    /// The session is being fenced, but its new epoch is not stored in the metadata yet.
    Fencing,
    /// The session can no longer write. Its mount may still serve cached data until it learns of the fence or
    /// the session expires.
    Fenced,
}

#[derive(Debug)]
pub(super) struct LeaseSession {
    epoch: Epoch,
    state: SessionStatus,
    /// True until the session has told this leader which leases it holds from a previous leader. False if the
    /// session cannot hold such leases.
    has_unreported_leases: bool,
    /// The time at which the session expires, or `NEVER` for the embedded mount.
    expires: u64,
    /// The upper limit for postponing `expires`. Each request from the mount postpones the expiry, up to this
    /// time (see `LeaseTable::postpone_expiry`). Renewing the session clears the limit, and the next request
    /// sets a new limit.
    postponement_limit: Option<u64>,
    /// If the mount is on the leader's machine, the time at which it first connected to this leader.
    pub(super) colocated_since: Option<u64>,
    /// The maximum lifetime that a renewal gives this session.
    ttl: u64,
    pub(super) bit: SessionBit,
    /// The number of leases that the session holds. It includes the shared leases that are stored compactly
    /// in `LeaseTable::readers`.
    pub(super) leases: usize,
    /// The last shared lease that was evicted. The next round-robin eviction continues after it.
    pub(super) eviction_cursor: (Ino, Lane),
    pub(super) waiting: usize,
    pub(super) read_leases: usize,
    /// True if the session's mount understands [`ToClient::Flush`].
    pub(super) supports_flush: bool,
}

/// The leases and queued requests of one inode.
#[derive(Debug, Default)]
pub(super) struct InodeLeases {
    pub(super) ranges: LeaseRanges,
    /// The queued requests that need a lease on this inode. Requests are numbered in order of arrival, and
    /// this set holds their numbers.
    pub(super) waiting: BTreeSet<u64>,
}

/// A recall that a session has not acknowledged yet.
#[derive(Debug)]
pub(super) struct OutstandingRecall {
    pub(super) session: SessionId,
    pub(super) deadline: u64,
    pub(super) message: ToClient,
    pub(super) ino: Ino,
}

/// The leader's state machine for sessions and leases.
#[derive(Debug)]
pub struct LeaseTable {
    pub(super) limits: LeaseLimits,
    last: GrantId,
    pub(super) arrivals: u64,
    pub(super) sessions: BTreeMap<SessionId, LeaseSession>,
    pub(super) session_bits: SessionBits,
    pub(super) inodes: BTreeMap<Ino, InodeLeases>,
    /// Shared leases that cover a whole file or directory and are not being recalled, stored as one bit per
    /// session.
    pub(super) readers: HolderBitmaps<(Ino, Lane)>,
    pub(super) requests: BTreeMap<u64, QueuedLeaseRequest>,
    pub(super) arrival_by_id: BTreeMap<(SessionId, RequestId), u64>,
    pub(super) recalls: BTreeMap<GrantId, OutstandingRecall>,
    pub(super) read_leases: ReadLeaseTable,
    /// The queued requests that may have become grantable and must be checked again, as keys of `requests`.
    pub(super) to_recheck: BTreeSet<u64>,
    /// True if the leader is stepping down. It then grants leases only to the embedded mount.
    pub(super) retired: bool,
    /// True while a restarted mount on the leader's machine commits the writes that it buffered before its
    /// restart. Meanwhile, only embedded mounts and mounts with `Locality::Colocated` are granted leases.
    pub(super) is_resuming: bool,
    /// Timers for deferred recalls. A mount may keep a new lease for a minimum time before the lease is
    /// recalled. Each entry holds the end of that time and the lease's inode.
    pub(super) hold_timers: BTreeSet<(u64, Ino)>,
    /// The remaining time during which no other leader can be elected.
    leader_lease_left: u64,
    pub(super) out: Vec<LeaseAction>,
}

impl LeaseTable {
    /// Creates the lease table of a new leader.
    ///
    /// Pass the sessions that are stored in the metadata as `logged`. Include fenced sessions, unless they
    /// were closed or reopened. The table grants no lease until each of these sessions has reported its
    /// leases or expired.
    #[must_use]
    pub fn new(
        now: u64,
        term: u64,
        limits: LeaseLimits,
        logged: impl IntoIterator<Item = (SessionId, Epoch)>,
    ) -> Self {
        let mut table = Self {
            limits,
            last: GrantId { term, counter: 0 },
            arrivals: 0,
            sessions: BTreeMap::new(),
            session_bits: SessionBits::default(),
            inodes: BTreeMap::new(),
            readers: HolderBitmaps::default(),
            requests: BTreeMap::new(),
            arrival_by_id: BTreeMap::new(),
            recalls: BTreeMap::new(),
            read_leases: ReadLeaseTable::default(),
            to_recheck: BTreeSet::new(),
            retired: false,
            is_resuming: false,
            hold_timers: BTreeSet::new(),
            leader_lease_left: u64::MAX,
            out: Vec::new(),
        };
        logged
            .into_iter()
            .for_each(|(session, epoch)| table.add(now, (session, epoch), SessionStatus::Unclaimed));
        table
    }

    fn add(&mut self, now: u64, (id, epoch): (SessionId, Epoch), state: SessionStatus) {
        let session = LeaseSession {
            epoch,
            state,
            has_unreported_leases: state == SessionStatus::Unclaimed,
            expires: now + self.limits.ttl + self.limits.margin,
            postponement_limit: None,
            colocated_since: None,
            ttl: self.limits.ttl,
            bit: self.session_bits.allocate(id),
            leases: 0,
            eviction_cursor: (TREE, Lane::Data),
            waiting: 0,
            read_leases: 0,
            supports_flush: false,
        };
        self.sessions.insert(id, session);
    }

    /// Handles one event and returns the resulting actions. `now` must never decrease.
    #[must_use]
    pub fn step(&mut self, now: u64, event: LeaseEvent) -> Vec<LeaseAction> {
        self.handle_timers(now);
        match event {
            LeaseEvent::Opened { session, epoch } => self.open(now, session, epoch),
            LeaseEvent::OpenedInProcess { session, epoch } => {
                self.open(now, session, epoch);
                if let Some(entry) = self.sessions.get_mut(&session) {
                    entry.expires = NEVER;
                }
            }
            LeaseEvent::Fenced { session, epoch } => {
                if let Some(entry) = self.sessions.get_mut(&session).filter(|s| s.epoch < epoch) {
                    (entry.state, entry.epoch) = (SessionStatus::Fenced, epoch);
                    self.cancel_pending(session);
                }
                self.handle_timers(now);
            }
            LeaseEvent::Closed { session } => self.remove_session(session),
            LeaseEvent::RecallAll { retire } => self.recall_all(now, retire),
            LeaseEvent::StopGranting => self.retired = true,
            LeaseEvent::Message { session, epoch, message } => self.message(now, session, epoch, message),
            LeaseEvent::Listening => {
                self.read_leases.is_listening = true;
                let expires = now + self.limits.ttl + self.limits.margin;
                let unclaimed = self.sessions.values_mut().filter(|s| s.state == SessionStatus::Unclaimed);
                unclaimed.for_each(|session| session.expires = expires);
            }
            LeaseEvent::Connected { session, locality } => {
                match (self.sessions.get_mut(&session), locality) {
                    (Some(entry), Locality::Colocated) => _ = entry.colocated_since.get_or_insert(now),
                    (Some(entry), Locality::Remote) => {
                        entry.ttl = self.limits.ttl_remote.min(self.limits.ttl)
                    }
                    (None, _) | (_, Locality::Standalone) => {}
                }
            }
            LeaseEvent::SupportsFlush(session) => {
                _ = self.sessions.get_mut(&session).map(|entry| entry.supports_flush = true)
            }
            LeaseEvent::MachineDown(gone) => {
                let gone = |(id, entry): &(&SessionId, &mut LeaseSession)| {
                    let is_silent = entry.postponement_limit.is_none();
                    entry.state == SessionStatus::Unclaimed && is_silent && gone.contains(id)
                };
                self.sessions.iter_mut().filter(gone).for_each(|(_, entry)| entry.expires = now);
                self.handle_timers(now);
            }
            LeaseEvent::Resuming(resumes) => {
                self.is_resuming = resumes;
                self.to_recheck.extend(self.requests.keys());
            }
            LeaseEvent::BeginChange(inodes) => self.begin_change(now, &inodes),
            LeaseEvent::EndChange(inodes) => self.end_change(&inodes),
            LeaseEvent::Tick => {}
        }
        self.process_queue(now);
        core::mem::take(&mut self.out)
    }

    /// Postpones the time at which the leader fences a session. Call this when a request shows that the
    /// session's mount is alive. Unlike a renewal, this does not let the mount use its leases for longer.
    ///
    /// Between two renewals, the total postponement is at most [`LeaseLimits::recall`]. The limit matters if
    /// a mount still sends requests, but its connection for lease messages is stuck. Such a mount could
    /// otherwise block other mounts forever.
    pub fn postpone_expiry(&mut self, now: u64, session: SessionId, epoch: Epoch) {
        if let Some(entry) = self.sessions.get_mut(&session).filter(|entry| entry.epoch == epoch)
            && matches!(entry.state, SessionStatus::Unclaimed | SessionStatus::Live)
        {
            let latest = entry.expires.saturating_add(self.limits.recall);
            let limit = *entry.postponement_limit.get_or_insert(latest);
            entry.expires = entry.expires.max(limit.min(now + entry.ttl + self.limits.margin));
        }
    }

    /// Returns the time at which the next [`LeaseEvent::Tick`] is needed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let sessions =
            self.sessions.values().filter(|s| s.state != SessionStatus::Fencing).map(|s| s.expires);
        let recall = self.recalls.values().map(|recall| recall.deadline).min();
        sessions.chain(recall).chain(self.hold_timers.first().map(|hold| hold.0)).min()
    }

    /// Sets the remaining time during which no other leader can be elected. The sessions of mounts on the
    /// leader's machine are renewed for at most this long.
    pub const fn set_leader_lease(&mut self, time: u64) {
        self.leader_lease_left = time;
    }

    /// Returns sessions of mounts on this machine. A session is included only if it is certain to expire
    /// before another leader can be elected. After a failover, the new leader may therefore end these
    /// sessions as soon as it knows that this machine is down.
    #[must_use]
    pub fn colocated_sessions(&self, now: u64) -> Vec<SessionId> {
        let time = self.limits.ttl + self.limits.margin;
        let since = |entry: &LeaseSession| entry.colocated_since.is_some_and(|since| since + time <= now);
        self.sessions.iter().filter(|(_, entry)| since(entry)).map(|(&id, _)| id).collect()
    }

    /// Returns true if any client mount has a session, even if that mount has not reconnected yet.
    #[must_use]
    pub fn has_others(&self) -> bool {
        self.sessions.values().any(|session| session.expires != NEVER)
    }

    /// Checks whether a set of recalls has been acknowledged. Returns `(all acknowledged, last ID of the
    /// set)`.
    ///
    /// On the first call, pass `None` to select all recalls sent so far. On later calls, pass the returned
    /// ID, so that newer recalls are ignored.
    #[must_use]
    pub fn poll_recalls(&self, since: Option<GrantId>) -> (bool, GrantId) {
        let last = since.unwrap_or(self.last);
        (self.recalls.keys().next().is_none_or(|&oldest| oldest > last), last)
    }

    pub(super) fn is_in_process(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|entry| entry.expires == NEVER)
    }

    pub(super) fn next_id(&mut self) -> GrantId {
        self.last.counter += 1;
        self.last
    }

    pub(super) fn send(&mut self, session: SessionId, message: ToClient) {
        if let Some(epoch) = self.sessions.get(&session).map(|s| s.epoch) {
            self.out.push(LeaseAction::Send { session, epoch, message });
        }
    }

    /// Returns true while the leader may not know about all buffered writes, as after a restart or failover.
    /// During that time, a mount can have buffered writes without a matching lease in this table.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_resuming || self.has_unreported_leases()
    }

    /// Returns true if any session has not yet reported the leases that it holds from a previous leader.
    /// While this is true, no queued request is granted.
    pub(super) fn has_unreported_leases(&self) -> bool {
        self.sessions.values().any(|s| s.has_unreported_leases)
    }

    /// Returns the time by which `session` must acknowledge a recall that is sent now.
    pub(super) fn recall_deadline(&self, now: u64, session: SessionId) -> u64 {
        if self.is_in_process(session) { NEVER } else { now + self.limits.recall }
    }

    pub(super) fn is_live(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|s| s.state == SessionStatus::Live)
    }

    fn handle_timers(&mut self, now: u64) {
        let overdue = self.recalls.values().filter(|r| r.deadline <= now).map(|r| r.session);
        let expired = self.sessions.iter().filter(|(_, s)| s.expires <= now).map(|(&id, _)| id);
        for session in overdue.chain(expired).collect::<Vec<_>>() {
            match self.sessions.get(&session) {
                Some(&LeaseSession { state: SessionStatus::Fenced, epoch, .. }) => {
                    self.out.push(LeaseAction::Close { session, epoch });
                    self.remove_session(session);
                }
                _ => self.fence(session),
            }
        }
        while let Some(&(at, ino)) = self.hold_timers.first().filter(|hold| hold.0 <= now) {
            self.hold_timers.remove(&(at, ino));
            self.recheck_waiters(ino);
        }
    }

    fn open(&mut self, now: u64, session: SessionId, epoch: Epoch) {
        if self.sessions.get(&session).is_some_and(|s| s.epoch >= epoch) {
            return;
        }
        self.remove_session(session);
        self.add(now, (session, epoch), SessionStatus::Live);
    }

    fn message(&mut self, now: u64, session: SessionId, epoch: Epoch, message: ToLeader) {
        let Some(entry) = self.sessions.get(&session).filter(|s| s.epoch == epoch) else {
            return self.out.push(LeaseAction::Send { session, epoch, message: ToClient::SessionEnded });
        };
        match entry.state {
            SessionStatus::Fencing | SessionStatus::Fenced => {
                return self.send(session, ToClient::SessionEnded);
            }
            // Ignore messages until the session has reported its leases with `Hello`.
            SessionStatus::Unclaimed if !matches!(message, ToLeader::Hello { .. }) => return,
            SessionStatus::Unclaimed | SessionStatus::Live => {}
        }
        match message {
            ToLeader::Hello { sent, held } => {
                if entry.state == SessionStatus::Unclaimed && !self.claim(now, session, &held) {
                    // Fence the session, because it has reported leases that conflict with another session's
                    // leases. The two sessions cannot both be right.
                    return self.fence(session);
                }
                self.release_read_lease(session, TREE);
                self.renew(now, session, sent);
                // Resend outstanding recalls, which may have been lost with the old connection.
                let again = self.recalls.values().filter(|r| r.session == session);
                for message in again.map(|r| r.message.clone()).collect::<Vec<_>>() {
                    self.send(session, message);
                }
            }
            ToLeader::Renew { sent } => self.renew(now, session, sent),
            ToLeader::Acquire { request, wants } => match LeaseSpec::read_lease_inode(&wants) {
                Some(ino) => self.grant_read_lease(session, request, ino),
                None => self.enqueue(session, request, wants),
            },
            ToLeader::Cancel { request } => {
                if let Some(&arrival) = self.arrival_by_id.get(&(session, request)) {
                    self.drop_request(arrival);
                }
            }
            ToLeader::Release { ino, .. } => self.release_read_lease(session, ino),
            ToLeader::Ack { recall, .. } => {
                if self.recalls.get(&recall).is_some_and(|r| r.session == session)
                    && let Some(done) = self.recalls.remove(&recall)
                {
                    self.update_ranges(session, done.ino, |ranges| {
                        ranges.retain(|p| p.recall != Some(recall))
                    });
                }
            }
        }
    }

    fn renew(&mut self, now: u64, session: SessionId, sent: u64) {
        let alone = self.sessions.len() == 1;
        if let Some(entry) = self.sessions.get_mut(&session).filter(|entry| entry.expires != NEVER) {
            // Never move the expiry earlier. If the response to this renewal is lost, the mount still relies
            // on the previous expiry time.
            entry.expires = entry.expires.max(now + entry.ttl + self.limits.margin);
            entry.postponement_limit = None;
            let term = entry.colocated_since.map_or(entry.ttl, |_| entry.ttl.min(self.leader_lease_left));
            // Mounts of every version compute their session's expiry as the response's timestamp plus
            // `limits.ttl`. To grant a shorter lifetime, move that timestamp back by the difference.
            let less = self.limits.ttl - term;
            self.send(session, ToClient::Renewed { sent: sent.saturating_sub(less), alone });
        }
    }

    /// Restores the leases that a session holds from the previous leader. Returns false if they conflict with
    /// another session's.
    fn claim(&mut self, now: u64, session: SessionId, held: &[LeaseSpec]) -> bool {
        for want in held {
            self.expand_conflicting(want);
            if self.blockers(session, want).next().is_some() {
                return false;
            }
            self.record_lease(now, session, want);
        }
        if let Some(entry) = self.sessions.get_mut(&session) {
            (entry.state, entry.has_unreported_leases) = (SessionStatus::Live, false);
        }
        self.to_recheck.extend(self.requests.keys());
        true
    }

    fn fence(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        if matches!(entry.state, SessionStatus::Fencing | SessionStatus::Fenced) {
            return;
        }
        entry.state = SessionStatus::Fencing;
        self.out.push(LeaseAction::Fence { session, epoch: entry.epoch });
        self.send(session, ToClient::SessionEnded);
        self.cancel_pending(session);
    }

    /// Drops a session's queued requests and outstanding recalls.
    fn cancel_pending(&mut self, session: SessionId) {
        self.recalls.retain(|_, recall| recall.session != session);
        let waiting = self.requests.iter().filter(|(_, r)| r.session == session);
        for arrival in waiting.map(|(&arrival, _)| arrival).collect::<Vec<_>>() {
            self.drop_request(arrival);
        }
    }

    /// Removes a session and releases all of its leases.
    fn remove_session(&mut self, session: SessionId) {
        self.cancel_pending(session);
        self.release_read_lease(session, TREE);
        let held: Vec<_> =
            self.inodes.iter().filter(|(_, i)| i.ranges.count_of(session) > 0).map(|(&ino, _)| ino).collect();
        for ino in held {
            self.update_ranges(session, ino, |ranges| ranges.retain(|p| p.owner != session));
        }
        if let Some(gone) = self.sessions.remove(&session) {
            self.readers.remove_all(gone.bit);
            self.session_bits.free(gone.bit);
        }
        self.to_recheck.extend(self.requests.keys());
    }

    /// Modifies a session's leases on an inode, updates its lease count, and marks the affected requests for
    /// re-evaluation.
    pub(super) fn update_ranges<R>(
        &mut self,
        session: SessionId,
        ino: Ino,
        how: impl FnOnce(&mut LeaseRanges) -> R,
    ) -> R {
        let inode = self.inodes.entry(ino).or_default();
        let before = inode.ranges.count_of(session);
        let result = how(&mut inode.ranges);
        let after = inode.ranges.count_of(session);
        if inode.ranges.is_empty() && inode.waiting.is_empty() {
            self.inodes.remove(&ino);
        }
        if let Some(entry) = self.sessions.get_mut(&session) {
            let was_full = entry.leases + self.limits.request_wants > self.limits.session_leases;
            entry.leases = entry.leases + after - before;
            if was_full && after < before {
                let own = self.requests.iter().filter(|(_, r)| r.session == session);
                self.to_recheck.extend(own.map(|(&arrival, _)| arrival));
            }
        }
        self.recheck_waiters(ino);
        result
    }

    fn recheck_waiters(&mut self, ino: Ino) {
        if ino == TREE {
            self.to_recheck.extend(self.requests.keys());
        } else if let Some(inode) = self.inodes.get(&ino) {
            self.to_recheck.extend(&inode.waiting);
        }
    }
}
