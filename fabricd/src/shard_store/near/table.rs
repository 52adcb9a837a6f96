//! The bookkeeping of a node's sealed-file cache: which entries exist, which the leader wants, and which to
//! fetch or evict next. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use kos_rpc::NearFile;
use kos_types::{Error, Kind, Result, Seal};

use crate::storage::eviction::LOW;

/// Size of the blocks in which nodes transfer cache entries. Each block has its own checksum.
pub(super) const PIECE: usize = 1 << 20;

/// Whether at least 7/8 of a file is data rather than holes. A dense file gets memory for its holes too, and
/// can be fetched from another node's cache.
pub(super) const fn is_dense(size: u64, bytes: u64) -> bool {
    bytes >= size / 8 * 7
}

/// The state of one cached file, complete or partial.
#[derive(Debug, Default)]
pub(super) struct Copy {
    pub(super) size: u64,
    /// The length of the contiguous prefix that has been fetched.
    pub(super) there: u64,
    /// Ranges beyond the contiguous prefix that arrived out of order, as a map from start to end.
    ahead: BTreeMap<u64, u64>,
    /// The bytes of memory that the entry occupies.
    pub(super) taken: u64,
    pub(super) whole: bool,
    /// The checksum of each block, or 0 if it is unknown. Empty for a sparse file.
    sums: Vec<u32>,
}

impl Copy {
    fn new(size: u64, bytes: u64) -> Self {
        // A dense file fits in memory, so its block count is bounded. The size of a sparse file is not.
        let pieces = if is_dense(size, bytes) { size.div_ceil(PIECE as u64) as usize } else { 0 };
        Self { size, sums: vec![0; pieces], ..Self::default() }
    }

