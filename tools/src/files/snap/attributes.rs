//! Reads and applies an inode's owner, mode, timestamps, extended attributes and seal.

use super::stream::{Attributes, Time};
use crate::files::attribute_names;
use crate::files::beneath::{by_descriptor, pin};
use crate::files::seal::SEAL;
use kos_types::limits::XATTR_VALUE_BYTES_MAX;
use kos_types::xattr::{self, NEAR, PIN, SEALED, TIER, TYPE};
use rustix::fs::{
    AtFlags, CWD, Gid, Timespec, Timestamps, Uid, XattrFlags, chownat, lgetxattr, lremovexattr, lsetxattr,
    utimensat,
};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

/// The extended attribute in which a destination directory records its state: either the last snapshot that
/// it received, or the progress of an unfinished transfer.
pub(super) const MARK: &str = "user.kosfs.received";

/// Returns whether an attribute is excluded from transfers because it is specific to one cluster, like memory
/// placement and quotas. Cache limits are excluded too, so that the destination never evicts received files.
fn is_cluster_specific(name: &[u8]) -> bool {
    matches!(name, PIN | TYPE | NEAR | TIER | xattr::CACHE)
        || xattr::is_quota(name)
        || name == MARK.as_bytes()
        || name.starts_with(kos_types::mirror::STATUS_XATTR_PREFIX.as_bytes())
}

fn names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    Ok(attribute_names(path)?.into_iter().filter(|name| !is_cluster_specific(name)).collect())
}

pub(super) fn value(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
    match lgetxattr(path, name, &mut value[..]) {
        Err(Errno::NODATA) => Ok(None),
        len => Ok(Some(value[..len?].to_vec())),
    }
}

pub(super) fn is_sealed(path: &Path, found: &Metadata) -> io::Result<bool> {
    Ok(found.is_file() && value(path, SEAL.as_bytes())?.as_deref() == Some(SEALED))
}

/// Unseals a file, if it is sealed, so that its contents can be modified.
pub(super) fn unseal(path: &Path) -> io::Result<()> {
    match lremovexattr(path, SEAL) {
        Err(Errno::NODATA) => Ok(()),
        removed => Ok(removed?),
    }
}

pub(super) fn read(path: &Path, found: &Metadata) -> io::Result<Attributes> {
    let mut extended = Vec::new();
    for name in names(path)? {
        extended.extend(value(path, &name)?.map(|value| (name, value)));
    }
    // Sort the names in reverse, so that the receiver sets `user.*` attributes before ACLs (`system.*`).
    // Setting a user attribute needs write access, which an ACL may take from the owner.
    extended.sort_unstable_by(|one, other| other.cmp(one));
    Ok(Attributes {
        mode: found.mode() & 0o7777,
        extended,
        is_sealed: is_sealed(path, found)?,
        ..closed(found)
    })
}

/// Returns an inode's owner and times, with a mode that admits only the owner.
pub(super) fn closed(found: &Metadata) -> Attributes {
    Attributes {
        mode: found.mode() & 0o700,
        owner: (found.uid(), found.gid()),
        atime: (found.atime(), found.atime_nsec()),
        mtime: (found.mtime(), found.mtime_nsec()),
        extended: Vec::new(),
        is_sealed: false,
    }
}

/// Whether the same users have access to two inodes.
pub(super) fn have_same_access(one: &Path, other: &Path) -> io::Result<bool> {
    let access = |path: &Path| {
        let found = fs::symlink_metadata(path)?;
        io::Result::Ok((found.mode(), found.uid(), found.gid(), value(path, xattr::ACL)?))
    };
    Ok(access(one)? == access(other)?)
}

/// Whether two inodes have the same attributes, apart from their access times.
pub(crate) fn have_same_attributes(one: (&Path, &Metadata), other: (&Path, &Metadata)) -> io::Result<bool> {
    let (one, other) = (read(one.0, one.1)?, read(other.0, other.1)?);
    Ok(Attributes { atime: other.atime, ..one } == other)
}

/// Changes a mode without following a symbolic link at `path`, which chmod(2) would do.
fn change_mode(path: &Path, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    let inode = pin(path)?;
    let found = inode.metadata()?;
    let (old, new) = (found.mode() & 0o7777, change(found.mode() & 0o7777));
    if found.is_symlink() || old == new {
        return Ok(());
    }
    fs::set_permissions(by_descriptor(&inode), Permissions::from_mode(new))
}

/// Gives the owner full access to `path`, unless this process is root. The mode is restored when the inode's
/// attributes are applied.
pub(super) fn grant_owner_access(path: &Path) -> io::Result<()> {
    if geteuid().is_root() { Ok(()) } else { change_mode(path, |mode| mode | 0o700) }
}

/// Applies `wanted` to `path`, and removes the extended attributes that are not in `wanted`.
pub(super) fn apply(path: &Path, wanted: &Attributes) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(wanted.owner.0), Gid::from_raw(wanted.owner.1));
    let mode = match chownat(CWD, path, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW) {
        // Only root may change the owner, so the file stays owned by the receiving user. Clear setuid and
        // setgid, because those bits would now grant that user's privileges.
        Err(Errno::PERM) if !geteuid().is_root() => wanted.mode & 0o1777,
        owned => owned.map(|()| wanted.mode)?,
    };
    grant_owner_access(path)?;
    // If the file should not be sealed (immutable), always unseal it. Checking its state first would be
    // unreliable. The file was just closed, so the directory's `seal=on-close` policy may be about to seal
    // it.
    if !wanted.is_sealed && fs::symlink_metadata(path)?.is_file() {
        unseal(path)?;
    }
    let is_wanted = |name: &[u8]| {
        wanted.is_sealed && name == SEAL.as_bytes() || wanted.extended.iter().any(|(known, _)| known == name)
    };
    // Remove the extended attributes that are not in `wanted`, including any ACL inherited from the parent
    // directory.
    for name in names(path)?.iter().filter(|name| !is_wanted(name)) {
        lremovexattr(path, name.as_slice())?;
    }
    if wanted.is_sealed {
        lsetxattr(path, SEAL, SEALED, XattrFlags::empty())?;
    }
    for (name, value) in &wanted.extended {
        lsetxattr(path, name.as_slice(), value, XattrFlags::empty()).map_err(|errno| {
            let kind = io::Error::from(errno).kind();
            io::Error::new(kind, format!("attribute {}: {errno}", String::from_utf8_lossy(name)))
        })?;
    }
    change_mode(path, |_| mode)?;
    let time = |(tv_sec, tv_nsec): Time| Timespec { tv_sec, tv_nsec };
    let times = Timestamps { last_access: time(wanted.atime), last_modification: time(wanted.mtime) };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
