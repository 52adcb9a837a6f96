//! Stores a network client's session and its running changes in shared memory, for recovery after a crash.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kos_types::SessionId;
use kos_types::fabric::{CrashJournal, SavedSession};

use super::{Arena, FILESYSTEM_AT, SESSION_AT, exactly_once};

/// A change is stored in 63 bits: this many for its sequence number, and the rest for the low bits of its session ID.
const SEQ_BITS: u32 = 43;
const SESSION_MASK: u64 = (1 << (63 - SEQ_BITS)) - 1;

pub(crate) struct ArenaJournal(pub(crate) Arc<Arena>);

impl ArenaJournal {
    /// Returns the saved session, or `None` if no network client has served this mount yet.
    pub(crate) fn session(&self) -> Option<SavedSession> {
        let [id, filesystem] = [SESSION_AT, FILESYSTEM_AT].map(|at| self.0.word(at).load(Ordering::Acquire));
        (id != 0).then_some(SavedSession { id: SessionId(id), filesystem })
    }
}

impl CrashJournal for ArenaJournal {
    fn save_session(&self, session: SavedSession) {
        self.0.store(FILESYSTEM_AT, session.filesystem);
        self.0.store(SESSION_AT, session.id.0);
    }

    fn save_change(&self, session: SessionId, seq: u64) {
        exactly_once::save_change((session.0 & SESSION_MASK) << SEQ_BITS | seq);
    }

    fn saved_change(&self, current: SessionId) -> Option<(SessionId, u64)> {
        let saved = exactly_once::saved_change()?;
        // Session IDs only grow, so choose the latest ID up to the current one that has the saved low bits.
        let age = current.0.wrapping_sub(saved >> SEQ_BITS) & SESSION_MASK;
        Some((SessionId(current.0.wrapping_sub(age)), saved % (1 << SEQ_BITS)))
    }
}
