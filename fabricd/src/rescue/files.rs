//! Copies directory trees, file contents and attributes to the rescue destination. A file gets its final name
//! only when it is complete, so an interrupted rescue can be resumed by running it again.

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_core::{SnapshotView, read};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Attr, Error, FileKind, Ino, Result, Source, Time, ignore_not_found};
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags, chownat, lsetxattr, mknodat,
    utimensat,
};
use rustix::io::Errno;

use super::names::ReservedNames;
use super::offline_metadata::OfflineMetadata;
use super::shards::ScannedShards;

/// The name of the report that the rescue writes in the destination directory. The report lists each file as
/// whole, damaged or lost.
pub(super) const REPORT_FILE: &str = "rescue.txt";
/// Files of at least this size are synced before they get their final name. Smaller files skip the sync: if a
/// power failure truncates such a file, the next rescue sees the wrong length and copies it again.
const SYNCED_BYTES: u64 = 1 << 20;
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Prefixes of the extended attributes that control how kosfs stores a file. They are not copied.
const KOSFS_XATTR_PREFIXES: [&[u8]; 2] = [b"user.kos.", b"trusted.kos."];

/// The number of rescued files by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RescueCounts {
    /// Files that were recovered completely.
    pub whole: u64,
    /// Files that were recovered in part, with zeros in place of the lost ranges.
    pub damaged: u64,
    /// Files of which no data could be recovered.
    pub lost: u64,
    /// Bytes copied by this run, excluding files that an earlier run completed.
    pub bytes: u64,
}

pub(super) struct RescueCopier<'a> {
    tables: &'a OfflineMetadata,
    shards: &'a ScannedShards,
    to: &'a Path,
    log: &'a dyn Fn(&str),
    report: BufWriter<File>,
    /// Used to recreate hard links. Maps each inode with several names to the path of its first complete
    /// copy. The inode's other names become hard links to that path.
    links: HashMap<Ino, PathBuf>,
    counts: RescueCounts,
    last_progress: Cell<Instant>,
}

/// The three possible destination paths of a rescued file. The file is written to `part`. It is then renamed
/// to `whole` if all data was recovered, or to `damaged` if some was lost.
struct EntryPaths {
    whole: PathBuf,
    part: PathBuf,
    damaged: PathBuf,
}

impl EntryPaths {
    /// Removes the `.damaged` version of this file, if it exists. An earlier rescue run may have had fewer
    /// data directories to read from, and so recovered only part of the file.
    fn remove_damaged(&self) -> Result<()> {
        ignore_not_found(fs::remove_file(&self.damaged)).map_err(path_error(&self.damaged))
    }
}

/// Returns a function that adds `path` to an I/O error.
fn path_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |e| Error::io(&path.display().to_string(), &e)
}

fn timespec(time: Time) -> Timespec {
    Timespec { tv_sec: time.secs, tv_nsec: time.nanos.into() }
}

/// Ignores `EPERM` unless running as root. An ordinary user cannot change ownership, so the rescued files
/// then belong to that user.
fn unless_denied(done: std::result::Result<(), Errno>) -> io::Result<()> {
    match done {
        Err(Errno::PERM) if !rustix::process::geteuid().is_root() => Ok(()),
        done => Ok(done?),
    }
}

impl<'a> RescueCopier<'a> {
    pub(super) fn new(
        tables: &'a OfflineMetadata,
        shards: &'a ScannedShards,
        to: &'a Path,
        log: &'a dyn Fn(&str),
    ) -> Result<Self> {
        let path = to.join(REPORT_FILE);
        let report = BufWriter::new(File::create(&path).map_err(path_error(&path))?);
        let (links, counts, last_progress) =
            (HashMap::new(), RescueCounts::default(), Cell::new(Instant::now()));
        Ok(Self { tables, shards, to, log, report, links, counts, last_progress })
    }

    /// Copies a directory tree into a subdirectory of the rescue destination. `top` is the tree's root inode,
    /// and `name` is the subdirectory's name.
    pub(super) fn copy_tree(
        &mut self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        top: Ino,
        name: &str,
    ) -> Result<()> {
        // Set a directory's attributes last: creating entries changes its timestamps, and its mode may deny
        // access even to its owner.
        let mut stack = vec![(top, self.to.join(name), false)];
        while let Some((ino, path, is_done)) = stack.pop() {
            let attr = read::inode(tables, ino)?.attr;
            if is_done {
                self.restore_attributes(tables, &attr, &path).map_err(path_error(&path))?;
                continue;
            }
            make_dir(&path).map_err(path_error(&path))?;
            stack.push((ino, path.clone(), true));
            if attr.is_cache_root() {
                (self.log)(&format!("{}: left empty, because it is a cache directory", path.display()));
                continue;
            }
            let mut names = ReservedNames::default();
            for_each_entry(tables, ino, |name, _| {
                names.reserve(name);
                Ok(())
            })?;
            for_each_entry(tables, ino, |name, attr| {
                let whole = path.join(OsStr::from_bytes(name));
                if attr.kind == FileKind::Dir {
                    stack.push((attr.ino, whole, false));
                    return Ok(());
                }
                let (part, damaged) =
                    (path.join(names.temporary(attr.ino)), path.join(names.damaged(name, attr.ino)));
                self.copy_entry(tables, attr, &EntryPaths { whole, part, damaged })
            })?;
        }
        Ok(())
    }

