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

use kos_core::{AsOf, read};
use kos_types::limits::{LIST_ENTRIES_MAX, NAME_BYTES_MAX};
use kos_types::{Attr, Error, FileKind, Ino, Result, Source, Time, gone};
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags, chownat, lsetxattr, mknodat,
    utimensat,
};
use rustix::io::Errno;

use super::shards::Shards;
use super::tables::Frozen;

/// The report in the destination directory, which lists each file as whole, damaged or lost.
const LIST: &str = "rescue.txt";
/// The temporary name of a file while it is being written.
const PART: &str = ".kos-rescue-part";
/// The suffix for the name of a file whose contents are partly lost.
const DAMAGED: &str = ".damaged";
/// Files of at least this size are synced before they get their final name. A smaller file that a power
/// failure interrupts is left too short, so the next run copies it again.
const SYNCED_BYTES: u64 = 1 << 20;
/// Interval between progress messages.
const SAY: Duration = Duration::from_secs(5);
/// Prefixes of the extended attributes that control how kosfs stores a file. They are not copied.
const OWN: [&[u8]; 2] = [b"user.kos.", b"trusted.kos."];

/// The number of rescued files by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Files that were recovered completely.
    pub whole: u64,
    /// Files that were recovered in part, with zeros in place of the lost ranges.
    pub damaged: u64,
    /// Files of which no data could be recovered.
    pub lost: u64,
    /// Bytes copied by this run, excluding files that an earlier run completed.
    pub bytes: u64,
}

pub(super) struct Copier<'a> {
    tables: &'a Frozen,
    shards: &'a Shards,
    to: &'a Path,
    say: &'a dyn Fn(&str),
    list: BufWriter<File>,
    /// The first destination path of each inode that has several hard links.
    links: HashMap<Ino, PathBuf>,
    counts: Counts,
    said: Cell<Instant>,
}

/// Returns a function that adds `path` to an I/O error.
fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |e| Error::io(&path.display().to_string(), &e)
}

fn timespec(time: Time) -> Timespec {
    Timespec { tv_sec: time.secs, tv_nsec: time.nanos.into() }
}

