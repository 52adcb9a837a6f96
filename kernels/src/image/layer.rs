//! Extracts one image layer on top of the layers below it. All paths and links are resolved as if the image's
//! root were `/`, so a hostile layer cannot write outside the image.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps, futimens, linkat, mkdirat,
    open, openat, openat2, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::EntryType;

/// The limit on an image's unpacked size. It is far above real images, and guards against decompression
/// bombs.
const BYTES_MAX: u64 = 256 << 30;
const NAMES_MAX: u64 = 4_000_000;
/// The buffer size for writing a file.
const WRITE_BYTES: usize = 1 << 20;
/// The maximum directory depth for recursive removal.
const DEPTH_MAX: usize = 1024;
/// The maximum number of attempts to resolve a path. `openat2` fails with EAGAIN if a link contains `..` and
/// any process on the machine renames or mounts something during the lookup.
const LOOKUPS_MAX: usize = 1000;
/// The file name prefix of a whiteout, which is a layer's marker for a deleted file. An entry `.wh.NAME`
/// deletes `NAME` from the lower layers.
///
/// The constant `OPAQUE` is the name of a special whiteout. It deletes everything that lower layers put in
/// its directory.
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// The bytes and entries unpacked so far, which are checked against the limits for one image.
#[derive(Default)]
pub(super) struct UnpackBudget {
    bytes: u64,
    names: u64,
}

impl UnpackBudget {
    /// Accounts for one more entry of the given size, and fails if a limit is exceeded.
    pub(super) fn charge_entry(&mut self, bytes: u64) -> io::Result<()> {
        self.names += 1;
        self.charge_bytes(bytes)
    }

    /// Copies a whole stream and accounts for its size. Stops as soon as the limit is exceeded.
    pub(super) fn copy(&mut self, from: impl Read, mut to: impl Write) -> io::Result<()> {
        let copied = io::copy(&mut from.take(BYTES_MAX.saturating_sub(self.bytes) + 1), &mut to)?;
        self.charge_bytes(copied)?;
        to.flush()
    }

    pub(super) fn charge_bytes(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > BYTES_MAX {
            return Err(io::Error::other(format!(
                "the image's files exceed the limit of {} GiB",
                BYTES_MAX >> 30
            )));
        }
        if self.names > NAMES_MAX {
            return Err(io::Error::other(format!("the image has more than {NAMES_MAX} files")));
        }
        Ok(())
    }
}

/// The attributes of a file, directory or link to create.
pub(super) struct ImageEntry {
    pub(super) kind: EntryType,
    pub(super) mode: u32,
    /// The modification time in Unix seconds.
    pub(super) mtime: u64,
    /// The target of a symbolic or hard link.
    pub(super) link: Option<Vec<u8>>,
}

pub(super) struct LayerWriter {
    root: OwnedFd,
    /// The paths that this layer has created. The layer's whiteouts (deletion markers) must not remove these
    /// paths, because a whiteout applies only to lower layers.
    created: HashSet<PathBuf>,
    /// The most recently opened directory. It is cached because consecutive entries usually share a
    /// directory.
    last: Option<(PathBuf, OwnedFd)>,
    buffer: Vec<u8>,
}

pub(super) fn extract(from: impl Read, root: &Path, budget: &mut UnpackBudget) -> io::Result<()> {
    let mut layer = LayerWriter::new(root)?;
    let mut archive = tar::Archive::new(from);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = relative_path(&entry.path_bytes())?;
        // Skip the entry for the root directory.
        let Some(name) = path.file_name().map(OsStr::to_owned) else { continue };
        budget.charge_entry(entry.size())?;
        layer
            .apply_entry(&mut entry, &path, &name)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
    }
    // Read the padding after the last entry, because checksums are verified at the end of the stream.
    budget.copy(archive.into_inner(), io::sink())
}

/// Creates a directory within the image's root if it does not exist.
pub(super) fn make_dir(root: &Path, name: &str) -> io::Result<()> {
    LayerWriter::new(root)?.dir(Path::new(name)).map(drop)
}

