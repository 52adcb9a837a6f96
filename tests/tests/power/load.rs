//! Workloads for the crash tests. Each modifies and syncs files in a different way, in its own directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kos_tests::Rng;
use rustix::fs::XattrFlags;

use crate::track::{ATTRIBUTE_BYTES_MAX, VersionTracker};

/// Size beyond which the append workload truncates its file. Also bounds the offsets of overwrites.
const LEN_MAX: usize = 1 << 20;
/// A workload must sync once it has recorded this many unsynced versions of a file. One write can add two
/// versions, because the kernel may split the write.
const UNACKED_MAX: usize = 16;
const PAGE_BYTES: usize = 4096;
/// Size of the file that the `Large` workload writes. The file spans several stripes, and one fsync must
/// commit all of them atomically.
const LARGE: usize = 9 << 20;
/// How long a workload may assume that its writes stay buffered. The daemon's background flush starts only
/// after a longer delay.
const BEFORE_BACKGROUND_FLUSH: Duration = Duration::from_secs(4);

/// The access pattern of a workload.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AccessPattern {
    Overwrite,
    Append,
    Truncate,
    Replace,
    Names,
    Sync,
    Large,
    Attributes,
}

pub(crate) const KINDS: [AccessPattern; 8] = [
    AccessPattern::Overwrite,
    AccessPattern::Append,
    AccessPattern::Truncate,
    AccessPattern::Replace,
    AccessPattern::Names,
    AccessPattern::Sync,
    AccessPattern::Large,
    AccessPattern::Attributes,
];
/// The extended attributes that the `Attributes` workload modifies.
const ATTRIBUTES: [&str; 3] = ["user.a", "user.b", "user.c"];

/// A workload, together with a record of which contents are acceptable for its files after a crash.
#[derive(Debug)]
pub(crate) struct FileWorkload {
    kind: AccessPattern,
    dir: PathBuf,
    rng: Rng,
    files: Vec<VersionTracker>,
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    File::options().read(true).write(true).create(true).custom_flags(flags).open(path)
}

/// Opens a test file, creating it if necessary. Before creating it, records that an empty file is an
/// acceptable result after a crash.
fn open_or_create(file: &mut VersionTracker, flags: i32) -> io::Result<File> {
    if file.latest().is_none() {
        file.push_version(Some(Vec::new()));
    }
    open(&file.path, flags)
}

/// Records the contents that a write(2) may leave in the file after a crash. Call this before the write.
///
/// There are two possibilities: the whole write, or only the part up to the first page boundary. Linux splits
/// a write in two if it starts inside an uncached page (see `fuse_fill_write_pages` in fs/fuse/file.c). A
/// snapshot can then force a flush between the two parts.
fn write(file: &mut VersionTracker, at: usize, data: &[u8]) {
    let old = file.latest().clone().unwrap_or_default();
    let first = (at.next_multiple_of(PAGE_BYTES) - at).min(data.len());
    for data in [&data[..first], data].into_iter().filter(|data| !data.is_empty()) {
        let mut next = old.clone();
        next.resize(next.len().max(at + data.len()), 0);
        next[at..at + data.len()].copy_from_slice(data);
        file.push_version(Some(next));
    }
}

impl FileWorkload {
    pub(crate) fn new(kind: AccessPattern, mem: &Path, rng: &mut Rng) -> io::Result<Self> {
        let dir = mem.join(format!("{kind:?}"));
        fs::create_dir(&dir)?;
        File::open(&dir)?.sync_all()?;
        let names = match kind {
            AccessPattern::Names => 8,
            AccessPattern::Replace => 2,
            AccessPattern::Attributes => 0,
            _ => 1,
        };
        let mut files: Vec<_> = (0..names).map(|n| VersionTracker::new(dir.join(n.to_string()))).collect();
        if matches!(kind, AccessPattern::Attributes) {
            let path = dir.join("file");
            files.extend(ATTRIBUTES.map(|name| VersionTracker::of_attribute(path.clone(), name)));
        }
        Ok(Self { kind, dir, rng: Rng::new(rng.next()), files })
    }

