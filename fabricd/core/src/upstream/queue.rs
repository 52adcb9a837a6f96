//! Decides which fetcher of a linked directory does what. A piece is assigned to one fetcher at a time, however many
//! mounts wait for it. Pieces that reads wait for come first, then read-ahead, then prefetches.
//!
//! The queue lives only in the leader's memory. After a failover, waiting readers and prefetches ask again. All times
//! are microseconds on a monotonic clock.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use kos_types::upstream::{FetchFailure, FetcherTask, PIECE_BYTES, PrefetchProgress, RangeState};
use kos_types::{Attr, Error, Ino, Kind, Result};

use super::prefetch::{Piece, PieceSource, Prefetch};

const SECOND: u64 = 1_000_000;
/// How long a read waits for its piece.
const READ_TIMEOUT: u64 = 120 * SECOND;
/// How long a piece's failure is remembered, so that all mounts that wait for the piece learn of it.
const FAILURE_RETENTION: u64 = 2 * SECOND;
/// A prefetch ends if its caller has not asked for this long. A file's first miss is forgotten after the same time.
const INTEREST_TIMEOUT: u64 = 30 * SECOND;
/// The maximum number of entries in each table of pieces or files. Further reads wait for room.
const ENTRIES_MAX: usize = 16 << 10;
/// The maximum number of prefetches, and also of files that are being read ahead.
const PREFETCHES_MAX: usize = 64;
const FETCHERS_MAX: usize = 256;
/// The maximum number of pieces that one poll assigns, so that the response fits in a message.
const POLL_PIECES_MAX: usize = 32;

#[derive(Debug, Default)]
struct Fetcher {
    polled_at: u64,
    /// The number and the result of the last poll, for a fetcher that has not received the response.
    last_poll: Option<(u64, Vec<FetcherTask>)>,
}

#[derive(Debug, Default)]
pub struct FetchQueue {
    /// The fetchers that are polling, by the inode of their handle.
    fetchers: BTreeMap<Ino, Fetcher>,
    /// The pieces that reads are waiting for, each with the time at which the wait began.
    awaited: BTreeMap<Piece, u64>,
    /// The pieces that are being fetched, each with its fetcher and its length.
    assigned: BTreeMap<Piece, (Ino, u64)>,
    /// The pieces whose fetch has just failed, each with the time of the failure.
    failed: BTreeMap<Piece, (FetchFailure, u64)>,
    /// For each file that has had a miss recently, the piece's offset and the time.
    last_misses: BTreeMap<Ino, (u64, u64)>,
    read_aheads: BTreeMap<Ino, Prefetch>,
    /// The prefetches, by their file or directory and their caller's ticket.
    prefetches: BTreeMap<(Ino, u64), Prefetch>,
    /// The files whose checksum must be verified.
    unverified: VecDeque<Ino>,
    /// When the next listing or export pass is due.
    sync_due: Option<u64>,
    /// The fetcher that is running a listing or an export pass.
    syncer: Option<Ino>,
    /// The number of files for which a reader had to wait.
    pub misses: u64,
}

impl FetchQueue {
    /// Records that a read is waiting for a missing piece of a file of `size` bytes. `capacity` is the number of
    /// bytes that the directory can hold. Also returns whether the piece is newly wanted.
    pub fn want(&mut self, piece: Piece, (size, capacity): (u64, u64), now: u64) -> (RangeState, bool) {
        if let Some(&(failure, _)) = self.failed.get(&piece) {
            return (RangeState::Failed(failure), false);
        }
        if self.awaited.contains_key(&piece) || self.awaited.len() >= ENTRIES_MAX {
            return (RangeState::Fetching, false);
        }
        self.awaited.insert(piece, now);
        let is_tracked = size > PIECE_BYTES && self.last_misses.len() < ENTRIES_MAX;
        match is_tracked.then(|| self.last_misses.insert(piece.ino, (piece.off, now))).flatten() {
            None => self.misses += 1,
            Some((off, _)) if off != piece.off => self.read_ahead(piece, size, capacity),
            Some(_) => {}
        }
        (RangeState::Fetching, true)
    }

    /// Fetches the rest of a file after its second miss. Programs that map model weights read everything, but in
    /// no particular order. Of a file that would evict itself, only a window after the miss is fetched.
    fn read_ahead(&mut self, Piece { ino, off }: Piece, size: u64, capacity: u64) {
        if self.read_aheads.contains_key(&ino) || self.read_aheads.len() >= PREFETCHES_MAX {
            return;
        }
        let ranges = &mut self.read_aheads.entry(ino).or_default().ranges;
        if size <= capacity / 4 * 3 {
            ranges.extend([(ino, off..size), (ino, 0..off)]);
        } else {
            ranges.push_back((ino, off..size.min(off + capacity / 4)));
        }
    }

