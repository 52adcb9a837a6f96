//! Changes an inode's size, owner, mode and timestamps.

use kos_types::{Attr, Error, FileKind, Ino, Kind, Result, SetAttr, TimeChange, limits};

use super::create::libc_mode::{GROUP_EXEC, SETGID, SETUID};
use super::flags;
use crate::acl::{self, Acl};
use crate::txn::Txn;
use crate::{MetadataRead, extents, read, truncation};

pub(crate) fn set_attr<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, set: &SetAttr) -> Result<Attr> {
    let mut inode = txn.inode(ino)?;
    flags::check_setattr(&inode.attr, set)?;
    let now = txn.now;
    if let Some(size) = set.size {
        match inode.attr.kind {
            FileKind::File => (),
            FileKind::Dir => return Err(Error::new(Kind::IsDir, "truncate: a directory")),
            _ => return Err(Error::new(Kind::Invalid, "truncate: not a regular file")),
        }
        if size.size > limits::FILE_BYTES_MAX {
            return Err(Error::new(Kind::TooLarge, "truncate"));
        }
        extents::check_seal(&inode)?;
        truncation::set_size(txn, &mut inode, size.size)?;
        inode.attr.mtime = now;
    }
    let attr = &mut inode.attr;
    let chown = set.uid.is_some() || set.gid.is_some();
    attr.uid = set.uid.unwrap_or(attr.uid);
    attr.gid = set.gid.unwrap_or(attr.gid);
    // Clear the setuid and setgid bits after chown(2), or when the kernel asks for it after a write.
    // Directories keep both bits.
    if (chown || set.kill_suidgid) && attr.kind != FileKind::Dir {
        attr.mode &= !SETUID;
        if attr.mode & GROUP_EXEC != 0 {
            attr.mode &= !SETGID;
        }
    }
    if let Some(mode) = set.mode {
        attr.mode = attr.mode & !0o7777 | mode & 0o7777;
    }
    if set.mode.is_some()
        && let Some(value) = read::own_xattr(&txn.tables, ino, acl::ACCESS)?
    {
        let mut list = Acl::decode(&value)?;
        list.chmod(attr.mode);
        txn.put_xattr(ino, acl::ACCESS, &list.encode());
    }
    let time = |change: TimeChange| match change {
        TimeChange::Now => now,
        TimeChange::Set(time) => time,
    };
    attr.atime = set.atime.map_or(attr.atime, time);
    attr.mtime = set.mtime.map_or(attr.mtime, time);
    attr.ctime = now;
    Ok(txn.put_inode(inode))
}
