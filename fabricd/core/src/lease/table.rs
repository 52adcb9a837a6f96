//! The leader's lease table. It tracks the sessions of all mounts and their leases. It also decides when to
//! *fence* a session, which means rejecting its writes from then on.
//!
//! The table exists only in memory. A new leader learns the leases from the mounts when they reconnect. The
//! metadata stores only each session's *epoch*, which is a generation number. The leader fences a session by
//! raising its epoch.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::{HolderBitmaps, SessionBit, SessionBits};
use super::queue::QueuedLeaseRequest;
use super::ranges::LeaseRanges;
use super::read_leases::ReadLeaseTable;
use super::restarts::Restart;
use super::{Epoch, GrantId, Lane, LeaseLimits, LeaseSpec, RequestId, TREE, ToClient, ToLeader};

/// Where a mount runs, relative to the leader. The location determines how long the mount's session stays
/// valid after each renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locality {
    /// The mount is on the leader's machine, and no failover is possible.
    Standalone,
    /// The mount is on the leader's machine, in a cluster that can elect another leader. If the machine
    /// fails, the mount and the leader fail together. The mount's session is renewed only for short periods,
    /// so that it expires before another leader can be elected.
    Colocated,
    /// The mount is on another machine. Its session lasts for [`LeaseLimits::ttl_remote`].
    Remote,
}

/// An input to the leader's lease table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The metadata now records this session as open. The session is either new, or was reopened with a
    /// higher epoch (generation number).
    Opened {
        session: SessionId,
        /// The session's current epoch (generation number).
        epoch: Epoch,
    },
    /// Registers the session of the mount that runs inside the leader's process. This session never expires,
    /// because that mount cannot outlive the leader.
    OpenedInProcess {
        /// The session's ID. Unlike other sessions, an in-process session has no record in the metadata.
        session: SessionId,
        epoch: Epoch,
    },
    /// A session has been fenced: its epoch (generation number) was raised in the metadata. Commands that
    /// carry an older epoch are now rejected.
    Fenced {
        session: SessionId,
        /// The session's new epoch (generation number).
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
    /// Stops granting leases to client mounts, because a new leader is about to take over. Leases that were
    /// already granted stay valid.
    ///
    /// After this event, a `RecallAll` event no longer affects the mount that runs inside the leader's
    /// process.
    StopGranting,
    /// The leader has started accepting connections. Mounts that were connected to the previous leader can
    /// now reconnect.
    Listening,
    /// A session has a new connection.
    Connected {
        session: SessionId,
        /// Where the session's mount runs.
        locality: Locality,
    },
    /// A client mount has connected, which answers [`ToClient::Flush`]. Other sessions flush when they are recalled.
    SupportsFlush(SessionId),
    /// The previous leader's machine is down, and these sessions belonged to mounts on that machine. Each
    /// session expires immediately, unless its mount has contacted this leader.
    MachineDown(Vec<SessionId>),
    /// Pauses (true) or resumes (false) the granting of leases.
    ///
    /// Granting is paused while a mount on the leader's machine recovers from a restart. That mount still has
    /// buffered writes from before the restart, and no lease protects them. Other mounts must therefore wait
    /// until those writes are committed.
    Resuming(bool),
    /// A new process is replacing a crashed mount. The files that the mount was writing are reserved for it.
    BeginRestart {
        /// The crashed process's session.
        crashed: SessionId,
        /// The new process's session, if it has one yet.
        successor: Option<SessionId>,
    },
    /// Ends the reservations of [`LeaseEvent::BeginRestart`] for this crashed session.
    EndRestart(SessionId),
    /// The leader is about to change these inodes. Their read leases are recalled, and no new ones are
    /// granted. See [`LeaseTable::may_change`].
    BeginChange(Vec<Ino>),
    /// A change that was announced with `LeaseEvent::BeginChange` has been applied or abandoned.
    EndChange(Vec<Ino>),
    /// A session in the leader's own process gives up its leases on these inodes, and cancels its requests.
    ReleaseInProcess(SessionId, Vec<Ino>),
    /// A mount would need this many microseconds to drop the cached pages of each of these files after a fence.
    /// [`TREE`] stands for all files.
    SlowFiles(SessionId, Vec<(Ino, u64)>),
    /// A timer has fired; see `LeaseTable::next_deadline`.
    Tick,
}

