//! The transaction in which a command runs.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Attr, Error, FileKind, Ino, Kind, Placement, Result, Seq, StripeId, Time};

use crate::record::{Inode, StateRecord};
use crate::usage::{Account, Charge};
use crate::{MetadataRead, Overlay, keys, read};

/// A side effect that the daemon carries out after a command's changes are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandEffect {
    /// No extent refers to the stripe any longer. The daemon should free the stripe's shards after a grace
    /// period.
    Free(StripeId),
}

/// The transaction of a running command. It holds the command's context, and the changes that the command has
/// made so far.
pub(crate) struct Txn<'a, T> {
    pub(crate) tables: Overlay<'a, T>,
    pub(crate) state: StateRecord,
    pub(crate) now: Time,
    /// For each stripe that the command adds, the nodes that store its shards.
    pub(crate) placed: &'a [(StripeId, Placement)],
    pub(crate) effects: Vec<CommandEffect>,
    /// Adjustments to quota usage that have not been applied yet. Directory quotas can be nested, and an
    /// inner quota's usage also counts against the outer quota. If a command puts an inner quota under a
    /// different outer quota, this map records the usage to transfer.
    pub(crate) moved: BTreeMap<Account, Charge>,
    /// True if this command may exceed quotas. Its usage is still counted.
    pub(crate) ignores_quotas: bool,
}

impl<T: MetadataRead> Txn<'_, T> {
    pub(crate) const fn seq(&self) -> Seq {
        self.state.seq
    }

    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode> {
        read::inode(&self.tables, ino)
    }

    /// Returns directory `ino` so that the caller can add an entry to it. Fails if the directory has been
    /// removed.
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
    /// Returns true if a live record is also part of a snapshot. `birth` is the sequence number at which the
    /// record was written.
    ///
    /// When such a record is overwritten, its old value is preserved in the history table. A preserved extent
    /// still counts as a reference to its stripe.
    pub(crate) fn is_in_snapshot(&self, birth: Seq) -> bool {
        self.state.snapshot.is_some_and(|newest| birth <= newest)
    }
}
