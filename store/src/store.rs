//! The store: all places of a node behind one handle.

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

/// Shards at rest. Every method may be called from many threads at once.
#[derive(Debug)]
pub struct Store {
    /// By their numbers.
    places: RwLock<BTreeMap<usize, Arc<Place>>>,
    medium: Medium,
    segment_bytes: u64,
    /// For shards on their way to and from disks.
    buffers: BufferPool,
}

/// Space on the disks of all places that work, each disk counted once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Size of the filesystems.
    pub bytes_total: u64,
    /// What can still be appended.
    pub bytes_free: u64,
}

impl Usage {
    /// Of these disks together.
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

/// A disk that places are on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disk {
    /// The number of its device.
    pub device: u64,
    /// Their numbers, without those that could not be opened.
    pub places: Vec<usize>,
    /// Whether one of them takes appends.
    pub takes_appends: bool,
    /// Space on it, whether they do or not.
    pub usage: Usage,
}

/// How one place is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceStatus {
    /// Its directory.
    pub dir: PathBuf,
    /// Why it takes no appends: it could not be opened, a sync has failed, or it is silent.
    pub failed: Option<Error>,
    /// Since when it is silent: questions to its disk were given up and are not answered yet.
    pub silent_since: Option<Instant>,
    /// How often it has fallen silent.
    pub silences: u64,
}

impl Store {
    /// Open the places in `dirs`, whose numbers are their positions there.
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

    /// Open places, each with the number that it has for as long as anything in it is claimed. `live` is
    /// everything the caller's index knows: what it does not name is deleted. A shard that it names
    /// and that is gone is found when it is read.
    ///
    /// A place whose directory does not work, or whose disk has not answered within 30 s, is failed: it reads and appends
    /// nothing. One whose disk does not answer later is silent: whatever is asked of it is `TimedOut`, until it has answered all that it was
    /// asked. Then it goes on as before: what is in it was not touched meanwhile.
    ///
    /// # Errors
    /// `Invalid` for 0 or more than 32 directories, for a live place that is none of them and for a
    /// directory that was another place before; `Busy` when another store has one of them.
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
        // They are claimed all at once below, and either of two could be first.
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
        // All at once: those that hang are waited for together.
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

    /// Open one more place, in which nobody claims anything: whatever is there is deleted.
    ///
    /// # Errors
    /// `Invalid` for a number of another place, or above 31; and as [`Self::open_numbered`].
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