    /// Starts or continues the prefetch of a file or a directory tree. `measure` returns the bytes that are known
    /// to be present, and the size of the files. If the two are equal, no piece is examined.
    ///
    /// # Errors
    /// `Busy` if too many prefetches are running.
    pub fn prefetch(
        &mut self,
        (top, ticket): (&Attr, u64),
        measure: impl FnOnce() -> Result<Option<(u64, u64)>>,
        now: u64,
    ) -> Result<PrefetchProgress> {
        let key = (top.ino, ticket);
        if !self.prefetches.contains_key(&key) {
            if self.prefetches.len() >= PREFETCHES_MAX {
                return Err(Error::new(
                    Kind::Busy,
                    "too many fetches are running in this upstream directory",
                ));
            }
            let mut new = Prefetch::default();
            let (present, bytes_total) = measure()?.unzip();
            if let Some(bytes_done) = present.filter(|_| present == bytes_total) {
                return Ok(PrefetchProgress { bytes_done, bytes_total, is_finished: true, error: None });
            }
            new.progress.bytes_total = bytes_total;
            new.add(top);
            self.prefetches.insert(key, new);
        }
        let prefetch = self.prefetches.entry(key).or_default();
        prefetch.asked_at = now;
        let progress = prefetch.progress.clone();
        if progress.is_finished {
            self.prefetches.remove(&key);
        }
        Ok(progress)
    }

    /// Looks for further missing pieces of the files that are being prefetched or read ahead.
    pub fn advance(&mut self, source: &impl PieceSource) -> Result<()> {
        self.read_aheads
            .values_mut()
            .chain(self.prefetches.values_mut())
            .try_for_each(|scan| scan.advance(source))?;
        self.read_aheads.retain(|_, scan| !scan.progress.is_finished);
        Ok(())
    }

    /// Assigns tasks to a fetcher that has room for `room` more pieces. `seq` numbers the fetcher's polls.
    pub fn poll(
        &mut self,
        source: &impl PieceSource,
        (fetcher, seq, room): (Ino, u64, usize),
        capacity: u64,
        now: u64,
    ) -> Result<Vec<FetcherTask>> {
        if self.fetchers.len() >= FETCHERS_MAX && !self.fetchers.contains_key(&fetcher) {
            return Err(Error::new(Kind::Busy, "the directory has too many fetchers"));
        }
        let known = self.fetchers.entry(fetcher).or_default();
        known.polled_at = now;
        if let Some((_, tasks)) = known.last_poll.as_ref().filter(|(last, _)| *last == seq) {
            return Ok(tasks.clone());
        }
        self.advance(source)?;
        // Read all metadata before assigning anything, so that an error cannot lose an assignment.
        let next = self.next_pieces(room.min(POLL_PIECES_MAX)).into_iter();
        let next = next.map(|piece| Ok((piece, source.object(piece.ino)?))).collect::<Result<Vec<_>>>()?;
        let complete = self.unverified.front().map(|&ino| source.object(ino)).transpose()?.flatten();
        let verify = self.unverified.pop_front().zip(complete);
        let mut tasks = Vec::from_iter(verify.map(|(ino, object)| FetcherTask::Verify { ino, object }));
        let mut in_flight: u64 = self.assigned.values().map(|(_, len)| len).sum();
        for (piece, object) in next {
            match object {
                None => self.end(piece, Some((FetchFailure::Changed, "a file was replaced or removed")), now),
                Some(object) if object.version.is_empty() => {
                    self.end(piece, Some((FetchFailure::Other, "a file does not match its checksum")), now);
                }
                // Downloads in progress cannot be evicted, so they may fill only a part of the directory.
                Some(_) if in_flight > capacity / 4 => break,
                Some(object) => {
                    let len = PIECE_BYTES.min(object.size - piece.off);
                    in_flight += len;
                    self.assigned.insert(piece, (fetcher, len));
                    tasks.push(FetcherTask::Fetch { ino: piece.ino, off: piece.off, object });
                }
            }
        }
        if self.syncer.is_none() && self.sync_due.take_if(|due| *due <= now).is_some() {
            self.syncer = Some(fetcher);
            tasks.push(FetcherTask::Sync);
        }
        self.fetchers.entry(fetcher).or_default().last_poll = Some((seq, tasks.clone()));
        Ok(tasks)
    }

