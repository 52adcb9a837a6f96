//! Manages the segment files of one shard directory. It appends, reads and frees byte ranges in them. An
//! append reserves its range under a mutex, and does the I/O after releasing the mutex.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use kos_types::limits::BLOCK_BYTES;
use kos_types::{Error, Kind, Result};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::fd_cache::FdCache;
use crate::group_sync::ShardDirSync;
use crate::segment::HoleRules;
use crate::spare_ranges::SpareRanges;
use crate::write_behind::WriteBehind;
use crate::{Location, fault, lock, segment};

/// The space usage of one segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The segment's number within its shard directory.
    pub segment: u64,
    /// The bytes that have been appended and not freed.
    pub bytes_live: u64,
    /// All bytes that have been appended, including those freed since.
    pub bytes_total: u64,
    /// Whether new appends go to this segment.
    pub active: bool,
}

/// Describes a shard directory at startup. It lists the segment files that exist, and the ranges that the
/// caller's shard index refers to.
#[derive(Debug)]
pub(crate) struct SegmentInventory {
    /// The length of each segment file, by segment number.
    pub(crate) files: BTreeMap<u64, u64>,
    /// The `(offset, length)` ranges that the shard index refers to, by segment number. This includes
    /// segments whose file is missing.
    pub(crate) live: BTreeMap<u64, Vec<(u64, u64)>>,
}

impl SegmentInventory {
    /// Protects data that the caller's index does not list from being freed. Finds the unlisted ranges that
    /// hold data in the segment files of `dir`, and adds them to `live`. Syncs and returns those ranges.
    pub(crate) fn retain_unlisted(&mut self, dir: &Path) -> io::Result<Vec<Location>> {
        let (mut retained, round_down) = (Vec::new(), |at: u64| at - at % BLOCK_BYTES as u64);
        for (&segment, &end) in &self.files {
            let (file, before) = (File::open(segment::path(dir, segment))?, retained.len());
            let live = self.live.entry(segment).or_default();
            for (start, len) in gaps(live.clone(), round_down(end)) {
                let offset = match seek(&file, SeekFrom::Data(start)) {
                    Err(Errno::NXIO) => break,
                    // If the seek fails, assume that the whole gap holds data. Not every filesystem supports
                    // `SEEK_DATA`.
                    data => data.map_or(start, round_down),
                };
                let len = (start + len).min(round_down(end)).saturating_sub(offset);
                if len > 0 {
                    live.push((offset, len));
                    retained.push(Location { segment, offset, len });
                }
            }
            if retained.len() > before
                && let Err(e) = file.sync_data()
                && e.kind() != io::ErrorKind::ReadOnlyFilesystem
            {
                return Err(e);
            }
        }
        self.live.retain(|_, ranges| !ranges.is_empty());
        Ok(retained)
    }
}

/// Returns the `(offset, length)` ranges between the `live` ranges of a segment that is `end` bytes long.
fn gaps(mut live: Vec<(u64, u64)>, end: u64) -> Vec<(u64, u64)> {
    live.sort_unstable();
    live.push((end, 0));
    let (mut at, mut gaps) = (0, Vec::new());
    for (offset, len) in live {
        if offset > at {
            gaps.push((at, offset - at));
        }
        at = at.max(offset.saturating_add(len));
    }
    gaps
}

/// The segment files of one shard directory.
#[derive(Debug)]
pub(crate) struct SegmentLog {
    dir: PathBuf,
    /// Identifies the directory's disk.
    pub(crate) device: u64,
    segment_bytes: u64,
    holes: HoleRules,
    /// Writes share this lock. Freeing a page that several shards have used needs it exclusively.
    pages: RwLock<()>,
    flush: ShardDirSync,
    pub(crate) write_behind: Arc<WriteBehind>,
    fds: FdCache,
    state: Mutex<SegmentTable>,
    /// Lets only one thread at a time create a new segment. Creating a segment needs disk I/O, during which
    /// the main mutex in the `state` field must stay unlocked.
    rolling: Mutex<()>,
    /// Keeps the shard directory locked for as long as any thread may still write to it.
    _lock: File,
}

