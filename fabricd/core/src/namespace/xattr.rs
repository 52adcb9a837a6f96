//! Sets and removes extended attributes. Some attributes have a special meaning: they hold an ACL, set a
//! quota, or seal a file. Sealing makes the file's contents immutable.

use kos_types::xattr::{FLAGS, STANDBY};
use kos_types::{Error, Ino, Kind, Result, XattrMode, limits};

use super::cache;
use super::flags;
use crate::acl::{self, Acl};
use crate::job::spec::{PRIVILEGED_UPDATE_ATTRIBUTE, UPDATE_ATTRIBUTE};
use crate::job::update::update;
use crate::txn::Txn;
use crate::{MetadataRead, attributes, keys, policy, quota, read};

pub(crate) fn set_xattr<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> Result<()> {
    if name.is_empty() || name.len() > limits::XATTR_NAME_BYTES_MAX {
        return Err(Error::new(Kind::Range, "xattr: name of 1 to 255 bytes"));
    }
    if value.len() > limits::XATTR_VALUE_BYTES_MAX {
        return Err(Error::new(Kind::Range, "xattr: value of more than 64 KiB"));
    }
    if name == FLAGS {
        return flags::set(txn, ino, value);
    }
    let is_privileged = name == PRIVILEGED_UPDATE_ATTRIBUTE;
    let name = if is_privileged { UPDATE_ATTRIBUTE } else { name };
    if name == UPDATE_ATTRIBUTE {
        update(txn, ino, value, is_privileged)?;
    } else {
        attributes::check(name, value)?;
    }
    if name == policy::TYPE {
        policy::preset(&txn.tables, value)?;
    }
    if name == policy::CACHE {
        cache::set_limits(txn, ino, value)?;
    }
    if name == STANDBY {
        mark_standby(txn, ino)?;
    }
    if !quota::set(txn, ino, name, Some(value))? && name.starts_with(quota::PREFIX) {
        return Err(Error::new(Kind::Invalid, "trusted.kos.: unknown name"));
    }
    let mut inode = txn.inode(ino)?;
    flags::check_modifiable(&inode.attr)?;
    if name == kos_types::xattr::NAMES && inode.attr.kind != kos_types::FileKind::Dir {
        return Err(Error::new(Kind::Invalid, "user.kos.names: only a directory can have this attribute"));
    }
    let key = keys::xattr(ino, name);
    let exists = txn.tables.get(&key)?.is_some();
    match mode {
        XattrMode::Create if exists => return Err(Error::new(Kind::Exists, "xattr")),
        XattrMode::Replace if !exists => return Err(Error::new(Kind::NoAttr, "xattr")),
        _ => (),
    }
    if !exists && read::xattrs(&txn.tables, ino)?.len() >= limits::XATTRS_MAX {
        return Err(Error::new(Kind::NoSpace, "xattr: too many on one inode"));
    }
    inode.attr.ctime = txn.now;
    if name == policy::SEAL {
        let seals = attributes::seals(inode.attr.kind, value)?;
        if seals && inode.attr.sealed {
            // The file is already sealed, so do not rewrite the attribute. A rewrite would give the
            // attribute's record a new sequence number. That number must stay the same, because it identifies
            // the file's cached copies.
            txn.put_inode(inode);
            return Ok(());
        }
        inode.attr.sealed = seals;
    }
    if name == acl::ACCESS || name == acl::DEFAULT {
        let mut list = Acl::decode(value)?;
        if name == acl::ACCESS {
            inode.attr.mode = inode.attr.mode & !0o777 | list.mode();
            if list.is_minimal() {
                // The mode bits express this ACL completely, so it need not be stored.
                txn.tables.delete(key);
                txn.put_inode(inode);
                return Ok(());
            }
        }
    }
    txn.put_xattr(ino, name, value);
    txn.put_inode(inode);
    Ok(())
}

fn mark_standby<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino) -> Result<()> {
    if txn.live_dir(ino)?.attr.is_in_cache_tree() {
        return Err(Error::new(
            Kind::Invalid,
            "user.kos.standby: a cache directory cannot hold the copy of a mirror",
        ));
    }
    txn.tables.put(keys::standby_dir(ino), alloc::vec::Vec::new());
    Ok(())
}

pub(crate) fn remove_xattr<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, name: &[u8]) -> Result<()> {
    if name == UPDATE_ATTRIBUTE {
        update(txn, ino, &[], false)?;
    }
    read::xattr(&txn.tables, ino, name)?;
    if name == policy::CACHE {
        cache::remove_limits(txn, ino)?;
    }
    if name == STANDBY {
        txn.tables.delete(keys::standby_dir(ino));
    }
    quota::set(txn, ino, name, None)?;
    txn.tables.delete(keys::xattr(ino, name));
    let mut inode = txn.inode(ino)?;
    flags::check_modifiable(&inode.attr)?;
    inode.attr.ctime = txn.now;
    inode.attr.sealed &= name != policy::SEAL;
    txn.put_inode(inode);
    Ok(())
}
