//! The transaction in which a command runs.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Attr, Error, FileKind, Ino, Kind, Placement, Result, Seq, StripeId, Time};

use crate::record::{Inode, State};
use crate::usage::{Account, Charge};
use crate::{Overlay, Tables, keys, read};

/// Work that follows from a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The stripe is dead: free its bytes after the grace period.
    Free(StripeId),
}

/// A command in progress: the tables with its changes, and its context.
pub(crate) struct Txn<'a, T> {
    pub(crate) tables: Overlay<'a, T>,
    pub(crate) state: State,
    pub(crate) now: Time,
    /// Where the stripes are that the command brings.
    pub(crate) placed: &'a [(StripeId, Placement)],
    pub(crate) effects: Vec<Effect>,
    /// Charges of directory trees that were moved as a whole.
    pub(crate) moved: BTreeMap<Account, Charge>,
    /// Quotas are counted and not enforced.
    pub(crate) unlimited: bool,
}

impl<T: Tables> Txn<'_, T> {
    pub(crate) const fn seq(&self) -> Seq {
        self.state.seq
    }

    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode> {
        read::inode(&self.tables, ino)
    }

    /// A directory that still has a name, so that entries may be added to it.
    pub(crate) fn live_dir(&self, ino: Ino) -> Result<Inode> {
        let dir = self.inode(ino)?;
        if dir.attr.kind != FileKind::Dir {
            return Err(Error::new(Kind::NotDir, "parent"));
        }
        if dir.attr.nlink == 0 {
            return Err(Error::new(Kind::NotFound, "the parent directory was removed"));
        }
        Ok(dir)
    }

    pub(crate) fn put_xattr(&mut self, ino: Ino, name: &[u8], value: &[u8]) {
        let mut record = self.seq().0.to_le_bytes().to_vec();
        record.extend_from_slice(value);
        self.tables.put(keys::xattr(ino, name), record);
    }

    pub(crate) fn put_inode(&mut self, mut inode: Inode) -> Attr {
        inode.birth = self.seq();
        self.tables.put(keys::inode(inode.attr.ino), inode.encode());
        inode.attr
    }
}

impl<T> Txn<'_, T> {
    /// Whether a snapshot holds a record of this birth: when it is overwritten, the history takes it with its references.
    pub(crate) fn is_held(&self, birth: Seq) -> bool {
        self.state.snapshot.is_some_and(|newest| birth <= newest)
    }
}
