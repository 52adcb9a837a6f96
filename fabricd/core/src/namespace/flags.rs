//! The immutable and append-only flags of chattr(1), which apply to all users, including root.

use kos_types::{APPEND_ONLY, Attr, Error, FileKind, IMMUTABLE, Ino, Kind, Result, SetAttr, TimeChange};

use crate::MetadataRead;
use crate::txn::Txn;

fn refuse(attr: &Attr, flags: u32) -> Result<()> {
    if attr.mode & flags == 0 {
        return Ok(());
    }
    Err(Error::new(Kind::NotPermitted, "the file is immutable or append-only; see lsattr and chattr"))
}

/// Checks that an entry may be added to the directory. Fails if the directory is immutable. An append-only
/// directory passes the check.
pub(super) fn check_not_immutable(dir: &Attr) -> Result<()> {
    refuse(dir, IMMUTABLE)
}

/// Checks that an inode is neither immutable nor append-only. An inode must pass this check before it is
/// modified, linked or unlinked. A directory must also pass the check before an entry is removed from it.
pub(super) fn check_modifiable(attr: &Attr) -> Result<()> {
    refuse(attr, IMMUTABLE | APPEND_ONLY)
}

/// Checks that the flags allow a `setattr`. An append-only inode allows only setting its timestamps to the
/// current time.
pub(super) fn check_setattr(attr: &Attr, set: &SetAttr) -> Result<()> {
    let chosen = |time: Option<TimeChange>| matches!(time, Some(TimeChange::Set(_)));
    let is_owners = set.mode.is_some() || set.uid.is_some() || set.gid.is_some();
    let changes = set.size.is_some() || is_owners || chosen(set.atime) || chosen(set.mtime);
    if changes { check_modifiable(attr) } else { check_not_immutable(attr) }
}

/// Replaces an inode's flags. Each flag is given as a letter: `i` for immutable and `a` for append-only.
pub(super) fn set<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, letters: &[u8]) -> Result<()> {
    let mut inode = txn.inode(ino)?;
    let mut flags = 0;
    for letter in letters {
        flags |= match letter {
            b'i' => IMMUTABLE,
            b'a' => APPEND_ONLY,
            _ => {
                return Err(Error::new(
                    Kind::Invalid,
                    "trusted.kos.flags: expected i, a, both or an empty value",
                ));
            }
        };
    }
    if !matches!(inode.attr.kind, FileKind::File | FileKind::Dir) {
        return Err(Error::new(Kind::Invalid, "trusted.kos.flags: only files and directories have flags"));
    }
    inode.attr.mode = inode.attr.mode & !(IMMUTABLE | APPEND_ONLY) | flags;
    inode.attr.ctime = txn.now;
    txn.put_inode(inode);
    Ok(())
}
