//! How a mount returns a lease that the leader has recalled. The mount takes these steps:
//!
//! 1. Block new requests that need the lease.
//! 2. Wait for the running requests that use it.
//! 3. Flush the buffered writes.
//! 4. Invalidate the caches.
//! 5. Acknowledge the recall.
//!
//! No step waits for a lease, so two recalls cannot deadlock.

use kos_types::Ino;

use super::LeaseOutput;
use super::client::MountLeaseState;
use super::ranges::LeaseRange;
use super::{GrantId, Lane, LeaseSpec, Mode, Span, TREE, ToLeader};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecallStage {
    Draining,
    Flushing,
    Invalidating,
}

#[derive(Debug)]
pub(super) struct RecallInProgress {
    ino: Ino,
    lane: Lane,
    span: Span,
    stage: RecallStage,
    mode: Mode,
}

impl RecallInProgress {
    /// Returns true if `want` overlaps the recalled range.
    fn overlaps(&self, want: &LeaseSpec) -> bool {
        let meets = want.ino == self.ino && want.lane == self.lane && want.span.overlaps(self.span);
        self.ino == TREE || meets
    }
}

impl MountLeaseState {
    pub(super) fn recall(&mut self, id: GrantId, ino: Ino, lane: Lane, span: Span) {
        let Some(owner) = self.session.as_ref().map(|s| s.id) else { return };
        if self.recalls.contains_key(&id) {
            // This recall is already in progress, so ignore the duplicate. The leader resends unacknowledged
            // recalls on each new connection.
            return;
        }
        if let Some(ranges) = self.held.get_mut(&ino) {
            ranges.mark_recalled(owner, lane, span, id);
        }
        self.recalls.insert(
            id,
            RecallInProgress { ino, lane, span, stage: RecallStage::Draining, mode: Mode::Shared },
        );
        self.advance(id);
    }

    pub(super) fn advance_all(&mut self) {
        let draining = self.recalls.iter().filter(|(_, recall)| recall.stage == RecallStage::Draining);
        for id in draining.map(|(&id, _)| id).collect::<alloc::vec::Vec<_>>() {
            self.advance(id);
        }
    }

    /// Starts flushing or invalidating a recalled range. This is postponed in two cases:
    ///
    /// - A running filesystem request still uses the range.
    /// - An earlier recall of an overlapping range has not finished.
    fn advance(&mut self, id: GrantId) {
        let draining = |recall: &&mut RecallInProgress| recall.stage == RecallStage::Draining;
        let Some(recall) = self.recalls.get_mut(&id).filter(draining) else { return };
        let (ino, lane, span) = (recall.ino, recall.lane, recall.span);
        let under = |want: &LeaseSpec| recall.overlaps(want);
        if self.running.values().any(|running| running.wants.iter().any(under)) {
            return;
        }
        let ranges = || self.held.get(&ino).into_iter().flat_map(|ranges| ranges.iter());
        let before =
            |p: &LeaseRange| p.lane == lane && p.span.overlaps(span) && p.recall.is_some_and(|of| of < id);
        if ranges().any(before) {
            return;
        }
        let Some(mode) = ranges().filter(|p| p.recall == Some(id)).map(|p| p.mode).max() else {
            // Acknowledge immediately, because the mount does not have the lease. Either it has already
            // returned the lease, or the grant never arrived.
            return self.acknowledge(id);
        };
        recall.mode = mode;
        if mode == Mode::Exclusive {
            recall.stage = RecallStage::Flushing;
            self.out.push(LeaseOutput::Flush { recall: id, ino, lane, span });
        } else {
            recall.stage = RecallStage::Invalidating;
            self.out.push(LeaseOutput::Invalidate { recall: id, ino, lane, span, mode });
        }
    }

    pub(super) fn flushed(&mut self, id: GrantId) {
        if let Some(recall) = self.recalls.get_mut(&id).filter(|recall| recall.stage == RecallStage::Flushing)
        {
            recall.stage = RecallStage::Invalidating;
            let (ino, lane, span, mode) = (recall.ino, recall.lane, recall.span, recall.mode);
            self.out.push(LeaseOutput::Invalidate { recall: id, ino, lane, span, mode });
        }
    }

    pub(super) fn invalidated(&mut self, id: GrantId) {
        if self.recalls.get(&id).is_some_and(|recall| recall.stage == RecallStage::Invalidating) {
            self.acknowledge(id);
        }
    }

    fn acknowledge(&mut self, id: GrantId) {
        let Some(recall) = self.recalls.remove(&id) else { return };
        if let Some(ranges) = self.held.get_mut(&recall.ino) {
            ranges.retain(|p| p.recall != Some(id));
            if ranges.is_empty() {
                self.held.remove(&recall.ino);
            }
        }
        self.send(ToLeader::Ack { recall: id, seq: 0 });
        self.advance_all();
    }
}