    fn copy_entry(
        &mut self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        attr: &Attr,
        paths: &EntryPaths,
    ) -> Result<()> {
        let path = &paths.whole;
        if let Some(first) = self.links.get(&attr.ino) {
            return match fs::hard_link(first, path) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(path_error(path)(e)),
                _ => paths.remove_damaged(),
            };
        }
        if attr.kind == FileKind::File {
            // If the copy is damaged, return without remembering it as a target for hard links. The file's
            // other names are then copied separately. That way, every name is marked as damaged and appears
            // in the report.
            if !self.copy_file(tables, attr, paths)? {
                return Ok(());
            }
        } else if fs::symlink_metadata(path).is_ok() {
            return Ok(());
        } else {
            self.copy_special(tables, attr, path).map_err(path_error(path))?;
        }
        if attr.nlink > 1 {
            self.links.insert(attr.ino, path.clone());
        }
        Ok(())
    }

    fn copy_special(
        &self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        attr: &Attr,
        path: &Path,
    ) -> io::Result<()> {
        let kind = match attr.kind {
            FileKind::Fifo => FileType::Fifo,
            FileKind::Socket => FileType::Socket,
            FileKind::CharDev => FileType::CharacterDevice,
            FileKind::BlockDev => FileType::BlockDevice,
            FileKind::Symlink | FileKind::File | FileKind::Dir => {
                let target = read::readlink(tables, attr.ino).map_err(io::Error::other)?;
                symlink(OsStr::from_bytes(&target), path)?;
                return self.restore_attributes(tables, attr, path);
            }
        };
        match mknodat(CWD, path, kind, Mode::from_raw_mode(attr.mode & 0o777), attr.rdev.into()) {
            // Only root can create device files.
            Err(Errno::PERM) => {
                (self.log)(&format!(
                    "{}: skipped, because only root can create device files",
                    path.display()
                ));
                Ok(())
            }
            made => made.map_err(io::Error::from).and_then(|()| self.restore_attributes(tables, attr, path)),
        }
    }

    /// Copies a regular file. Returns whether the copy is complete.
    fn copy_file(
        &mut self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        attr: &Attr,
        paths: &EntryPaths,
    ) -> Result<bool> {
        let EntryPaths { whole: path, part, damaged } = paths;
        let name = path.strip_prefix(self.to).unwrap_or(path).display().to_string();
        let is_done = fs::symlink_metadata(path).is_ok_and(|found| {
            let times = (found.mtime(), found.mtime_nsec());
            found.is_file() && found.len() == attr.size && times == (attr.mtime.secs, attr.mtime.nanos.into())
        });
        if is_done {
            self.counts.whole += 1;
            self.add_to_report("whole", &name)?;
            return Ok(true);
        }
        let (lost, recovered) = self.bytes(tables, attr, part)?;
        self.counts.bytes += recovered;
        self.progress(&name);
        if lost > 0 && recovered == 0 {
            fs::remove_file(part).map_err(path_error(part))?;
            self.counts.lost += 1;
            self.add_to_report("lost", &name)?;
            return Ok(false);
        }
        let destination = if lost == 0 { path } else { damaged };
        self.restore_attributes(tables, attr, part)
            .and_then(|()| fs::rename(part, destination))
            .map_err(path_error(destination))?;
        if lost > 0 {
            self.counts.damaged += 1;
            self.add_to_report(
                "damaged",
                &format!("{name}: {lost} of {} bytes are lost and were replaced with zeros", attr.size),
            )?;
            return Ok(false);
        }
        self.counts.whole += 1;
        self.add_to_report("whole", &name)?;
        paths.remove_damaged().map(|()| true)
    }

    /// Copies a file's contents to a temporary file, whose path is `part`. Returns (bytes lost, bytes
    /// recovered).
    fn bytes(
        &self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        attr: &Attr,
        part: &Path,
    ) -> Result<(u64, u64)> {
        let file = File::create(part).map_err(path_error(part))?;
        let (mut off, mut end, mut lost, mut recovered) = (0, 0, 0, 0);
        while off < attr.size {
            let Ok(map) = read::extents(tables, attr.ino, off, attr.size - off) else {
                lost += attr.size - off;
                break;
            };
            if map.extents.is_empty() {
                break;
            }
            for extent in map.extents {
                off = extent.off + extent.len;
                let stripe;
                let bytes = match &extent.source {
                    Source::Hole => continue,
                    Source::Upstream => None,
                    Source::Inline(bytes) => Some(&bytes[..]),
                    Source::Stripe(id, from) => {
                        let record = read::stripe(self.tables, *id).ok().flatten();
                        stripe = record.and_then(|record| self.shards.stripe(*id, &record));
                        let range = *from as usize..(*from + extent.len) as usize;
                        stripe.as_ref().and_then(|stripe| stripe.get(range))
                    }
                };
                let Some(bytes) = bytes else {
                    lost += extent.len;
                    continue;
                };
                file.write_all_at(bytes, extent.off).map_err(path_error(part))?;
                (end, recovered) = (off, recovered + extent.len);
            }
        }
        let is_longer = end < attr.size;
        let ended = if is_longer { file.set_len(attr.size) } else { Ok(()) };
        let synced = ended
            .and_then(|()| if is_longer || recovered >= SYNCED_BYTES { file.sync_data() } else { Ok(()) });
        synced.map(|()| (lost, recovered)).map_err(path_error(part))
    }

    /// Restores the owner, mode, timestamps and extended attributes, including ACLs.
    fn restore_attributes(
        &self,
        tables: &SnapshotView<'_, OfflineMetadata>,
        attr: &Attr,
        path: &Path,
    ) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(attr.uid), Gid::from_raw(attr.gid));
        unless_denied(chownat(CWD, path, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW))?;
        if attr.kind != FileKind::Symlink {
            let is_own = rustix::process::geteuid().is_root() || rustix::process::geteuid() == uid;
            // If the owner cannot be restored, drop the setuid and setgid bits: they would grant the rights
            // of the user who runs the rescue.
            let mode = attr.mode & if is_own { 0o7777 } else { 0o777 };
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
            for name in read::xattrs(tables, attr.ino).map_err(io::Error::other)? {
                if KOSFS_XATTR_PREFIXES.iter().any(|own| name.starts_with(own)) {
                    continue;
                }
                let value = read::xattr(tables, attr.ino, &name).map_err(io::Error::other)?;
                if let Err(e) = lsetxattr(path, &name[..], &value, XattrFlags::empty()) {
                    (self.log)(&format!(
                        "{}: cannot set attribute {}: {e}",
                        path.display(),
                        String::from_utf8_lossy(&name)
                    ));
                }
            }
        }
        let times = Timestamps { last_access: timespec(attr.atime), last_modification: timespec(attr.mtime) };
        Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn add_to_report(&mut self, what: &str, name: &str) -> Result<()> {
        writeln!(self.report, "{what} {}", name.replace('\n', "?"))
            .map_err(path_error(&self.to.join(REPORT_FILE)))
    }

    fn progress(&self, name: &str) {
        if self.last_progress.get().elapsed() >= PROGRESS_INTERVAL {
            self.last_progress.set(Instant::now());
            let RescueCounts { whole, damaged, lost, bytes } = self.counts;
            (self.log)(&format!(
                "{} files, {} MB so far, now {name}",
                whole + damaged + lost,
                bytes / 1_000_000
            ));
        }
    }

    pub(super) fn finish(mut self) -> Result<RescueCounts> {
        self.report.flush().map_err(path_error(&self.to.join(REPORT_FILE)))?;
        Ok(self.counts)
    }
}

/// Calls `act` with the name and the attributes of each entry of the directory `dir`.
fn for_each_entry(
    tables: &SnapshotView<'_, OfflineMetadata>,
    dir: Ino,
    mut act: impl FnMut(&[u8], &Attr) -> Result<()>,
) -> Result<()> {
    let mut after = 0;
    loop {
        let page = read::list(tables, dir, after, LIST_ENTRIES_MAX)?;
        let Some(last) = page.last() else { return Ok(()) };
        after = last.cookie;
        page.iter().try_for_each(|entry| act(&entry.name, &entry.attr))?;
    }
}

/// Creates a directory, or accepts the one that an earlier run created. A symlink at `path` is an error and
/// is not followed.
fn make_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && fs::symlink_metadata(path)?.is_dir() => Ok(()),
        made => made,
    }
}
