//! The bounds of the leader's memory: which leases go back when a session holds too many, or all do.

use alloc::vec::Vec;
use core::ops::Bound::{Excluded, Unbounded};

use kos_types::SessionId;

use super::table::Table;

/// Leases that are recalled at once to make room: far fewer than may wait to be sent.
const AT_ONCE_MAX: usize = 1024;

impl Table {
    /// Whether the session may hold so many more. If not, some of its leases are recalled.
    pub(super) fn make_room(&mut self, now: u64, session: SessionId, more: usize) -> bool {
        let bound = self.limits.session_leases;
        let held = self.sessions.get(&session).map_or(0, |known| known.leases);
        if held + more <= bound {
            return true;
        }
        let leaving = self.recalls.values().filter(|recall| recall.session == session).count();
        if held + more > bound + leaving {
            self.recall_some(now, session, more);
        }
        false
    }

    /// Where too many inodes have leases, who holds most gives some back. Nobody waits for that.
    pub(super) fn shed(&mut self, now: u64) {
        if self.leased() <= self.limits.leased + self.recalls.len() {
            return;
        }
        let live = self.sessions.iter().filter(|&(&session, _)| self.is_live(session));
        if let Some((&most, _)) = live.max_by_key(|(_, known)| known.leases) {
            self.recall_some(now, most, 1);
        }
    }

    /// How many inodes have leases; one that has several kinds counts for each.
    #[must_use]
    pub fn leased(&self) -> usize {
        self.readers.len() + self.inodes.len()
    }

    /// An eighth of a session's leases, so that the search is paid for by many grants, and `least` of them. What it only reads
    /// goes first, each in its turn; then the oldest.
    fn recall_some(&mut self, now: u64, session: SessionId, least: usize) {
        let Some(known) = self.sessions.get_mut(&session) else { return };
        let (seat, count) = (known.seat, least.max((known.leases / 8).min(AT_ONCE_MAX)));
        let behind = self.readers.held_by(seat, (Excluded(known.hand), Unbounded));
        let reads: Vec<_> = behind.chain(self.readers.held_by(seat, ..=known.hand)).take(count).collect();
        known.hand = reads.last().copied().unwrap_or(known.hand);
        let mut due = Vec::new();
        if reads.len() < count {
            for (&ino, inode) in &self.inodes {
                let own = inode.pieces.iter().filter(|p| p.owner == session && p.recall.is_none());
                due.extend(own.map(|p| (ino, *p)));
            }
            due.sort_by_key(|(_, p)| (p.mode, p.since));
            due.truncate(count - reads.len());
        }
        for read in reads {
            due.extend(self.unfold(read, &[seat]).into_iter().map(|piece| (read.0, piece)));
        }
        for (ino, piece) in due {
            self.recall(now, ino, &piece, piece.span);
        }
    }
}
