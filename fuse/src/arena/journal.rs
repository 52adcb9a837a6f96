//! Saves the IDs of a network client's session and of its in-flight metadata changes. They are kept in shared
//! memory, for recovery after a crash.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kos_types::SessionId;
use kos_types::fabric::{CrashJournal, SavedSession};

use super::buffers::{ArenaBuf, BufferPool};
use super::{Arena, FILESYSTEM_AT, SESSION_AT, exactly_once};

/// The journal identifies a metadata change by a 63-bit value. This many low bits hold the change's sequence
/// number. The other 20 bits hold the low bits of the session ID.
const SEQ_BITS: u32 = 43;
const SESSION_MASK: u64 = (1 << (63 - SEQ_BITS)) - 1;

/// The first bytes of a note that holds a deferred create. All other notes are lines of text.
pub(crate) const DEFERRED_PREFIX: &[u8] = b"deferred ";

pub(crate) struct ArenaJournal {
    pub(crate) arena: Arc<Arena>,
    pub(crate) buffers: Arc<BufferPool>,
}

impl Arena {
    /// Returns the saved session, or `None` if no network client has served this mount yet.
    pub(crate) fn saved_session(&self) -> Option<SavedSession> {
        let [id, filesystem] = [SESSION_AT, FILESYSTEM_AT].map(|at| self.word(at).load(Ordering::Acquire));
        (id != 0).then_some(SavedSession { id: SessionId(id), filesystem })
    }
}

impl CrashJournal for ArenaJournal {
    fn save_session(&self, session: SavedSession) {
        self.arena.store(FILESYSTEM_AT, session.filesystem);
        self.arena.store(SESSION_AT, session.id.0);
    }

    fn save_change(&self, session: SessionId, seq: u64) {
        exactly_once::save_change((session.0 & SESSION_MASK) << SEQ_BITS | seq);
    }

    fn saved_change(&self, current: SessionId) -> Option<(SessionId, u64)> {
        let saved = exactly_once::saved_change()?;
        // Reconstruct the session ID from its saved low bits. Session IDs only grow, so choose the highest
        // matching ID that is not greater than the current ID.
        let age = current.0.wrapping_sub(saved >> SEQ_BITS) & SESSION_MASK;
        Some((SessionId(current.0.wrapping_sub(age)), saved % (1 << SEQ_BITS)))
    }

    fn save_deferred(&self, record: &[u8]) -> Option<Box<dyn Send>> {
        Some(Box::new(ArenaBuf::for_note(&self.buffers, &[DEFERRED_PREFIX, record].concat()).ok()?))
    }
}