#[derive(Debug)]
struct SegmentTable {
    /// The number of the next segment. Numbers are never reused, even across restarts.
    next: u64,
    /// The segment file that receives new appends. Its segment number is one less than the `next` field.
    active: Option<Arc<File>>,
    segments: BTreeMap<u64, Segment>,
    /// The freed ranges that appends may overwrite. Each counts as a hole punch in progress.
    spares: SpareRanges,
}

#[derive(Debug, Default)]
struct Segment {
    /// The offset for the next append to this segment.
    end: u64,
    /// The bytes that have been appended and not freed.
    live: u64,
    /// The number of appends and hole punches in progress. The segment is not deleted while this is above 0.
    pending: u32,
}

impl SegmentLog {
    /// Opens the segments of a shard directory. It starts a new segment for appends, and frees all data that
    /// the caller's shard index does not refer to.
    ///
    /// `dir_file` is the open directory. `lock_file` is the directory's lock file, already locked.
    pub(crate) fn open(
        dir: PathBuf,
        (dir_file, lock_file): (File, File),
        found: &SegmentInventory,
        segment_bytes: u64,
        fds_max: usize,
    ) -> Result<Self> {
        let bytes = |ranges: &Vec<(u64, u64)>| ranges.iter().fold(0, |sum: u64, r| sum.saturating_add(r.1));
        let live = |number: &u64| found.live.get(number).map_or(0, bytes);
        let segment =
            |(&number, &end): (&u64, &u64)| (number, Segment { end, live: live(&number), pending: 0 });
        let newest = found.files.keys().chain(found.live.keys()).max();
        let next = newest.map_or(Some(0), |n| n.checked_add(1));
        let state = SegmentTable {
            next: next.ok_or_else(|| Error::new(Kind::Io, "segment numbers are used up"))?,
            active: None,
            spares: SpareRanges::default(),
            segments: found.files.iter().map(segment).collect(),
        };
        let failed = |e| Error::io(&format!("open {}", dir.display()), &e);
        let device = kos_types::mounts::disk_of(&dir).map_err(failed)?;
        let holes = HoleRules::of(&dir_file).map_err(failed)?;
        let log = Self {
            write_behind: WriteBehind::new(dir.clone()),
            dir,
            device,
            segment_bytes,
            holes,
            pages: RwLock::default(),
            flush: ShardDirSync::new(dir_file),
            fds: FdCache::new(fds_max),
            state: Mutex::new(state),
            rolling: Mutex::default(),
            _lock: lock_file,
        };
        // Ignore a failure to create the segment: a full or read-only disk can still be read, and each append
        // tries again.
        let mut dead: Vec<u64> = log.roll(0).ok().flatten().into_iter().collect();
        {
            let mut state = lock(&log.state);
            dead.extend(found.files.keys().filter_map(|&number| state.take_dead(number)));
        }
        dead.into_iter().for_each(|number| log.delete(number));
        for (&number, ranges) in &found.live {
            if let Some(&end) = found.files.get(&number) {
                log.punch_gaps(number, end, ranges.clone());
            }
        }
        Ok(log)
    }

    /// Punches holes between the live ranges of a segment. This frees data that was appended but never
    /// recorded in the caller's index. Errors, such as from a read-only disk, are ignored.
    fn punch_gaps(&self, number: u64, end: u64, live: Vec<(u64, u64)>) {
        // Round the end of the file up to a whole block. After a torn write, the file may end in the middle
        // of a block. Punching a hole frees that block only if the hole covers all of it.
        let end = end.next_multiple_of(BLOCK_BYTES as u64);
        let Ok(file) = File::options().write(true).open(segment::path(&self.dir, number)) else { return };
        for (offset, len) in gaps(live, end) {
            let _ = segment::punch(&file, offset, len);
        }
    }

    /// Returns the open shard directory.
    pub(crate) const fn dir_file(&self) -> &File {
        self.flush.dir()
    }

