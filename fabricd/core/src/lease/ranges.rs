//! The byte-range leases on one inode, with operations to split, merge and search them. The leader's list has
//! the ranges of all sessions, and a mount's list has only its own.

use alloc::vec::Vec;

use kos_types::SessionId;

use super::{GrantId, Lane, LeaseSpec, Mode, Span};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaseRange {
    pub(super) owner: SessionId,
    pub(super) lane: Lane,
    pub(super) span: Span,
    pub(super) mode: Mode,
    /// The time at which the newest part of this range was granted.
    pub(super) since: u64,
    /// The outstanding recall of this range, if any.
    pub(super) recall: Option<GrantId>,
}

impl LeaseRange {
    pub(super) const fn new(owner: SessionId, want: &LeaseSpec, since: u64) -> Self {
        Self { owner, lane: want.lane, span: want.span, mode: want.mode, since, recall: None }
    }

    fn overlaps(&self, lane: Lane, span: Span) -> bool {
        self.lane == lane && self.span.overlaps(span)
    }

    /// Returns true if `next` starts where this range ends and the two can be merged. Both ranges must be at
    /// least `hold` old. A newer range is still protected from recalls, so it needs its own grant time.
    fn can_merge(&self, next: &Self, now: u64, hold: u64) -> bool {
        let is_same_kind = self.owner == next.owner && self.lane == next.lane && self.mode == next.mode;
        let free = self.recall.is_none() && next.recall.is_none();
        let old = self.since.max(next.since) + hold <= now;
        is_same_kind && free && old && self.span.end == next.span.start
    }
}

#[derive(Debug, Default)]
pub(super) struct LeaseRanges(Vec<LeaseRange>);

impl LeaseRanges {
    pub(super) fn iter(&self) -> impl Iterator<Item = &LeaseRange> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut LeaseRange> {
        self.0.iter_mut()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn count_of(&self, owner: SessionId) -> usize {
        self.0.iter().filter(|range| range.owner == owner).count()
    }

    /// Adds ranges without merging them. Their sessions must have no other ranges in the same lane.
    pub(super) fn extend(&mut self, new: impl Iterator<Item = LeaseRange>) {
        self.0.extend(new);
    }

    /// Adds a lease. Where the owner already holds a lease on the same bytes, the stronger lease is kept
    /// (exclusive is stronger than shared). An owner's ranges therefore never overlap, unless one of them is
    /// being recalled. Also merges the owner's adjacent ranges if they are older than `hold`.
    pub(super) fn insert(&mut self, new: LeaseRange, hold: u64) {
        let own = |p: &LeaseRange| p.owner == new.owner && p.recall.is_none();
        self.replace_within(new.lane, new.span, |p| own(p) && p.mode <= new.mode, |_| None);
        let mut spans = Vec::from([new.span]);
        for range in self.0.iter().filter(|p| own(p) && p.overlaps(new.lane, new.span)) {
            spans = spans.iter().flat_map(|span| span.minus(range.span)).collect();
        }
        self.0.extend(spans.iter().map(|&span| LeaseRange { span, ..new }));
        self.0.sort_by_key(|p| (p.owner, p.lane, p.mode, p.recall, p.span));
        self.0.dedup_by(|next, range| {
            // Merge only this owner's ranges, because the caller updates only this owner's lease count.
            let joins = range.owner == new.owner && range.can_merge(next, new.since, hold);
            if joins {
                range.span.end = next.span.end;
                range.since = range.since.max(next.since);
            }
            joins
        });
    }

    /// Marks the owner's leases within `span` as recalled. A range that crosses either end of `span` is
    /// split. Returns true if any lease was marked.
    ///
    /// Even leases that were granted after the recall was first sent are marked. By the time a recall is
    /// resent on a new connection, such leases may have been merged with older leases and cannot be told
    /// apart.
    pub(super) fn mark_recalled(
        &mut self,
        owner: SessionId,
        lane: Lane,
        span: Span,
        recall: GrantId,
    ) -> bool {
        let due = |p: &LeaseRange| p.owner == owner && p.recall.is_none();
        self.replace_within(lane, span, due, |inside| Some(LeaseRange { recall: Some(recall), ..inside }))
    }

    /// Splits the ranges that match `which` at the ends of `span`, and replaces each inner part with the
    /// result of `inside`. Returns true if any range was affected.
    fn replace_within(
        &mut self,
        lane: Lane,
        span: Span,
        which: impl Fn(&LeaseRange) -> bool,
        inside: impl Fn(LeaseRange) -> Option<LeaseRange>,
    ) -> bool {
        let hit = |p: &LeaseRange| p.overlaps(lane, span) && which(p);
        if !self.0.iter().any(hit) {
            return false;
        }
        let mut left = Vec::with_capacity(self.0.len() + 2);
        for range in self.0.drain(..) {
            if hit(&range) {
                left.extend(range.span.minus(span).map(|span| LeaseRange { span, ..range }));
                left.extend(inside(LeaseRange { span: range.span.intersection(span), ..range }));
            } else {
                left.push(range);
            }
        }
        self.0 = left;
        true
    }

    pub(super) fn retain(&mut self, which: impl FnMut(&LeaseRange) -> bool) {
        self.0.retain(which);
    }

    /// Returns true if the ranges that match `which` together cover all of `want`.
    pub(super) fn cover(&self, want: &LeaseSpec, which: impl Fn(&LeaseRange) -> bool) -> bool {
        let fits = |p: &&LeaseRange| p.lane == want.lane && p.mode >= want.mode && which(p);
        let mut from = want.span.start;
        while from < want.span.end {
            let contains_from = |p: &&LeaseRange| p.span.start <= from && from < p.span.end;
            let Some(end) = self.0.iter().filter(fits).filter(contains_from).map(|p| p.span.end).max() else {
                return false;
            };
            from = end;
        }
        true
    }

    /// Returns the ranges of other sessions that conflict with `want`.
    pub(super) fn blocking(&self, owner: SessionId, want: &LeaseSpec) -> impl Iterator<Item = &LeaseRange> {
        self.0.iter().filter(move |p| {
            let exclusive = p.mode == Mode::Exclusive || want.mode == Mode::Exclusive;
            p.owner != owner && exclusive && p.overlaps(want.lane, want.span)
        })
    }
}