    pub(super) fn arrived(&mut self, bytes: Range<u64>, sums: &[u32]) {
        let first = (bytes.start / PIECE as u64) as usize;
        self.sums.iter_mut().skip(first).zip(sums).for_each(|(known, sum)| *known = *sum);
        self.ahead.insert(bytes.start, bytes.end);
        while let Some(end) = self.ahead.remove(&self.there) {
            self.there = end;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// The files that the leader wants cached, highest priority first. `None` until the first list arrives.
    list: Option<Vec<NearFile>>,
    pub(super) copies: BTreeMap<Seal, Copy>,
    /// Entries to evict, because they were unlisted in two consecutive polls. One poll is not enough: a new
    /// leader can list an entry only after it has learned of it.
    surplus: BTreeSet<Seal>,
    /// The list of files has changed since the fetch worker last checked it.
    pub(super) has_news: bool,
    /// The file that is being fetched. Clearing this field cancels the fetch.
    pub(super) drawing: Option<NearFile>,
    /// Files whose fetch failed, each with the earliest time for a retry.
    resting: BTreeMap<Seal, Instant>,
}

impl Table {
    /// Adds a complete entry that an earlier process left in the cache.
    pub(super) fn found(&mut self, seal: Seal, size: u64, taken: u64) {
        let copy = Copy { there: size, taken, whole: true, ..Copy::new(size, taken) };
        self.copies.insert(seal, copy);
    }

    pub(super) const fn was_told(&self) -> bool {
        self.list.is_some()
    }

    fn listed(&self) -> impl DoubleEndedIterator<Item = &NearFile> {
        self.list.iter().flatten()
    }

    pub(super) fn is_wanted(&self, seal: Seal) -> bool {
        self.listed().any(|file| file.seal == seal)
    }

    /// Handles a poll by the leader, which may include a new list of files to cache.
    pub(super) fn asked(&mut self, files: Option<Vec<NearFile>>, usage: (u64, u64)) {
        let before: BTreeSet<Seal> = self.unlisted().into_iter().collect();
        if let Some(files) = files {
            self.tell(files, usage);
        }
        self.surplus = self.unlisted().into_iter().filter(|seal| before.contains(seal)).collect();
    }

    /// Returns the entries to evict as soon as no application has them open.
    pub(super) fn surplus(&self) -> Vec<Seal> {
        self.surplus.iter().copied().collect()
    }

    /// Replaces the list of files to cache. The current fetch continues only if its file is still next and
    /// has the same source node.
    fn tell(&mut self, mut files: Vec<NearFile>, usage: (u64, u64)) {
        let mut known = BTreeSet::new();
        files.retain(|file| known.insert(file.seal));
        self.resting.retain(|seal, _| known.contains(seal));
        self.list = Some(files);
        self.has_news = true;
        if self.drawing.is_some() && self.next(usage, Instant::now()) != self.drawing {
            self.drawing = None;
        }
    }

    /// Returns the number of fetched bytes of each entry.
    pub(super) fn progress(&self) -> Vec<(Seal, u64)> {
        self.copies.iter().map(|(&seal, copy)| (seal, copy.there)).collect()
    }

    /// Returns the cache's capacity in bytes: the memory that shards leave below the low watermark, but at
    /// most half of the tier.
    pub(super) fn room(&self, (used, total): (u64, u64)) -> u64 {
        let shards = used.saturating_sub(self.taken(|_| true));
        (total / 2).min((total / 100 * LOW).saturating_sub(shards))
    }

    fn taken(&self, which: impl Fn(Seal) -> bool) -> u64 {
        self.copies.iter().filter(|(seal, _)| which(**seal)).map(|(_, copy)| copy.taken).sum()
    }

    /// Returns the next file to fetch: the first incomplete file on the list that fits together with the
    /// files before it and is not waiting for a retry.
    pub(super) fn next(&self, usage: (u64, u64), now: Instant) -> Option<NearFile> {
        let unlisted: BTreeSet<Seal> = self.unlisted().into_iter().collect();
        let mut left = self.room(usage).saturating_sub(self.taken(|seal| unlisted.contains(&seal)));
        let is_next = |file: &&NearFile| {
            let fits = file.bytes <= left;
            left -= if fits { file.bytes } else { 0 };
            let rests = self.resting.get(&file.seal).is_some_and(|until| *until > now);
            fits && !rests && self.copies.get(&file.seal).is_none_or(|copy| !copy.whole)
        };
        self.listed().find(is_next).copied()
    }

    /// Returns how many bytes of other entries must be evicted for `file` to fit.
    pub(super) fn missing(&self, file: &NearFile, usage: (u64, u64)) -> u64 {
        (self.taken(|seal| seal != file.seal) + file.bytes).saturating_sub(self.room(usage))
    }

    /// Returns the entries that are not on the leader's list.
    fn unlisted(&self) -> Vec<Seal> {
        let Some(list) = &self.list else { return Vec::new() };
        let listed: BTreeSet<Seal> = list.iter().map(|file| file.seal).collect();
        self.copies.keys().filter(|seal| !listed.contains(seal)).copied().collect()
    }

    /// Returns all entries in eviction order: unlisted entries first, then by rising priority.
    pub(super) fn least_important(&self) -> Vec<Seal> {
        let listed: Vec<Seal> = self.listed().rev().map(|file| file.seal).collect();
        let known: BTreeSet<Seal> = listed.iter().copied().collect();
        let others = self.copies.keys().filter(|seal| !known.contains(seal)).copied();
        others.chain(listed).collect()
    }

    /// Returns the listed files with a lower priority than `than`, lowest first.
    pub(super) fn less_important(&self, than: Seal) -> Vec<Seal> {
        self.listed().rev().map(|file| file.seal).take_while(|seal| *seal != than).collect()
    }

    /// Starts or resumes fetching `file`. Returns the number of bytes already fetched.
    pub(super) fn begin(&mut self, file: NearFile) -> u64 {
        self.drawing = Some(file);
        let copy = self.copies.entry(file.seal).or_insert_with(|| Copy::new(file.size, file.bytes));
        copy.ahead.clear();
        copy.there
    }

    /// Returns the entry for `seal`, which is being fetched.
    ///
    /// # Errors
    /// `Interrupted` if the fetch was cancelled.
    pub(super) fn drawn(&mut self, seal: Seal) -> Result<&mut Copy> {
        let is_drawn = self.drawing.is_some_and(|file| file.seal == seal);
        let copy = self.copies.get_mut(&seal).filter(|_| is_drawn);
        copy.ok_or_else(|| Error::new(Kind::Interrupted, "cache: the cached copy is no longer needed"))
    }

    pub(super) fn rest(&mut self, seal: Seal, until: Instant) {
        self.resting.insert(seal, until);
    }

    pub(super) fn remove(&mut self, seal: Seal) -> Option<Copy> {
        self.surplus.remove(&seal);
        self.drawing = self.drawing.filter(|file| file.seal != seal);
        self.copies.remove(&seal)
    }

    /// Returns a block's checksum (0 if unknown) and whether its entry is complete, or `None` if the block
    /// has not been fetched yet.
    ///
    /// # Errors
    /// `Invalid` if the range is not a block of the file; `NotFound` for a sparse file, which is not served
    /// in blocks.
    pub(super) fn piece(&self, seal: Seal, at: u64, len: usize) -> Result<Option<(u32, bool)>> {
        let Some(copy) = self.copies.get(&seal) else { return Ok(None) };
        if at >= copy.size || len as u64 != (copy.size - at).min(PIECE as u64) {
            return Err(Error::new(Kind::Invalid, "cache: the range is not a block of the file"));
        }
        let sum = copy.sums.get((at / PIECE as u64) as usize).copied();
        let sum = sum.ok_or_else(|| Error::new(Kind::NotFound, "cache: the file is mostly holes"))?;
        Ok((at + len as u64 <= copy.there).then_some((sum, copy.whole)))
    }

    /// Records a block's checksum when it is first read. Entries inherited from an earlier process start
    /// without checksums.
    pub(super) fn learn(&mut self, seal: Seal, at: u64, sum: u32) {
        let copy = self.copies.get_mut(&seal);
        if let Some(known) = copy.and_then(|copy| copy.sums.get_mut((at / PIECE as u64) as usize)) {
            *known = sum;
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Ino, NodeId, Seq};

    use super::*;

    const MIB: u64 = 1 << 20;
    /// The used and total bytes of an empty memory tier.
    const USAGE: (u64, u64) = (0, 100 * MIB);

    fn file(ino: u64, size: u64) -> NearFile {
        NearFile { seal: Seal { ino: Ino(ino), since: Seq(1) }, size, bytes: size, from: None }
    }

    fn told(files: &[NearFile]) -> Table {
        let mut table = Table::default();
        table.tell(files.to_vec(), USAGE);
        table
    }

    #[test]
    fn files_come_in_the_lists_order_as_far_as_there_is_room() {
        let [a, b, c] = [file(1, 30 * MIB), file(2, 40 * MIB), file(3, 20 * MIB)];
        let mut table = told(&[a, b, c, a]);
        let now = Instant::now();
        assert_eq!(table.next(USAGE, now), Some(a));
        table.found(a.seal, a.size, a.size);
        let used = (30 * MIB, 100 * MIB);
        assert_eq!((table.room(used), table.next(used, now)), (50 * MIB, Some(c)), "limited to half");
        // Shards now use 45 MiB in addition to the 30 MiB entry.
        let used = (75 * MIB, 100 * MIB);
        assert_eq!((table.room(used), table.next(used, now)), (35 * MIB, None));
        table.rest(c.seal, now + std::time::Duration::from_secs(1));
        assert_eq!(table.next((30 * MIB, 100 * MIB), now), None, "it has just failed");
        assert_eq!(table.least_important(), [c.seal, b.seal, a.seal]);
        table.tell(vec![c], USAGE);
        assert_eq!((table.unlisted(), table.least_important()), (vec![a.seal], vec![a.seal, c.seal]));
    }

    #[test]
    fn who_leaves_a_copy_out_hears_of_it_once() {
        let [a, b] = [file(1, 10 * MIB), file(2, 10 * MIB)];
        let mut table = Table::default();
        [a, b].iter().for_each(|file| table.found(file.seal, file.size, file.size));
        table.asked(Some(Vec::new()), USAGE);
        assert_eq!(table.surplus(), []);
        table.asked(Some(vec![a]), USAGE);
        assert_eq!(table.surplus(), [b.seal]);
        // A new leader starts with an empty list.
        table.asked(Some(Vec::new()), USAGE);
        assert_eq!(table.surplus(), [b.seal]);
        table.asked(None, USAGE);
        assert_eq!(table.surplus(), [a.seal, b.seal]);
    }

    #[test]
    fn only_a_change_that_matters_interrupts() {
        let [a, b] = [file(1, 10 * MIB), file(2, 10 * MIB)];
        let mut table = told(&[a]);
        table.begin(a);
        table.tell(vec![a, b], USAGE);
        assert!(table.drawn(a.seal).is_ok());
        let from = Some((NodeId(2), ([10, 0, 0, 2], 7660).into()));
        for list in [vec![b, a], vec![b], vec![NearFile { from, ..a }]] {
            table.begin(a);
            table.tell(list, USAGE);
            assert_eq!(table.drawn(a.seal).map(drop).map_err(|e| e.kind()), Err(Kind::Interrupted));
        }
    }

    #[test]
    fn pieces_are_there_when_all_before_them_are() {
        let a = file(1, 3 * MIB + 5);
        let mut table = told(&[a]);
        table.begin(a);
        let copy = table.drawn(a.seal).expect("it is made");
        copy.arrived(2 * MIB..a.size, &[3, 4]);
        copy.arrived(0..MIB, &[1]);
        assert_eq!(copy.there, MIB);
        let piece = |table: &Table, at, len| table.piece(a.seal, at * MIB, len);
        assert_eq!(piece(&table, 0, PIECE), Ok(Some((1, false))));
        assert_eq!(piece(&table, 2, PIECE), Ok(None));
        table.drawn(a.seal).expect("it is made").arrived(MIB..2 * MIB, &[2]);
        assert_eq!(table.progress(), [(a.seal, a.size)]);
        assert_eq!(piece(&table, 3, 5), Ok(Some((4, false))));
        assert!(piece(&table, 3, 6).is_err() && piece(&table, 4, 1).is_err());
    }
}
