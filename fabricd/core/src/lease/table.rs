//! The leader's lease table: sessions, their leases, and fencing.
//!
//! The table exists only in memory. The metadata stores just each session's epoch, and a new leader learns
//! the leases from the mounts when they reconnect.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::{Holders, Seat, Seats};
use super::keeps::Keeps;
use super::pieces::Pieces;
use super::queue::Request;
use super::{Epoch, GrantId, Lane, Limits, RequestId, TREE, ToClient, ToLeader, Want};

/// Where a session's mount runs relative to the leader, which determines the session's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// The mount is on the leader's machine, and no failover is possible.
    Here,
    /// The mount is on an elected leader's machine, and may fail together with it. Its session is valid only
    /// as long as the leader's own lease.
    Beside,
    /// The mount is on another machine. Its session lasts for [`Limits::ttl_far`].
    Far,
}

/// An input to the leader's lease table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A session was opened, or reopened with a higher epoch, in the metadata.
    Opened {
        session: SessionId,
        /// The session's current epoch.
        epoch: Epoch,
    },
    /// Registers the session of the mount in the leader's own process. This session never expires, because it
    /// cannot outlive the leader.
    Resides {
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
        /// True if the leader is shutting down. Mounts in other processes must then return all leases, and
        /// get no new ones.
        retire: bool,
    },
    /// Stops granting leases to mounts in other processes, because a new leader is about to take over. Their
    /// current leases stay valid, and `RecallAll` then applies only to those mounts.
    Hold,
    /// The leader has started accepting connections, so the previous leader's sessions can reconnect.
    Listening,
    /// A session has a new connection.
    Connected {
        session: SessionId,
        /// Where the session's mount runs.
        site: Site,
    },
    /// A session's mount understands [`ToClient::Flush`].
    Flushes(SessionId),
    /// The previous leader's machine is down, and these sessions belonged to its local mounts. They expire
    /// immediately unless they have reconnected.
    Silent(Vec<SessionId>),
    /// Sets whether a local mount has inherited buffered writes from a previous process, without leases for
    /// them. While it has, other mounts get no leases.
    Resumes(bool),
    /// The leader is about to change these inodes. Their read leases are recalled, and no new ones are
    /// granted. See [`Table::may_change`].
    Change(Vec<Ino>),
    /// A change that was announced with `Event::Change` has been applied or abandoned.
    Changed(Vec<Ino>),
    /// A timer has fired; see `Table::next_deadline`.
    Tick,
}

/// An action that the leader must carry out. Actions must be handled in the order in which they are returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message to a session, after confirming that this node was still the leader when the event
    /// occurred. Do not resend it if the connection breaks.
    Send {
        session: SessionId,
        /// The session epoch to which the message is addressed.
        epoch: Epoch,
        message: ToClient,
    },
    /// Raise the session's epoch in the metadata, and then report [`Event::Fenced`]. Until then, the
    /// session's leases are not granted to other mounts.
    Fence {
        session: SessionId,
        /// The epoch to invalidate.
        epoch: Epoch,
    },
    /// Close a fenced session in the metadata. Its caches have expired too, so future leaders need not wait
    /// for it.
    Close {
        session: SessionId,
        /// The session's epoch after the fence.
        epoch: Epoch,
    },
}

/// A deadline that is never reached.
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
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
pub(super) struct Session {
    epoch: Epoch,
    state: State,
    /// True if the session may hold leases from a previous leader that it has not reported.
    unknown: bool,
    /// The time at which the session expires, or `NEVER` for the mount in the leader's process.
    expires: u64,
    /// If the mount is on the leader's machine, the time at which it first connected to this leader.
    pub(super) beside: Option<u64>,
    /// The maximum lifetime that a renewal gives this session.
    ttl: u64,
    pub(super) seat: Seat,
    /// The number of leases that the session holds, counting both range records and bits in `Table::readers`.
    pub(super) leases: usize,
    /// The last shared lease that was evicted. The next round-robin eviction continues after it.
    pub(super) hand: (Ino, Lane),
    pub(super) waiting: usize,
    pub(super) keeps: usize,
    /// True if the session's mount understands [`ToClient::Flush`].
    pub(super) flushes: bool,
}

