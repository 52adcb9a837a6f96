//! Volumes as directories below the mount.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    Mode, OFlags, RenameFlags, ResolveFlags, XattrFlags, chmodat, fgetxattr, fsetxattr, fstatfs, mkdirat,
    openat2, renameat_with,
};
use rustix::io::Errno;
use tonic::{Code, Result, Status};

use crate::asked::{Id, Size};

/// Where those are that the driver makes.
const MADE: &str = "mem/volumes";
const QUOTA: &str = "trusted.kos.quota";
/// What statfs(2) calls FUSE.
pub(crate) const FUSE: rustix::fs::FsWord = 0x6573_5546;

/// What went wrong with a file, as Kubernetes is to take it.
pub(crate) fn failed(what: impl std::fmt::Display, error: impl Into<io::Error>) -> Status {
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

/// The path of exactly this directory, whatever becomes of its name.
pub(crate) fn path_of(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

/// Symbolic links belong to users, and are not followed.
fn open_below(dir: &File, path: impl AsRef<Path>) -> Result<File> {
    let (path, flags) = (path.as_ref(), OFlags::DIRECTORY | OFlags::CLOEXEC);
    let opened = openat2(dir, path, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    opened.map(File::from).map_err(|e| failed(path.display(), e))
}

/// None in place of `NotFound`.
fn if_there<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(e) if e.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Those of one mount.
#[derive(Debug)]
pub(crate) struct Volumes {
    mount: PathBuf,
}

impl Volumes {
    pub(crate) const fn new(mount: PathBuf) -> Self {
        Self { mount }
    }

    /// The mount's root. Without a mount nothing is made on the disk below, and no volume counts as gone.
    pub(crate) fn root(&self) -> Result<File> {
        let is_kosfs =
            |root: &File| fstatfs(root).is_ok_and(|fs| fs.f_type == FUSE) && open_below(root, "mem").is_ok();
        let away = || {
            Status::unavailable(format!(
                "kosfs is not responding at {}; run `kos status` to see why",
                self.mount.display()
            ))
        };
        File::open(&self.mount).ok().filter(is_kosfs).ok_or_else(away)
    }

    /// The directory of those that it makes. Only root enters it: each volume is open to whoever it is mounted for.
    fn made(&self) -> Result<File> {
        let root = self.root()?;
        match mkdirat(&root, MADE, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(failed(MADE, e)),
        }
        let is_roots = |dir: &File| dir.metadata().is_ok_and(|dir| dir.uid() == 0 && dir.mode() & 0o022 == 0);
        let foreign = || {
            let dir = self.mount.join(MADE);
            Status::failed_precondition(format!(
                "{} must be a directory that only root can write to; move it away",
                dir.display()
            ))
        };
        if_there(open_below(&root, MADE))?.filter(is_roots).ok_or_else(foreign)
    }

    pub(crate) fn open(&self, id: Id<'_>) -> Result<File> {
        match id {
            Id::Made(name) => open_below(&self.made()?, name),
            Id::Given(path) => open_below(&self.root()?, path),
        }
    }

    /// Make one, or find it as it is asked for. Answers its quota.
    pub(crate) fn create(&self, name: &str, size: Size, attributes: &[(String, &str)]) -> Result<u64> {
        let all = self.made()?;
        let volume = match if_there(open_below(&all, name))? {
            Some(volume) => volume,
            None => make(&all, name, size.quota(), attributes)?,
        };
        let (bytes, _) = quota(&volume)?;
        let is_so = |(name, value): &(String, &str)| {
            Ok(attribute(&volume, name)?.is_some_and(|has| has == value.as_bytes()))
        };
        if !size.admits(bytes) || attributes.iter().map(is_so).collect::<Result<Vec<_>>>()?.contains(&false) {
            return Err(Status::already_exists(format!(
                "volume {name} already exists with a different size or different parameters"
            )));
        }
        all.sync_all().map_err(|e| failed(name, e))?;
        Ok(bytes)
    }

    /// Remove one with all that is in it, if it is there.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let all = self.made()?;
        [name, &unfinished(name)].into_iter().try_for_each(|name| remove(&all, name))?;
        all.sync_all().map_err(|e| failed(name, e))
    }

    /// Answers its quota.
    pub(crate) fn expand(&self, name: &str, size: Size) -> Result<u64> {
        let volume = self.open(Id::Made(name))?;
        let (bytes, inodes) = quota(&volume)?;
        let grown = size.grown(bytes)?;
        if grown > bytes {
            set_quota(&volume, grown, inodes)?;
        }
        volume.sync_all().map_err(|e| failed(name, e))?;
        Ok(grown)
    }
}

/// What a volume is called until it has its quota.
fn unfinished(name: &str) -> String {
    format!(".new-{name}")
}

fn make(all: &File, name: &str, bytes: u64, attributes: &[(String, &str)]) -> Result<File> {
    let new = unfinished(name);
    remove(all, &new)?;
    mkdirat(all, &new, Mode::RWXU).map_err(|e| failed(&new, e))?;
    let finish = || {
        let volume = open_below(all, &new)?;
        for (attribute, value) in attributes {
            fsetxattr(&volume, attribute, value.as_bytes(), XattrFlags::empty()).map_err(|e| match e {
                Errno::INVAL => Status::invalid_argument(format!(
                    "invalid value {value:?} for {attribute}; see sys/events on the mount for the valid values"
                )),
                e => failed(attribute, e),
            })?;
        }
        if bytes < u64::MAX {
            set_quota(&volume, bytes, u64::MAX)?;
        }
        // Pods run as any user.
        chmodat(all, &new, Mode::from_raw_mode(0o777), rustix::fs::AtFlags::empty())
            .and_then(|()| renameat_with(all, &new, all, name, RenameFlags::NOREPLACE))
            .map_err(|e| failed(name, e))?;
        Ok(volume)
    };
    finish().or_else(|e| remove(all, &new).and(Err(e)))
}

fn remove(all: &File, name: &str) -> Result<()> {
    if_there(fs::remove_dir_all(path_of(all).join(name)).map_err(|e| failed(name, e))).map(drop)
}

fn attribute(dir: &File, name: &str) -> Result<Option<Vec<u8>>> {
    let mut value = [0; 4096];
    match fgetxattr(dir, name, &mut value) {
        Ok(len) => Ok(Some(value[..len].to_vec())),
        Err(Errno::NODATA) => Ok(None),
        Err(e) => Err(failed(name, e)),
    }
}

/// Its bytes and its inodes; `u64::MAX` where there is no limit.
fn quota(dir: &File) -> Result<(u64, u64)> {
    let Some(said) = attribute(dir, QUOTA)? else { return Ok((u64::MAX, u64::MAX)) };
    kos_core::quota::parse(&said).map_err(|e| Status::internal(e.to_string()))
}

fn set_quota(dir: &File, bytes: u64, inodes: u64) -> Result<()> {
    let inodes = if inodes < u64::MAX { format!(" inodes={inodes}") } else { String::new() };
    fsetxattr(dir, QUOTA, format!("bytes={bytes}{inodes}").as_bytes(), XattrFlags::empty())
        .map_err(|e| failed(QUOTA, e))
}