/// Creates an empty file within the image's root if it does not exist.
pub(super) fn make_file(root: &Path, name: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match openat2(open_dir(root)?, name, flags, Mode::from_raw_mode(0o644), ResolveFlags::IN_ROOT) {
        Ok(_) | Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Converts an archive entry's name to a path relative to the image's root. Rejects names that contain `..`.
fn relative_path(name: &[u8]) -> io::Result<PathBuf> {
    let mut path = PathBuf::new();
    for part in Path::new(OsStr::from_bytes(name)).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                let name = String::from_utf8_lossy(name);
                return Err(io::Error::other(format!(
                    "{name}: a path that contains .. could point outside the image"
                )));
            }
        }
    }
    Ok(path)
}

/// Returns the parent directory of a path within the image.
fn parent_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

impl LayerWriter {
    pub(super) fn new(root: &Path) -> io::Result<Self> {
        Ok(Self { root: open_dir(root)?, created: HashSet::new(), last: None, buffer: vec![0; WRITE_BYTES] })
    }

    fn open(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let attempt = |_| openat2(&self.root, path, flags | OFlags::CLOEXEC, Mode::empty(), inside);
        let mut attempts = (0..LOOKUPS_MAX).map(attempt);
        attempts.find(|opened| !matches!(opened, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
    }

    /// Opens a directory of the image, creating it and its parents if necessary.
    fn dir(&mut self, path: &Path) -> io::Result<&OwnedFd> {
        if self.last.as_ref().is_none_or(|(last, _)| last != path) {
            let found = match self.open(path, OFlags::PATH | OFlags::DIRECTORY) {
                Err(Errno::NOENT) => {
                    let name = path.file_name().ok_or(Errno::NOENT)?.to_owned();
                    let dir = self.dir(parent_of(path))?;
                    // Ignore EEXIST, which occurs if the name is a dangling symbolic link. The following
                    // `open` then reports the error.
                    ignore(mkdirat(dir, &name, Mode::from_raw_mode(0o755)), Errno::EXIST)?;
                    self.open(path, OFlags::PATH | OFlags::DIRECTORY)
                }
                found => found,
            };
            self.last = Some((path.to_owned(), found?));
        }
        self.last.as_ref().map(|(_, dir)| dir).ok_or_else(|| Errno::NOENT.into())
    }

    fn apply_entry(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        path: &Path,
        name: &OsStr,
    ) -> io::Result<()> {
        let at = parent_of(path);
        if name.as_bytes() == OPAQUE {
            return self.clear_lower_layers(at, 0);
        }
        if let Some(deleted) = name.as_bytes().strip_prefix(WHITEOUT) {
            let deleted = OsStr::from_bytes(deleted);
            if deleted.is_empty() || [".", ".."].iter().any(|dots| deleted == *dots) {
                return Err(io::Error::other("a layer has a whiteout entry with an invalid name"));
            }
            // A whiteout deletes only files of lower layers. Keep the file if the current layer created it.
            let is_own = self.created.contains(&at.join(deleted));
            return if is_own { Ok(()) } else { remove(self.dir(at)?, deleted, 0) };
        }
        let kind = entry.header().entry_type();
        let is_file = matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse);
        let mtime = if is_file { entry.header().mtime()? } else { 0 };
        let link = entry.link_name_bytes().map(|name| name.into_owned());
        self.create(path, ImageEntry { kind, mode: entry.header().mode()?, mtime, link }, entry)
    }

    /// Creates an entry, replacing any existing entry at `path`. If both entries are directories, the
    /// existing contents are preserved.
    pub(super) fn create(&mut self, path: &Path, new: ImageEntry, mut data: impl Read) -> io::Result<()> {
        // A path without a file name is the image's root directory, which does not need to be created.
        let Some(name) = path.file_name() else { return Ok(()) };
        let ImageEntry { kind, mode, mtime, link } = new;
        let (at, mode) = (parent_of(path), Mode::from_raw_mode(mode & 0o777));
        match kind {
            EntryType::Directory => {
                let dir = self.dir(at)?;
                // Always give the owner full access, because the unpacking user owns every directory and must
                // be able to fill it.
                let mode = mode | Mode::RWXU;
                match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                    Ok(found) if FileType::from_raw_mode(found.st_mode) == FileType::Directory => {
                        rustix::fs::chmodat(dir, name, mode, AtFlags::empty())?;
                    }
                    found => {
                        if found.is_ok() {
                            remove(dir, name, 0)?;
                        }
                        mkdirat(dir, name, mode)?;
                    }
                }
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let dir = self.dir(at)?;
                remove(dir, name, 0)?;
                let flags =
                    OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let mut file = File::from(openat(dir, name, flags, mode | Mode::RUSR | Mode::WUSR)?);
                loop {
                    match data.read(&mut self.buffer)? {
                        0 => break,
                        read => file.write_all(&self.buffer[..read])?,
                    }
                }
                // Preserve the mtime. Otherwise Python would consider its cached bytecode stale.
                let time = Timespec { tv_sec: mtime.cast_signed(), tv_nsec: 0 };
                futimens(&file, &Timestamps { last_access: time, last_modification: time })?;
            }
            EntryType::Symlink => {
                let target = link.ok_or(ErrorKind::InvalidData)?;
                let dir = self.dir(at)?;
                remove(dir, name, 0)?;
                symlinkat(OsStr::from_bytes(&target), dir, name)?;
            }
            EntryType::Link => {
                let target = relative_path(&link.ok_or(ErrorKind::InvalidData)?)?;
                let other = target.file_name().ok_or(ErrorKind::InvalidData)?;
                let target_dir = self.open(parent_of(&target), OFlags::PATH | OFlags::DIRECTORY)?;
                let dir = self.dir(at)?;
                remove(dir, name, 0)?;
                linkat(&target_dir, other, dir, name, AtFlags::empty())?;
            }
            // Skip devices and FIFOs. Jobs use only the host's devices.
            _ => return Ok(()),
        }
        // Record the entry and its parent directories as belonging to this layer.
        let new = path.ancestors().take_while(|path| !self.created.contains(*path)).map(Path::to_owned);
        let new: Vec<_> = new.collect();
        self.created.extend(new);
        Ok(())
    }