/// The leases and queued requests of one inode.
#[derive(Debug, Default)]
pub(super) struct Inode {
    pub(super) pieces: Pieces,
    /// The arrival numbers of the queued requests that need a lease on this inode.
    pub(super) waiting: BTreeSet<u64>,
}

/// A recall that a session has not acknowledged yet.
#[derive(Debug)]
pub(super) struct Recall {
    pub(super) session: SessionId,
    pub(super) deadline: u64,
    pub(super) message: ToClient,
    pub(super) ino: Ino,
}

/// The leader's state machine for sessions and leases.
#[derive(Debug)]
pub struct Table {
    pub(super) limits: Limits,
    last: GrantId,
    pub(super) arrivals: u64,
    pub(super) sessions: BTreeMap<SessionId, Session>,
    pub(super) seats: Seats,
    pub(super) inodes: BTreeMap<Ino, Inode>,
    /// Shared leases that cover a whole file or directory and are not being recalled, stored as one bit per
    /// session.
    pub(super) readers: Holders<(Ino, Lane)>,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) named: BTreeMap<(SessionId, RequestId), u64>,
    pub(super) recalls: BTreeMap<GrantId, Recall>,
    pub(super) keeps: Keeps,
    /// The arrival numbers of the queued requests that need to be re-evaluated.
    pub(super) stale: BTreeSet<u64>,
    /// True if the leader is stepping down, and grants leases only to the mount in its own process.
    pub(super) retired: bool,
    /// True while a local mount commits writes that it inherited from a previous process. Only local mounts
    /// get leases meanwhile.
    pub(super) resumes: bool,
    /// Timers for deferred recalls: the time at which a lease's minimum hold time ends, and its inode.
    pub(super) holds: BTreeSet<(u64, Ino)>,
    /// The time left on the leader's own lease, during which no other leader can be elected.
    lead: u64,
    pub(super) out: Vec<Action>,
}

impl Table {
    /// Creates the table of a new leader. `logged` lists the sessions stored in the metadata at the start of
    /// its term, including fenced sessions that were not closed or reopened. No lease is granted until each
    /// has reported its leases or expired.
    #[must_use]
    pub fn new(
        now: u64,
        term: u64,
        limits: Limits,
        logged: impl IntoIterator<Item = (SessionId, Epoch)>,
    ) -> Self {
        let mut table = Self {
            limits,
            last: GrantId { term, counter: 0 },
            arrivals: 0,
            sessions: BTreeMap::new(),
            seats: Seats::default(),
            inodes: BTreeMap::new(),
            readers: Holders::default(),
            requests: BTreeMap::new(),
            named: BTreeMap::new(),
            recalls: BTreeMap::new(),
            keeps: Keeps::default(),
            stale: BTreeSet::new(),
            retired: false,
            resumes: false,
            holds: BTreeSet::new(),
            lead: u64::MAX,
            out: Vec::new(),
        };
        logged.into_iter().for_each(|(session, epoch)| table.add(now, (session, epoch), State::Unclaimed));
        table
    }

    fn add(&mut self, now: u64, (id, epoch): (SessionId, Epoch), state: State) {
        let session = Session {
            epoch,
            state,
            unknown: state == State::Unclaimed,
            expires: now + self.limits.ttl + self.limits.margin,
            beside: None,
            ttl: self.limits.ttl,
            seat: self.seats.take(id),
            leases: 0,
            hand: (TREE, Lane::Data),
            waiting: 0,
            keeps: 0,
            flushes: false,
        };
        self.sessions.insert(id, session);
    }

