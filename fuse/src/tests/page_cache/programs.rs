//! Programs that share files, and the check of what they read.
//!
//! Each file is divided into slots. One program owns a slot, and fills it with ever larger numbers. A read must find no
//! number below that of the last write that had finished when the read began.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_types::Ino;
use kos_types::limits::STRIPE_BYTES_MAX;

use super::descriptor::Descriptor;
use super::kernel::Kernel;
use crate::backend::requests::FuseResult;
use crate::leases::page_bytes;
use crate::tests::Rng;

const WORD_BYTES: u64 = 8;
/// The slots cover this many pages on each side of a boundary between two lease ranges.
const PAGES: u64 = 3;
/// Truncations leave at least this size, which no read reaches.
pub(super) const SIZE_MIN: u64 = 2 * STRIPE_BYTES_MAX as u64;

pub(super) struct Slot {
    pub(super) ino: Ino,
    pub(super) bytes: Range<u64>,
    owner: usize,
    /// The number of the last write that has begun.
    begun: AtomicU64,
    /// The number of the last write that must be visible.
    finished: AtomicU64,
}

impl Slot {
    /// Divides a file among `programs` owners. Some slots share a page, and others contain whole pages.
    pub(super) fn divide(ino: Ino, programs: usize, rng: &mut Rng) -> Vec<Self> {
        let (mut slots, mut start) = (Vec::new(), STRIPE_BYTES_MAX as u64 - PAGES * page_bytes());
        while start < STRIPE_BYTES_MAX as u64 + PAGES * page_bytes() {
            let bytes_max = if rng.below(4) == 0 { 5 * page_bytes() / 2 } else { page_bytes() / 2 };
            let end = start + WORD_BYTES * (1 + rng.below((bytes_max / WORD_BYTES) as usize) as u64);
            let (begun, finished) = Default::default();
            slots.push(Self { ino, bytes: start..end, owner: rng.below(programs), begun, finished });
            start = end;
        }
        slots
    }

    /// Reads the slot. Fails the test if the data is wrong, unless `is_excused` afterwards.
    pub(super) fn check(&self, read: impl FnOnce() -> FuseResult<Vec<u8>>, is_excused: impl Fn() -> bool) {
        let oldest = self.finished.load(Ordering::SeqCst);
        let data = read().expect("a read succeeds");
        let (allowed, Self { ino, bytes, owner, .. }) = (oldest..=self.begun.load(Ordering::SeqCst), self);
        assert_eq!(data.len() as u64, bytes.end - bytes.start);
        let mut numbers = data.as_chunks().0.iter().map(|&word| u64::from_le_bytes(word));
        if let Some(wrong) = numbers.find(|number| !allowed.contains(number)).filter(|_| !is_excused()) {
            panic!("{ino:?}, bytes {bytes:?} of program {owner}: read {wrong} instead of {allowed:?}");
        }
    }
}

pub(super) struct Program {
    pub(super) number: usize,
    pub(super) kernel: Arc<Kernel>,
    pub(super) slots: Arc<[Slot]>,
    /// Counts the starts and ends of the mount's outages, if it has any. Such a mount may discard unsynced writes.
    pub(super) outages: Option<Arc<AtomicU64>>,
    pub(super) writes_mapped: bool,
    pub(super) writes_plain: bool,
    pub(super) rng: Rng,
}

impl Program {
    /// Opens a file, uses it for a while, and closes it.
    pub(super) fn use_a_file(&mut self) {
        let slots = Arc::clone(&self.slots);
        let ino = slots[self.rng.below(slots.len())].ino;
        let slots: Vec<_> = slots.iter().filter(|slot| slot.ino == ino).collect();
        let own: Vec<_> = slots.iter().filter(|slot| slot.owner == self.number).collect();
        let flags = [libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR, libc::O_RDWR][self.rng.below(4)];
        let Some(file) = self.unless_lost("open", Descriptor::open(&self.kernel, ino, flags)) else { return };
        for _ in 0..=self.rng.below(12) {
            match self.rng.below(20) {
                0 => file.stat().expect("stat"),
                1 if flags != libc::O_RDONLY => {
                    let truncated = file.truncate(SIZE_MIN + self.rng.below(3) as u64);
                    assert!(matches!(truncated, Ok(()) | Err(libc::EINTR)), "truncate: {truncated:?}");
                }
                2..11 if flags != libc::O_RDONLY && !own.is_empty() => {
                    let slot = own[self.rng.below(own.len())];
                    self.write(&file, slot, flags);
                }
                _ if flags != libc::O_WRONLY => {
                    let slot = slots[self.rng.below(slots.len())];
                    self.read(&file, slot);
                }
                _ => {}
            }
        }
        self.unless_lost("close", file.close());
    }

    /// Accepts the error with which a mount reports discarded writes, if the mount has had an outage.
    fn unless_lost<T>(&self, call: &str, result: FuseResult<T>) -> Option<T> {
        match result {
            Err(libc::EIO) if self.outage_events() > 0 => None,
            result => Some(result.unwrap_or_else(|errno| panic!("{call} failed with errno {errno}"))),
        }
    }

    fn outage_events(&self) -> u64 {
        self.outages.as_ref().map_or(0, |events| events.load(Ordering::SeqCst))
    }

    fn read(&mut self, file: &Descriptor, slot: &Slot) {
        let (window, is_mapped, events) =
            (1 + self.rng.below(4) as u64, self.rng.below(2) == 0, self.outage_events());
        let bytes = slot.bytes.clone();
        let read = || if is_mapped { file.load(bytes, window) } else { file.read(bytes, window) };
        // A fence comes without the delay that lets a real mount finish its running reads.
        slot.check(read, || events % 2 == 1 || self.outage_events() != events);
    }

    fn write(&mut self, file: &Descriptor, slot: &Slot, flags: i32) {
        let is_mapped = self.writes_mapped && (!self.writes_plain || self.rng.below(2) == 0);
        if is_mapped && flags != libc::O_RDWR {
            return;
        }
        let number = slot.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let data = number.to_le_bytes().repeat(((slot.bytes.end - slot.bytes.start) / WORD_BYTES) as usize);
        if is_mapped {
            file.store(slot.bytes.start, &data, 1 + self.rng.below(4) as u64).expect("a store succeeds");
        } else {
            file.write(slot.bytes.start, &data).expect("a write succeeds");
        }
        let is_synced = self.rng.below(4) == 0 && self.unless_lost("fsync", file.fsync()).is_some();
        if is_synced || self.outages.is_none() {
            slot.finished.store(number, Ordering::SeqCst);
        }
    }
}
