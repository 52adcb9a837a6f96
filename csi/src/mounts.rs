//! Publishes volumes to pods as bind mounts of the machine's single kosfs mount.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kos_csi::{BYTES, VolumeUsage};
use rustix::fs::{StatVfsMountFlags, fstatvfs, statfs, statvfs};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use tonic::{Result, Status};

use crate::bind::bind;
use crate::validate::VolumeAccess;
use crate::volumes::{FUSE_SUPER_MAGIC, io_status};

/// The state of a path at which a volume may be mounted.
#[derive(Debug, PartialEq, Eq)]
enum TargetState {
    Missing,
    /// A local directory on which no volume is mounted.
    Directory,
    /// A mounted volume, identified by its device and inode numbers.
    Volume(u64, u64),
    /// A stale bind mount: the kosfs mount has stopped, or the volume was deleted.
    Stale,
}

fn inspect(path: &Path) -> Result<TargetState> {
    // Also call statfs(2), to detect a stale mount. The kernel always passes statfs to the filesystem, but
    // may answer stat(2) from its cache.
    let found =
        fs::symlink_metadata(path).and_then(|found| Ok((statfs(path)?.f_type == FUSE_SUPER_MAGIC, found)));
    match found {
        Ok((_, found)) if !found.is_dir() => {
            Err(Status::failed_precondition(format!("{} is not a directory", path.display())))
        }
        Ok((true, found)) => Ok(TargetState::Volume(found.dev(), found.ino())),
        Ok((false, _)) => Ok(TargetState::Directory),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(TargetState::Missing),
        Err(e) if matches!(Errno::from_io_error(&e), Some(Errno::NOTCONN | Errno::STALE)) => {
            Ok(TargetState::Stale)
        }
        Err(e) => Err(io_status(path.display(), e)),
    }
}

fn state_when_mounted(volume: &File) -> Result<TargetState> {
    let own = volume.metadata().map_err(|e| io_status("cannot stat the volume", e))?;
    Ok(TargetState::Volume(own.dev(), own.ino()))
}

const fn access(flags: StatVfsMountFlags) -> VolumeAccess {
    VolumeAccess {
        read_only: flags.contains(StatVfsMountFlags::RDONLY),
        no_exec: flags.contains(StatVfsMountFlags::NOEXEC),
    }
}

/// Bind-mounts a volume at `target`. Succeeds if it is already mounted there with the same options.
pub(crate) fn publish(volume: &File, target: &Path, requested: VolumeAccess) -> Result<()> {
    let fail = |e: Errno| io_status(target.display(), e);
    // The volume inherits `ro` and `noexec` from the machine's kosfs mount.
    let inherited = access(fstatvfs(volume).map_err(fail)?.f_flag);
    let wanted = VolumeAccess {
        read_only: requested.read_only || inherited.read_only,
        no_exec: requested.no_exec || inherited.no_exec,
    };
    match inspect(target)? {
        TargetState::Missing => fs::create_dir(target)
            .map_err(|e| Status::failed_precondition(format!("{}: {e}", target.display())))?,
        TargetState::Directory => {}
        TargetState::Stale => unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).map_err(fail)?,
        found
            if found == state_when_mounted(volume)?
                && access(statvfs(target).map_err(fail)?.f_flag) == wanted =>
        {
            return Ok(());
        }
        TargetState::Volume(..) => {
            let why = "already has another volume mounted, or this volume with different options";
            return Err(Status::already_exists(format!("{} {why}", target.display())));
        }
    }
    bind(volume, target, wanted).map_err(|e| io_status(target.display(), e))
}

/// Unmounts a volume and removes its mount point. Neither step sends a request to kosfs, so pods can
/// terminate while kosfs is down.
pub(crate) fn unpublish(target: &Path) -> Result<()> {
    match unmount(target, UnmountFlags::NOFOLLOW) {
        // `EINVAL` means that nothing is mounted at the target.
        Ok(()) | Err(Errno::INVAL) => fs::remove_dir(target).map_err(|e| io_status(target.display(), e)),
        Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(io_status(target.display(), e)),
    }
}

/// Returns the space usage, as df(1) shows it, of a volume that is mounted at `path`.
pub(crate) fn usage(volume: &File, path: &Path) -> Result<VolumeUsage> {
    if inspect(path)? != state_when_mounted(volume)? {
        return Err(Status::not_found(format!("the volume is not mounted at {}", path.display())));
    }
    let space = fstatvfs(volume).map_err(|e| io_status(path.display(), e))?;
    let bytes = |blocks: u64| i64::try_from(blocks.saturating_mul(space.f_frsize)).unwrap_or(i64::MAX);
    let used = bytes(space.f_blocks.saturating_sub(space.f_bfree));
    Ok(VolumeUsage { available: bytes(space.f_bavail), total: bytes(space.f_blocks), used, unit: BYTES })
}