    /// Appends the concatenation of `parts` to the active segment, and returns its location.
    pub(crate) fn append(&self, parts: &[&[u8]]) -> Result<Location> {
        let len: u64 = parts.iter().map(|part| part.len() as u64).sum();
        if len == 0 || !len.is_multiple_of(BLOCK_BYTES as u64) || len > self.segment_bytes {
            return Err(Error::new(Kind::Invalid, format!("append of {len} bytes")));
        }
        self.flush.check()?;
        if self.flush.has_too_many_dirty() {
            self.sync_to(self.ticket())?;
        }
        let spare = lock(&self.state).spares.take(len);
        if let Some(location) = spare {
            return self.overwrite(location, parts);
        }
        let (file, location) = self.reserve(len)?;
        let written = fault::at(fault::APPEND).and_then(|()| self.write(&file, parts, location));
        match written {
            Ok(()) => {
                self.flush.record_write(&file);
                self.finish_io(location, true);
                Ok(location)
            }
            Err(e) => {
                // Free the blocks of the failed append by punching a hole. If that fails too, they are freed
                // when the segment is deleted.
                let _ = segment::punch(&file, location.offset, len);
                lock(&self.state).unreserve(location, self.holes.gap);
                self.finish_io(location, false);
                Err(Error::io(&format!("append to {}", self.dir.display()), &e))
            }
        }
    }

    fn write(&self, file: &File, parts: &[&[u8]], location: Location) -> io::Result<()> {
        let _shared = self.pages.read().unwrap_or_else(PoisonError::into_inner);
        segment::write(file, parts, location.offset)
    }

    fn punch_in(&self, file: &File, Location { offset, len, .. }: Location) -> io::Result<()> {
        segment::punch(file, offset, len)?;
        let Some(page) = self.holes.shared_page else { return Ok(()) };
        let _exclusive = self.pages.write().unwrap_or_else(PoisonError::into_inner);
        segment::punch_zero_pages(file, offset, len, page)
    }

    /// Writes new data into a spare range. Such ranges exist only in memory, so there is nothing to sync.
    fn overwrite(&self, location: Location, parts: &[&[u8]]) -> Result<Location> {
        let path = segment::path(&self.dir, location.segment);
        let file = fault::at(fault::APPEND).and_then(|()| File::options().write(true).open(&path));
        match file.and_then(|file| self.write(&file, parts, location)) {
            Ok(()) => {
                self.finish_io(location, true);
                Ok(location)
            }
            Err(e) => {
                self.punch(location)?;
                Err(Error::io(&format!("write to {}", path.display()), &e))
            }
        }
    }

    /// Returns a sequence number that marks all appends completed so far. Pass it to `sync_to` to make them
    /// durable.
    pub(crate) fn ticket(&self) -> u64 {
        self.flush.ticket()
    }

    /// Makes all appends durable up to the sequence number `ticket`, which comes from [`Self::ticket`].
    pub(crate) fn sync_to(&self, ticket: u64) -> Result<()> {
        self.flush.sync_to(ticket).inspect(|()| self.write_behind.remove_synced(ticket))
    }

    /// Fails if an earlier sync of this directory has failed.
    pub(crate) fn check(&self) -> Result<()> {
        self.flush.check()
    }

    /// Checks that a read stays within a stored shard. The read covers `len` bytes, and its offset `at` is
    /// relative to the start of the shard.
    ///
    /// # Errors
    /// `Invalid` if the read goes beyond the shard.
    pub(crate) fn check_range(location: Location, at: u64, len: usize) -> Result<()> {
        let end = at.checked_add(len as u64);
        if location.is_valid() && end.is_some_and(|end| end <= location.len) {
            return Ok(());
        }
        Err(Error::new(Kind::Invalid, format!("read of {len} bytes at {at} of {location:?}")))
    }

    /// Reads part of a stored shard from the page cache, without waiting for the disk. The offset `at` is
    /// relative to the start of the shard. Stops at the first byte that is not cached, and returns the number
    /// of bytes read.
    pub(crate) fn read_cached(&self, location: Location, at: u64, out: &mut [u8]) -> usize {
        let Some(file) = self.fds.get_if_open(location.segment) else { return 0 };
        let mut done = 0;
        while done < out.len() {
            match segment::read_cached(&file, &mut out[done..], location.offset + at + done as u64) {
                Some(more) => done += more,
                None => break,
            }
        }
        done
    }

