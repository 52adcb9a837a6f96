//! Creates, expands and deletes volumes, which are directories under the kosfs mount.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    IFlags, Mode, OFlags, RenameFlags, ResolveFlags, XattrFlags, chmodat, fgetxattr, fsetxattr, fstatfs,
    ioctl_getflags, ioctl_setflags, mkdirat, openat2, renameat_with,
};
use rustix::io::Errno;
use tonic::{Code, Result, Status};

use crate::validate::{SizeRange, VolumeId};

/// The directory, relative to the mount point, that holds the volumes created by the driver.
const VOLUMES_DIR: &str = "mem/volumes";
const QUOTA: &str = "trusted.kos.quota";
/// The filesystem type that statfs(2) reports for FUSE.
pub(crate) const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// Converts an I/O error to the corresponding gRPC status.
pub(crate) fn io_status(what: impl std::fmt::Display, error: impl Into<io::Error>) -> Status {
    let error = error.into();
    let code = match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Code::NotFound,
        Some(Errno::NOSPC | Errno::DQUOT) => Code::ResourceExhausted,
        Some(Errno::NOTCONN | Errno::IO | Errno::TIMEDOUT) => Code::Unavailable,
        Some(Errno::BUSY) => Code::FailedPrecondition,
        _ => Code::Internal,
    };
    Status::new(code, format!("{what}: {error}"))
}

/// Returns a path that refers to this open directory even if the directory is renamed.
fn path_of(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

/// Opens a directory under `dir`. Symbolic links are not followed, because users control them.
fn open_below(dir: &File, path: impl AsRef<Path>) -> Result<File> {
    let (path, flags) = (path.as_ref(), OFlags::DIRECTORY | OFlags::CLOEXEC);
    let opened = openat2(dir, path, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    opened.map(File::from).map_err(|e| io_status(path.display(), e))
}

/// Converts a `NotFound` error to `None`.
fn if_exists<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(e) if e.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// The volumes of one kosfs mount.
#[derive(Debug)]
pub(crate) struct Volumes {
    mount: PathBuf,
}

impl Volumes {
    pub(crate) const fn new(mount: PathBuf) -> Self {
        Self { mount }
    }

    /// Opens the mount's root, or fails with `Unavailable` if kosfs is not mounted. Without this check, the
    /// driver would create volumes on the local disk and report existing volumes as deleted.
    pub(crate) fn root(&self) -> Result<File> {
        let is_kosfs = |root: &File| {
            fstatfs(root).is_ok_and(|fs| fs.f_type == FUSE_SUPER_MAGIC) && open_below(root, "mem").is_ok()
        };
        let unavailable = || {
            Status::unavailable(format!(
                "kosfs is not responding at {}; run `kos status` to see why",
                self.mount.display()
            ))
        };
        File::open(&self.mount).ok().filter(is_kosfs).ok_or_else(unavailable)
    }

    /// Opens the parent directory of the driver's volumes, creating it if necessary. The volumes themselves
    /// are world-writable. To keep other users out of them, the parent is created with access for root only.
    fn volumes_dir(&self) -> Result<File> {
        let root = self.root()?;
        match mkdirat(&root, VOLUMES_DIR, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(io_status(VOLUMES_DIR, e)),
        }
        let is_roots = |dir: &File| dir.metadata().is_ok_and(|dir| dir.uid() == 0 && dir.mode() & 0o022 == 0);
        let foreign = || {
            let dir = self.mount.join(VOLUMES_DIR);
            Status::failed_precondition(format!(
                "{} must be a directory that only root can write to; move it away",
                dir.display()
            ))
        };
        if_exists(open_below(&root, VOLUMES_DIR))?.filter(is_roots).ok_or_else(foreign)
    }

    pub(crate) fn open(&self, id: VolumeId<'_>) -> Result<File> {
        match id {
            VolumeId::Provisioned(name) => open_below(&self.volumes_dir()?, name),
            VolumeId::Existing(path) => open_below(&self.root()?, path),
        }
    }

    /// Creates a volume, or checks that the existing volume matches the request. Returns its quota in bytes.
    pub(crate) fn create(&self, name: &str, size: SizeRange, attributes: &[(String, &str)]) -> Result<u64> {
        let parent = self.volumes_dir()?;
        let volume = match if_exists(open_below(&parent, name))? {
            Some(volume) => volume,
            None => provision(&parent, name, size.quota(), attributes)?,
        };
        let (bytes, _) = quota(&volume)?;
        if !size.contains(bytes) || first_mismatch(&volume, attributes)?.is_some() {
            return Err(Status::already_exists(format!(
                "volume {name} already exists with a different size or different parameters"
            )));
        }
        parent.sync_all().map_err(|e| io_status(name, e))?;
        Ok(bytes)
    }

    /// Deletes a volume and its contents. Succeeds if the volume does not exist.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let parent = self.volumes_dir()?;
        [name, &temporary_name(name)].into_iter().try_for_each(|name| remove(&parent, name))?;
        parent.sync_all().map_err(|e| io_status(name, e))
    }

    /// Raises a volume's quota to at least `size`, and returns the new quota in bytes.
    pub(crate) fn expand(&self, name: &str, size: SizeRange) -> Result<u64> {
        let volume = self.open(VolumeId::Provisioned(name))?;
        let (bytes, inodes) = quota(&volume)?;
        let grown = size.expanded_quota(bytes)?;
        if grown > bytes {
            set_quota(&volume, grown, inodes)?;
        }
        volume.sync_all().map_err(|e| io_status(name, e))?;
        Ok(grown)
    }
}

/// Returns the temporary name that a new volume has until its quota and attributes are set.
fn temporary_name(name: &str) -> String {
    format!(".new-{name}")
}

fn provision(parent: &File, name: &str, bytes: u64, attributes: &[(String, &str)]) -> Result<File> {
    let new = temporary_name(name);
    remove(parent, &new)?;
    mkdirat(parent, &new, Mode::RWXU).map_err(|e| io_status(&new, e))?;
    let finish = || {
        let volume = open_below(parent, &new)?;
        for (attribute, value) in attributes {
            fsetxattr(&volume, attribute, value.as_bytes(), XattrFlags::empty()).map_err(|e| match e {
                Errno::INVAL => Status::invalid_argument(format!(
                    "invalid value {value:?} for {attribute}; see sys/events on the mount for the valid values"
                )),
                e => io_status(attribute, e),
            })?;
        }
        if let Some((attribute, value)) = first_mismatch(&volume, attributes)? {
            return Err(Status::invalid_argument(format!(
                "{attribute}={value} would have no effect, because it contradicts another parameter or its default"
            )));
        }
        if bytes < u64::MAX {
            set_quota(&volume, bytes, u64::MAX)?;
        }
        // The volume is world-writable, because pods may run as any user.
        chmodat(parent, &new, Mode::from_raw_mode(0o777), rustix::fs::AtFlags::empty())
            .and_then(|()| renameat_with(parent, &new, parent, name, RenameFlags::NOREPLACE))
            .map_err(|e| io_status(name, e))?;
        Ok(volume)
    };
    finish().or_else(|e| remove(parent, &new).and(Err(e)))
}

/// Compares the volume's extended attributes with the requested `attributes`. Returns the first requested
/// attribute that is missing or has a different value.
fn first_mismatch<'a>(volume: &File, attributes: &'a [(String, &str)]) -> Result<Option<(&'a str, &'a str)>> {
    for (name, value) in attributes {
        if attribute(volume, name)?.as_deref() != Some(value.as_bytes()) {
            return Ok(Some((name, value)));
        }
    }
    Ok(None)
}