    /// Modifies files until an operation fails or `stop` is set. Returns the error, if any.
    pub(crate) fn run(&mut self, stop: &AtomicBool) -> Option<io::Error> {
        while !stop.load(Ordering::SeqCst) {
            if let Err(e) = self.step() {
                return Some(e);
            }
        }
        None
    }

    /// Checks that every file matches its last synced version or a later version. Unlike `check`, this does
    /// not record the version that it finds as durable.
    pub(crate) fn check_now(&self) -> Result<(), String> {
        self.files.iter().try_for_each(|file| file.clone().check())
    }

    /// Syncs all files and their directory, and records their current states as durable.
    pub(crate) fn sync_all(&mut self) -> io::Result<()> {
        for file in &mut self.files {
            file.observe()?;
            if file.latest().is_some() {
                File::options().write(true).open(&file.path)?.sync_all()?;
            }
        }
        File::open(&self.dir)?.sync_all()?;
        self.files.iter_mut().for_each(VersionTracker::mark_durable);
        Ok(())
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn acks(&self) -> u64 {
        self.files.iter().map(|file| file.acks).sum()
    }

    /// Checks after a crash that every file is in its last durable state or a later one, and that no rename
    /// is half applied.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        self.files.iter_mut().try_for_each(VersionTracker::check)?;
        if let (AccessPattern::Replace, [file, new]) = (self.kind, &*self.files)
            && file.latest().as_ref().is_some_and(|bytes| !bytes.is_empty())
            && file.latest() == new.latest()
        {
            return Err(format!("{}: a rename is half done", self.dir.display()));
        }
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        match self.kind {
            AccessPattern::Overwrite => self.overwrite(0),
            AccessPattern::Sync => self.overwrite(libc::O_SYNC),
            AccessPattern::Append => self.append(),
            AccessPattern::Truncate => self.truncate(),
            AccessPattern::Replace => self.replace(),
            AccessPattern::Names => self.names(),
            AccessPattern::Large => self.large(),
            AccessPattern::Attributes => self.attributes(),
        }
    }

    fn bytes(&mut self, below: u64) -> Vec<u8> {
        let len = self.rng.below(below) as usize + 1;
        self.rng.bytes(len)
    }

    /// Writes at a random offset. With `O_SYNC` every write is durable; otherwise some writes are followed by
    /// fdatasync.
    fn overwrite(&mut self, flags: i32) -> io::Result<()> {
        let data = self.bytes(100_000);
        let at = self.rng.below((LEN_MAX - data.len()) as u64 / 2);
        let file = &mut self.files[0];
        let handle = open_or_create(file, flags)?;
        write(file, at as usize, &data);
        handle.write_all_at(&data, at)?;
        if flags == 0 {
            if file.unacked() < UNACKED_MAX && self.rng.below(3) > 0 {
                return Ok(());
            }
            handle.sync_data()?;
        }
        file.mark_durable();
        Ok(())
    }

    fn append(&mut self) -> io::Result<()> {
        let data = self.bytes(20_000);
        let file = &mut self.files[0];
        let mut handle = open_or_create(file, libc::O_APPEND)?;
        let mut end = file.latest().as_ref().map_or(0, Vec::len);
        if end > LEN_MAX {
            end = 0;
            file.push_version(Some(Vec::new()));
            handle.set_len(0)?;
        }
        write(file, end, &data);
        handle.write_all(&data)?;
        if file.unacked() >= UNACKED_MAX || self.rng.below(2) == 0 {
            handle.sync_data()?;
            file.mark_durable();
        }
        Ok(())
    }

    fn truncate(&mut self) -> io::Result<()> {
        let data = self.bytes(200_000);
        let len = self.rng.below(data.len() as u64 * 3 / 2) as usize;
        let file = &mut self.files[0];
        let handle = open_or_create(file, 0)?;
        write(file, 0, &data);
        handle.write_all_at(&data, 0)?;
        handle.sync_all()?;
        file.mark_durable();
        let mut next = file.latest().clone().unwrap_or_default();
        next.resize(len, 0);
        file.push_version(Some(next));
        handle.set_len(len as u64)?;
        handle.sync_all()?;
        file.mark_durable();
        Ok(())
    }