    /// Applies an opaque whiteout: removes everything under `path` that came from lower layers.
    fn clear_lower_layers(&mut self, path: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other("directories are nested too deeply"));
        }
        self.last = None;
        let dir = self.open(path, OFlags::RDONLY | OFlags::DIRECTORY);
        let Some(dir) = found(dir)? else { return Ok(()) };
        for (name, kind) in list(&dir)? {
            let path = path.join(&name);
            if !self.created.contains(&path) {
                remove(&dir, &name, depth)?;
            } else if kind == FileType::Directory {
                self.clear_lower_layers(&path, depth + 1)?;
            }
        }
        Ok(())
    }
}

fn ignore(done: rustix::io::Result<()>, errno: Errno) -> io::Result<()> {
    match done {
        Err(e) if e != errno => Err(e.into()),
        _ => Ok(()),
    }
}

fn found<T>(found: rustix::io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(Errno::NOENT) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn list(dir: &OwnedFd) -> io::Result<Vec<(std::ffi::OsString, FileType)>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            let kind = FileType::from_raw_mode(statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);
            names.push((name.to_owned(), kind));
        }
    }
    Ok(names)
}

/// Removes the entry `name` recursively, if it exists.
fn remove(dir: &OwnedFd, name: &OsStr, depth: usize) -> io::Result<()> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::ISDIR) if depth <= DEPTH_MAX => {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let inner = openat(dir, name, flags, Mode::empty())?;
            for (name, _) in list(&inner)? {
                remove(&inner, &name, depth + 1)?;
            }
            Ok(unlinkat(dir, name, AtFlags::REMOVEDIR)?)
        }
        done => ignore(done, Errno::NOENT),
    }
}
