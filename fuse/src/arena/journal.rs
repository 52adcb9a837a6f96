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
    arena: Arc<Arena>,
    buffers: Arc<BufferPool>,
    /// The session of the process that served the mount before this one.
    previous: Option<SessionId>,
}

impl ArenaJournal {
    pub(crate) fn new(arena: Arc<Arena>, buffers: Arc<BufferPool>) -> Self {
        Self { previous: arena.saved_session().map(|session| session.id), arena, buffers }
    }
}

/// Reconstructs a session ID from its low bits.
///
/// Each failover makes the session IDs jump further than those bits can count, so the previous process's session is
/// tried first. Any other session is taken to be the newest one that matches.
fn session_of(low_bits: u64, previous: Option<SessionId>, current: SessionId) -> SessionId {
    let age = current.0.wrapping_sub(low_bits) & SESSION_MASK;
    let newest = SessionId(current.0.wrapping_sub(age));
    previous.filter(|previous| age != 0 && previous.0 & SESSION_MASK == low_bits).unwrap_or(newest)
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
        Some((session_of(saved >> SEQ_BITS, self.previous, current), saved % (1 << SEQ_BITS)))
    }

    fn save_deferred(&self, record: &[u8]) -> Option<Box<dyn Send>> {
        Some(Box::new(ArenaBuf::for_note(&self.buffers, &[DEFERRED_PREFIX, record].concat()).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arena::exactly_once::RequestTracker;

    #[test]
    fn saved_change_keeps_its_session_although_a_failover_skipped_ids() {
        let arena = Arena::new().expect("arena");
        let buffers = BufferPool::new(Arc::clone(&arena));
        let start = |id| {
            let journal = ArenaJournal::new(Arc::clone(&arena), Arc::clone(&buffers));
            journal.save_session(SavedSession { id, filesystem: 1 });
            (journal, Arc::new(RequestTracker::new(&arena)).begin(7))
        };
        let (crashed, current) = (SessionId(5), SessionId(9 + (1 << 20)));
        let (journal, request) = start(crashed);
        let entered = request.enter();
        journal.save_change(crashed, 42);
        drop(entered);

        let (journal, replayed) = start(current);
        let _entered = replayed.enter();
        assert_eq!(journal.saved_change(current), Some((crashed, 42)));
        journal.save_change(current, 1);
        assert_eq!(journal.saved_change(current), Some((current, 1)));
    }
}
