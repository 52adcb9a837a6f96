//! Tracks which mounts are using the node's cached copies of sealed (immutable) files. To give a mount access
//! to a copy, the node sends the mount a file descriptor. This is called a *loan*.
//!
//! The node can normally ask the kernel whether a copy is still open. That does not work for loans made
//! before the daemon restarted, so this module also counts the loans.

use std::collections::{BTreeMap, HashMap};

use kos_rpc::limits::{LENT_FILES_MAX, LENT_TIMES_MAX};
use kos_types::Ino;

/// Counts the open loans for each session and sealed file. A loan begins when a session receives a file
/// descriptor for the file's cached copy. It ends when the session returns that descriptor.
#[derive(Debug, Default)]
pub(crate) struct CacheLoans(BTreeMap<u64, HashMap<Ino, u32>>);

impl CacheLoans {
    /// Records that the session has received a descriptor for the cached copy of `ino`. Returns false if the
    /// session already holds too many such descriptors.
    pub(crate) fn begin(&mut self, session: u64, ino: Ino) -> bool {
        let own = self.0.entry(session).or_default();
        if own.len() >= LENT_FILES_MAX && !own.contains_key(&ino) {
            return false;
        }
        let times = own.entry(ino).or_default();
        let may = *times < LENT_TIMES_MAX;
        *times += u32::from(may);
        may
    }

    /// Records that the session has returned one descriptor for the cached copy of `ino`.
    pub(crate) fn end(&mut self, session: u64, ino: Ino) {
        let Some(own) = self.0.get_mut(&session) else { return };
        if let Some(times) = own.get_mut(&ino) {
            *times -= 1;
            if *times == 0 {
                own.remove(&ino);
            }
        }
    }

    /// Records that the session has closed `ino`, and therefore no longer uses the file's cached copy.
    pub(crate) fn closed(&mut self, session: u64, ino: Ino) {
        if let Some(own) = self.0.get_mut(&session) {
            own.remove(&ino);
        }
    }

    /// Records that a session has ended, and therefore no longer uses any cached copy.
    pub(crate) fn forget(&mut self, session: u64) {
        self.0.remove(&session);
    }

    /// Whether any session holds a descriptor for the cached copy of `ino`.
    pub(crate) fn is_lent(&self, ino: Ino) -> bool {
        self.0.values().any(|own| own.contains_key(&ino))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loans_per_session_are_bounded() {
        let mut loans = CacheLoans::default();
        let lent = (0..1000).filter(|_| loans.begin(1, Ino(2))).count();
        assert_eq!(lent, LENT_TIMES_MAX as usize);
        let files = (0..2 * LENT_FILES_MAX as u64).filter(|&ino| loans.begin(2, Ino(ino))).count();
        assert_eq!(files, LENT_FILES_MAX);
        assert!(loans.begin(3, Ino(2)), "the limit is per session");
        (0..1000).for_each(|_| loans.end(1, Ino(2)));
        loans.closed(2, Ino(2));
        assert!(loans.is_lent(Ino(2)) && loans.begin(1, Ino(2)));
        loans.end(1, Ino(2));
        loans.forget(3);
        assert!(!loans.is_lent(Ino(2)));
    }
}