    /// Returns up to `max` unassigned pieces, most urgent first.
    fn next_pieces(&self, max: usize) -> Vec<Piece> {
        let mut awaited: Vec<_> = self.awaited.iter().collect();
        awaited.sort_by_key(|&(_, since)| since);
        let ahead = self.read_aheads.values().chain(self.prefetches.values()).flat_map(|scan| &scan.wanted);
        let mut next = Vec::new();
        for piece in awaited.into_iter().map(|(piece, _)| piece).chain(ahead.map(|(piece, _)| piece)) {
            if next.len() == max {
                break;
            }
            if !self.assigned.contains_key(piece) && !next.contains(piece) {
                next.push(*piece);
            }
        }
        next
    }

    /// Records that a piece has been stored, or that its fetch has failed.
    pub fn end(&mut self, piece: Piece, failure: Option<(FetchFailure, &str)>, now: u64) {
        self.assigned.remove(&piece);
        if let (Some(_), Some((failure, _))) = (self.awaited.remove(&piece), failure) {
            self.failed.insert(piece, (failure, now));
        }
        for scan in self.read_aheads.values_mut().chain(self.prefetches.values_mut()) {
            scan.piece_ended(piece, failure.map(|(_, message)| message));
        }
    }

    /// Queues a complete file for verification. Returns false if the queue is full.
    pub fn verify(&mut self, ino: Ino) -> bool {
        let has_room = self.unverified.len() < ENTRIES_MAX;
        self.unverified.extend(has_room.then_some(ino));
        has_room
    }

    /// Makes a listing or an export pass start at the time `due`, or earlier.
    pub fn request_sync(&mut self, due: u64) {
        self.sync_due = Some(self.sync_due.map_or(due, |earlier| earlier.min(due)));
    }

    pub const fn end_sync(&mut self) {
        self.syncer = None;
    }

    /// Ends all prefetches and postpones a due listing until `retry_at`, because no fetcher can be started.
    pub fn give_up(&mut self, error: &str, retry_at: u64) {
        self.sync_due = self.sync_due.map(|due| due.max(retry_at));
        self.read_aheads.clear();
        self.prefetches
            .values_mut()
            .filter(|scan| !scan.wanted.is_empty())
            .for_each(|scan| scan.fail(error.into()));
    }

    /// Applies the timeouts. A fetcher that has not polled for the time `silence_max` loses its tasks.
    pub fn expire(&mut self, now: u64, silence_max: u64) {
        self.fetchers.retain(|_, fetcher| now < fetcher.polled_at + silence_max);
        self.assigned.retain(|_, (fetcher, _)| self.fetchers.contains_key(fetcher));
        if self.syncer.take_if(|fetcher| !self.fetchers.contains_key(fetcher)).is_some() {
            self.request_sync(now);
        }
        self.failed.retain(|_, (_, at)| now < *at + FAILURE_RETENTION);
        let overdue = self.awaited.extract_if(.., |_, since| now >= *since + READ_TIMEOUT);
        self.failed.extend(overdue.map(|(piece, _)| (piece, (FetchFailure::TimedOut, now))));
        self.last_misses.retain(|_, (_, at)| now < *at + INTEREST_TIMEOUT);
        self.prefetches.retain(|_, scan| now < scan.asked_at + INTEREST_TIMEOUT);
    }

    /// Forgets the recent misses of a file whose data was freed, and stops reading it ahead.
    pub fn forget_file(&mut self, ino: Ino) {
        self.last_misses.remove(&ino);
        self.read_aheads.remove(&ino);
    }

    /// Returns when a fetcher last polled, unless all fetchers have timed out.
    #[must_use]
    pub fn polled_at(&self) -> Option<u64> {
        self.fetchers.values().map(|fetcher| fetcher.polled_at).max()
    }

    /// Whether a listing or an export pass is running or due.
    #[must_use]
    pub fn is_syncing(&self, now: u64) -> bool {
        self.syncer.is_some() || self.sync_due.is_some_and(|due| due <= now)
    }

    #[must_use]
    pub fn is_fetching(&self) -> bool {
        !self.assigned.is_empty() || !self.unverified.is_empty() || !self.next_pieces(1).is_empty()
    }

    /// Returns the number of pieces that prefetches are known to lack.
    #[must_use]
    pub fn prefetch_backlog(&self) -> usize {
        self.prefetches.values().map(|scan| scan.wanted.len()).max().unwrap_or(0)
    }
}
