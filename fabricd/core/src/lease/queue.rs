//! The leader's queue of lease requests, and the recalls that they trigger.
//!
//! A request can ask for several leases. They are granted all at once, so a waiting request never holds only
//! some of them. Conflicting requests are granted in arrival order, so no request starves. The exception is a
//! request that waits for a restart (`is_held_back`).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::ranges::LeaseRange;
use super::table::{LeaseSession, LeaseTable, OutstandingRecall, RECALL_EXTENSIONS};
use super::{GrantId, Lane, LeaseSpec, Mode, RequestId, Span, TREE, ToClient};
use kos_types::{Ino, SessionId};

#[derive(Debug)]
pub(super) struct QueuedLeaseRequest {
    pub(super) session: SessionId,
    pub(super) id: RequestId,
    pub(super) wants: Vec<LeaseSpec>,
}

/// An existing lease that conflicts with a request, as `(inode, lease)`.
type Blocker = (Ino, LeaseRange);

impl LeaseTable {
    /// Queues a lease request, or refuses it if it is invalid or exceeds a limit.
    pub(super) fn enqueue(&mut self, session: SessionId, id: RequestId, wants: Vec<LeaseSpec>) {
        if let Some(&arrival) = self.arrival_by_id.get(&(session, id)) {
            // The request was resent on a new connection, and keeps its position in the queue.
            self.to_recheck.insert(arrival);
            return;
        }
        let bounds = self.limits;
        let empty = wants.iter().any(|want| want.span.start >= want.span.end);
        let Some(state) = self.sessions.get_mut(&session) else { return };
        if empty || wants.len() > bounds.request_wants || state.waiting >= bounds.session_requests {
            return self.send(session, ToClient::Refused { request: id });
        }
        state.waiting += 1;
        self.arrivals += 1;
        let arrival = self.arrivals;
        for want in &wants {
            self.inodes.entry(want.ino).or_default().waiting.insert(arrival);
        }
        self.arrival_by_id.insert((session, id), arrival);
        self.requests.insert(arrival, QueuedLeaseRequest { session, id, wants });
        self.to_recheck.insert(arrival);
    }

    /// Removes a request from the queue, which may unblock later requests.
    pub(super) fn drop_request(&mut self, arrival: u64) -> Option<QueuedLeaseRequest> {
        let request = self.requests.remove(&arrival)?;
        self.arrival_by_id.remove(&(request.session, request.id));
        self.to_recheck.remove(&arrival);
        if let Some(state) = self.sessions.get_mut(&request.session) {
            state.waiting -= 1;
        }
        for want in &request.wants {
            if let Some(inode) = self.inodes.get_mut(&want.ino) {
                inode.waiting.remove(&arrival);
                // Mark the inode's other waiting requests to be checked again. `update_ranges` does that as a
                // side effect, so call it with a closure that changes nothing.
                self.update_ranges(request.session, want.ino, |_| ());
            }
        }
        Some(request)
    }

    /// Processes the queued requests that may have become grantable (`to_recheck`). Each request is granted
    /// if possible. Otherwise the leases that block it are recalled.
    pub(super) fn process_queue(&mut self, now: u64) {
        while let Some(arrival) = self.to_recheck.pop_first() {
            if !self.has_unreported_leases() {
                self.try_grant(now, arrival);
            }
        }
    }

    fn try_grant(&mut self, now: u64, arrival: u64) {
        let Some(request) = self.requests.get(&arrival) else { return };
        let (session, id, wants) = (request.session, request.id, request.wants.clone());
        if self.sessions.len() > 1 && wants.iter().any(|want| want.ino == TREE) {
            self.drop_request(arrival);
            return self.send(session, ToClient::Refused { request: id });
        }
        if self.is_held_back(session, &wants) {
            return;
        }
        // Wait behind earlier conflicting requests. The exception is a request for `Span::END`, a lease that
        // only keeps the file's size fixed. It comes from a truncation that is blocking a lease recall. The
        // earlier requests may be waiting for that recall, so waiting behind them could deadlock.
        if wants
            .iter()
            .any(|want| want.span != Span::END && self.has_earlier_conflict(arrival, session, want))
        {
            return;
        }
        let mut is_free = true;
        for want in &wants {
            self.expand_conflicting(want);
            // Look up the conflicting leases again in each iteration. A recall in the previous iteration may
            // have split a leased range, so an earlier result could be outdated.
            for (ino, range) in self.blockers(session, want).collect::<Vec<_>>() {
                is_free = false;
                self.recall_unless_new(now, ino, &range, want.span);
            }
        }
        let has_capacity = self.ensure_capacity(now, session, wants.len());
        if is_free && has_capacity {
            self.grant(now, arrival);
        }
    }