fn remove(parent: &File, name: &str) -> Result<()> {
    let path = path_of(parent).join(name);
    let mut removed = fs::remove_dir_all(&path);
    if removed.as_ref().is_err_and(|e| Errno::from_io_error(e) == Some(Errno::PERM)) {
        clear_flags(parent, name).map_err(|e| io_status(name, e))?;
        removed = fs::remove_dir_all(&path);
    }
    if_exists(removed.map_err(|e| io_status(name, e))).map(drop)
}

/// Clears the flags of `chattr +i` and `+a` throughout a volume, because they prevent deletion even by root.
fn clear_flags(parent: &File, name: &str) -> io::Result<()> {
    let protection = IFlags::IMMUTABLE | IFlags::APPEND;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut left = vec![PathBuf::from(name)];
    while let Some(path) = left.pop() {
        let file =
            File::from(openat2(parent, &path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty(), resolve)?);
        let flags = ioctl_getflags(&file)?;
        if flags.intersects(protection) {
            ioctl_setflags(&file, flags - protection)?;
        }
        if file.metadata()?.is_dir() {
            for entry in fs::read_dir(path_of(&file))? {
                let entry = entry?;
                let kind = entry.file_type()?;
                left.extend((kind.is_dir() || kind.is_file()).then(|| path.join(entry.file_name())));
            }
        }
    }
    Ok(())
}

fn attribute(dir: &File, name: &str) -> Result<Option<Vec<u8>>> {
    let mut value = [0; 4096];
    match fgetxattr(dir, name, &mut value) {
        Ok(len) => Ok(Some(value[..len].to_vec())),
        Err(Errno::NODATA) => Ok(None),
        Err(e) => Err(io_status(name, e)),
    }
}

/// Returns a directory's byte and inode limits. `u64::MAX` means no limit.
fn quota(dir: &File) -> Result<(u64, u64)> {
    let Some(value) = attribute(dir, QUOTA)? else { return Ok((u64::MAX, u64::MAX)) };
    kos_core::quota::parse(&value).map_err(|e| Status::internal(e.to_string()))
}

fn set_quota(dir: &File, bytes: u64, inodes: u64) -> Result<()> {
    let inodes = if inodes < u64::MAX { format!(" inodes={inodes}") } else { String::new() };
    fsetxattr(dir, QUOTA, format!("bytes={bytes}{inodes}").as_bytes(), XattrFlags::empty())
        .map_err(|e| io_status(QUOTA, e))
}
