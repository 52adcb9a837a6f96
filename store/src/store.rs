//! The public interface to a set of shard directories.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, scaled_timeout};
use rustix::fs::fstatvfs;

use crate::buffer_pool::BufferPool;
use crate::disk_queue::{DiskQueues, PendingIo};
use crate::latency::DiskLatency;
use crate::limits::{
    BUFFER_BYTES_MAX, BUFFERS, DISK_SYNC_TIMEOUT, DISK_WRITE_TIMEOUT, OPEN_TIMEOUT, READ_TIMEOUT,
    SEGMENT_BYTES, SHARD_DIRS_MAX, SPARE_BYTES_MIN, read_fds_max,
};
use crate::segment_log::{SegmentLog, SegmentUsage};
use crate::shard_dir::{ClaimedShardDir, Medium, OpeningShardDir, ShardDir};
use crate::{Location, segment};

/// Stores shards in a set of numbered shard directories. All methods are safe to call concurrently.
#[derive(Debug)]
pub struct Store {
    /// The shard directories, by number.
    shard_dirs: RwLock<BTreeMap<usize, Arc<ShardDir>>>,
    medium: Medium,
    segment_bytes: u64,
    /// Reusable buffers for passing shard data to and from the I/O threads.
    buffers: BufferPool,
}

/// The total and free space of one or more disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// The total size of the disks' filesystems.
    pub bytes_total: u64,
    /// The bytes that are available for appends.
    pub bytes_free: u64,
}

impl Usage {
    /// Sums the space of `disks`. A disk that accepts no appends contributes no free space.
    #[must_use]
    pub fn of(disks: &[Disk]) -> Self {
        disks.iter().fold(Self::default(), |all, disk| Self {
            bytes_total: all.bytes_total.saturating_add(disk.usage.bytes_total),
            bytes_free: all.bytes_free.saturating_add(if disk.accepts_appends {
                disk.usage.bytes_free
            } else {
                0
            }),
        })
    }
}

/// A filesystem that holds one or more shard directories.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disk {
    /// The filesystem's device number.
    pub device: u64,
    /// The numbers of the shard directories on this disk, excluding those that could not be opened.
    pub shard_dirs: Vec<usize>,
    /// Whether any shard directory on this disk accepts appends.
    pub accepts_appends: bool,
    /// The disk's space, regardless of whether it accepts appends.
    pub usage: Usage,
}

/// The health of one shard directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardDirStatus {
    /// The shard directory's path.
    pub dir: PathBuf,
    /// The reason why the directory accepts no appends: it could not be opened, a sync or the latest probe has
    /// failed, or its disk is stalled.
    pub failed: Option<Error>,
    /// Whether the directory is open. The shards of any other directory count as missing.
    pub is_open: bool,
    /// When the disk stalled, or `None` if it is responsive. A disk is stalled while a request has timed out
    /// and has not completed yet.
    pub stalled_since: Option<Instant>,
    /// The number of times that the disk has stalled.
    pub stall_count: u64,
}

impl Store {
    /// Opens the shard directories `dirs`, numbered by their position in the slice.
    ///
    /// # Errors
    /// As [`Self::open_numbered`].
    pub fn open(
        dirs: &[PathBuf],
        live: impl IntoIterator<Item = (usize, Location)>,
        medium: Medium,
    ) -> Result<Self> {
        Self::open_sized(dirs, live, medium, (SEGMENT_BYTES, read_fds_max()))
    }

    /// Like [`Self::open`], but lets the caller choose the size of segment files, and how many are kept open.
    pub(crate) fn open_sized(
        dirs: &[PathBuf],
        live: impl IntoIterator<Item = (usize, Location)>,
        medium: Medium,
        sizes: (u64, usize),
    ) -> Result<Self> {
        let dirs: Vec<_> = dirs.iter().cloned().enumerate().collect();
        Self::open_all(&dirs, live, &[], &BTreeMap::new(), medium, sizes)
    }

