//! The leader's queue of lease requests, and the recalls that they trigger.
//!
//! A request is granted completely or not at all, so it holds nothing while it waits. Conflicting requests
//! are granted in arrival order, so none starves.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::pieces::Piece;
use super::table::{Recall, Session, Table};
use super::{Lane, Mode, RequestId, Span, TREE, ToClient, Want};
use kos_types::{Ino, SessionId};

#[derive(Debug)]
pub(super) struct Request {
    pub(super) session: SessionId,
    pub(super) id: RequestId,
    pub(super) wants: Vec<Want>,
}

/// A held lease that conflicts with a request, with its inode.
type Blocker = (Ino, Piece);

impl Table {
    /// Queues a lease request, or refuses it if it is invalid or exceeds a limit.
    pub(super) fn ask(&mut self, session: SessionId, id: RequestId, wants: Vec<Want>) {
        if let Some(&arrival) = self.named.get(&(session, id)) {
            // The request was resent on a new connection, and keeps its position in the queue.
            self.stale.insert(arrival);
            return;
        }
        let bounds = self.limits;
        let empty = wants.iter().any(|want| want.span.start >= want.span.end);
        let Some(known) = self.sessions.get_mut(&session) else { return };
        if empty || wants.len() > bounds.request_wants || known.waiting >= bounds.session_requests {
            return self.send(session, ToClient::Refused { request: id });
        }
        known.waiting += 1;
        self.arrivals += 1;
        let arrival = self.arrivals;
        for want in &wants {
            self.inodes.entry(want.ino).or_default().waiting.insert(arrival);
        }
        self.named.insert((session, id), arrival);
        self.requests.insert(arrival, Request { session, id, wants });
        self.stale.insert(arrival);
    }

    /// Removes a request from the queue, which may unblock later requests.
    pub(super) fn drop_request(&mut self, arrival: u64) -> Option<Request> {
        let request = self.requests.remove(&arrival)?;
        self.named.remove(&(request.session, request.id));
        self.stale.remove(&arrival);
        if let Some(known) = self.sessions.get_mut(&request.session) {
            known.waiting -= 1;
        }
        for want in &request.wants {
            if let Some(inode) = self.inodes.get_mut(&want.ino) {
                inode.waiting.remove(&arrival);
                // This empty change marks the inode's other waiters for re-evaluation.
                self.change(request.session, want.ino, |_| ());
            }
        }
        Some(request)
    }

    /// Re-evaluates the marked requests, granting and recalling leases, until none is left.
    pub(super) fn settle(&mut self, now: u64) {
        while let Some(arrival) = self.stale.pop_first() {
            if !self.has_unknown() {
                self.consider(now, arrival);
            }
        }
    }

    fn consider(&mut self, now: u64, arrival: u64) {
        let Some(request) = self.requests.get(&arrival) else { return };
        let (session, id, wants) = (request.session, request.id, request.wants.clone());
        if self.sessions.len() > 1 && wants.iter().any(|want| want.ino == TREE) {
            self.drop_request(arrival);
            return self.send(session, ToClient::Refused { request: id });
        }
        let is_beside = self.sessions.get(&session).is_some_and(|known| known.beside.is_some());
        if (self.retired || self.resumes && !is_beside) && !self.resides(session) {
            return;
        }
        if wants.iter().any(|want| self.is_behind(arrival, session, want)) {
            return;
        }
        let mut is_free = true;
        for want in &wants {
            self.unfold_for(want);
            // Recompute the conflicts for each wanted lease, because the previous iteration may have split a
            // range.
            for (ino, piece) in self.blockers(session, want).collect::<Vec<_>>() {
                is_free = false;
                self.recall_unless_new(now, ino, &piece, want.span);
            }
        }
        let room = self.make_room(now, session, wants.len());
        if is_free && room {
            self.grant(now, arrival);
        }
    }

    /// Returns true if an earlier queued request of another session conflicts with `want`.
    fn is_behind(&self, arrival: u64, session: SessionId, want: &Want) -> bool {
        let inodes = [want.ino, TREE].into_iter().filter_map(|ino| self.inodes.get(&ino));
        let before = inodes.flat_map(|inode| inode.waiting.range(..arrival));
        before
            .filter_map(|before| self.requests.get(before))
            .any(|other| other.session != session && other.wants.iter().any(|theirs| theirs.conflicts(want)))
    }