    /// Handles one event and returns the resulting actions. `now` must never decrease.
    #[must_use]
    pub fn step(&mut self, now: u64, event: Event) -> Vec<Action> {
        self.pass_time(now);
        match event {
            Event::Opened { session, epoch } => self.open(now, session, epoch),
            Event::Resides { session, epoch } => {
                self.open(now, session, epoch);
                if let Some(known) = self.sessions.get_mut(&session) {
                    known.expires = NEVER;
                }
            }
            Event::Fenced { session, epoch } => {
                if let Some(known) = self.sessions.get_mut(&session).filter(|s| s.epoch < epoch) {
                    (known.state, known.epoch) = (State::Fenced, epoch);
                    self.silence(session);
                }
                self.pass_time(now);
            }
            Event::Closed { session } => self.forget(session),
            Event::RecallAll { retire } => self.recall_all(now, retire),
            Event::Hold => self.retired = true,
            Event::Message { session, epoch, message } => self.message(now, session, epoch, message),
            Event::Listening => {
                self.keeps.listens = true;
                let expires = now + self.limits.ttl + self.limits.margin;
                let unclaimed = self.sessions.values_mut().filter(|s| s.state == State::Unclaimed);
                unclaimed.for_each(|session| session.expires = expires);
            }
            Event::Connected { session, site } => match (self.sessions.get_mut(&session), site) {
                (Some(known), Site::Beside) => _ = known.beside.get_or_insert(now),
                (Some(known), Site::Far) => known.ttl = self.limits.ttl_far.min(self.limits.ttl),
                (None, _) | (_, Site::Here) => {}
            },
            Event::Flushes(session) => _ = self.sessions.get_mut(&session).map(|known| known.flushes = true),
            Event::Silent(gone) => {
                let gone = |(id, known): &(&SessionId, &mut Session)| {
                    known.state == State::Unclaimed && gone.contains(id)
                };
                self.sessions.iter_mut().filter(gone).for_each(|(_, known)| known.expires = now);
                self.pass_time(now);
            }
            Event::Resumes(resumes) => {
                self.resumes = resumes;
                self.stale.extend(self.requests.keys());
            }
            Event::Change(inodes) => self.begin_change(now, &inodes),
            Event::Changed(inodes) => self.end_change(&inodes),
            Event::Tick => {}
        }
        self.settle(now);
        core::mem::take(&mut self.out)
    }

