//! Applies the operations of a snapshot stream to the destination directory. Symbolic links in paths are
//! never followed, so a stream cannot modify anything outside that directory.

use super::attributes::{self, grant_owner_access};
use super::stream::StreamOp;
use super::{bytes, missing};
use crate::files::beneath::{self, Resolved, by_descriptor};
use kos_types::ignore_not_found;
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, OFlags, fallocate, mknodat, open};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

/// The maximum number of written files that are kept open, so that they can be synced in one batch. The
/// number is well below the usual limit of 1024 descriptors.
const UNSYNCED_MAX: usize = 256;

/// The file that the stream's data operations currently apply to.
struct CurrentFile {
    name: Resolved,
    /// A writable descriptor for the file, opened only when the contents have to change. A sealed (immutable)
    /// file must be unsealed before it can be opened for writing. Opening it late lets a file that is only
    /// renamed stay sealed.
    writer: Option<File>,
}

pub(super) struct ReceiveTarget {
    top: File,
    /// A temporary subdirectory of the destination. Files that are being renamed or linked are kept there
    /// until they get their new names.
    holding_dir: PathBuf,
    current: Option<CurrentFile>,
    /// The written files that still need an fsync. These descriptors are read-only. A writable descriptor
    /// would prevent the file from being sealed (made immutable).
    unsynced: Vec<File>,
    /// Whether a sync has failed. This is remembered because a later fsync may not report the error again.
    has_failed: bool,
}

fn refused(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Creates a directory with mode 0700, unless it already exists.
fn make_dir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error)
            if error.kind() == io::ErrorKind::AlreadyExists && fs::symlink_metadata(path)?.is_dir() =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Creates an entry at `path` with the given function, replacing any file left there by an interrupted
/// transfer.
fn create_or_replace(path: &Path, make: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    match make(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path).and_then(|()| make(path))
        }
        result => result,
    }
}

fn open_file(path: &Path, how: OFlags) -> io::Result<File> {
    // `O_NONBLOCK` keeps the open from hanging if the path is a FIFO.
    let how = how | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(open(path, how, Mode::RUSR | Mode::WUSR)?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(refused("it is not a regular file")) }
}

impl ReceiveTarget {
    /// Prepares to apply a stream to the destination directory `top`. `held` is the name to use for a
    /// temporary subdirectory, which keeps files while they are being renamed. No other entry may have that
    /// name.
    pub(super) fn new(top: File, held: &str) -> Self {
        Self {
            holding_dir: by_descriptor(&top).join(held),
            top,
            current: None,
            unsynced: Vec::new(),
            has_failed: false,
        }
    }

    fn resolve(&self, relative: &[u8]) -> io::Result<Resolved> {
        beneath::entry(&self.top, Path::new(OsStr::from_bytes(relative)))
    }

    /// Resolves a path that is about to be created or removed, and makes its parent directory writable.
    fn resolve_for_change(&self, relative: &[u8]) -> io::Result<Resolved> {
        let name = self.resolve(relative)?;
        grant_owner_access(&name.parent()).map(|()| name)
    }

