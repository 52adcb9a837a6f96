//! Opens a shard directory: locks it, checks its identity and lists its segments.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use kos_types::{Error, Kind, Result, disk_probe, make_dir};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::disk_queue::{DiskQueues, PendingIo};
use crate::segment_log::{SegmentInventory, SegmentLog};
use crate::{Location, lock, segment};

/// The file that is locked while the store is open. It also records the shard directory's number.
const LOCK: &str = "lock";

/// The kind of storage that holds a store's shard directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Disks, which may hang. Their I/O runs on dedicated threads with timeouts.
    Disk,
    /// A tmpfs, which does not hang. Its I/O runs on the caller's thread.
    Memory,
}

/// One shard directory of a store.
#[derive(Debug)]
pub(crate) struct ShardDir {
    /// The directory's path, as the caller gave it.
    pub(crate) dir: PathBuf,
    /// The directory's segments, or the error that prevented opening it.
    pub(crate) log: Result<Arc<SegmentLog>>,
    /// The I/O threads for the directory's disk. A directory in memory has none, and is accessed directly.
    pub(crate) queues: Option<DiskQueues>,
    /// The ranges that were kept at startup although the caller's index did not list them.
    pub(crate) retained: Vec<Location>,
    pub(crate) prober: Arc<Prober>,
    /// True if the directory was open, and was closed because its disk failed.
    pub(crate) is_closed: bool,
}

/// Probes one shard directory, and remembers the latest result.
#[derive(Debug)]
pub(crate) struct Prober {
    dir: PathBuf,
    failure: Mutex<Option<Error>>,
}

impl Prober {
    fn new(dir: &Path) -> Arc<Self> {
        Arc::new(Self { dir: dir.to_owned(), failure: Mutex::default() })
    }

    pub(crate) fn run(&self) {
        let failure = disk_probe::check(&self.dir).err();
        *lock(&self.failure) = failure;
    }

    /// Passes on the result of an I/O request. After an I/O error, first finds out whether the whole disk has failed.
    pub(crate) fn examine<T>(&self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(|e| e.kind() == Kind::Io) && self.failure().is_none() {
            self.run();
        }
        result
    }

    /// Returns the error of the latest probe, if it failed.
    pub(crate) fn failure(&self) -> Option<Error> {
        lock(&self.failure).clone()
    }
}

/// A shard directory that has been locked and listed. Dropping this releases the lock.
struct LockedDir {
    dir: File,
    lock: File,
    /// The length of each segment file, by segment number.
    files: BTreeMap<u64, u64>,
}

/// A shard directory that is being opened in the background.
pub(crate) struct OpeningShardDir {
    dir: PathBuf,
    queues: Option<DiskQueues>,
    claim: DirLockAttempt,
}

enum DirLockAttempt {
    Pending(PendingIo<Result<LockedDir>>),
    Done(Result<LockedDir>),
}

impl OpeningShardDir {
    /// Starts opening a shard directory. `number` is the directory's number within the store.
    ///
    /// `is_claimed` is true if the caller's index lists shards in this directory. The directory must then
    /// already exist. Otherwise it is created if necessary.
    pub(crate) fn begin(dir: &Path, number: usize, is_claimed: bool, medium: Medium) -> Self {
        let own = dir.to_path_buf();
        let claim = move || {
            let lock = claim(&own, number, is_claimed)?;
            let step = |e| Error::io(&format!("list {}", own.display()), &e);
            let files = list(&own).map_err(step)?;
            Ok(LockedDir { dir: File::open(&own).map_err(step)?, lock, files })
        };
        let queues = (medium == Medium::Disk).then(|| DiskQueues::new(&number.to_string()));
        let claim = match &queues {
            Some(queues) => queues
                .reads
                .submit(claim, drop)
                .map_or_else(|e| DirLockAttempt::Done(Err(e)), DirLockAttempt::Pending),
            None => DirLockAttempt::Done(claim()),
        };
        Self { dir: dir.to_path_buf(), queues, claim }
    }

    /// Returns a directory that fails to open for the given reason.
    pub(crate) fn refuse(dir: &Path, why: Error) -> Self {
        Self { dir: dir.to_path_buf(), queues: None, claim: DirLockAttempt::Done(Err(why)) }
    }

    /// Waits until the directory is locked. Also returns `Ok` if the directory is broken or does not respond by
    /// the deadline.
    ///
    /// # Errors
    /// `Busy` if another store has locked the directory; `Invalid` if it previously had a different number.
    pub(crate) fn wait(self, until: Instant) -> Result<ClaimedShardDir> {
        let Self { dir, mut queues, claim } = self;
        let claimed = match claim {
            DirLockAttempt::Done(claimed) => claimed,
            DirLockAttempt::Pending(pending) => pending.wait(until).unwrap_or_else(|_| {
                // The disk did not respond in time, so drop its I/O queues. If they were kept, a late
                // response would make the failed directory look healthy again.
                queues = None;
                let why = "its disk did not answer during startup; check dmesg, then restart the node";
                Err(Error::new(Kind::Io, why))
            }),
        };
        match claimed {
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::Invalid) => Err(e),
            claimed => Ok(ClaimedShardDir { dir, queues, claimed }),
        }
    }
}

/// A shard directory that is either locked or broken. None of its data has been freed yet.
pub(crate) struct ClaimedShardDir {
    dir: PathBuf,
    queues: Option<DiskQueues>,
    claimed: Result<LockedDir>,
}

