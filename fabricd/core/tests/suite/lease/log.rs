//! The committed metadata of the lease simulation, and the checks for lost or stale writes.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::lease::{Epoch, Lane, LeaseSpec, Mode};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Ino, SessionId};

/// The smallest unit that the simulation can lease. It is one stripe of a file, a file's size, or all entries
/// of a directory.
pub(super) type Cell = (u64, Lane, u64);

pub(super) fn want(cell: Cell, mode: Mode) -> LeaseSpec {
    let stripe = STRIPE_BYTES_MAX as u64;
    match cell {
        (ino, Lane::Data, number) => LeaseSpec::data(Ino(ino), number * stripe, stripe, mode),
        (ino, Lane::Attr, _) => LeaseSpec::attr(Ino(ino), mode),
        (ino, Lane::Names, _) => LeaseSpec::names(Ino(ino), mode),
    }
}

/// Identifies a mount's commit by its session and number, so that a retry is applied only once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    pub(super) session: SessionId,
    pub(super) epoch: Epoch,
    pub(super) seq: u64,
}

/// One version of a piece of leased data (a `Cell`). The first field is the version number. The second field
/// is the session that has buffered this version, or `None` once the version is committed.
type Version = (u64, Option<SessionId>);

#[derive(Debug, Default)]
pub(super) struct Log {
    epochs: BTreeMap<SessionId, Epoch>,
    open: BTreeSet<SessionId>,
    replies: BTreeSet<(SessionId, u64)>,
    committed: BTreeMap<Cell, u64>,
    /// The version that a read must return, for each piece of leased data. This version is either committed,
    /// or still buffered on the mount that holds the lease.
    current: BTreeMap<Cell, Version>,
    versions: u64,
}

impl Log {
    pub(super) fn sessions(&self) -> Vec<(SessionId, Epoch)> {
        self.open.iter().map(|&id| (id, self.epochs[&id])).collect()
    }

    pub(super) fn epoch(&self, session: SessionId) -> Epoch {
        self.epochs.get(&session).copied().unwrap_or(Epoch(0))
    }

    /// Fences (cuts off) a session by raising its epoch, so that its commits are rejected. The session's
    /// buffered writes are lost.
    pub(super) fn raise(&mut self, session: SessionId) -> Epoch {
        let epoch = Epoch(self.epoch(session).0 + 1);
        self.epochs.insert(session, epoch);
        self.open.insert(session);
        for (cell, current) in &mut self.current {
            if current.1 == Some(session) {
                *current = (self.committed.get(cell).copied().unwrap_or(0), None);
            }
        }
        epoch
    }

    pub(super) fn close(&mut self, session: SessionId, epoch: Epoch) {
        if self.epoch(session) == epoch {
            self.open.remove(&session);
        }
    }

    pub(super) fn committed(&self, cell: Cell) -> u64 {
        self.committed.get(&cell).copied().unwrap_or(0)
    }

    pub(super) fn current(&self, cell: Cell) -> u64 {
        self.current.get(&cell).map_or(0, |current| current.0)
    }

    pub(super) fn new_version(&mut self) -> u64 {
        self.versions += 1;
        self.versions
    }

    /// Records that a program's write call has returned. From now on, every read must see that write.
    pub(super) fn written(&mut self, cell: Cell, version: u64, by: SessionId) {
        self.current.insert(cell, (version, Some(by)));
    }

    /// Records that a mount has discarded a buffered write.
    pub(super) fn discarded(&mut self, cell: Cell, version: u64) {
        if self.current(cell) == version {
            self.current.insert(cell, (self.committed(cell), None));
        }
    }

    pub(super) fn has_reply(&self, commit: &Commit) -> bool {
        self.replies.contains(&(commit.session, commit.seq))
    }

    /// Validates a commit, and applies it to one piece of leased data (a `Cell`). The parameter `others` is
    /// true if another mount believes that it holds a lease on that data.
    pub(super) fn apply(
        &mut self,
        commit: &Commit,
        cell: Cell,
        version: u64,
        others: bool,
    ) -> Result<(), String> {
        let (committed, current) = (self.committed(cell), self.current(cell));
        if version < committed {
            return Err(format!("{cell:?}: {version} overwrites the newer {committed}"));
        }
        if version != current && others {
            return Err(format!("{cell:?}: {version} appears under another's lease, current is {current}"));
        }
        self.replies.insert((commit.session, commit.seq));
        self.committed.insert(cell, version);
        if current <= version {
            self.current.insert(cell, (version, None));
        }
        Ok(())
    }

    /// Checks at the end of a run that every write which was not discarded has been committed.
    pub(super) fn check_all_committed(&self) -> Result<(), String> {
        let lost = self.current.iter().find(|(cell, current)| self.committed(**cell) != current.0);
        lost.map_or(Ok(()), |(cell, current)| Err(format!("{cell:?}: version {} was lost", current.0)))
    }
}