    /// Applies one operation with its payload `data`. The last argument is the offset up to which the current
    /// file has already been received.
    pub(super) fn apply(&mut self, op: &StreamOp, data: &[u8], received_bytes: u64) -> io::Result<()> {
        match op {
            StreamOp::Hold(path, number) => self.hold(path, *number),
            StreamOp::Remove(path) => ignore_not_found(self.resolve_for_change(path).and_then(|name| {
                match fs::remove_file(&*name) {
                    Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir(&*name),
                    removed => removed,
                }
            })),
            StreamOp::Place(path, number) => self.place(path, *number),
            StreamOp::Link(path, first) => {
                let first = self.resolve(first)?;
                create_or_replace(&self.resolve_for_change(path)?, |path| fs::hard_link(&*first, path))
            }
            StreamOp::Directory(path) => make_dir(&self.resolve_for_change(path)?),
            StreamOp::Symlink(path, to) => create_or_replace(&self.resolve_for_change(path)?, |path| {
                symlink(OsStr::from_bytes(to), path)
            }),
            StreamOp::Special(path, mode, device) => {
                create_or_replace(&self.resolve_for_change(path)?, |path| {
                    Ok(mknodat(CWD, path, FileType::from_raw_mode(*mode), Mode::RUSR | Mode::WUSR, *device)?)
                })
            }
            StreamOp::File { path, size, is_new } => {
                self.begin_file(path, *size, *is_new && received_bytes == 0)
            }
            StreamOp::Write(at) if at.saturating_add(data.len() as u64) <= received_bytes => Ok(()),
            StreamOp::Write(at) => self.writer()?.write_all_at(data, *at),
            StreamOp::Hole(at, len) => Ok(fallocate(
                self.writer()?,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                *at,
                *len,
            )?),
            StreamOp::Checksum(sum)
                if bytes::checksum(&open_file(&self.current()?.name, OFlags::RDONLY)?)? == *sum =>
            {
                Ok(())
            }
            StreamOp::Checksum(_) => Err(refused(
                "the file was modified at the destination; restore its previous contents and receive the stream again",
            )),
            StreamOp::Attributes(path, wanted) => {
                let (has_written, name) =
                    (self.current.take().is_some_and(|file| file.writer.is_some()), self.resolve(path)?);
                // The directory's policy may have sealed the file at its close. Unsealing fails while it is open.
                if has_written
                    && !wanted.is_sealed
                    && attributes::is_sealed(&name, &name.symlink_metadata()?)?
                {
                    self.sync()?;
                }
                attributes::apply(&name, wanted)
            }
            StreamOp::Cleanup => ignore_not_found(fs::remove_dir_all(&self.holding_dir)),
            StreamOp::Barrier | StreamOp::End | StreamOp::Skip(..) => Ok(()),
        }
    }

    /// Deletes the file whose contents are being received, because they will stay incomplete.
    pub(super) fn abandon_file(&mut self) -> io::Result<()> {
        self.current.take().map_or(Ok(()), |file| ignore_not_found(fs::remove_file(&*file.name)))
    }

    /// Makes root the owner of the file whose contents are being received.
    pub(super) fn take_over_file(&mut self) -> io::Result<()> {
        std::os::unix::fs::fchown(self.writer()?, Some(0), None)
    }

    pub(super) fn is_dir(&self, relative: &[u8]) -> bool {
        beneath::directory(&self.top, Path::new(OsStr::from_bytes(relative))).is_ok()
    }

