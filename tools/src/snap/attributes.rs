//! Owners, modes, times, extended attributes and seals: read from one inode, and given to another.

use super::stream::{Attributes, Time};
use crate::seal::SEAL;
use kos_types::limits::XATTR_VALUE_BYTES_MAX;
use kos_types::xattr::{self, NEAR, PIN, SEALED, TIER, TYPE};
use rustix::fs::{
    AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chownat, lgetxattr, llistxattr,
    lremovexattr, lsetxattr, open, utimensat,
};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Says of a directory what it has received.
pub(super) const MARK: &str = "user.kosfs.received";

/// Whether it stays behind: it is about one site's memory, machines or quotas.
fn stays(name: &[u8]) -> bool {
    matches!(name, PIN | TYPE | NEAR | TIER) || xattr::is_quota(name) || name == MARK.as_bytes()
}

fn names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    // The most that the kernel lists.
    let mut list = vec![0; XATTR_VALUE_BYTES_MAX];
    let len = llistxattr(path, &mut list[..])?;
    let names = list[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty() && !stays(name));
    Ok(names.map(<[u8]>::to_vec).collect())
}

pub(super) fn value(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
    match lgetxattr(path, name, &mut value[..]) {
        Err(Errno::NODATA) => Ok(None),
        len => Ok(Some(value[..len?].to_vec())),
    }
}

fn is_sealed(path: &Path, found: &Metadata) -> io::Result<bool> {
    Ok(found.is_file() && value(path, SEAL.as_bytes())?.as_deref() == Some(SEALED))
}

/// Let a file's bytes be changed.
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
    // Access lists come last, as they may close it to its owner.
    extended.sort_unstable_by(|one, other| other.cmp(one));
    Ok(Attributes {
        mode: found.mode() & 0o7777,
        owner: (found.uid(), found.gid()),
        read: (found.atime(), found.atime_nsec()),
        written: (found.mtime(), found.mtime_nsec()),
        extended,
        is_sealed: is_sealed(path, found)?,
    })
}

/// An inode, by a path that leads to it whatever becomes of its names.
pub(super) fn by_descriptor(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Change a mode. chmod(2) itself would follow a link that somebody has put there.
fn change_mode(path: &Path, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    let inode = File::from(open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    let found = inode.metadata()?;
    let (old, new) = (found.mode() & 0o7777, change(found.mode() & 0o7777));
    if found.is_symlink() || old == new {
        return Ok(());
    }
    fs::set_permissions(by_descriptor(&inode), Permissions::from_mode(new))
}

/// Let its owner change it, where he is not root. It gets its mode back with its attributes.
pub(super) fn let_owner_in(path: &Path) -> io::Result<()> {
    if geteuid().is_root() { Ok(()) } else { change_mode(path, |mode| mode | 0o700) }
}

/// Have it have these and no others.
pub(super) fn give(path: &Path, wanted: &Attributes) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(wanted.owner.0), Gid::from_raw(wanted.owner.1));
    let mode = match chownat(CWD, path, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW) {
        // Whoever is not root owns all that he receives, and a setuid bit would be his.
        Err(Errno::PERM) if !geteuid().is_root() => wanted.mode & 0o1777,
        owned => owned.map(|()| wanted.mode)?,
    };
    let_owner_in(path)?;
    // Unasked: its directory may be about to seal it, as it was just closed.
    if !wanted.is_sealed && fs::symlink_metadata(path)?.is_file() {
        unseal(path)?;
    }
    let is_wanted = |name: &[u8]| {
        wanted.is_sealed && name == SEAL.as_bytes() || wanted.extended.iter().any(|(known, _)| known == name)
    };
    // Also the list that it has from its directory.
    for name in names(path)?.iter().filter(|name| !is_wanted(name)) {
        lremovexattr(path, name.as_slice())?;
    }
    if wanted.is_sealed {
        lsetxattr(path, SEAL, SEALED, XattrFlags::empty())?;
    }
    for (name, value) in &wanted.extended {
        lsetxattr(path, name.as_slice(), value, XattrFlags::empty()).map_err(|errno| {
            io::Error::other(format!("attribute {}: {errno}", String::from_utf8_lossy(name)))
        })?;
    }
    change_mode(path, |_| mode)?;
    let time = |(tv_sec, tv_nsec): Time| Timespec { tv_sec, tv_nsec };
    let times = Timestamps { last_access: time(wanted.read), last_modification: time(wanted.written) };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
