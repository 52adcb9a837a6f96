//! Writes new shards from the page cache to their disk in the background, and slows down appends while the disk is
//! behind.
//!
//! Without this, the page cache accepts minutes of work for a slow disk. The next sync then times out, and the syncs
//! of the metadata log wait behind it. Nothing here makes data durable: that is the job of `group_sync`.

use std::collections::VecDeque;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Location, fault, lock, segment};

/// The backlog that any disk may have, in bytes. A faster disk may have what it writes in one second.
const BACKLOG_MIN: u64 = 8 << 20;
/// The background thread writes this fraction of the allowed backlog at a time. Other I/O waits only for that part.
const BATCHES_PER_BACKLOG: u64 = 8;
/// A larger batch would take too long if a fast disk became slow.
const BATCH_BYTES_MAX: u64 = 16 << 20;
/// The longest delay of one append. It is below the shortest timeout for storing a shard on a node, so that a busy disk
/// is not mistaken for a hung one. Mounts react to the delay by sending fewer stripes at once.
const PAUSE_MAX: Duration = Duration::from_millis(900);
/// Appends do not wait for a disk that has been writing one batch for this long. The disk may hang, and commits must
/// then be able to proceed without it.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The measurement of a disk's rate covers about this much of the time that the disk was busy.
const RATE_PERIOD: Duration = Duration::from_secs(2);

/// The appends that have not reached the disk, and the disk's rate.
#[derive(Debug)]
struct Backlog {
    /// The waiting appends, oldest first, each with the ticket of a sync that covers it.
    waiting: VecDeque<(u64, Location)>,
    /// The size of the waiting appends and of the batch that is being written.
    bytes: u64,
    /// When the current batch began, or `None` if no background thread runs.
    batch_began: Option<Instant>,
    /// The bytes that were written recently, and the time that this took.
    written: (u64, Duration),
}

impl Backlog {
    const fn new() -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, batch_began: None, written: (0, Duration::ZERO) }
    }

    /// Returns the allowed backlog in bytes.
    fn limit(&self) -> u64 {
        let (bytes, time) = self.written;
        ((bytes as f64 / time.as_secs_f64().max(1.0)) as u64).max(BACKLOG_MIN)
    }

    fn batch_bytes(&self) -> u64 {
        (self.limit() / BATCHES_PER_BACKLOG).min(BATCH_BYTES_MAX)
    }

    fn has_batch(&self) -> bool {
        self.bytes >= self.batch_bytes()
    }

    fn must_wait(&self, now: Instant) -> bool {
        self.bytes > self.limit() && self.batch_began.is_some_and(|began| now < began + SILENCE_MAX)
    }

    fn add(&mut self, ticket: u64, location: Location) {
        self.waiting.push_back((ticket, location));
        self.bytes += location.len;
    }

    fn remove_synced(&mut self, ticket: u64) {
        while let Some((_, synced)) = self.waiting.pop_front_if(|(needed, _)| *needed <= ticket) {
            self.bytes -= synced.len;
        }
    }

    /// Takes the oldest appends of one segment, if enough are waiting. Returns a range that covers them, and their size.
    fn begin_batch(&mut self, now: Instant) -> Option<(Location, u64)> {
        let first = if self.has_batch() { self.waiting.pop_front() } else { None };
        self.batch_began = first.map(|_| now);
        let (_, Location { segment, mut offset, len }) = first?;
        let (mut end, mut bytes, wanted) = (offset + len, len, self.batch_bytes());
        while let Some((_, next)) =
            self.waiting.pop_front_if(|(_, next)| bytes < wanted && next.segment == segment)
        {
            (offset, end, bytes) =
                (offset.min(next.offset), end.max(next.offset + next.len), bytes + next.len);
        }
        Some((Location { segment, offset, len: end - offset }, bytes))
    }

    fn end_batch(&mut self, bytes: u64, took: Duration) {
        self.bytes -= bytes;
        let weight = (1.0 - took.div_duration_f64(RATE_PERIOD)).max(0.0);
        self.written =
            ((self.written.0 as f64 * weight) as u64 + bytes, self.written.1.mul_f64(weight) + took);
    }
}

/// The background writing of one shard directory on a disk.
#[derive(Debug)]
pub(crate) struct WriteBehind {
    dir: PathBuf,
    backlog: Mutex<Backlog>,
    progress: Condvar,
}