    /// Returns the shortest start of `relative` that is not a directory, or else `relative`.
    pub(super) fn first_missing<'p>(&self, relative: &'p [u8]) -> &'p [u8] {
        let ends = relative.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        ends.map(|(end, _)| &relative[..end]).find(|dir| !self.is_dir(dir)).unwrap_or(relative)
    }

    /// Moves an entry that no stream has brought out of the way. Returns its new name, or `None` if there is no entry.
    pub(super) fn set_aside(&self, relative: &[u8]) -> io::Result<Option<String>> {
        let Some(entry) = self.resolve(relative).ok().filter(|_| !relative.is_empty()) else {
            return Ok(None);
        };
        let Ok(found) = entry.symlink_metadata() else { return Ok(None) };
        let name = format!("stray-{}", found.ino());
        fs::rename(&*entry, missing::create_own_dir(&by_descriptor(&self.top))?.join(&name))?;
        Ok(Some(format!("{}/{name}", missing::OWN_DIR)))
    }

    fn hold(&self, path: &[u8], number: u64) -> io::Result<()> {
        let held = self.holding_dir.join(number.to_string());
        if fs::symlink_metadata(&held).is_ok() {
            return Ok(());
        }
        grant_owner_access(&self.resolve(b"")?)?;
        make_dir(&self.holding_dir)?;
        let name = self.resolve(path)?;
        if !fs::symlink_metadata(&*name)?.is_dir() {
            return fs::hard_link(&*name, held);
        }
        grant_owner_access(&name.parent()).and_then(|()| grant_owner_access(&name))?;
        fs::rename(&*name, held)
    }

    fn place(&self, path: &[u8], number: u64) -> io::Result<()> {
        let (held, name) = (self.holding_dir.join(number.to_string()), self.resolve_for_change(path)?);
        match fs::symlink_metadata(&held) {
            Ok(found) if found.is_dir() => fs::rename(held, &*name),
            Ok(_) => create_or_replace(&name, |path| fs::hard_link(&held, path)),
            // The directory is no longer in `holding_dir`, but exists at its new path. An interrupted
            // transfer has already moved it, so there is nothing to do.
            Err(_) if fs::symlink_metadata(&*name).is_ok_and(|found| found.is_dir()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn begin_file(&mut self, path: &[u8], size: u64, is_empty: bool) -> io::Result<()> {
        self.current = None;
        let name = if is_empty { self.resolve_for_change(path)? } else { self.resolve(path)? };
        if is_empty {
            create_or_replace(&name, |path| {
                Ok(mknodat(CWD, path, FileType::RegularFile, Mode::RUSR | Mode::WUSR, 0)?)
            })?;
        }
        grant_owner_access(&name)?;
        let current_size = fs::symlink_metadata(&*name)?.len();
        self.current = Some(CurrentFile { name, writer: None });
        if current_size == size { Ok(()) } else { self.writer()?.set_len(size) }
    }

    fn current(&mut self) -> io::Result<&mut CurrentFile> {
        self.current.as_mut().ok_or_else(|| refused("the stream is malformed: it has data before any file"))
    }

    fn writer(&mut self) -> io::Result<&File> {
        let current = self.current()?;
        let writer = match current.writer.take() {
            Some(writer) => writer,
            None => {
                attributes::unseal(&current.name)?;
                let [writer, reader] =
                    [OFlags::WRONLY, OFlags::RDONLY].map(|how| open_file(&current.name, how));
                if self.unsynced.len() >= UNSYNCED_MAX {
                    self.sync()?;
                }
                self.unsynced.push(reader?);
                writer?
            }
        };
        Ok(self.current()?.writer.insert(writer))
    }

    /// Makes all changes so far durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let writer = self.current.as_ref().and_then(|current| current.writer.as_ref());
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("a sync has failed"));
        }
        self.unsynced.iter().chain([&self.top]).try_for_each(File::sync_all)?;
        self.has_failed = false;
        // Remove the synced files from `unsynced`. Keep the last one if it is still being written, because it
        // will need another sync.
        let done = self.unsynced.len().saturating_sub(usize::from(writer.is_some()));
        self.unsynced.drain(..done);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_cannot_escape_destination() {
        let root = tempfile::tempdir().expect("a directory");
        let [top, outside] = ["top", "outside"].map(|name| root.path().join(name));
        fs::create_dir(&top).and_then(|()| fs::write(&outside, "mine")).expect("makes");
        let mut target = ReceiveTarget::new(File::open(&top).expect("opens"), "held");
        for (link, to) in [("up", ".."), ("file", "../outside")] {
            target.apply(&StreamOp::Symlink(link.into(), to.into()), &[], 0).expect("a link");
        }
        for path in ["../outside", "up/outside", outside.to_str().expect("text")] {
            assert!(target.apply(&StreamOp::Remove(path.into()), &[], 0).is_err(), "{path}");
        }
        let file = StreamOp::File { path: "file".into(), size: 0, is_new: false };
        assert!(target.apply(&file, &[], 0).is_err());
        assert_eq!(fs::read(outside).expect("it is there"), b"mine");
    }
}