    /// Opens a store. The caller gives each shard directory a number. A directory must keep its number for as
    /// long as it holds live data.
    ///
    /// The argument `live` must list every location in the caller's index, because all other data is deleted.
    /// If a listed shard is missing, opening still succeeds, but reading that shard fails.
    ///
    /// Nothing is deleted in the directories whose numbers are in `retaining`. Their unlisted data counts as
    /// live until the caller frees it; see [`Self::retained`].
    ///
    /// The directories in `refused` are not accessed, and count as failed for the given reasons.
    ///
    /// A directory can become unusable in two ways:
    /// - It is *failed* if it is broken or does not respond within 30 s during this call. It then serves no
    ///   reads or appends.
    /// - It is *stalled* if its disk hangs later. Requests fail with `TimedOut` until the outstanding I/O
    ///   completes. The directory then works again, with its contents unchanged.
    ///
    /// # Errors
    /// - `Invalid` if there are no directories, or more than 32.
    /// - `Invalid` if a live location is in a directory that is not listed.
    /// - `Invalid` if a directory's number has changed.
    /// - `Busy` if another store has locked a directory.
    pub fn open_numbered(
        dirs: &[(usize, PathBuf)],
        live: impl IntoIterator<Item = (usize, Location)>,
        retaining: &[usize],
        refused: &BTreeMap<usize, Error>,
        medium: Medium,
    ) -> Result<Self> {
        Self::open_all(dirs, live, retaining, refused, medium, (SEGMENT_BYTES, read_fds_max()))
    }

    fn open_all(
        dirs: &[(usize, PathBuf)],
        live: impl IntoIterator<Item = (usize, Location)>,
        retaining: &[usize],
        refused: &BTreeMap<usize, Error>,
        medium: Medium,
        (segment_bytes, all_fds_max): (u64, usize),
    ) -> Result<Self> {
        if dirs.is_empty() || dirs.len() > SHARD_DIRS_MAX {
            return Err(Error::new(
                Kind::Invalid,
                format!("{} shard directories were given; expected 1 to {SHARD_DIRS_MAX}", dirs.len()),
            ));
        }
        // Check for duplicate paths before opening any directory. The directories are opened in parallel
        // below. If a path were listed under two numbers, a race would decide which number it gets.
        let is_twice = |nth: usize, dir: &PathBuf| dirs[..nth].iter().any(|(_, other)| other == dir);
        if let Some((_, (_, dir))) = dirs.iter().enumerate().find(|(nth, (_, dir))| is_twice(*nth, dir)) {
            return Err(Error::new(Kind::Busy, format!("shard directory {} is listed twice", dir.display())));
        }
        let mut claims: BTreeMap<usize, BTreeMap<u64, Vec<(u64, u64)>>> =
            dirs.iter().map(|&(number, _)| (number, BTreeMap::new())).collect();
        for (shard_dir, location) in live {
            let Some(claim) = claims.get_mut(&shard_dir) else {
                let why = "holds shards but is not listed; give the same data directories as before";
                return Err(Error::new(Kind::Invalid, format!("shard directory {shard_dir} {why}")));
            };
            claim.entry(location.segment).or_default().push((location.offset, location.len));
        }
        let fds_max = all_fds_max / dirs.len();
        // Open all directories in parallel with one deadline, so that the timeouts of hung disks do not add
        // up.
        let until = Instant::now() + scaled_timeout(OPEN_TIMEOUT);
        let begin = |(number, dir): &(usize, PathBuf)| {
            if let Some(why) = refused.get(number) {
                return OpeningShardDir::refuse(dir, why.clone());
            }
            let is_claimed = claims.get(number).is_some_and(|live| !live.is_empty());
            OpeningShardDir::begin(dir, *number, is_claimed, medium)
        };
        let begun: Vec<_> = dirs.iter().map(begin).collect();
        // Wait for every directory before reporting a refusal. Otherwise an I/O thread could take a lock after this
        // call has returned, or data could be freed although the list of directories is wrong.
        let locked: Vec<_> = begun.into_iter().map(|opening| opening.wait(until)).collect();
        let locked = locked.into_iter().collect::<Result<Vec<_>>>()?;
        let open = |(&(number, _), locked): (&(usize, PathBuf), ClaimedShardDir)| {
            let live = claims.remove(&number).unwrap_or_default();
            let opened = locked.open(live, retaining.contains(&number), (segment_bytes, fds_max));
            (number, Arc::new(opened))
        };
        let shard_dirs = RwLock::new(dirs.iter().zip(locked).map(open).collect());
        Ok(Self { shard_dirs, medium, segment_bytes, buffers: BufferPool::new(BUFFERS, BUFFER_BYTES_MAX) })
    }