/// Ignores `EPERM` unless running as root. Other users cannot change ownership, so they own all the files
/// that they rescue.
fn unless_denied(done: std::result::Result<(), Errno>) -> io::Result<()> {
    match done {
        Err(Errno::PERM) if !rustix::process::geteuid().is_root() => Ok(()),
        done => Ok(done?),
    }
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        tables: &'a Frozen,
        shards: &'a Shards,
        to: &'a Path,
        say: &'a dyn Fn(&str),
    ) -> Result<Self> {
        let path = to.join(LIST);
        let list = BufWriter::new(File::create(&path).map_err(at(&path))?);
        let (links, counts, said) = (HashMap::new(), Counts::default(), Cell::new(Instant::now()));
        Ok(Self { tables, shards, to, say, list, links, counts, said })
    }

    /// Copies the tree below `top` into the subdirectory `name` of the destination.
    pub(super) fn tree(&mut self, tables: &AsOf<'_, Frozen>, top: Ino, name: &str) -> Result<()> {
        // Set a directory's attributes last: creating entries changes its timestamps, and its mode may deny
        // access even to its owner.
        let mut left = vec![(top, self.to.join(name), false)];
        while let Some((ino, path, is_done)) = left.pop() {
            let attr = read::inode(tables, ino)?.attr;
            if is_done {
                self.attributes(tables, &attr, &path).map_err(at(&path))?;
                continue;
            }
            make_dir(&path).map_err(at(&path))?;
            left.push((ino, path.clone(), true));
            let mut after = 0;
            loop {
                let page = read::list(tables, ino, after, LIST_ENTRIES_MAX)?;
                let Some(last) = page.last() else { break };
                after = last.cookie;
                for entry in page {
                    let path = path.join(OsStr::from_bytes(&entry.name));
                    if entry.attr.kind == FileKind::Dir {
                        left.push((entry.attr.ino, path, false));
                    } else {
                        self.entry(tables, &entry.attr, path)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn entry(&mut self, tables: &AsOf<'_, Frozen>, attr: &Attr, path: PathBuf) -> Result<()> {
        if attr.nlink > 1
            && let Some(first) = self.links.get(&attr.ino)
        {
            return match fs::hard_link(first, &path) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(at(&path)(e)),
                _ => Ok(()),
            };
        }
        if attr.kind == FileKind::File {
            let there = self.file(tables, attr, &path)?;
            self.links.extend(there.filter(|_| attr.nlink > 1).map(|there| (attr.ino, there)));
            return Ok(());
        }
        if fs::symlink_metadata(&path).is_ok() {
            return Ok(());
        }
        self.special(tables, attr, &path).map_err(at(&path))?;
        if attr.nlink > 1 {
            self.links.insert(attr.ino, path);
        }
        Ok(())
    }

    fn special(&self, tables: &AsOf<'_, Frozen>, attr: &Attr, path: &Path) -> io::Result<()> {
        let kind = match attr.kind {
            FileKind::Fifo => FileType::Fifo,
            FileKind::Socket => FileType::Socket,
            FileKind::CharDev => FileType::CharacterDevice,
            FileKind::BlockDev => FileType::BlockDevice,
            FileKind::Symlink | FileKind::File | FileKind::Dir => {
                let target = read::readlink(tables, attr.ino).map_err(io::Error::other)?;
                symlink(OsStr::from_bytes(&target), path)?;
                return self.attributes(tables, attr, path);
            }
        };
        match mknodat(CWD, path, kind, Mode::from_raw_mode(attr.mode & 0o777), attr.rdev.into()) {
            // Only root can create device files.
            Err(Errno::PERM) => {
                (self.say)(&format!(
                    "{}: skipped, because only root can create device files",
                    path.display()
                ));
                Ok(())
            }
            made => made.map_err(io::Error::from).and_then(|()| self.attributes(tables, attr, path)),
        }
    }

    /// Copies a regular file. Returns the path of the copy, or `None` if all its data is lost.
    fn file(&mut self, tables: &AsOf<'_, Frozen>, attr: &Attr, path: &Path) -> Result<Option<PathBuf>> {
        let name = path.strip_prefix(self.to).unwrap_or(path).display().to_string();
        let is_done = fs::symlink_metadata(path).is_ok_and(|found| {
            let times = (found.mtime(), found.mtime_nsec());
            found.is_file() && found.len() == attr.size && times == (attr.mtime.secs, attr.mtime.nanos.into())
        });
        if is_done {
            self.counts.whole += 1;
            self.note("whole", &name)?;
            return Ok(Some(path.to_owned()));
        }
        let part = path.with_file_name(PART);
        let (lost, has) = self.bytes(tables, attr, &part)?;
        self.counts.bytes += has;
        self.progress(&name);
        let damaged = damaged(path);
        if lost > 0 && has == 0 {
            fs::remove_file(&part).map_err(at(&part))?;
            self.counts.lost += 1;
            self.note("lost", &name)?;
            return Ok(None);
        }
        let there = if lost == 0 { path } else { &damaged };
        self.attributes(tables, attr, &part).and_then(|()| fs::rename(&part, there)).map_err(at(there))?;
        if lost > 0 {
            self.counts.damaged += 1;
            self.note(
                "damaged",
                &format!("{name}: {lost} of {} bytes are lost and were replaced with zeros", attr.size),
            )?;
            return Ok(Some(damaged));
        }
        self.counts.whole += 1;
        self.note("whole", &name)?;
        // An earlier run that was given fewer data directories may have left a damaged copy.
        gone(fs::remove_file(&damaged)).map_err(at(&damaged))?;
        Ok(Some(path.to_owned()))
    }

    /// Writes a file's contents to the path `part`. Returns the numbers of lost and of recovered bytes.
    fn bytes(&self, tables: &AsOf<'_, Frozen>, attr: &Attr, part: &Path) -> Result<(u64, u64)> {
        let file = File::create(part).map_err(at(part))?;
        let (mut off, mut end, mut lost, mut has) = (0, 0, 0, 0);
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
                file.write_all_at(bytes, extent.off).map_err(at(part))?;
                (end, has) = (off, has + extent.len);
            }
        }
        let is_longer = end < attr.size;
        let ended = if is_longer { file.set_len(attr.size) } else { Ok(()) };
        let synced =
            ended.and_then(|()| if is_longer || has >= SYNCED_BYTES { file.sync_data() } else { Ok(()) });
        synced.map(|()| (lost, has)).map_err(at(part))
    }

    /// Restores the owner, mode, timestamps and extended attributes, including ACLs.
    fn attributes(&self, tables: &AsOf<'_, Frozen>, attr: &Attr, path: &Path) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(attr.uid), Gid::from_raw(attr.gid));
        unless_denied(chownat(CWD, path, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW))?;
        if attr.kind != FileKind::Symlink {
            let is_own = rustix::process::geteuid().is_root() || rustix::process::geteuid() == uid;
            // If the owner cannot be restored, drop the setuid and setgid bits: they would grant the rights
            // of the user who runs the rescue.
            let mode = attr.mode & if is_own { 0o7777 } else { 0o777 };
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
            for name in read::xattrs(tables, attr.ino).map_err(io::Error::other)? {
                if OWN.iter().any(|own| name.starts_with(own)) {
                    continue;
                }
                let value = read::xattr(tables, attr.ino, &name).map_err(io::Error::other)?;
                if let Err(e) = lsetxattr(path, &name[..], &value, XattrFlags::empty()) {
                    (self.say)(&format!(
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

    fn note(&mut self, what: &str, name: &str) -> Result<()> {
        writeln!(self.list, "{what} {}", name.replace('\n', "?")).map_err(at(&self.to.join(LIST)))
    }

    fn progress(&self, name: &str) {
        if self.said.get().elapsed() >= SAY {
            self.said.set(Instant::now());
            let Counts { whole, damaged, lost, bytes } = self.counts;
            (self.say)(&format!(
                "{} files, {} MB so far, now {name}",
                whole + damaged + lost,
                bytes / 1_000_000
            ));
        }
    }

    pub(super) fn end(mut self) -> Result<Counts> {
        self.list.flush().map_err(at(&self.to.join(LIST)))?;
        Ok(self.counts)
    }
}

/// Returns the path for a partly lost file, shortening its name if the suffix would not fit.
fn damaged(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let name = &name[..name.len().min(NAME_BYTES_MAX - DAMAGED.len())];
    path.with_file_name(OsStr::from_bytes(&[name, DAMAGED.as_bytes()].concat()))
}

/// Creates a directory, or accepts the one that an earlier run created. A symlink at `path` is an error and
/// is not followed.
fn make_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && fs::symlink_metadata(path)?.is_dir() => Ok(()),
        made => made,
    }
}