    /// Reads part of a stored shard, and fills the whole output buffer. The offset `at` is relative to the
    /// start of the shard.
    pub(crate) fn read(&self, location: Location, at: u64, out: &mut [u8]) -> Result<()> {
        Self::check_range(location, at, out.len())?;
        let path = || segment::path(&self.dir, location.segment);
        self.fds
            .get(location.segment, || File::open(path()))
            .and_then(|file| file.read_exact_at(out, location.offset + at))
            .map_err(|e| Error::io(&format!("read {}", path().display()), &e))
    }

    /// Whether the location lies completely within an existing segment.
    pub(crate) fn holds(&self, location: Location) -> bool {
        let end = location.offset.checked_add(location.len);
        let state = lock(&self.state);
        state.segments.get(&location.segment).is_some_and(|s| end.is_some_and(|end| end <= s.end))
    }

    /// Punches a hole at `location`, and deletes the segment if this was its last live range.
    pub(crate) fn free(&self, location: Location) -> Result<()> {
        let exists = lock(&self.state).begin_free(location)?;
        if exists { self.punch(location) } else { Ok(()) }
    }

    /// Frees a range but keeps its pages, so that a later append of the same length can overwrite it.
    pub(crate) fn make_spare(&self, location: Location) -> Result<()> {
        let mut state = lock(&self.state);
        if state.begin_free(location)? {
            state.spares.add(location, Instant::now());
        }
        Ok(())
    }

    /// Releases the pages of one range that has been spare for at least `age`. Returns false if there is none.
    pub(crate) fn release_spare(&self, age: Duration) -> Result<bool> {
        let spare = lock(&self.state).spares.take_older(age, Instant::now());
        spare.map_or(Ok(false), |location| self.punch(location).map(|()| true))
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        lock(&self.state).spares.bytes()
    }

    /// Completes what `SegmentTable::begin_free` started.
    fn punch(&self, location: Location) -> Result<()> {
        let path = segment::path(&self.dir, location.segment);
        let punched = fault::at(fault::FREE)
            .and_then(|()| File::options().read(true).write(true).open(&path))
            .and_then(|file| self.punch_in(&file, location))
            .map_err(|e| Error::io(&format!("free in {}", path.display()), &e));
        let gone = punched.as_ref().map_or_else(|e| e.kind() == Kind::NotFound, |()| true);
        self.finish_io(location, !gone);
        if gone { Ok(()) } else { punched }
    }

    /// All segments, oldest first.
    pub(crate) fn segments(&self) -> Vec<SegmentUsage> {
        let state = lock(&self.state);
        let usage = |(&segment, s): (&u64, &Segment)| SegmentUsage {
            segment,
            bytes_live: s.live,
            bytes_total: s.end,
            active: state.active.is_some() && segment + 1 == state.next,
        };
        state.segments.iter().map(usage).collect()
    }

    /// Reserves `len` bytes for an append, and starts a new segment if they do not fit in the active one.
    fn reserve(&self, len: u64) -> Result<(Arc<File>, Location)> {
        loop {
            if let Some(reserved) = lock(&self.state).reserve(len, self.segment_bytes, self.holes.gap) {
                return Ok(reserved);
            }
            let dead = self.roll(len)?;
            dead.into_iter().for_each(|number| self.delete(number));
        }
    }

    /// Starts a new segment for an append of `len` bytes. Does nothing if another thread has already started
    /// one with enough space.
    ///
    /// If the previous segment holds no live data, returns its number so that the caller can delete it.
    fn roll(&self, len: u64) -> Result<Option<u64>> {
        let _one_at_a_time = lock(&self.rolling);
        let number = {
            let state = lock(&self.state);
            if state.has_space(len, self.segment_bytes) {
                return Ok(None);
            }
            state.next
        };
        let next =
            number.checked_add(1).ok_or_else(|| Error::new(Kind::Io, "segment numbers are used up"))?;
        let file = fault::at(fault::SEGMENT)
            .and_then(|()| segment::create(&self.dir, number))
            .map_err(|e| Error::io(&format!("new segment in {}", self.dir.display()), &e))?;
        self.flush.record_create();
        let mut state = lock(&self.state);
        state.next = next;
        state.active = Some(Arc::new(file));
        state.segments.insert(number, Segment::default());
        Ok(number.checked_sub(1).and_then(|previous| state.take_dead(previous)))
    }