    /// Let go of a place that the caller's index does not name. Answers false, and does nothing, while anybody is at it, or has
    /// something there that the index may name soon.
    pub fn remove(&self, number: usize) -> bool {
        let mut places = self.places.write().unwrap_or_else(PoisonError::into_inner);
        let is_idle = |place: &Arc<Place>| {
            let is_free = match &place.log {
                Ok(log) if log.check().is_ok() => {
                    place.asked().is_ok() && log.segments().iter().all(|segment| segment.bytes_live == 0)
                }
                // Of one that failed nothing is given back, and nothing new is there.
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

    /// Write `parts`, together whole blocks of 4 KiB, one after the other. Stable after
    /// [`Self::sync`].
    ///
    /// # Errors
    /// `Invalid` for a length that is not; `NoSpace`; `TimedOut` from a silent place; `Io` also from one that has
    /// failed.
    pub fn append(&self, place: usize, parts: &[&[u8]]) -> Result<Location> {
        let place = self.place(place)?;
        let log = place.asked()?;
        let Some(queues) = &place.queues else { return log.append(parts) };
        let len = parts.iter().map(|part| part.len()).sum();
        let (log, mut bytes) = (Arc::clone(log), self.buffers.take_empty(len));
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        let asked = queues.writes.ask(
            move || (log.append(&[&bytes]), log, bytes),
            // Nobody claims it any more.
            |(appended, log, _)| drop(appended.map(|location| log.free(location))),
        );
        let (appended, log, bytes) = asked?.wait_for(WRITE_LIMIT)?;
        drop(log);
        self.buffers.give(bytes);
        appended
    }

    /// Return when everything appended to `place` so far is stable. Callers share one fdatasync.
    ///
    /// # Errors
    /// `TimedOut` from a silent place; `Io`, and then for every later append and sync there: what a failed fsync has
    /// lost, a second one does not tell.
    pub fn sync(&self, place: usize) -> Result<()> {
        self.sync_all([place]).pop().map_or(Ok(()), |(_, synced)| synced)
    }

    /// The same of several places at once; an answer for each.
    pub fn sync_all(&self, places: impl IntoIterator<Item = usize>) -> Vec<(usize, Result<()>)> {
        let until = Instant::now() + patience(SYNC_LIMIT);
        let ask = |number: usize| {
            let place = self.place(number)?;
            let log = place.asked()?;
            // Those that come after this call need not be waited for.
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

    /// Fill `out` from byte `at` of a location on.
    ///
    /// # Errors
    /// `Invalid` beyond the location's end; `TimedOut` from a silent place; `NotFound` or `Io` when the bytes are
    /// lost.
    pub fn read(&self, place: usize, location: Location, at: u64, out: &mut [u8]) -> Result<()> {
        let place = self.place(place)?;
        let log = place.asked()?;
        let Some(queues) = &place.queues else { return log.read(location, at, out) };
        Log::check_range(location, at, out.len())?;
        // What is in the page cache needs no other thread.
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

    /// Give a location's blocks back. Nobody may read it any more: its bytes become zeros at once.
    /// On a place that failed or is silent nothing happens, and the next open that works deletes what is unclaimed.
    ///
    /// # Errors
    /// `Invalid` for more bytes than are live; `TimedOut`, and then it is freed late; `Io`, and then it is still live.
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

    /// Whether a sync of `place` has failed.
    #[must_use]
    pub fn poisoned(&self, place: usize) -> bool {
        self.log(place).is_ok_and(|log| log.check().is_err())
    }

    /// Whether `place` takes appends.
    #[must_use]
    pub fn works(&self, place: usize) -> bool {
        self.place(place).is_ok_and(|place| place.failed().is_none())
    }

    /// The numbers of all places that do.
    #[must_use]
    pub fn working(&self) -> Vec<usize> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        places.iter().filter(|(_, place)| place.failed().is_none()).map(|(number, _)| *number).collect()
    }

    /// Whether the file of a live location is there and long enough, on a place that answers; what its bytes are, only
    /// reading them tells.
    #[must_use]
    pub fn holds(&self, place: usize, location: Location) -> bool {
        self.place(place).is_ok_and(|place| place.asked().is_ok_and(|log| log.holds(location)))
    }

    /// Whether the place answers, and has not all bytes of a live location: they were lost.
    #[must_use]
    pub fn has_lost(&self, place: usize, location: Location) -> bool {
        self.place(place).is_ok_and(|place| place.asked().is_ok_and(|log| !log.holds(location)))
    }

    /// How each place is, in the order of their numbers.
    #[must_use]
    pub fn places(&self) -> Vec<PlaceStatus> {
        self.numbered().into_iter().map(|(_, status)| status).collect()
    }

    /// The same with their numbers.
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

    /// How long the reads, the writes and the syncs of a place took that its disk was asked for.
    #[must_use]
    pub fn times(&self, place: usize) -> [DiskTimes; 3] {
        self.place(place)
            .ok()
            .and_then(|place| place.queues.as_ref().map(DiskQueues::times))
            .unwrap_or_default()
    }

    /// The segments of a place, oldest first.
    ///
    /// # Errors
    /// `Io` from a place that could not be opened.
    pub fn segments(&self, place: usize) -> Result<Vec<SegmentUsage>> {
        Ok(self.log(place)?.segments())
    }

    /// Space on all disks. The disk of a poisoned or silent place has none free unless another place is on it; where all
    /// are silent theirs count, as nothing is full.
    ///
    /// # Errors
    /// `Io` when no place can be asked.
    pub fn usage(&self) -> Result<Usage> {
        self.disks().map(|disks| Usage::of(&disks))
    }

    /// The same of each disk. Not asked in a thread: disk filesystems answer this from memory.
    ///
    /// # Errors
    /// `Io` when no place can be asked.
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

    /// The segments of a place that works.
    pub(crate) fn log(&self, place: usize) -> Result<Arc<Log>> {
        self.place(place)?.log.clone()
    }

    fn place(&self, place: usize) -> Result<Arc<Place>> {
        let places = self.places.read().unwrap_or_else(PoisonError::into_inner);
        let found = places.get(&place).cloned();
        found.ok_or_else(|| Error::new(Kind::Invalid, format!("shard directory {place} does not exist")))
    }
}
