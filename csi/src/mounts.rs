//! Volumes where pods find them: bind mounts of the machine's one mount.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kos_csi::{BYTES, VolumeUsage};
use rustix::fs::{StatVfsMountFlags, fstatvfs, statfs, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};
use tonic::{Result, Status};

use crate::asked::Access;
use crate::volumes::{FUSE, failed, path_of};

/// What is at a path.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    Nothing,
    /// A directory of the machine's own.
    Directory,
    /// A directory of a mount, by its device and inode.
    Volume(u64, u64),
    /// One of a mount that has ended, or one that was deleted.
    Dead,
}

fn look(path: &Path) -> Result<Found> {
    // The kernel answers stat(2) from its memory for a while, and statfs(2) never.
    let found = fs::symlink_metadata(path).and_then(|found| Ok((statfs(path)?.f_type == FUSE, found)));
    match found {
        Ok((_, found)) if !found.is_dir() => {
            Err(Status::failed_precondition(format!("{} is not a directory", path.display())))
        }
        Ok((true, found)) => Ok(Found::Volume(found.dev(), found.ino())),
        Ok((false, _)) => Ok(Found::Directory),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(Found::Nothing),
        Err(e) if matches!(Errno::from_io_error(&e), Some(Errno::NOTCONN | Errno::STALE)) => Ok(Found::Dead),
        Err(e) => Err(failed(path.display(), e)),
    }
}

fn found_as(volume: &File) -> Result<Found> {
    let own = volume.metadata().map_err(|e| failed("cannot stat the volume", e))?;
    Ok(Found::Volume(own.dev(), own.ino()))
}

const fn access(flags: StatVfsMountFlags) -> Access {
    Access {
        reads_only: flags.contains(StatVfsMountFlags::RDONLY),
        no_exec: flags.contains(StatVfsMountFlags::NOEXEC),
    }
}

/// Mount a volume, or find it mounted so.
pub(crate) fn publish(volume: &File, target: &Path, asked: Access) -> Result<()> {
    let fail = |e: Errno| failed(target.display(), e);
    // No more than the machine's mount allows.
    let whole = access(fstatvfs(volume).map_err(fail)?.f_flag);
    let wanted =
        Access { reads_only: asked.reads_only || whole.reads_only, no_exec: asked.no_exec || whole.no_exec };
    match look(target)? {
        Found::Nothing => fs::create_dir(target)
            .map_err(|e| Status::failed_precondition(format!("{}: {e}", target.display())))?,
        Found::Directory => {}
        Found::Dead => unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).map_err(fail)?,
        found if found == found_as(volume)? && access(statvfs(target).map_err(fail)?.f_flag) == wanted => {
            return Ok(());
        }
        Found::Volume(..) => {
            let why = "already has another volume mounted, or this volume with different options";
            return Err(Status::already_exists(format!("{} {why}", target.display())));
        }
    }
    let mut flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, wanted.reads_only);
    flags.set(MountFlags::NOEXEC, wanted.no_exec);
    mount_bind(path_of(volume), target).map_err(fail)?;
    mount_remount(target, flags, "")
        .or_else(|e| unmount(target, UnmountFlags::DETACH).and(Err(e)))
        .map_err(fail)
}

/// Take a volume away, and its directory. It asks kosfs nothing, so pods can go while that is away.
pub(crate) fn unpublish(target: &Path) -> Result<()> {
    match unmount(target, UnmountFlags::NOFOLLOW) {
        // Nothing is mounted there.
        Ok(()) | Err(Errno::INVAL) => fs::remove_dir(target).map_err(|e| failed(target.display(), e)),
        Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(failed(target.display(), e)),
    }
}

/// What df(1) says of a volume that is mounted there.
pub(crate) fn usage(volume: &File, path: &Path) -> Result<VolumeUsage> {
    if look(path)? != found_as(volume)? {
        return Err(Status::not_found(format!("the volume is not mounted at {}", path.display())));
    }
    let space = fstatvfs(volume).map_err(|e| failed(path.display(), e))?;
    let bytes = |blocks: u64| i64::try_from(blocks.saturating_mul(space.f_frsize)).unwrap_or(i64::MAX);
    let used = bytes(space.f_blocks.saturating_sub(space.f_bfree));
    Ok(VolumeUsage { available: bytes(space.f_bavail), total: bytes(space.f_blocks), used, unit: BYTES })
}