impl WriteBehind {
    pub(crate) fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { dir, backlog: Mutex::new(Backlog::new()), progress: Condvar::new() })
    }

    /// Waits while the disk is too far behind, but no longer than `PAUSE_MAX`.
    pub(crate) fn wait_for_room(&self) {
        let must_wait = |backlog: &mut Backlog| backlog.must_wait(Instant::now());
        let waited = self.progress.wait_timeout_while(lock(&self.backlog), PAUSE_MAX, must_wait);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Records a completed append. `ticket` is the ticket of a sync that covers it.
    pub(crate) fn add(self: &Arc<Self>, ticket: u64, location: Location) {
        if fault::fsync_is_out() {
            return;
        }
        let mut backlog = lock(&self.backlog);
        backlog.add(ticket, location);
        if backlog.batch_began.is_none() && backlog.has_batch() {
            let own = Arc::clone(self);
            // If no thread can start, the next append tries again.
            let started = thread::Builder::new().name("write-behind".into()).spawn(move || own.run());
            backlog.batch_began = started.is_ok().then(Instant::now);
        }
    }

    /// Records that a sync has written all appends up to `ticket`.
    pub(crate) fn remove_synced(&self, ticket: u64) {
        lock(&self.backlog).remove_synced(ticket);
        self.progress.notify_all();
    }

    fn run(&self) {
        let next = || lock(&self.backlog).begin_batch(Instant::now());
        while let Some((range, bytes)) = next() {
            let began = Instant::now();
            // Linux reports a failed write once to each open file description. This one must not be the description
            // that syncs use, so that the next sync reports the error too. The segment may also have been deleted.
            let file = File::open(segment::path(&self.dir, range.segment));
            drop(file.and_then(|file| segment::write_out(&file, range.offset, range.len)));
            lock(&self.backlog).end_batch(bytes, began.elapsed());
            self.progress.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Adds appends of 1 MiB to a segment. Each has its offset in MiB as its ticket.
    fn append(backlog: &mut Backlog, segment: u64, offsets: impl IntoIterator<Item = u64>) {
        for offset in offsets {
            backlog.add(offset, Location { segment, offset: offset * MIB, len: MIB });
        }
    }

    /// Lets a disk that writes `rate` MiB per second work for ten seconds.
    fn write_at(backlog: &mut Backlog, rate: u64) {
        append(backlog, 0, 0..10 * rate);
        while let Some((_, bytes)) = backlog.begin_batch(Instant::now()) {
            backlog.end_batch(bytes, Duration::from_secs_f64((bytes / MIB) as f64 / rate as f64));
        }
        backlog.remove_synced(u64::MAX);
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn limit_follows_one_second_of_the_disks_rate() {
        let mut backlog = Backlog::new();
        write_at(&mut backlog, 2000);
        assert!((1990..=2010).contains(&(backlog.limit() / MIB)), "{}", backlog.limit());
        write_at(&mut backlog, 100);
        assert!((100..=115).contains(&(backlog.limit() / MIB)), "{}", backlog.limit());
        write_at(&mut backlog, 4);
        assert_eq!(backlog.limit(), BACKLOG_MIN);
    }

    #[test]
    fn appends_wait_for_a_busy_disk_but_not_for_a_silent_one() {
        let (mut backlog, now) = (Backlog::new(), Instant::now());
        append(&mut backlog, 0, 0..8);
        backlog.begin_batch(now).expect("a batch");
        assert!(!backlog.must_wait(now));
        append(&mut backlog, 0, 8..10);
        assert_eq!([now, now + SILENCE_MAX].map(|now| backlog.must_wait(now)), [true, false]);
        backlog.remove_synced(2);
        assert!(!backlog.must_wait(now));
    }

    #[test]
    fn batch_covers_unordered_appends_of_one_segment() {
        let mut backlog = Backlog { written: (32 * MIB, Duration::from_secs(1)), ..Backlog::new() };
        append(&mut backlog, 1, [5, 3, 4]);
        assert_eq!(backlog.begin_batch(Instant::now()), None, "too little is waiting");
        append(&mut backlog, 2, [0]);
        let range = Location { segment: 1, offset: 3 * MIB, len: 3 * MIB };
        assert_eq!(backlog.begin_batch(Instant::now()), Some((range, 3 * MIB)));
    }
}