/// An action that the leader must carry out. Actions must be handled in the order in which they are returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseAction {
    /// Send a message to a session's mount. The message is valid only if this node was still the leader when
    /// it produced this action. Confirm that before sending. Do not resend the message if the connection
    /// breaks.
    Send {
        session: SessionId,
        /// The epoch (generation number) of the session that the message is meant for.
        epoch: Epoch,
        message: ToClient,
    },
    /// Fence the session, so that its writes are rejected. To do so, raise its epoch (generation number) in
    /// the metadata, and then report [`LeaseEvent::Fenced`]. The session's leases are not granted to other
    /// mounts before that report.
    Fence {
        session: SessionId,
        /// The session's current epoch (generation number). Commands that carry it are rejected once the
        /// session is fenced.
        epoch: Epoch,
    },
    /// Mark a fenced session as closed in the metadata. Future leaders then do not wait for it to reconnect.
    /// The session has already expired, so its mount no longer uses cached data, and closing it is safe.
    Close {
        session: SessionId,
        /// The epoch (generation number) that the session received when it was fenced.
        epoch: Epoch,
    },
}

/// How many times [`LeaseLimits::recall`] a mount may take in addition while it waits for storage. The limit exists
/// because the waits may concern other files. It lets the mount take as long as the requests that wait for it,
/// which is twelve minutes with the default `timeout`.
pub(super) const RECALL_EXTENSIONS: u64 = 71;

/// A deadline that is never reached.
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionStatus {
    /// The session was opened under a previous leader. Its mount has not yet told this leader which leases it
    /// holds.
    Unclaimed,
    Live,
    /// The leader has decided to fence (cut off) the session, but the metadata does not record that yet.
    Fencing,
    /// The session can no longer write. Its mount may still serve cached data until it learns of the fence or
    /// the session expires.
    Fenced,
}

#[derive(Debug)]
pub(super) struct LeaseSession {
    epoch: Epoch,
    state: SessionStatus,
    /// True if the session may hold leases that this leader does not know about. Such leases were granted by
    /// a previous leader. This becomes false once the mount has reported its leases.
    has_unreported_leases: bool,
    /// The time at which the session expires. It is `NEVER` for the mount that runs inside the leader's
    /// process.
    pub(super) expires: u64,
    /// The time beyond which the session's expiry cannot be postponed without a renewal.
    ///
    /// An ordinary request shows that the mount is alive, so it postpones the expiry (see
    /// `LeaseTable::postpone_expiry`). The first request after a renewal sets this limit. The next renewal
    /// clears the limit.
    postponement_limit: Option<u64>,
    /// The time at which the mount first connected to this leader. It is set only for mounts on the leader's
    /// machine.
    pub(super) colocated_since: Option<u64>,
    /// The longest time for which this session stays valid after a renewal.
    ttl: u64,
    pub(super) bit: SessionBit,
    /// The number of leases that the session holds. It includes the shared leases that are stored compactly
    /// in `LeaseTable::readers`.
    pub(super) leases: usize,
    /// The last shared lease that was evicted. The next round-robin eviction continues after it.
    pub(super) eviction_cursor: (Ino, Lane),
    pub(super) waiting: usize,
    pub(super) read_leases: usize,
    /// The serial number of the mount's latest `Release` message.
    pub(super) last_release: u64,
    /// The serial number of the latest `Release` message that gave up all of the mount's read leases.
    pub(super) last_full_release: u64,
    /// True if the session's mount understands [`ToClient::Flush`].
    pub(super) supports_flush: bool,
    /// When the leader began each of the mount's requests that are waiting for storage.
    pub(super) storage_waits: Vec<u64>,
    /// See [`LeaseEvent::SlowFiles`].
    pub(super) slow_files: Vec<(Ino, u64)>,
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
    /// The time beyond which no progress postpones the deadline.
    pub(super) deadline_max: u64,
    pub(super) message: ToClient,
    pub(super) ino: Ino,
    /// The recall's position for [`LeaseTable::poll_recalls`]. This is its own ID, unless it replaces an earlier
    /// flush request.
    pub(super) order: GrantId,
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
    /// Compact storage for the most common leases, with one bit per session. A lease is stored here if it is
    /// shared, covers a whole file or directory, and is not being recalled.
    pub(super) readers: HolderBitmaps<(Ino, Lane)>,
    pub(super) requests: BTreeMap<u64, QueuedLeaseRequest>,
    pub(super) arrival_by_id: BTreeMap<(SessionId, RequestId), u64>,
    pub(super) recalls: BTreeMap<GrantId, OutstandingRecall>,
    pub(super) read_leases: ReadLeaseTable,
    /// The queued requests to check again, because it may now be possible to grant them. Each entry is a key
    /// of the map `requests`.
    pub(super) to_recheck: BTreeSet<u64>,
    /// True if the leader is stepping down. It then grants leases only to the mount that runs inside its own
    /// process.
    pub(super) retired: bool,
    /// True while a mount on the leader's machine recovers from a restart, by committing the writes that it
    /// had buffered. During that time, only two kinds of mount are granted leases: mounts inside the leader's
    /// process, and mounts with `Locality::Colocated`.
    pub(super) is_resuming: bool,
    /// The mounts that are restarting, by their crashed sessions.
    pub(super) restarts: BTreeMap<SessionId, Restart>,
    /// Timers for recalls that were postponed because the lease was too new. A mount may keep a new lease for
    /// a minimum time. Each entry is `(time at which the recall is allowed, inode)`.
    pub(super) hold_timers: BTreeSet<(u64, Ino)>,
    /// The files that fenced mounts may still have cached, and until when. Each also has an entry in `hold_timers`.
    pub(super) still_cached: BTreeMap<Ino, u64>,
    /// The remaining time during which no other leader can be elected.
    leader_lease_left: u64,
    pub(super) out: Vec<LeaseAction>,
}