    /// Returns the time at which the next [`Event::Tick`] is needed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let sessions = self.sessions.values().filter(|s| s.state != State::Fencing).map(|s| s.expires);
        let recall = self.recalls.values().map(|recall| recall.deadline).min();
        sessions.chain(recall).chain(self.holds.first().map(|hold| hold.0)).min()
    }

    /// Sets the time left on the leader's own lease, which caps the session lifetime of colocated mounts.
    pub const fn leads_for(&mut self, time: u64) {
        self.lead = time;
    }

    /// Returns the colocated sessions that cannot outlast the leader's own lease. After a failover, the new
    /// leader may end them as soon as it knows that this machine is down.
    #[must_use]
    pub fn beside(&self, now: u64) -> Vec<SessionId> {
        let time = self.limits.ttl + self.limits.margin;
        let since = |known: &Session| known.beside.is_some_and(|since| since + time <= now);
        self.sessions.iter().filter(|(_, known)| since(known)).map(|(&id, _)| id).collect()
    }

    /// Returns true if any session belongs to another process, including sessions that have not reconnected
    /// yet.
    #[must_use]
    pub fn has_others(&self) -> bool {
        self.sessions.values().any(|session| session.expires != NEVER)
    }

    /// Returns whether all recalls up to a marker have been acknowledged, and that marker. Pass `None` to
    /// mark the current point, and pass the returned marker when polling again.
    #[must_use]
    pub fn recalled(&self, since: Option<GrantId>) -> (bool, GrantId) {
        let last = since.unwrap_or(self.last);
        (self.recalls.keys().next().is_none_or(|&oldest| oldest > last), last)
    }

    pub(super) fn resides(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|known| known.expires == NEVER)
    }

    pub(super) fn next_id(&mut self) -> GrantId {
        self.last.counter += 1;
        self.last
    }

    pub(super) fn send(&mut self, session: SessionId, message: ToClient) {
        if let Some(epoch) = self.sessions.get(&session).map(|s| s.epoch) {
            self.out.push(Action::Send { session, epoch, message });
        }
    }

    /// Returns true while a mount may have buffered writes for which this leader knows no lease.
    #[must_use]
    pub fn is_learning(&self) -> bool {
        self.resumes || self.has_unknown()
    }

    /// Returns true while a session may hold unreported leases from a previous leader. Queued requests are
    /// not granted until then.
    pub(super) fn has_unknown(&self) -> bool {
        self.sessions.values().any(|s| s.unknown)
    }

    /// Returns the time by which `session` must acknowledge a recall that is sent now.
    pub(super) fn recall_deadline(&self, now: u64, session: SessionId) -> u64 {
        if self.resides(session) { NEVER } else { now + self.limits.recall }
    }

    pub(super) fn is_live(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|s| s.state == State::Live)
    }

    fn pass_time(&mut self, now: u64) {
        let silent = self.recalls.values().filter(|r| r.deadline <= now).map(|r| r.session);
        let expired = self.sessions.iter().filter(|(_, s)| s.expires <= now).map(|(&id, _)| id);
        for session in silent.chain(expired).collect::<Vec<_>>() {
            match self.sessions.get(&session) {
                Some(&Session { state: State::Fenced, epoch, .. }) => {
                    self.out.push(Action::Close { session, epoch });
                    self.forget(session);
                }
                _ => self.fence(session),
            }
        }
        while let Some(&(at, ino)) = self.holds.first().filter(|hold| hold.0 <= now) {
            self.holds.remove(&(at, ino));
            self.look_again(ino);
        }
    }

    fn open(&mut self, now: u64, session: SessionId, epoch: Epoch) {
        if self.sessions.get(&session).is_some_and(|s| s.epoch >= epoch) {
            return;
        }
        self.forget(session);
        self.add(now, (session, epoch), State::Live);
    }

    fn message(&mut self, now: u64, session: SessionId, epoch: Epoch, message: ToLeader) {
        let Some(known) = self.sessions.get(&session).filter(|s| s.epoch == epoch) else {
            return self.out.push(Action::Send { session, epoch, message: ToClient::Gone });
        };
        match known.state {
            State::Fencing | State::Fenced => return self.send(session, ToClient::Gone),
            // Ignore messages until the session has reported its leases with `Hello`.
            State::Unclaimed if !matches!(message, ToLeader::Hello { .. }) => return,
            State::Unclaimed | State::Live => {}
        }
        match message {
            ToLeader::Hello { sent, held } => {
                if known.state == State::Unclaimed && !self.claim(now, session, &held) {
                    // The reported leases conflict with another session's, so the two reports cannot both be
                    // correct.
                    return self.fence(session);
                }
                self.unkeep(session, TREE);
                self.renew(now, session, sent);
                // Resend outstanding recalls, which may have been lost with the old connection.
                let again = self.recalls.values().filter(|r| r.session == session);
                for message in again.map(|r| r.message.clone()).collect::<Vec<_>>() {
                    self.send(session, message);
                }
            }
            ToLeader::Renew { sent } => self.renew(now, session, sent),
            ToLeader::Ask { request, wants } => match Want::kept_by(&wants) {
                Some(ino) => self.keep(session, request, ino),
                None => self.ask(session, request, wants),
            },
            ToLeader::Cancel { request } => {
                if let Some(&arrival) = self.named.get(&(session, request)) {
                    self.drop_request(arrival);
                }
            }
            ToLeader::Release { ino, .. } => self.unkeep(session, ino),
            ToLeader::Ack { recall, .. } => {
                if self.recalls.get(&recall).is_some_and(|r| r.session == session)
                    && let Some(done) = self.recalls.remove(&recall)
                {
                    self.change(session, done.ino, |pieces| pieces.retain(|p| p.recall != Some(recall)));
                }
            }
        }
    }

    fn renew(&mut self, now: u64, session: SessionId, sent: u64) {
        let alone = self.sessions.len() == 1;
        if let Some(known) = self.sessions.get_mut(&session).filter(|known| known.expires != NEVER) {
            // Never move the expiry earlier: the mount may miss this response and still rely on a previous,
            // longer lifetime.
            known.expires = known.expires.max(now + known.ttl + self.limits.margin);
            let term = known.beside.map_or(known.ttl, |_| known.ttl.min(self.lead));
            // Mounts of all versions count the full `ttl` from the returned timestamp, so shorten the
            // lifetime by backdating it.
            let less = self.limits.ttl - term;
            self.send(session, ToClient::Renewed { sent: sent.saturating_sub(less), alone });
        }
    }

    /// Restores the leases that a session holds from the previous leader. Returns false if they conflict with
    /// another session's.
    fn claim(&mut self, now: u64, session: SessionId, held: &[Want]) -> bool {
        for want in held {
            self.unfold_for(want);
            if self.blockers(session, want).next().is_some() {
                return false;
            }
            self.hold(now, session, want);
        }
        if let Some(known) = self.sessions.get_mut(&session) {
            (known.state, known.unknown) = (State::Live, false);
        }
        self.stale.extend(self.requests.keys());
        true
    }

    fn fence(&mut self, session: SessionId) {
        let Some(known) = self.sessions.get_mut(&session) else { return };
        if matches!(known.state, State::Fencing | State::Fenced) {
            return;
        }
        known.state = State::Fencing;
        self.out.push(Action::Fence { session, epoch: known.epoch });
        self.send(session, ToClient::Gone);
        self.silence(session);
    }

    /// Drops a session's queued requests and outstanding recalls.
    fn silence(&mut self, session: SessionId) {
        self.recalls.retain(|_, recall| recall.session != session);
        let waiting = self.requests.iter().filter(|(_, r)| r.session == session);
        for arrival in waiting.map(|(&arrival, _)| arrival).collect::<Vec<_>>() {
            self.drop_request(arrival);
        }
    }

    /// Removes a session and releases all of its leases.
    fn forget(&mut self, session: SessionId) {
        self.silence(session);
        self.unkeep(session, TREE);
        let held: Vec<_> =
            self.inodes.iter().filter(|(_, i)| i.pieces.of(session) > 0).map(|(&ino, _)| ino).collect();
        for ino in held {
            self.change(session, ino, |pieces| pieces.retain(|p| p.owner != session));
        }
        if let Some(gone) = self.sessions.remove(&session) {
            self.readers.remove_all(gone.seat);
            self.seats.free(gone.seat);
        }
        self.stale.extend(self.requests.keys());
    }

    /// Modifies a session's leases on an inode, updates its lease count, and marks the affected requests for
    /// re-evaluation.
    pub(super) fn change<R>(
        &mut self,
        session: SessionId,
        ino: Ino,
        how: impl FnOnce(&mut Pieces) -> R,
    ) -> R {
        let inode = self.inodes.entry(ino).or_default();
        let before = inode.pieces.of(session);
        let result = how(&mut inode.pieces);
        let after = inode.pieces.of(session);
        if inode.pieces.is_empty() && inode.waiting.is_empty() {
            self.inodes.remove(&ino);
        }
        if let Some(known) = self.sessions.get_mut(&session) {
            let was_full = known.leases + self.limits.request_wants > self.limits.session_leases;
            known.leases = known.leases + after - before;
            if was_full && after < before {
                let own = self.requests.iter().filter(|(_, r)| r.session == session);
                self.stale.extend(own.map(|(&arrival, _)| arrival));
            }
        }
        self.look_again(ino);
        result
    }

    fn look_again(&mut self, ino: Ino) {
        if ino == TREE {
            self.stale.extend(self.requests.keys());
        } else if let Some(inode) = self.inodes.get(&ino) {
            self.stale.extend(&inode.waiting);
        }
    }
}
