//! Limits the memory that the leader uses for leases. The leader recalls leases if one session holds too
//! many, or if the total is too high.

use alloc::vec::Vec;
use core::ops::Bound::{Excluded, Unbounded};

use kos_types::SessionId;

use super::table::LeaseTable;

/// The maximum number of leases to evict in one step. Each eviction sends a recall message to the mount. The
/// limit keeps those messages far below the capacity of the session's send queue.
const EVICTION_BATCH_MAX: usize = 1024;

impl LeaseTable {
    /// Returns true if the session can take more leases without exceeding its limit. `more` is the number of
    /// new leases. If there is no room, starts recalling some of the session's leases and returns false.
    pub(super) fn ensure_capacity(&mut self, now: u64, session: SessionId, more: usize) -> bool {
        self.ensure_below(now, session, more, self.limits.session_leases)
    }

    fn ensure_below(&mut self, now: u64, session: SessionId, more: usize, bound: usize) -> bool {
        let held = self.sessions.get(&session).map_or(0, |state| state.leases);
        if held + more <= bound {
            return true;
        }
        let leaving = self.recalls.values().filter(|recall| recall.session == session).count();
        if held + more > bound + leaving {
            self.recall_some(now, session, more);
        }
        false
    }

    /// Starts recalling leases when a session is nearly full. An offer cannot wait for room, and a mount that gets no
    /// offers needs an extra round trip for every file.
    pub(super) fn evict_ahead(&mut self, now: u64, session: SessionId) {
        self.ensure_below(now, session, 0, self.limits.session_leases - self.limits.session_leases / 16);
    }

    /// If too many inodes are leased, recalls some leases from the session that holds the most. No request
    /// waits for these recalls.
    pub(super) fn evict_if_over_limit(&mut self, now: u64) {
        if self.leased() <= self.limits.leased_inodes + self.recalls.len() {
            return;
        }
        let live = self.sessions.iter().filter(|&(&session, _)| self.is_live(session));
        if let Some((&most, _)) = live.max_by_key(|(_, state)| state.leases) {
            self.recall_some(now, most, 1);
        }
    }

    /// Returns the number of leased inodes. An inode with several kinds of lease is counted once per kind.
    #[must_use]
    pub fn leased(&self) -> usize {
        self.readers.len() + self.inodes.len()
    }

    /// Recalls a batch of a session's leases to make room for new ones. Working in batches avoids searching
    /// for a lease to evict on every grant.
    ///
    /// A batch is an eighth of the session's leases, up to `EVICTION_BATCH_MAX`. The argument `least` is the
    /// minimum batch size.
    ///
    /// Shared leases on whole files and directories are chosen first, in round-robin order. If there are too
    /// few of them, byte-range leases fill the batch: shared before exclusive, and oldest first.
    fn recall_some(&mut self, now: u64, session: SessionId, least: usize) {
        let Some(state) = self.sessions.get_mut(&session) else { return };
        let (bit, count) = (state.bit, least.max((state.leases / 8).min(EVICTION_BATCH_MAX)));
        let behind = self.readers.held_by(bit, (Excluded(state.eviction_cursor), Unbounded));
        let reads: Vec<_> =
            behind.chain(self.readers.held_by(bit, ..=state.eviction_cursor)).take(count).collect();
        state.eviction_cursor = reads.last().copied().unwrap_or(state.eviction_cursor);
        let mut due = Vec::new();
        if reads.len() < count {
            for (&ino, inode) in &self.inodes {
                let own = inode.ranges.iter().filter(|p| p.owner == session && p.recall.is_none());
                due.extend(own.map(|p| (ino, *p)));
            }
            if due.len() > count - reads.len() {
                due.select_nth_unstable_by_key(count - reads.len(), |(ino, p)| (p.mode, p.since, *ino));
            }
            due.truncate(count - reads.len());
        }
        for read in reads {
            due.extend(self.expand(read, &[bit]).into_iter().map(|range| (read.0, range)));
        }
        for (ino, range) in due {
            self.recall(now, ino, &range, range.span);
        }
    }
}
