//! Tracks which cached copies of sealed (immutable) files a client holds open. Such a copy is called
//! *borrowed*. Programs read it directly through its file descriptor.
//!
//! A client gets a copy in one of two ways:
//!
//! - The server passes it a descriptor. The descriptor stays usable after that server has stopped. The client
//!   therefore reports the copy to the next server, which then keeps the file sealed.
//! - The client opens the copy in the local node's cache. Such a copy is not reported, because the node can
//!   see that it is in use.

use std::collections::HashMap;

use kos_types::{Ino, Seal};

use crate::limits::LENT_FILES_MAX;

#[derive(Debug)]
struct BorrowedCopy {
    count: u32,
    /// The leader's term at the time when the client requested this cached copy.
    term: u64,
    /// True if this cached copy may be outdated. The file may have been made writable and modified since the
    /// client opened the copy.
    stale: bool,
    /// The version of the sealed file that this copy contains. Set only if the client opened the copy from
    /// the local node's cache. `None` if the server passed the copy as a file descriptor.
    local_seal: Option<Seal>,
}

/// The cached copies of sealed files that a client holds open for direct reads, keyed by inode.
#[derive(Debug, Default)]
pub(crate) struct BorrowedCopies(HashMap<Ino, BorrowedCopy>);

impl BorrowedCopies {
    /// Counts one more use of a file's cached copy. Call this before requesting the copy, and pass the
    /// current leader's term. Returns false if the client already holds copies of too many files.
    pub(crate) fn begin(&mut self, ino: Ino, term: u64) -> bool {
        if self.0.len() >= LENT_FILES_MAX && !self.0.contains_key(&ino) {
            return false;
        }
        self.0.entry(ino).or_insert(BorrowedCopy { count: 0, term, stale: false, local_seal: None }).count +=
            1;
        true
    }

    /// Records that the client opened a file's cached copy from the local node's cache, rather than receiving
    /// it from the server.
    pub(crate) fn mark_local(&mut self, seal: Seal) {
        if let Some(loan) = self.0.get_mut(&seal.ino) {
            loan.local_seal = Some(seal);
        }
    }

    /// Decrements the use count of a file's cached copy. Called after the copy was closed, or turned out to
    /// be unavailable.
    ///
    /// Returns true if the caller must tell the server that this use has ended. That is unnecessary if the
    /// client opened the copy from the local node's cache.
    pub(crate) fn end(&mut self, ino: Ino) -> bool {
        let Some(loan) = self.0.get_mut(&ino) else { return true };
        let from_server = loan.local_seal.is_none();
        loan.count -= 1;
        if loan.count == 0 {
            self.0.remove(&ino);
        }
        from_server
    }

    /// Lists the files whose cached copies came from a server. The client must send this list to any new
    /// server.
    pub(crate) fn all(&self) -> Vec<Ino> {
        self.0.iter().filter(|(_, loan)| loan.local_seal.is_none()).map(|(&ino, _)| ino).collect()
    }

    /// Marks the cached copies that came from previous leaders as stale. `term` is the current leader's term.
    ///
    /// The current leader did not know about those copies at first, so it may have allowed changes to the
    /// original files. Copies that came from the current leader stay valid, because it has tracked them from
    /// the start.
    pub(crate) fn invalidate_other_terms(&mut self, term: u64) {
        let from_server = self.0.values_mut().filter(|loan| loan.local_seal.is_none());
        from_server.filter(|loan| loan.term != term).for_each(|loan| loan.stale = true);
    }

    /// Checks whether a copy from the local node's cache is still current, and marks it as stale if not. The
    /// `seal` argument identifies the file's current version.
    ///
    /// Called after the file was reopened in a new session. No later check is needed, because a sealed
    /// (immutable) file cannot be made writable while it is open.
    pub(crate) fn reopened(&mut self, ino: Ino, seal: Option<Seal>) {
        if let Some(loan) = self.0.get_mut(&ino) {
            loan.stale |= loan.local_seal.is_some() && loan.local_seal != seal;
        }
    }

    /// Whether the borrowed copy of a file may contain outdated data.
    pub(crate) fn is_stale(&self, ino: Ino) -> bool {
        self.0.get(&ino).is_some_and(|loan| loan.stale)
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Seq;

    use super::*;

    #[test]
    fn copy_from_other_term_becomes_stale() {
        let mut loans = BorrowedCopies::default();
        assert!(loans.begin(Ino(2), 1) && loans.begin(Ino(2), 1) && loans.begin(Ino(3), 2));
        loans.invalidate_other_terms(1);
        assert!(!loans.is_stale(Ino(2)) && loans.is_stale(Ino(3)));
        loans.invalidate_other_terms(2);
        assert!(loans.is_stale(Ino(2)));
        loans.end(Ino(2));
        assert!(loans.is_stale(Ino(2)), "one borrow remains");
        loans.end(Ino(2));
        assert!(!loans.is_stale(Ino(2)));
        assert_eq!(loans.all(), [Ino(3)]);
        loans.end(Ino(2));
    }

    #[test]
    fn local_copy_is_stale_after_seal_change() {
        let mut loans = BorrowedCopies::default();
        let [first, second] = [5, 6].map(|since| Some(Seal { ino: Ino(2), since: Seq(since) }));
        assert!(loans.begin(Ino(2), 1) && loans.begin(Ino(3), 1));
        first.into_iter().for_each(|seal| loans.mark_local(seal));
        loans.invalidate_other_terms(2);
        loans.reopened(Ino(2), first);
        assert!(!loans.is_stale(Ino(2)), "a local copy survives a failover");
        assert_eq!(loans.all(), [Ino(3)]);
        loans.reopened(Ino(2), second);
        loans.reopened(Ino(2), first);
        assert!(loans.is_stale(Ino(2)), "until it is closed");
        assert!(!loans.end(Ino(2)) && loans.end(Ino(3)));
    }

    #[test]
    fn borrowed_files_are_bounded() {
        let mut loans = BorrowedCopies::default();
        for ino in 0..LENT_FILES_MAX as u64 {
            assert!(loans.begin(Ino(ino), 1));
        }
        assert!(loans.begin(Ino(0), 1) && !loans.begin(Ino(u64::MAX), 1));
    }
}