    /// Returns the leases of other sessions that conflict with `want`. Call `unfold_for` first, so that
    /// leases stored as bits are included.
    pub(super) fn blockers(&self, session: SessionId, want: &Want) -> impl Iterator<Item = Blocker> {
        let own = self.inodes.get(&want.ino).into_iter();
        let own = own.flat_map(move |inode| inode.pieces.blocking(session, want).map(|p| (want.ino, *p)));
        let tree = self.inodes.get(&TREE).into_iter().flat_map(|tree| tree.pieces.iter());
        own.chain(tree.filter(move |p| p.owner != session).map(|p| (TREE, *p)))
    }

    /// Recalls the part of a lease that overlaps `span`, or sets a timer if the lease's minimum hold time has
    /// not passed.
    ///
    /// A recall never extends beyond the held lease. The kernel's invalidation waits for reads of the
    /// recalled range, and a read outside the lease could itself be waiting for a lease.
    fn recall_unless_new(&mut self, now: u64, ino: Ino, piece: &Piece, span: Span) {
        let until = piece.since + self.limits.hold;
        if piece.recall.is_some() || !self.is_live(piece.owner) {
            return;
        }
        if piece.mode == Mode::Exclusive && now < until {
            self.holds.insert((until, ino));
            return;
        }
        let pieces = self.inodes.get(&ino).map_or(0, |inode| inode.pieces.of(piece.owner));
        let whole = ino == TREE || pieces >= self.limits.inode_pieces;
        self.recall(now, ino, piece, if whole { piece.span } else { piece.span.and(span) });
    }

    pub(super) fn recall_all(&mut self, now: u64, retire: bool) {
        self.retired |= retire;
        if retire {
            self.recall_keeps(now);
            self.unfold_all();
        }
        // If mounts may keep their leases, send each a single flush request: a mount can hold more leases
        // than it could return in time.
        let flushes =
            |(&id, known): (&SessionId, &Session)| (known.flushes && self.is_live(id)).then_some(id);
        let flushing: BTreeSet<_> =
            self.sessions.iter().filter(|_| !self.retired).filter_map(flushes).collect();
        flushing.iter().for_each(|&session| self.request_flush(now, session));
        let mut all: Vec<Blocker> = Vec::new();
        for (&ino, inode) in &self.inodes {
            let due = |p: &&Piece| {
                // At shutdown, skip the mount in the leader's process, which passes unflushed writes to its
                // successor.
                let is_other = !self.retired || !self.resides(p.owner);
                let asked = is_other && (retire || p.mode == Mode::Exclusive);
                asked && p.recall.is_none() && self.is_live(p.owner) && !flushing.contains(&p.owner)
            };
            all.extend(inode.pieces.iter().filter(due).map(|p| (ino, *p)));
        }
        for (ino, piece) in all {
            self.recall(now, ino, &piece, piece.span);
        }
    }

    fn request_flush(&mut self, now: u64, session: SessionId) {
        let id = self.next_id();
        let (message, deadline) = (ToClient::Flush { id }, self.recall_deadline(now, session));
        self.recalls.insert(id, Recall { session, deadline, message: message.clone(), ino: TREE });
        self.send(session, message);
    }

    pub(super) fn recall(&mut self, now: u64, ino: Ino, piece: &Piece, span: Span) {
        let id = self.next_id();
        let (session, lane) = (piece.owner, piece.lane);
        if !self.change(session, ino, |pieces| pieces.mark(session, lane, span, id)) {
            return;
        }
        let message = ToClient::Recall { id, ino, lane, span };
        let deadline = self.recall_deadline(now, session);
        self.recalls.insert(id, Recall { session, deadline, message: message.clone(), ino });
        self.send(session, message);
    }

    fn grant(&mut self, now: u64, arrival: u64) {
        let Some(mut request) = self.drop_request(arrival) else { return };
        let (session, id) = (request.session, self.next_id());
        for want in &mut request.wants {
            let wide = Want { span: Span::ALL, ..*want };
            // If no other session is affected, grant the whole file. Most files have a single user, who then
            // needs only one lease.
            if want.lane == Lane::Data && self.is_free(session, &wide) {
                *want = wide;
            }
            self.hold(now, session, want);
        }
        self.send(session, ToClient::Granted { request: request.id, id, grants: request.wants });
        self.shed(now);
    }

    fn is_free(&self, session: SessionId, want: &Want) -> bool {
        let waits = |inode: &super::table::Inode| {
            let mut waiting = inode.waiting.iter().filter_map(|arrival| self.requests.get(arrival));
            waiting.any(|other| other.session != session)
        };
        self.blockers(session, want).next().is_none() && !self.inodes.get(&want.ino).is_some_and(waits)
    }
}