    /// Records that an append or a hole punch has finished, and deletes the segment if it is now empty. The
    /// flag `live` is true if the location now holds live data.
    fn finish_io(&self, location: Location, live: bool) {
        let dead = lock(&self.state).finish_io(location, live);
        dead.into_iter().for_each(|number| self.delete(number));
    }

    /// Deletes the file of an empty segment. If that fails, the file is deleted the next time that the store
    /// is opened.
    fn delete(&self, number: u64) {
        self.fds.forget(number);
        // Sync the directory before the deletion, so that this segment's number is never reused. After a
        // restart, numbering continues from the highest segment file that exists. The sync ensures that a
        // file with a higher number survives a crash.
        if self.flush.sync_dir().is_ok() {
            let _ = fs::remove_file(segment::path(&self.dir, number));
        }
    }
}

impl SegmentTable {
    /// Stops counting a range as live. Returns false if its segment file was already missing when the store was
    /// opened, so that there is nothing to free.
    fn begin_free(&mut self, location: Location) -> Result<bool> {
        if !location.is_valid() {
            return Err(Error::new(Kind::Invalid, format!("free of {location:?}")));
        }
        let Some(segment) = self.segments.get_mut(&location.segment) else { return Ok(false) };
        let Some(live) = segment.live.checked_sub(location.len) else {
            return Err(Error::new(Kind::Invalid, format!("free of {location:?}: more than is live")));
        };
        segment.live = live;
        segment.pending += 1;
        Ok(true)
    }

    fn newest_end(&self) -> u64 {
        self.next.checked_sub(1).and_then(|newest| self.segments.get(&newest)).map_or(0, |s| s.end)
    }

    /// Whether `len` more bytes fit in the active segment.
    fn has_space(&self, len: u64, segment_bytes: u64) -> bool {
        self.active.is_some() && self.newest_end() + len <= segment_bytes
    }

    /// Reserves `len` bytes at the end of the active segment, if they fit, and skips `gap` bytes after them.
    fn reserve(&mut self, len: u64, segment_bytes: u64, gap: u64) -> Option<(Arc<File>, Location)> {
        let file = self.active.as_ref().filter(|_| self.has_space(len, segment_bytes)).map(Arc::clone)?;
        let number = self.next - 1;
        let segment = self.segments.get_mut(&number).expect("the active segment is listed");
        let location = Location { segment: number, offset: segment.end, len };
        segment.end += len + gap;
        segment.pending += 1;
        Some((file, location))
    }

    /// Makes the range of a failed append available again, unless a later range has already been reserved.
    fn unreserve(&mut self, location: Location, gap: u64) {
        let segment = self.segments.get_mut(&location.segment).expect("pending, so not deleted");
        if segment.end == location.offset + location.len + gap {
            segment.end = location.offset;
        }
    }

    fn finish_io(&mut self, location: Location, live: bool) -> Option<u64> {
        let segment = self.segments.get_mut(&location.segment).expect("pending, so not deleted");
        assert!(segment.pending > 0, "an operation ended that had not begun");
        segment.pending -= 1;
        if live {
            segment.live += location.len;
        }
        self.take_dead(location.segment)
    }

    /// Removes an unused segment from the table, and returns its number. A segment is unused if it has no
    /// live data and no I/O in progress.
    ///
    /// The newest segment is always kept. After a restart, its file name shows which segment number comes
    /// next.
    fn take_dead(&mut self, number: u64) -> Option<u64> {
        let segment = self.segments.get(&number)?;
        let dead = segment.live == 0 && segment.pending == 0 && number + 1 < self.next;
        dead.then(|| self.segments.remove(&number)).map(|_| number)
    }
}

#[cfg(test)]
impl SegmentLog {
    /// Redirects future appends to `file`, so that tests can inject failures.
    pub(crate) fn divert(&self, file: File) {
        lock(&self.state).active = Some(Arc::new(file));
    }

    /// How many files are open for reading.
    pub(crate) fn read_fds(&self) -> usize {
        self.fds.len()
    }
}