    /// Returns true if the wanted lease must wait for an earlier request in the queue. That is the case if
    /// another session has asked for a conflicting lease.
    fn has_earlier_conflict(&self, arrival: u64, session: SessionId, want: &LeaseSpec) -> bool {
        let inodes = [want.ino, TREE].into_iter().filter_map(|ino| self.inodes.get(&ino));
        let before = inodes.flat_map(|inode| inode.waiting.range(..arrival));
        before
            .filter_map(|before| self.requests.get(before))
            .filter(|other| other.session != session && !self.is_held_back(other.session, &other.wants))
            .any(|other| other.wants.iter().any(|theirs| theirs.conflicts(want)))
    }

    /// Returns true if a request must wait for a restart, or for a fenced mount's cache. Later requests may
    /// overtake it, because the restarting mount can need the same leases in order to finish.
    fn is_held_back(&self, session: SessionId, wants: &[LeaseSpec]) -> bool {
        let is_colocated = self.sessions.get(&session).is_some_and(|state| state.colocated_since.is_some());
        let is_paused = (self.retired || self.is_resuming && !is_colocated) && !self.is_in_process(session);
        is_paused
            || wants.iter().any(|want| {
                self.is_reserved_against(session, want.ino) || self.is_still_cached(session, want)
            })
    }

    /// Returns the leases of other sessions that conflict with the wanted lease.
    ///
    /// This function sees only leases that are stored as `LeaseRange` records. Most shared leases are stored
    /// in a bitmap instead. Call `expand_conflicting` first, to convert the relevant ones to records.
    pub(super) fn blockers(&self, session: SessionId, want: &LeaseSpec) -> impl Iterator<Item = Blocker> {
        let own = self.inodes.get(&want.ino).into_iter();
        let own = own.flat_map(move |inode| inode.ranges.blocking(session, want).map(|p| (want.ino, *p)));
        let tree = self.inodes.get(&TREE).into_iter().flat_map(|tree| tree.ranges.iter());
        own.chain(tree.filter(move |p| p.owner != session).map(|p| (TREE, *p)))
    }

    /// Recalls the part of a lease that overlaps the byte range `span`. An exclusive lease cannot be recalled
    /// until it has been held for a minimum time (`min_hold`). If the lease is too new, this function only
    /// sets a timer to try again.
    ///
    /// The recall never includes bytes outside the lease, because that could deadlock. To complete a recall,
    /// the mount must wait for all reads of the recalled bytes. A read of bytes outside the lease may itself
    /// be waiting for a lease.
    fn recall_unless_new(&mut self, now: u64, ino: Ino, range: &LeaseRange, span: Span) {
        let until = range.since + self.limits.min_hold;
        if range.recall.is_some() || !self.is_live(range.owner) {
            return;
        }
        if range.mode == Mode::Exclusive && now < until {
            self.hold_timers.insert((until, ino));
            return;
        }
        let ranges = self.inodes.get(&ino).map_or(0, |inode| inode.ranges.count_of(range.owner));
        let whole = ino == TREE || ranges >= self.limits.inode_ranges;
        self.recall(now, ino, range, if whole { range.span } else { range.span.intersection(span) });
    }

    /// Stops granting leases to client mounts, which can unblock the embedded mount's queued requests.
    pub(super) fn stop_granting(&mut self) {
        self.retired = true;
        self.to_recheck.extend(self.requests.keys());
    }