    /// Writes a new file, usually fsyncs it, and renames it over the old file.
    fn replace(&mut self) -> io::Result<()> {
        let data = self.bytes(60_000);
        let [file, new] = &mut *self.files else { panic!("two files") };
        new.push_version(Some(Vec::new()));
        let mut handle = File::create(&new.path)?;
        new.push_version(Some(data.clone()));
        handle.write_all(&data)?;
        // Sometimes skip the fsync if the rename will replace an existing file. Even without the fsync, a
        // crash must leave that file with either its old or its new contents.
        if file.latest().is_none() || self.rng.below(3) > 0 {
            handle.sync_all()?;
            new.mark_durable();
        }
        new.push_version(None);
        file.push_version(Some(data));
        fs::rename(&new.path, &file.path)?;
        File::open(&self.dir)?.sync_all()?;
        new.mark_durable();
        file.mark_durable();
        Ok(())
    }

    /// Creates or removes a small file. Syncing the directory makes only the names durable; syncing a file
    /// also makes its data durable.
    fn names(&mut self) -> io::Result<()> {
        let data = self.bytes(9_000);
        let chosen = self.rng.below(self.files.len() as u64) as usize;
        let file = &mut self.files[chosen];
        if file.latest().is_some() {
            file.push_version(None);
            fs::remove_file(&file.path)?;
        } else {
            file.push_version(Some(Vec::new()));
            let mut handle = File::create_new(&file.path)?;
            file.push_version(Some(data.clone()));
            handle.write_all(&data)?;
            if self.rng.below(2) == 0 {
                handle.sync_all()?;
                file.mark_durable();
            }
        }
        if self.rng.below(3) == 0 || self.files.iter().any(|file| file.unacked() > UNACKED_MAX) {
            File::open(&self.dir)?.sync_all()?;
            self.files.iter_mut().for_each(VersionTracker::mark_name_durable);
        }
        Ok(())
    }

    /// Overwrites a file that spans several stripes. Uses a series of writes, followed by a single fsync.
    fn large(&mut self) -> io::Result<()> {
        let data = self.rng.bytes(LARGE);
        let file = &mut self.files[0];
        let handle = open_or_create(file, 0)?;
        let old = file.latest().clone().unwrap_or_default();
        file.push_version(Some(data.clone()));
        let begun = Instant::now();
        for (at, part) in (0..).step_by(LARGE / 9).zip(data.chunks(LARGE / 9)) {
            if begun.elapsed() > BEFORE_BACKGROUND_FLUSH {
                // The writes have taken so long that a background flush may commit the partly written file.
                // Record those contents as valid too.
                let mut mixed = data[..at].to_vec();
                mixed.extend_from_slice(old.get(at..).unwrap_or_default());
                file.push_version(Some(mixed));
                file.push_version(Some(data.clone()));
            }
            handle.write_all_at(part, at as u64)?;
        }
        handle.sync_all()?;
        file.mark_durable();
        Ok(())
    }

    /// Sets or removes an extended attribute, and sometimes fsyncs the file to make its attributes durable.
    fn attributes(&mut self) -> io::Result<()> {
        let value = self.bytes(ATTRIBUTE_BYTES_MAX as u64);
        let chosen = self.rng.below(self.files.len() as u64) as usize;
        let track = &mut self.files[chosen];
        let name = track.attribute.expect("an attribute");
        let handle = open(&track.path, 0)?;
        if track.latest().is_some() && self.rng.below(3) == 0 {
            track.push_version(None);
            rustix::fs::removexattr(&track.path, name)?;
        } else {
            track.push_version(Some(value.clone()));
            rustix::fs::setxattr(&track.path, name, &value, XattrFlags::empty())?;
        }
        if self.rng.below(3) == 0 || self.files.iter().any(|track| track.unacked() > UNACKED_MAX) {
            handle.sync_all()?;
            self.files.iter_mut().for_each(VersionTracker::mark_durable);
        }
        Ok(())
    }
}
