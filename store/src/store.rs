//! The public interface to a set of shard directories.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use kos_types::{Error, Kind, Result, patience};
use rustix::fs::fstatvfs;

use crate::Location;
use crate::buffer_pool::BufferPool;
use crate::disk_queue::DiskQueues;
use crate::limits::{
    BUFFER_BYTES_MAX, BUFFERS, PLACES_MAX, READ_FDS_MAX, READ_LIMIT, SEGMENT_BYTES, START_LIMIT, SYNC_LIMIT,
    WRITE_LIMIT,
};
use crate::log::{Log, SegmentUsage};
use crate::place::{Medium, Opening, Place};
use crate::times::DiskTimes;

/// Stores shards in a set of numbered shard directories. All methods are safe to call concurrently.
#[derive(Debug)]
pub struct Store {
    /// The shard directories, by number.
    places: RwLock<BTreeMap<usize, Arc<Place>>>,
    medium: Medium,
    segment_bytes: u64,
    /// Reusable buffers for passing shard data to and from the I/O threads.
    buffers: BufferPool,
}

/// The total and free space of one or more disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Size of the filesystems.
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
            bytes_free: all.bytes_free.saturating_add(if disk.takes_appends {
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
    pub places: Vec<usize>,
    /// Whether any shard directory on this disk accepts appends.
    pub takes_appends: bool,
    /// The disk's space, regardless of whether it accepts appends.
    pub usage: Usage,
}

/// The health of one shard directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceStatus {
    /// The shard directory's path.
    pub dir: PathBuf,
    /// The reason why the directory accepts no appends: it could not be opened, a sync has failed, or its
    /// disk is stalled.
    pub failed: Option<Error>,
    /// When the disk stalled, if requests to it have timed out and are still outstanding.
    pub silent_since: Option<Instant>,
    /// The number of times that the disk has stalled.
    pub silences: u64,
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
        Self::open_sized(dirs, live, medium, SEGMENT_BYTES)
    }

    /// [`Self::open`] with segments of another size.
    pub(crate) fn open_sized(
        dirs: &[PathBuf],
        live: impl IntoIterator<Item = (usize, Location)>,
        medium: Medium,
        segment_bytes: u64,
    ) -> Result<Self> {
        let dirs: Vec<_> = dirs.iter().cloned().enumerate().collect();
        Self::open_all(&dirs, live, medium, segment_bytes)
    }

    /// Opens shard directories with explicit numbers. A directory must keep its number for as long as it
    /// holds live data.
    ///
    /// `live` must list every location in the caller's index, because all other data is deleted. A listed
    /// shard that is missing causes an error only when it is read.
    ///
    /// A directory that is broken or does not respond within 30 s is *failed*, and serves no reads or
    /// appends. A directory whose disk hangs later is *stalled*: its requests fail with `TimedOut` until the
    /// outstanding I/O completes. It then resumes with its contents unchanged.
    ///
    /// # Errors
    /// `Invalid` for 0 or more than 32 directories, for a live location in an unlisted directory, and for a
    /// directory whose number has changed; `Busy` if another store has locked a directory.
    pub fn open_numbered(
        dirs: &[(usize, PathBuf)],
        live: impl IntoIterator<Item = (usize, Location)>,
        medium: Medium,
    ) -> Result<Self> {
        Self::open_all(dirs, live, medium, SEGMENT_BYTES)
    }

    fn open_all(
        dirs: &[(usize, PathBuf)],
        live: impl IntoIterator<Item = (usize, Location)>,
        medium: Medium,
        segment_bytes: u64,
    ) -> Result<Self> {
        if dirs.is_empty() || dirs.len() > PLACES_MAX {
            return Err(Error::new(
                Kind::Invalid,
                format!("{} shard directories were given; expected 1 to {PLACES_MAX}", dirs.len()),
            ));
        }
        // Check for duplicates first. The directories are locked in parallel below, so either number could
        // win the lock.
        let is_twice = |nth: usize, dir: &PathBuf| dirs[..nth].iter().any(|(_, other)| other == dir);
        if let Some((_, (_, dir))) = dirs.iter().enumerate().find(|(nth, (_, dir))| is_twice(*nth, dir)) {
            return Err(Error::new(Kind::Busy, format!("shard directory {} is listed twice", dir.display())));
        }
        let mut claims: BTreeMap<usize, BTreeMap<u64, Vec<(u64, u64)>>> =
            dirs.iter().map(|&(number, _)| (number, BTreeMap::new())).collect();
        for (place, location) in live {
            let Some(claim) = claims.get_mut(&place) else {
                let why = "holds shards but is not listed; give the same data directories as before";
                return Err(Error::new(Kind::Invalid, format!("shard directory {place} {why}")));
            };
            claim.entry(location.segment).or_default().push((location.offset, location.len));
        }
        let fds_max = READ_FDS_MAX / dirs.len();
        // Open all directories in parallel with one deadline, so that the timeouts of hung disks do not add
        // up.
        let until = Instant::now() + patience(START_LIMIT);
        let begin = |(number, dir): &(usize, PathBuf)| {
            let live = claims.remove(number).unwrap_or_default();
            (*number, Opening::begin(dir, *number, !live.is_empty(), medium), live)
        };
        let begun: Vec<_> = dirs.iter().map(begin).collect();
        let open = |(number, begun, live): (usize, Opening, _)| {
            Ok((number, Arc::new(begun.open(until, live, (segment_bytes, fds_max))?)))
        };
        let places = RwLock::new(begun.into_iter().map(open).collect::<Result<_>>()?);
        Ok(Self { places, medium, segment_bytes, buffers: BufferPool::new(BUFFERS, BUFFER_BYTES_MAX) })
    }

    /// Adds a shard directory that the index does not reference. Any segments in it are deleted.
    ///
    /// # Errors
    /// `Invalid` if `number` is in use or above 31; otherwise as [`Self::open_numbered`].
    pub fn add(&self, number: usize, dir: &Path) -> Result<()> {
        if number >= PLACES_MAX || self.place(number).is_ok() {
            return Err(Error::new(
                Kind::Invalid,
                format!("{}: shard directory number {number} is out of range or in use", dir.display()),
            ));
        }
        let begun = Opening::begin(dir, number, false, self.medium);
        let share = (self.segment_bytes, READ_FDS_MAX / PLACES_MAX);
        let place = begun.open(Instant::now() + patience(START_LIMIT), BTreeMap::new(), share)?;
        self.places.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(place));
        Ok(())
    }

    /// Closes a shard directory that the caller's index no longer references. Returns false, and does
    /// nothing, while another thread is using it or it holds appends that the index may yet reference.
    pub fn remove(&self, number: usize) -> bool {
        let mut places = self.places.write().unwrap_or_else(PoisonError::into_inner);
        let is_idle = |place: &Arc<Place>| {
            let is_free = match &place.log {
                Ok(log) if log.check().is_ok() => {
                    place.asked().is_ok() && log.segments().iter().all(|segment| segment.bytes_live == 0)
                }
                // A failed directory can always be removed: it takes no new appends, and its data may never
                // be freed.
                _ => true,
            };
            is_free && Arc::strong_count(place) == 1
        };
        if !places.get(&number).is_none_or(is_idle) {
            return false;
        }
        let removed = places.remove(&number);
        drop(places);
        drop(removed);
        true
    }

    fn all(&self) -> Vec<(usize, Arc<Place>)> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        places.iter().map(|(number, place)| (*number, Arc::clone(place))).collect()
    }

    /// Appends the concatenation of `parts` to a shard directory. The data is durable after [`Self::sync`].
    ///
    /// # Errors
    /// `Invalid` unless the total length is a positive multiple of 4 KiB; `NoSpace`; `TimedOut` if the disk
    /// is stalled; `Io`, also if the directory has failed.
    pub fn append(&self, place: usize, parts: &[&[u8]]) -> Result<Location> {
        let place = self.place(place)?;
        let log = place.asked()?;
        let Some(queues) = &place.queues else { return log.append(parts) };
        let len = parts.iter().map(|part| part.len()).sum();
        let (log, mut bytes) = (Arc::clone(log), self.buffers.take_empty(len));
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        let asked = queues.writes.ask(
            move || (log.append(&[&bytes]), log, bytes),
            // If the append completes after its timeout, nothing will reference it, so free it.
            |(appended, log, _)| drop(appended.map(|location| log.free(location))),
        );
        let (appended, log, bytes) = asked?.wait_for(WRITE_LIMIT)?;
        drop(log);
        self.buffers.give(bytes);
        appended
    }

    /// Makes all appends to a shard directory durable. Concurrent callers share one fdatasync.
    ///
    /// # Errors
    /// `TimedOut` if the disk is stalled. `Io` if the sync fails; all later appends and syncs in the
    /// directory then fail too, because a second fsync would not report the lost data.
    pub fn sync(&self, place: usize) -> Result<()> {
        self.sync_all([place]).pop().map_or(Ok(()), |(_, synced)| synced)
    }

    /// Syncs several shard directories in parallel, and returns one result for each.
    pub fn sync_all(&self, places: impl IntoIterator<Item = usize>) -> Vec<(usize, Result<()>)> {
        let until = Instant::now() + patience(SYNC_LIMIT);
        let ask = |number: usize| {
            let place = self.place(number)?;
            let log = place.asked()?;
            // Take the ticket now, so that the sync does not wait for appends that complete after this call.
            let ticket = log.ticket();
            let Some(queues) = &place.queues else { return log.sync_to(ticket).map(|()| None) };
            let log = Arc::clone(log);
            queues.syncs.ask(move || (log.sync_to(ticket), log), drop).map(Some)
        };
        let asked: Vec<_> = places.into_iter().map(|place| (place, ask(place))).collect();
        let wait = |asked: Result<Option<crate::disk_queue::Asked<_>>>| match asked? {
            Some(asked) => {
                let (synced, log): (Result<()>, Arc<Log>) = asked.wait(until)?;
                drop(log);
                synced
            }
            None => Ok(()),
        };
        asked.into_iter().map(|(place, asked)| (place, wait(asked))).collect()
    }

    /// Fills `out` from offset `at` of `location`.
    ///
    /// # Errors
    /// `Invalid` if the range exceeds the location; `TimedOut` if the disk is stalled; `NotFound` or `Io` if
    /// the data is lost.
    pub fn read(&self, place: usize, location: Location, at: u64, out: &mut [u8]) -> Result<()> {
        let place = self.place(place)?;
        let log = place.asked()?;
        let Some(queues) = &place.queues else { return log.read(location, at, out) };
        Log::check_range(location, at, out.len())?;
        // Read data that is in the page cache on this thread, which avoids the handoff to an I/O thread.
        let done = if queues.is_slow() { 0 } else { log.read_cached(location, at, out) };
        let (rest, at) = (&mut out[done..], at + done as u64);
        if rest.is_empty() {
            return Ok(());
        }
        let (log, mut bytes) = (Arc::clone(log), self.buffers.take_filled(rest.len()));
        let (read, log, bytes) = queues
            .reads
            .ask(move || (log.read(location, at, &mut bytes), log, bytes), drop)?
            .wait_for(READ_LIMIT)?;
        drop(log);
        if read.is_ok() {
            rest.copy_from_slice(&bytes);
        }
        self.buffers.give(bytes);
        read
    }

    /// Frees the blocks of `location`, which immediately reads as zeros. Does nothing in a failed or stalled
    /// directory; the next successful open frees unreferenced data.
    ///
    /// # Errors
    /// `Invalid` if the segment has fewer live bytes than the location; `TimedOut`, after which the free may
    /// still complete; `Io`, after which the location is still live.
    pub fn free(&self, place: usize, location: Location) -> Result<()> {
        let place = self.place(place)?;
        let Ok(log) = place.asked() else { return Ok(()) };
        let Some(queues) = &place.queues else { return log.free(location) };
        let log = Arc::clone(log);
        let (freed, log) =
            queues.writes.ask(move || (log.free(location), log), drop)?.wait_for(WRITE_LIMIT)?;
        drop(log);
        freed
    }

    /// Whether a sync of the shard directory has failed.
    #[must_use]
    pub fn poisoned(&self, place: usize) -> bool {
        self.log(place).is_ok_and(|log| log.check().is_err())
    }

    /// Whether the shard directory accepts appends.
    #[must_use]
    pub fn works(&self, place: usize) -> bool {
        self.place(place).is_ok_and(|place| place.failed().is_none())
    }

    /// Returns the numbers of the shard directories that accept appends.
    #[must_use]
    pub fn working(&self) -> Vec<usize> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        places.iter().filter(|(_, place)| place.failed().is_none()).map(|(number, _)| *number).collect()
    }

    /// Whether the directory is usable, and the segment of `location` exists and is long enough. The data
    /// itself is not verified.
    #[must_use]
    pub fn holds(&self, place: usize, location: Location) -> bool {
        self.place(place).is_ok_and(|place| place.asked().is_ok_and(|log| log.holds(location)))
    }

    /// Whether `location` is definitely lost: its directory is usable, but its segment is missing or too
    /// short.
    #[must_use]
    pub fn has_lost(&self, place: usize, location: Location) -> bool {
        self.place(place).is_ok_and(|place| place.asked().is_ok_and(|log| !log.holds(location)))
    }

    /// Returns the health of each shard directory, ordered by number.
    #[must_use]
    pub fn places(&self) -> Vec<PlaceStatus> {
        self.numbered().into_iter().map(|(_, status)| status).collect()
    }

    /// Returns the number and the health of each shard directory.
    #[must_use]
    pub fn numbered(&self) -> Vec<(usize, PlaceStatus)> {
        let status = |(number, place): (usize, Arc<Place>)| {
            let status = PlaceStatus {
                dir: place.dir.clone(),
                failed: place.failed(),
                silent_since: place.queues.as_ref().and_then(DiskQueues::silent_since),
                silences: place.queues.as_ref().map_or(0, DiskQueues::silences),
            };
            (number, status)
        };
        self.all().into_iter().map(status).collect()
    }

    /// Returns the latency statistics of a shard directory's reads, writes and syncs. Reads served directly
    /// from the page cache are not included.
    #[must_use]
    pub fn times(&self, place: usize) -> [DiskTimes; 3] {
        self.place(place)
            .ok()
            .and_then(|place| place.queues.as_ref().map(DiskQueues::times))
            .unwrap_or_default()
    }

    /// Returns the segments of a shard directory, oldest first.
    ///
    /// # Errors
    /// `Io` if the directory could not be opened.
    pub fn segments(&self, place: usize) -> Result<Vec<SegmentUsage>> {
        Ok(self.log(place)?.segments())
    }

    /// Returns the space on all disks. A disk whose directories are all poisoned or stalled contributes no
    /// free space. If every directory of the store is stalled, their space does count, so that a hang is not
    /// reported as a full pool.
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
        let places = self.all();
        let is_silent = |(_, place): &(usize, Arc<Place>)| {
            place.asked().err().is_some_and(|e| e.kind() == Kind::TimedOut)
        };
        let all_silent = places.iter().all(is_silent);
        for (number, place) in places {
            let Ok(log) = &place.log else { continue };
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
            disk.places.push(number);
            disk.takes_appends |= all_silent || place.failed().is_none();
        }
        if disks.is_empty() {
            return Err(Error::new(Kind::Io, "cannot measure disk usage: no shard directory works"));
        }
        Ok(disks.into_values().collect())
    }

    /// Returns the segments of a shard directory, or the error that prevented opening it.
    pub(crate) fn log(&self, place: usize) -> Result<Arc<Log>> {
        self.place(place)?.log.clone()
    }

    fn place(&self, place: usize) -> Result<Arc<Place>> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        let found = places.get(&place).cloned();
        found.ok_or_else(|| Error::new(Kind::Invalid, format!("shard directory {place} does not exist")))
    }
}
