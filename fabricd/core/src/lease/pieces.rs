//! The byte-range leases on one inode, with operations to split, merge and search them. The leader's list has
//! the ranges of all sessions, and a mount's list has only its own.

use alloc::vec::Vec;

use kos_types::SessionId;

use super::{GrantId, Lane, Mode, Span, Want};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) owner: SessionId,
    pub(super) lane: Lane,
    pub(super) span: Span,
    pub(super) mode: Mode,
    /// The time at which the newest part of this range was granted.
    pub(super) since: u64,
    /// The outstanding recall of this range, if any.
    pub(super) recall: Option<GrantId>,
}

impl Piece {
    pub(super) const fn new(owner: SessionId, want: &Want, since: u64) -> Self {
        Self { owner, lane: want.lane, span: want.span, mode: want.mode, since, recall: None }
    }

    fn is_in(&self, lane: Lane, span: Span) -> bool {
        self.lane == lane && self.span.overlaps(span)
    }

    /// Returns true if `next` directly follows this range and the two can be merged. A new lease stays
    /// separate until it has been held for `hold`, so that its minimum hold time is tracked on its own.
    fn joins(&self, next: &Self, now: u64, hold: u64) -> bool {
        let alike = self.owner == next.owner && self.lane == next.lane && self.mode == next.mode;
        let free = self.recall.is_none() && next.recall.is_none();
        let old = self.since.max(next.since) + hold <= now;
        alike && free && old && self.span.end == next.span.start
    }
}

#[derive(Debug, Default)]
pub(super) struct Pieces(Vec<Piece>);

impl Pieces {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Piece> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Piece> {
        self.0.iter_mut()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, owner: SessionId) -> usize {
        self.0.iter().filter(|piece| piece.owner == owner).count()
    }

    /// Adds ranges without merging them. Their sessions must have no other ranges in the same lane.
    pub(super) fn extend(&mut self, new: impl Iterator<Item = Piece>) {
        self.0.extend(new);
    }

    /// Adds a lease, replacing its owner's equal or weaker leases in that range and leaving stronger ones. An
    /// owner's ranges therefore never overlap unless one is being recalled. Also merges adjacent ranges that
    /// are older than `hold`.
    pub(super) fn insert(&mut self, new: Piece, hold: u64) {
        let own = |p: &Piece| p.owner == new.owner && p.recall.is_none();
        self.cut(new.lane, new.span, |p| own(p) && p.mode <= new.mode, |_| None);
        let mut spans = Vec::from([new.span]);
        for piece in self.0.iter().filter(|p| own(p) && p.is_in(new.lane, new.span)) {
            spans = spans.iter().flat_map(|span| span.minus(piece.span)).collect();
        }
        self.0.extend(spans.iter().map(|&span| Piece { span, ..new }));
        self.0.sort_by_key(|p| (p.owner, p.lane, p.mode, p.recall, p.span));
        self.0.dedup_by(|next, piece| {
            // Merge only this owner's ranges, because the caller updates only this owner's lease count.
            let joins = piece.owner == new.owner && piece.joins(next, new.since, hold);
            if joins {
                piece.span.end = next.span.end;
                piece.since = piece.since.max(next.since);
            }
            joins
        });
    }

    /// Marks the owner's leases within `span` as recalled, splitting ranges at its ends. Returns true if
    /// there were any.
    ///
    /// Leases granted after the recall are marked too, because a recall that is resent on a new connection
    /// may find them merged with older ones.
    pub(super) fn mark(&mut self, owner: SessionId, lane: Lane, span: Span, recall: GrantId) -> bool {
        let due = |p: &Piece| p.owner == owner && p.recall.is_none();
        self.cut(lane, span, due, |inside| Some(Piece { recall: Some(recall), ..inside }))
    }

    /// Splits the ranges that match `which` at the ends of `span`, and replaces each inner part with the
    /// result of `inside`. Returns true if any range was affected.
    fn cut(
        &mut self,
        lane: Lane,
        span: Span,
        which: impl Fn(&Piece) -> bool,
        inside: impl Fn(Piece) -> Option<Piece>,
    ) -> bool {
        let hit = |p: &Piece| p.is_in(lane, span) && which(p);
        if !self.0.iter().any(hit) {
            return false;
        }
        let mut left = Vec::with_capacity(self.0.len() + 2);
        for piece in self.0.drain(..) {
            if hit(&piece) {
                left.extend(piece.span.minus(span).map(|span| Piece { span, ..piece }));
                left.extend(inside(Piece { span: piece.span.and(span), ..piece }));
            } else {
                left.push(piece);
            }
        }
        self.0 = left;
        true
    }

    pub(super) fn retain(&mut self, which: impl FnMut(&Piece) -> bool) {
        self.0.retain(which);
    }

    /// Returns true if the ranges that match `which` together cover all of `want`.
    pub(super) fn cover(&self, want: &Want, which: impl Fn(&Piece) -> bool) -> bool {
        let fits = |p: &&Piece| p.lane == want.lane && p.mode >= want.mode && which(p);
        let mut from = want.span.start;
        while from < want.span.end {
            let there = |p: &&Piece| p.span.start <= from && from < p.span.end;
            let Some(end) = self.0.iter().filter(fits).filter(there).map(|p| p.span.end).max() else {
                return false;
            };
            from = end;
        }
        true
    }

    /// Returns the ranges of other sessions that conflict with `want`.
    pub(super) fn blocking(&self, owner: SessionId, want: &Want) -> impl Iterator<Item = &Piece> {
        self.0.iter().filter(move |p| {
            let exclusive = p.mode == Mode::Exclusive || want.mode == Mode::Exclusive;
            p.owner != owner && exclusive && p.is_in(want.lane, want.span)
        })
    }
}
