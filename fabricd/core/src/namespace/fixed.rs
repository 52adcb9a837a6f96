//! What chattr(1) forbids, whoever asks: to change an inode, or to do more to it than add.

use kos_types::{APPEND_ONLY, Attr, Error, FileKind, IMMUTABLE, Ino, Kind, Result, SetAttr, TimeChange};

use crate::Tables;
use crate::txn::Txn;

fn refuse(attr: &Attr, flags: u32) -> Result<()> {
    if attr.mode & flags == 0 {
        return Ok(());
    }
    Err(Error::new(Kind::NotPermitted, "the file is immutable or append-only; see lsattr and chattr"))
}

/// Whether a directory may get more names.
pub(super) fn check_adds(dir: &Attr) -> Result<()> {
    refuse(dir, IMMUTABLE)
}

/// Whether an inode may be changed, get or lose a name, or a directory lose one.
pub(super) fn check(attr: &Attr) -> Result<()> {
    refuse(attr, IMMUTABLE | APPEND_ONLY)
}

/// Whether attributes may be set. To be told of a change now leaves what is append-only as it is.
pub(super) fn check_set(attr: &Attr, set: &SetAttr) -> Result<()> {
    let chosen = |time: Option<TimeChange>| matches!(time, Some(TimeChange::Set(_)));
    let is_owners = set.mode.is_some() || set.uid.is_some() || set.gid.is_some();
    let changes = set.size.is_some() || is_owners || chosen(set.atime) || chosen(set.mtime);
    if changes { check(attr) } else { check_adds(attr) }
}

/// Set the flags, by their letters.
pub(super) fn set<T: Tables>(txn: &mut Txn<'_, T>, ino: Ino, letters: &[u8]) -> Result<()> {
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