    pub(super) fn recall_all(&mut self, now: u64, retire: bool) {
        if retire {
            self.stop_granting();
            self.recall_read_leases(now);
            self.expand_all();
        }
        // Unless the leader is shutting down, only ask the mounts to flush their buffered writes. They keep
        // their leases. A mount can hold very many leases, so recalling all of them could time out.
        let flushes = |(&id, state): (&SessionId, &LeaseSession)| {
            (state.supports_flush && self.is_live(id)).then_some(id)
        };
        let flushing: BTreeSet<_> =
            self.sessions.iter().filter(|_| !self.retired).filter_map(flushes).collect();
        flushing.iter().for_each(|&session| self.request_flush(now, session));
        self.recall_where(now, |table, range| {
            // At shutdown, do not recall the leases of the mount that runs inside the leader's process.
            // That mount passes its unflushed writes to the next daemon process.
            let is_other = !table.retired || !table.is_in_process(range.owner);
            is_other && (retire || range.mode == Mode::Exclusive) && !flushing.contains(&range.owner)
        });
    }

    /// Recalls the selected leases of live sessions, unless they are already being recalled.
    fn recall_where(&mut self, now: u64, is_selected: impl Fn(&Self, &LeaseRange) -> bool) {
        let mut all: Vec<Blocker> = Vec::new();
        for (&ino, inode) in &self.inodes {
            let due = |p: &&LeaseRange| p.recall.is_none() && self.is_live(p.owner) && is_selected(self, p);
            all.extend(inode.ranges.iter().filter(due).map(|p| (ino, *p)));
        }
        for (ino, range) in all {
            self.recall(now, ino, &range, range.span);
        }
    }

    fn request_flush(&mut self, now: u64, session: SessionId) {
        let id = self.next_id();
        self.send_recall(now, session, (id, TREE), ToClient::Flush { id });
    }

    /// Sends a recall or a flush request, and starts the timer for its acknowledgement.
    pub(super) fn send_recall(
        &mut self,
        now: u64,
        session: SessionId,
        (id, ino): (GrantId, Ino),
        message: ToClient,
    ) {
        let deadline = self.recall_deadline(now, session).saturating_add(self.drop_time(session, ino));
        let deadline_max = deadline.saturating_add(self.limits.recall.saturating_mul(RECALL_EXTENSIONS));
        let recall =
            OutstandingRecall { session, deadline, deadline_max, message: message.clone(), ino, order: id };
        self.recalls.insert(id, recall);
        self.send(session, message);
    }

    pub(super) fn recall(&mut self, now: u64, ino: Ino, range: &LeaseRange, span: Span) {
        let id = self.next_id();
        let (session, lane) = (range.owner, range.lane);
        if !self.update_ranges(session, ino, |ranges| ranges.mark_recalled(session, lane, span, id)) {
            return;
        }
        self.send_recall(now, session, (id, ino), ToClient::Recall { id, ino, lane, span });
    }

    fn grant(&mut self, now: u64, arrival: u64) {
        let Some(mut request) = self.drop_request(arrival) else { return };
        let (session, id) = (request.session, self.next_id());
        for want in &mut request.wants {
            let wide = LeaseSpec { span: Span::ALL, ..*want };
            // Widen the lease to the whole file if that conflicts with no other session. Most files are used
            // by a single mount, which then needs only one lease per file.
            if want.lane == Lane::Data && self.is_uncontended(session, &wide) {
                *want = wide;
            }
            self.record_lease(now, session, want);
        }
        self.send(session, ToClient::Granted { request: request.id, id, grants: request.wants });
        self.evict_if_over_limit(now);
    }

    fn is_uncontended(&self, session: SessionId, want: &LeaseSpec) -> bool {
        let waits = |inode: &super::table::InodeLeases| {
            let mut waiting = inode.waiting.iter().filter_map(|arrival| self.requests.get(arrival));
            waiting.any(|other| other.session != session)
        };
        self.blockers(session, want).next().is_none() && !self.inodes.get(&want.ino).is_some_and(waits)
    }
}