impl LeaseTable {
    /// Creates the lease table of a new leader.
    ///
    /// `logged` must list the sessions that are stored in the metadata. This includes fenced sessions, unless
    /// they were later closed or reopened. Any of these sessions may still hold leases from a previous
    /// leader. The table therefore grants no lease until each of them has reported its leases or expired.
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
            restarts: BTreeMap::new(),
            hold_timers: BTreeSet::new(),
            still_cached: BTreeMap::new(),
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
            last_release: 0,
            last_full_release: 0,
            supports_flush: false,
            storage_waits: Vec::new(),
            slow_files: Vec::new(),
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
                    self.out.push(LeaseAction::Send {
                        session,
                        epoch: entry.epoch,
                        message: ToClient::SessionEnded,
                    });
                    (entry.state, entry.epoch) = (SessionStatus::Fenced, epoch);
                    self.delay_writers(session);
                    self.cancel_pending(session);
                }
                self.handle_timers(now);
            }
            LeaseEvent::Closed { session } => self.remove_session(session),
            LeaseEvent::RecallAll { retire } => self.recall_all(now, retire),
            LeaseEvent::StopGranting => self.stop_granting(),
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
                self.sessions.entry(session).and_modify(|state| state.supports_flush = true);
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
            LeaseEvent::BeginRestart { crashed, successor } => self.begin_restart(crashed, successor),
            LeaseEvent::EndRestart(crashed) => self.end_restart(crashed),
            LeaseEvent::BeginChange(inodes) => self.begin_change(now, &inodes),
            LeaseEvent::EndChange(inodes) => self.end_change(&inodes),
            LeaseEvent::ReleaseInProcess(session, inodes) => {
                self.cancel_pending(session);
                for ino in inodes {
                    self.update_ranges(session, ino, |ranges| ranges.retain(|range| range.owner != session));
                }
            }
            LeaseEvent::SlowFiles(session, files) => {
                self.sessions.entry(session).and_modify(|entry| entry.slow_files = files);
            }
            LeaseEvent::Tick => {}
        }
        self.process_queue(now);
        if cfg!(debug_assertions) {
            self.assert_queue_is_consistent();
        }
        core::mem::take(&mut self.out)
    }

    /// Gives a session more time before the leader fences it (cuts it off). Call this when a request shows
    /// that the session's mount is alive. Only the leader's deadline moves. The mount must still renew the
    /// session to keep using its leases.
    ///
    /// The extra time is limited to [`LeaseLimits::recall`] between two renewals. A mount can keep sending
    /// requests while its connection for lease messages is stuck. Without the limit, such a mount could block
    /// other mounts forever.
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
        let recall = self.recalls.values().map(|recall| self.due(recall)).min();
        sessions.chain(recall).chain(self.hold_timers.first().map(|hold| hold.0)).min()
    }

    /// Sets how much longer this node is guaranteed to be the only leader. For mounts on the leader's
    /// machine, a session renewal never lasts beyond that time.
    pub const fn set_leader_lease(&mut self, time: u64) {
        self.leader_lease_left = time;
    }

    /// Returns the sessions that are certain to expire before another leader can be elected. They belong to
    /// mounts on this machine. If a future leader learns that this machine is down, it can end these sessions
    /// without waiting.
    #[must_use]
    pub fn colocated_sessions(&self, now: u64) -> Vec<SessionId> {
        let time = self.limits.ttl + self.limits.margin;
        let since = |entry: &LeaseSession| entry.colocated_since.is_some_and(|since| since + time <= now);
        self.sessions.iter().filter(|(_, entry)| since(entry)).map(|(&id, _)| id).collect()
    }

    /// Returns true if any mount outside the leader's process has a session. A session counts even if its
    /// mount has not connected to this leader yet.
    #[must_use]
    pub fn has_others(&self) -> bool {
        self.sessions.values().any(|session| session.expires != NEVER) || !self.still_cached.is_empty()
    }

    /// Checks whether the mounts have acknowledged all recalls up to a cutoff, which is a recall ID. Returns
    /// `(all acknowledged, cutoff)`.
    ///
    /// On the first call, pass `None`. The newest recall then becomes the cutoff. On later calls, pass the
    /// returned cutoff, so that recalls sent in the meantime are ignored.
    #[must_use]
    pub fn poll_recalls(&self, since: Option<GrantId>) -> (bool, GrantId) {
        let last = since.unwrap_or(self.last);
        (self.recalls.values().all(|recall| recall.order > last), last)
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

    /// Returns true while this table may be incomplete, as after a restart or failover. During that time, a
    /// mount can have buffered writes for which the table shows no lease.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_resuming || self.has_unreported_leases()
    }

    /// Returns true if some mount has not yet told this leader which leases it got from a previous leader. No
    /// queued request is granted until all mounts have done so.
    pub(super) fn has_unreported_leases(&self) -> bool {
        self.sessions.values().any(|s| s.has_unreported_leases)
    }

    pub(super) fn is_live(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|s| s.state == SessionStatus::Live)
    }

    /// Whether the session is live and has the given epoch.
    pub(super) fn is_current(&self, session: SessionId, epoch: Epoch) -> bool {
        self.sessions.get(&session).is_some_and(|s| s.state == SessionStatus::Live && s.epoch == epoch)
    }

    fn handle_timers(&mut self, now: u64) {
        let overdue = self.recalls.values().filter(|r| self.due(r) <= now).map(|r| r.session);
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
            if self.still_cached.get(&ino) == Some(&at) {
                self.still_cached.remove(&ino);
                self.recheck_waiters(TREE);
            }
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
            // The mount learns of a fence only once that is replicated. If the leader's own link is at fault, that never
            // happens, and the mount keeps its session and its locks with the next leader.
            SessionStatus::Fencing => return,
            SessionStatus::Fenced => return self.send(session, ToClient::SessionEnded),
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
            ToLeader::Acquire { request, wants } => self.enqueue(session, request, wants),
            ToLeader::Cancel { request } => {
                if let Some(&arrival) = self.arrival_by_id.get(&(session, request)) {
                    self.drop_request(arrival);
                }
            }
            ToLeader::Release { ino, stamp, .. } => self.handle_release(session, ino, stamp.counter),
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
            // Tell the mount how long the renewal lasts. The response contains a timestamp, not a duration.
            // Mounts of all kosfs versions add `limits.ttl` to that timestamp to get the session's expiry
            // time. To grant a shorter lifetime, backdate the timestamp by the difference.
            let less = self.limits.ttl - term;
            self.send(session, ToClient::Renewed { sent: sent.saturating_sub(less), alone });
        }
    }

    /// Adds the leases that a reconnecting mount got from the previous leader to this table. Returns false if
    /// any of them conflicts with a lease of another session.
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
        self.delay_writers(session);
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

    /// Changes a session's leases on an inode by calling the closure `how`. Then updates the session's lease
    /// count. Also marks the queued requests that the change may have unblocked, so that they are checked
    /// again.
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