impl ClaimedShardDir {
    /// Finishes opening the directory. `live` lists the byte ranges to keep in each segment, and all other
    /// data is freed unless `retains` is true. A broken directory is returned too, marked as failed.
    pub(crate) fn open(
        self,
        live: BTreeMap<u64, Vec<(u64, u64)>>,
        retains: bool,
        (segment_bytes, fds_max): (u64, usize),
    ) -> ShardDir {
        let Self { dir, queues, claimed } = self;
        let mut retained = Vec::new();
        let opened = claimed.and_then(|LockedDir { dir: dir_file, lock, files }| {
            if let Some(queues) = &queues {
                queues.set_device(dir_file.metadata().map_err(|e| Error::io("stat", &e))?.dev());
            }
            let mut found = SegmentInventory { files, live };
            if retains {
                retained = found.retain_unlisted(&dir).map_err(|e| Error::io("look for old shards", &e))?;
            }
            SegmentLog::open(dir.clone(), (dir_file, lock), &found, segment_bytes, fds_max)
        });
        let log = match opened {
            Ok(log) => Ok(Arc::new(log)),
            Err(e) => Err(Error::new(Kind::Io, format!("shard directory {} failed: {e}", dir.display()))),
        };
        ShardDir { prober: Prober::new(&dir), dir, log, queues, retained, is_closed: false }
    }
}

impl ShardDir {
    /// Returns the replacement for a directory whose disk has failed. It has no open files.
    pub(crate) fn closed(&self, number: usize, why: Error) -> Self {
        Self {
            dir: self.dir.clone(),
            log: Err(why),
            queues: Some(DiskQueues::new(&number.to_string())),
            retained: Vec::new(),
            prober: Arc::clone(&self.prober),
            is_closed: true,
        }
    }

    /// Returns the directory's segments if the directory is usable.
    ///
    /// # Errors
    /// `Io` if it could not be opened; `TimedOut` while its disk is stalled.
    pub(crate) fn usable_log(&self) -> Result<&Arc<SegmentLog>> {
        self.open_queues().map_or(Ok(()), DiskQueues::check)?;
        self.log.as_ref().map_err(Clone::clone)
    }

    /// Returns the I/O threads of a directory that is not closed. A closed directory stays failed, even if its
    /// disk stalls too.
    pub(crate) fn open_queues(&self) -> Option<&DiskQueues> {
        self.queues.as_ref().filter(|_| !self.is_closed)
    }

    /// Returns the reason why the directory accepts no appends, or `None` if it is healthy.
    pub(crate) fn failed(&self) -> Option<Error> {
        let with_path = |e: Error| Error::new(e.kind(), format!("{}: {e}", self.dir.display()));
        let log = self.usable_log().and_then(|log| self.prober.failure().map_or(Ok(log), Err));
        log.map_err(with_path).and_then(|log| log.check()).err()
    }
}

/// Locks a shard directory and returns its lock file. Each directory of a store has a fixed number, which the
/// lock file records. Fails if the caller passes a different number.
///
/// The flag `claimed` is true if the caller's index lists shards in this directory. The directory must then
/// already exist. If the flag is false, a missing directory is created.
fn claim(dir: &Path, number: usize, claimed: bool) -> Result<File> {
    let path = dir.join(LOCK);
    let step = |e: io::Error| Error::io(&format!("lock {}", path.display()), &e);
    if !path.try_exists().map_err(step)? {
        if claimed {
            // The index lists shards here, but the lock file is missing. Fail instead of initializing the
            // directory, because it may be the empty mount point of an unmounted disk.
            return Err(Error::new(
                Kind::Io,
                format!(
                    "its shards are missing: is the disk mounted? To start with \
                     an empty directory, run: touch {}",
                    path.display()
                ),
            ));
        }
        make_dir(dir).map_err(step)?;
    }
    let mut lock = open_lock(&path).map_err(step)?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            let why =
                "is in use; stop the daemon that uses it with `kos down`, and do not list a directory twice";
            return Err(Error::new(Kind::Busy, format!("shard directory {} {why}", dir.display())));
        }
        Err(errno) => return Err(step(errno.into())),
    }
    let expected = format!("kosfs place {number}\n");
    let mut recorded = String::new();
    lock.read_to_string(&mut recorded).map_err(step)?;
    if recorded.is_empty() {
        lock.write_all(expected.as_bytes()).and_then(|()| lock.sync_all()).map_err(step)?;
    } else if recorded != expected {
        // Refuse a directory whose number has changed. The index refers to directories by number, so this
        // directory's segments would appear unreferenced and be deleted.
        return Err(Error::new(
            Kind::Invalid,
            format!(
                "{} is listed as place {number} but was '{}'; list the data \
                 directories in their original order",
                dir.display(),
                recorded.trim()
            ),
        ));
    }
    Ok(lock)
}

/// Opens the lock file. Falls back to read-only access, so that shards remain readable on a filesystem that
/// has become read-only.
fn open_lock(path: &Path) -> io::Result<File> {
    let writable = File::options().read(true).write(true).create(true).truncate(false).open(path);
    match writable {
        Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(path),
        other => other,
    }
}

/// Returns the length of each segment file in a directory, by segment number.
fn list(dir: &Path) -> io::Result<BTreeMap<u64, u64>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(segment::number) {
            files.insert(number, entry.metadata()?.len());
        }
    }
    Ok(files)
}
