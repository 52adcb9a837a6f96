//! The invariants of the lease table. Builds with debug assertions check them as the table changes.

use kos_types::SessionId;

use super::table::LeaseTable;
use super::{LeaseSpec, Mode};

impl LeaseTable {
    /// Asserts that no other session holds a lease that conflicts with one that is being recorded.
    pub(super) fn assert_no_conflict(&self, session: SessionId, want: &LeaseSpec) {
        let blocker = self.blockers(session, want).next();
        assert!(blocker.is_none(), "{session:?} gets {want:?} despite {blocker:?}");
        if want.mode == Mode::Exclusive {
            for bit in self.readers.of((want.ino, want.lane)) {
                let reader = self.session_bits.session_of(bit);
                assert_eq!(reader, Some(session), "{want:?} is granted while another session reads");
            }
        }
    }

    /// Asserts that the indexes and counters of the queue agree with its requests.
    pub(super) fn assert_queue_is_consistent(&self) {
        let counted: usize = self.sessions.values().map(|session| session.waiting).sum();
        assert_eq!(counted, self.requests.len(), "the sessions' counts of queued requests are wrong");
        assert_eq!(self.arrival_by_id.len(), self.requests.len(), "the index of queued requests is wrong");
    }
}
