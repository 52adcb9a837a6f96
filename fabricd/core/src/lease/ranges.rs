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
    /// The time at which this lease was granted. If several leases were merged into this range, it is the
    /// time of the newest grant.
    pub(super) since: u64,
    /// The ID of the recall, if the leader has asked the holder to return its lease on this range.
    pub(super) recall: Option<GrantId>,
}

impl LeaseRange {
    pub(super) const fn new(owner: SessionId, want: &LeaseSpec, since: u64) -> Self {
        Self { owner, lane: want.lane, span: want.span, mode: want.mode, since, recall: None }
    }

    fn overlaps(&self, lane: Lane, span: Span) -> bool {
        self.lane == lane && self.span.overlaps(span)
    }

    /// Returns true if this leased range can be merged with the range `next`, which must start where this one
    /// ends.
    ///
    /// A new lease is protected from recalls for a while after its grant. The parameter `hold` is the length
    /// of that period. Two leases are merged only after the period has ended for both, because a merged range
    /// stores only one grant time.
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

    /// Adds leased ranges without merging them.
    ///
    /// Each lease covers one *lane* of the inode: its data, its attributes or its directory entries. The
    /// caller must not add a range for a session that already has a lease in that lane.
    pub(super) fn extend(&mut self, new: impl Iterator<Item = LeaseRange>) {
        self.0.extend(new);
    }

    /// Adds a lease. The session may already have a lease on some of the same bytes. For those bytes, only
    /// the stronger lease is kept: exclusive wins over shared. The exception is a lease that is being
    /// recalled. It stays unchanged, and may overlap the new lease.
    ///
    /// Also merges the session's adjacent ranges. The parameter `hold` is the minimum age that a range must
    /// have to be merged.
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
            // Merge only the ranges of the session that got the new lease. Merging changes a session's number
            // of leases, and the caller updates that number only for this session.
            let joins = range.owner == new.owner && range.can_merge(next, new.since, hold);
            if joins {
                range.span.end = next.span.end;
                range.since = range.since.max(next.since);
            }
            joins
        });
    }

    /// Marks a session's leases in the byte range `span` as recalled. A lease that extends beyond that range
    /// is split. Returns true if any lease was marked.
    ///
    /// Even leases that are newer than the recall are marked. This happens when the leader resends an old
    /// recall after a reconnect. The newer leases may have been merged with older ones, so they cannot be
    /// told apart.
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

    /// Replaces or removes the parts of leases that are inside `span`. The parts outside `span` are kept.
    /// Returns true if any lease was affected.
    ///
    /// `which` is a filter that selects the leases to change. The callback `inside` receives each affected
    /// part, and returns its replacement or `None` to remove it.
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

    /// Returns true if the ranges together cover all of the wanted lease. `which` is a filter that selects
    /// the ranges to consider.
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