    /// Adds a shard directory to the open store. The caller's shard index must not refer to this directory,
    /// because any existing segments in it are deleted.
    ///
    /// # Errors
    /// `Invalid` if `number` is in use or above 31; otherwise as [`Self::open_numbered`].
    pub fn add(&self, number: usize, dir: &Path) -> Result<()> {
        if number >= SHARD_DIRS_MAX || self.shard_dir(number).is_ok() {
            return Err(Error::new(
                Kind::Invalid,
                format!("{}: shard directory number {number} is out of range or in use", dir.display()),
            ));
        }
        let begun = OpeningShardDir::begin(dir, number, false, self.medium);
        let share = (self.segment_bytes, read_fds_max() / SHARD_DIRS_MAX);
        let shard_dir =
            begun.wait(Instant::now() + scaled_timeout(OPEN_TIMEOUT))?.open(BTreeMap::new(), false, share);
        self.shard_dirs.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(shard_dir));
        Ok(())
    }

    /// Closes a shard directory. The caller's shard index must no longer refer to it.
    ///
    /// In two cases, this does nothing and returns false:
    /// - Another thread is using the directory.
    /// - The directory still holds data that has not been freed. That may be a newly appended shard, which
    ///   the caller has yet to add to its index.
    pub fn remove(&self, number: usize) -> bool {
        let mut shard_dirs = self.shard_dirs.write().unwrap_or_else(PoisonError::into_inner);
        let is_idle = |shard_dir: &Arc<ShardDir>| {
            let is_free = match &shard_dir.log {
                Ok(log) if log.check().is_ok() => {
                    shard_dir.usable_log().is_ok()
                        && log.segments().iter().all(|segment| segment.bytes_live == 0)
                }
                // A failed directory can be removed even if it holds data. It takes no new appends, and
                // waiting for its data to be freed could take forever.
                _ => true,
            };
            is_free && Arc::strong_count(shard_dir) == 1
        };
        if !shard_dirs.get(&number).is_none_or(is_idle) {
            return false;
        }
        let removed = shard_dirs.remove(&number);
        drop(shard_dirs);
        drop(removed);
        true
    }

    /// Starts a probe of a shard directory's disk. The result appears in [`Self::probe_failure`].
    ///
    /// # Errors
    /// `TimedOut` if the disk is stalled, `Io` if the directory is not open, or `Busy`.
    pub fn start_probe(&self, number: usize) -> Result<PendingIo<()>> {
        let shard_dir = self.shard_dir(number)?;
        shard_dir.usable_log()?;
        let queues =
            shard_dir.queues.as_ref().ok_or_else(|| Error::new(Kind::Invalid, "memory has no probes"))?;
        let prober = Arc::clone(&shard_dir.prober);
        queues.syncs.submit(move || prober.run(), drop)
    }

    /// Returns the error of a shard directory's latest probe, if that probe failed. Every I/O error causes a probe
    /// before the caller sees the error.
    #[must_use]
    pub fn probe_failure(&self, number: usize) -> Option<Error> {
        self.shard_dir(number).ok()?.prober.failure()
    }

    /// Gives up on a shard directory whose disk has failed, and closes its files so that the disk can be
    /// unmounted. Its shards count as missing until the store is opened again.
    pub fn close_failed(&self, number: usize, why: &Error) {
        let mut shard_dirs = self.shard_dirs.write().unwrap_or_else(PoisonError::into_inner);
        let open = shard_dirs.get_mut(&number).filter(|open| open.log.is_ok());
        let replaced = open.map(|open| std::mem::replace(open, Arc::new(open.closed(number, why.clone()))));
        // Closing a file can block, so release the lock first.
        drop(shard_dirs);
        drop(replaced);
    }

    fn all(&self) -> Vec<(usize, Arc<ShardDir>)> {
        let shard_dirs = self.shard_dirs.read().unwrap_or_else(PoisonError::into_inner);
        shard_dirs.iter().map(|(number, shard_dir)| (*number, Arc::clone(shard_dir))).collect()
    }

    /// Appends the concatenation of `parts` to a shard directory. The data is durable after [`Self::sync`].
    ///
    /// # Errors
    /// `Invalid` unless the total length is a positive multiple of 4 KiB; `NoSpace`; `TimedOut` if the disk
    /// is stalled; `Io`, also if the directory has failed.
    pub fn append(&self, shard_dir: usize, parts: &[&[u8]]) -> Result<Location> {
        let shard_dir = self.shard_dir(shard_dir)?;
        let log = shard_dir.usable_log()?;
        let Some(queues) = &shard_dir.queues else { return self.append_in_memory(log, parts) };
        log.write_behind.wait_for_room();
        let len = parts.iter().map(|part| part.len()).sum();
        let (log, mut bytes) = (Arc::clone(log), self.buffers.take_empty(len));
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        let prober = Arc::clone(&shard_dir.prober);
        let pending = queues.writes.submit(
            move || (prober.examine(log.append(&[&bytes])), log, bytes),
            // Free the data if the append completes after it has timed out. The caller never learns its
            // location, so nothing refers to it.
            |(appended, log, _)| drop(appended.map(|location| log.free(location))),
        );
        let (appended, log, bytes) = pending?.wait_for(DISK_WRITE_TIMEOUT)?;
        self.buffers.recycle(bytes);
        appended.inspect(|&location| log.write_behind.add(log.ticket(), location))
    }

    fn append_in_memory(&self, log: &SegmentLog, parts: &[&[u8]]) -> Result<Location> {
        loop {
            match log.append(parts) {
                Err(e) if e.kind() == Kind::NoSpace && self.release_spares(Duration::ZERO)? => {}
                appended => return appended,
            }
        }
    }

    /// Makes all appends to a shard directory durable. Concurrent callers share one fdatasync.
    ///
    /// # Errors
    /// `TimedOut` if the disk is stalled. `Io` if the sync fails; all later appends and syncs in the
    /// directory then fail too, because a second fsync would not report the lost data.
    pub fn sync(&self, shard_dir: usize) -> Result<()> {
        self.sync_all([shard_dir]).pop().map_or(Ok(()), |(_, synced)| synced)
    }

    /// Syncs several shard directories in parallel, and returns one result for each.
    pub fn sync_all(&self, shard_dirs: impl IntoIterator<Item = usize>) -> Vec<(usize, Result<()>)> {
        let until = Instant::now() + scaled_timeout(DISK_SYNC_TIMEOUT);
        let submit = |number: usize| {
            let shard_dir = self.shard_dir(number)?;
            let log = shard_dir.usable_log()?;
            // Record now which appends this sync must cover, so that it does not wait for appends that
            // complete after this call.
            let ticket = log.ticket();
            let Some(queues) = &shard_dir.queues else { return log.sync_to(ticket).map(|()| None) };
            let (log, prober) = (Arc::clone(log), Arc::clone(&shard_dir.prober));
            queues.syncs.submit(move || (prober.examine(log.sync_to(ticket)), log), drop).map(Some)
        };
        let pending: Vec<_> =
            shard_dirs.into_iter().map(|shard_dir| (shard_dir, submit(shard_dir))).collect();
        let wait = |pending: Result<Option<PendingIo<_>>>| match pending? {
            Some(pending) => {
                let (synced, log): (Result<()>, Arc<SegmentLog>) = pending.wait(until)?;
                drop(log);
                synced
            }
            None => Ok(()),
        };
        pending.into_iter().map(|(shard_dir, pending)| (shard_dir, wait(pending))).collect()
    }

    /// Reads part of a stored shard, and fills the whole output buffer. The offset `at` is relative to the
    /// start of the shard.
    ///
    /// # Errors
    /// `Invalid` if the read goes beyond the shard; `TimedOut` if the disk is stalled; `NotFound` or `Io` if
    /// the data is lost.
    pub fn read(&self, shard_dir: usize, location: Location, at: u64, out: &mut [u8]) -> Result<()> {
        let shard_dir = self.shard_dir(shard_dir)?;
        if shard_dir.is_closed {
            return read_closed(&shard_dir, location, at, out);
        }
        let log = shard_dir.usable_log()?;
        let Some(queues) = &shard_dir.queues else { return log.read(location, at, out) };
        SegmentLog::check_range(location, at, out.len())?;
        // First read from the page cache directly on this thread. That avoids the handoff to an I/O thread if
        // the data is cached.
        let done = if queues.is_slow() { 0 } else { log.read_cached(location, at, out) };
        let (rest, at) = (&mut out[done..], at + done as u64);
        if rest.is_empty() {
            return Ok(());
        }
        let (log, mut bytes) = (Arc::clone(log), self.buffers.take_filled(rest.len()));
        let prober = Arc::clone(&shard_dir.prober);
        let (read, log, bytes) = queues
            .reads
            .submit(move || (prober.examine(log.read(location, at, &mut bytes)), log, bytes), drop)?
            .wait_for(READ_TIMEOUT)?;
        drop(log);
        if read.is_ok() {
            rest.copy_from_slice(&bytes);
        }
        self.buffers.recycle(bytes);
        read
    }

    /// Frees the disk blocks of a stored shard. Its range immediately reads as zeros.
    ///
    /// Does nothing if the directory has failed or is stalled. The blocks are then freed the next time that
    /// the directory is opened.
    ///
    /// # Errors
    /// - `Invalid` if the segment has fewer live bytes than the location.
    /// - `TimedOut` if the disk does not respond. The blocks may still be freed later.
    /// - `Io` if freeing fails. The location is then still live.
    pub fn free(&self, shard_dir: usize, location: Location) -> Result<()> {
        let shard_dir = self.shard_dir(shard_dir)?;
        let Ok(log) = shard_dir.usable_log() else { return Ok(()) };
        let Some(queues) = &shard_dir.queues else { return log.free(location) };
        let (log, prober) = (Arc::clone(log), Arc::clone(&shard_dir.prober));
        let free = move || (prober.examine(log.free(location)), log);
        let (freed, log) = queues.writes.submit(free, drop)?.wait_for(DISK_WRITE_TIMEOUT)?;
        drop(log);
        if freed.is_err() && shard_dir.prober.failure().is_some() { Ok(()) } else { freed }
    }

    /// Like [`Self::free`], but a large range in memory keeps its pages and becomes *spare*: a later append may
    /// return the same location. The caller must free each range only once, after removing it from its index, and
    /// must call [`Self::release_spares`] periodically. Spare ranges count as free space.
    ///
    /// # Errors
    /// As for [`Self::free`].
    pub fn free_for_reuse(&self, shard_dir: usize, location: Location) -> Result<()> {
        if self.medium == Medium::Memory && location.len >= SPARE_BYTES_MIN && self.holds(shard_dir, location)
        {
            self.log(shard_dir)?.make_spare(location)
        } else {
            self.free(shard_dir, location)
        }
    }

    /// In each directory, releases the pages of one range that has been spare for at least `age`. Returns false
    /// if there was no such range.
    ///
    /// # Errors
    /// `Io` if a hole cannot be punched.
    pub fn release_spares(&self, age: Duration) -> Result<bool> {
        self.all()
            .iter()
            .flat_map(|(_, dir)| &dir.log)
            .try_fold(false, |any, log| Ok(log.release_spare(age)? || any))
    }

    /// Returns how much of the free space is in spare ranges, and thus unavailable to other files.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.all().iter().flat_map(|(_, dir)| &dir.log).map(|log| log.spare_bytes()).sum()
    }

    /// Returns the data ranges that the store kept at startup although the caller did not list them as live.
    /// Each entry is (shard directory number, range). The caller may free a range all at once or in parts.
    #[must_use]
    pub fn retained(&self) -> Vec<(usize, Location)> {
        let ranges = |(number, dir): (usize, Arc<ShardDir>)| {
            dir.retained.clone().into_iter().map(move |range| (number, range))
        };
        self.all().into_iter().flat_map(ranges).collect()
    }

    /// Whether a sync of the shard directory has failed.
    #[must_use]
    pub fn poisoned(&self, shard_dir: usize) -> bool {
        self.log(shard_dir).is_ok_and(|log| log.check().is_err())
    }

    /// Whether the shard directory accepts appends.
    #[must_use]
    pub fn is_writable(&self, shard_dir: usize) -> bool {
        self.shard_dir(shard_dir).is_ok_and(|shard_dir| shard_dir.failed().is_none())
    }

    /// Returns the numbers of the shard directories that accept appends.
    #[must_use]
    pub fn writable_dirs(&self) -> Vec<usize> {
        let shard_dirs = self.shard_dirs.read().unwrap_or_else(PoisonError::into_inner);
        shard_dirs
            .iter()
            .filter(|(_, shard_dir)| shard_dir.failed().is_none())
            .map(|(number, _)| *number)
            .collect()
    }

    /// Whether a shard appears to be present. Its directory must be usable, and its location must lie within
    /// an existing segment. The data itself is not verified.
    #[must_use]
    pub fn holds(&self, shard_dir: usize, location: Location) -> bool {
        self.shard_dir(shard_dir)
            .is_ok_and(|shard_dir| shard_dir.usable_log().is_ok_and(|log| log.holds(location)))
    }

    /// Whether `location` is definitely lost: its directory is usable, but its segment is missing or too
    /// short.
    #[must_use]
    pub fn has_lost(&self, shard_dir: usize, location: Location) -> bool {
        self.shard_dir(shard_dir)
            .is_ok_and(|shard_dir| shard_dir.usable_log().is_ok_and(|log| !log.holds(location)))
    }

    /// Returns the health of each shard directory, ordered by number.
    #[must_use]
    pub fn shard_dirs(&self) -> Vec<ShardDirStatus> {
        self.numbered_statuses().into_iter().map(|(_, status)| status).collect()
    }

    /// Returns the number and the health of each shard directory.
    #[must_use]
    pub fn numbered_statuses(&self) -> Vec<(usize, ShardDirStatus)> {
        let status = |(number, shard_dir): (usize, Arc<ShardDir>)| {
            let status = ShardDirStatus {
                dir: shard_dir.dir.clone(),
                failed: shard_dir.failed(),
                is_open: shard_dir.log.is_ok(),
                stalled_since: shard_dir.open_queues().and_then(DiskQueues::stalled_since),
                stall_count: shard_dir.open_queues().map_or(0, DiskQueues::stall_count),
            };
            (number, status)
        };
        self.all().into_iter().map(status).collect()
    }

    /// Returns the latency statistics of a shard directory's reads, writes and syncs. Reads served directly
    /// from the page cache are not included.
    #[must_use]
    pub fn times(&self, shard_dir: usize) -> [DiskLatency; 3] {
        self.shard_dir(shard_dir)
            .ok()
            .and_then(|shard_dir| shard_dir.queues.as_ref().map(DiskQueues::times))
            .unwrap_or_default()
    }

    /// Returns the segments of a shard directory, oldest first.
    ///
    /// # Errors
    /// `Io` if the directory could not be opened.
    pub fn segments(&self, shard_dir: usize) -> Result<Vec<SegmentUsage>> {
        Ok(self.log(shard_dir)?.segments())
    }

    /// Returns the total and free space of all disks.
    ///
    /// A disk's free space counts only if one of its shard directories accepts appends. A directory refuses
    /// appends while it is stalled, or after a sync has failed.
    ///
    /// There is one exception: if all directories are stalled, their free space still counts. This keeps hung
    /// disks from being reported as full.
    ///
    /// # Errors
    /// `Io` if no shard directory can be queried.
    pub fn usage(&self) -> Result<Usage> {
        self.disks().map(|disks| Usage::of(&disks))
    }

    /// Returns the space on each disk. This needs no I/O thread, because disk filesystems answer statvfs from
    /// memory.
    ///
    /// # Errors
    /// `Io` if no shard directory can be queried.
    pub fn disks(&self) -> Result<Vec<Disk>> {
        let mut disks = BTreeMap::<u64, Disk>::new();
        let shard_dirs = self.all();
        let is_stalled = |(_, shard_dir): &(usize, Arc<ShardDir>)| {
            shard_dir.usable_log().err().is_some_and(|e| e.kind() == Kind::TimedOut)
        };
        let all_stalled = shard_dirs.iter().all(is_stalled);
        for (number, shard_dir) in shard_dirs {
            let Ok(log) = &shard_dir.log else { continue };
            let disk = match disks.entry(log.device) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let Ok(vfs) = fstatvfs(log.dir_file()) else { continue };
                    let usage = Usage {
                        bytes_total: vfs.f_blocks.saturating_mul(vfs.f_frsize),
                        bytes_free: vfs.f_bavail.saturating_mul(vfs.f_frsize),
                    };
                    new.insert(Disk { device: log.device, usage, ..Disk::default() })
                }
            };
            disk.usage.bytes_free = (disk.usage.bytes_free + log.spare_bytes()).min(disk.usage.bytes_total);
            disk.shard_dirs.push(number);
            disk.accepts_appends |= all_stalled || shard_dir.failed().is_none();
        }
        if disks.is_empty() {
            return Err(Error::new(Kind::Io, "cannot measure disk usage: no shard directory works"));
        }
        Ok(disks.into_values().collect())
    }

    /// Returns the segments of a shard directory, or the error that prevented opening it.
    pub(crate) fn log(&self, shard_dir: usize) -> Result<Arc<SegmentLog>> {
        self.shard_dir(shard_dir)?.log.clone()
    }

    fn shard_dir(&self, shard_dir: usize) -> Result<Arc<ShardDir>> {
        let shard_dirs = self.shard_dirs.read().unwrap_or_else(PoisonError::into_inner);
        let found = shard_dirs.get(&shard_dir).cloned();
        found.ok_or_else(|| Error::new(Kind::Invalid, format!("shard directory {shard_dir} does not exist")))
    }
}

/// Tries to read from a directory that was closed because its disk failed. A disk that has only become read-only
/// may hold the last copy of a shard. The file does not stay open.
fn read_closed(shard_dir: &ShardDir, location: Location, at: u64, out: &mut [u8]) -> Result<()> {
    SegmentLog::check_range(location, at, out.len())?;
    let (path, mut bytes) = (segment::path(&shard_dir.dir, location.segment), vec![0; out.len()]);
    let read = move || File::open(path)?.read_exact_at(&mut bytes, location.offset + at).map(|()| bytes);
    let responsive = shard_dir.queues.as_ref().filter(|queues| queues.check().is_ok());
    match responsive.map(|queues| queues.reads.submit(read, drop)?.wait_for(READ_TIMEOUT)) {
        Some(Ok(Ok(bytes))) => {
            out.copy_from_slice(&bytes);
            Ok(())
        }
        // The reason for closing the directory explains any failure best.
        _ => shard_dir.usable_log().map(drop),
    }
}
