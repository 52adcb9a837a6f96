//! Makes a FUSE request take effect exactly once, even if it is replayed after a crash.
//!
//! The mount process may be killed after it has executed a request but before it has replied. The restarted
//! process then executes the request again, which is made safe as follows:
//! - A namespace change carries a request ID from this module. The node stores the result under that ID,
//!   atomically with the change, and so recognizes a replay.
//! - A client mount instead records the change's sequence number here. Before a replay, it asks the leader
//!   whether that change was applied.
//! - For an append, this module records the offset before any data is written. A replay writes to the same
//!   offset.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::{IdempotencyKey, lock};

use super::{Arena, ArenaSlot, SlotTable};

/// The positions of the two 64-bit words in a request's record.
/// - `REQUEST` holds the FUSE request ID.
/// - `OFFSET` holds the file offset of an append, plus one. 0 means that no offset is recorded.
const REQUEST: usize = 0;
const OFFSET: usize = 1;
/// If this bit is set, a request's `OFFSET` word identifies a metadata change that a client mount has sent to
/// the leader. Otherwise the word holds the offset of an append. An append sends no such change, so no
/// request needs both.
const IS_CHANGE: u64 = 1 << 63;

/// Tracks the FUSE requests that one mount is currently serving.
#[derive(Debug)]
pub(crate) struct RequestTracker {
    slots: SlotTable<2>,
    mount: u64,
    /// Requests in progress when an earlier process was killed.
    inherited: Mutex<HashMap<u64, ArenaSlot>>,
    /// Whether the warning about a full table has been logged.
    warned_full: AtomicBool,
}

/// A handle to the record of a FUSE request in progress. The record lets a restarted process replay the
/// request safely. It is deleted when the last clone of this handle is dropped, so keep a clone until the
/// reply is sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrackedRequest(Option<Arc<RequestSlot>>);

#[derive(Debug)]
struct RequestSlot {
    tracker: Arc<RequestTracker>,
    slot: ArenaSlot,
    request: u64,
    /// Whether a previous process had already started this request.
    is_replay: bool,
}

/// Clears the calling thread's current request when dropped.
#[derive(Debug)]
pub(crate) struct CurrentRequestGuard;

thread_local! {
    static CURRENT: RefCell<TrackedRequest> = const { RefCell::new(TrackedRequest(None)) };
}

impl RequestTracker {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let slots = arena.requests();
        let inherited = slots.occupied().into_iter().map(|(slot, words)| (words[REQUEST], slot)).collect();
        Self {
            slots,
            mount: arena.nonce(),
            inherited: Mutex::new(inherited),
            warned_full: AtomicBool::new(false),
        }
    }

    fn inherited(&self) -> MutexGuard<'_, HashMap<u64, ArenaSlot>> {
        lock(&self.inherited)
    }

    /// Starts tracking a request by recording it in shared memory. If the request is being replayed after a
    /// crash, its existing record is reused.
    pub(crate) fn begin(self: &Arc<Self>, request: u64) -> TrackedRequest {
        let inherited = self.inherited().remove(&request);
        let is_replay = inherited.is_some();
        let slot = inherited.or_else(|| self.take(request));
        TrackedRequest(
            slot.map(|slot| Arc::new(RequestSlot { tracker: Arc::clone(self), slot, request, is_replay })),
        )
    }

    fn take(&self, request: u64) -> Option<ArenaSlot> {
        let words = [request, 0];
        let slot = self.slots.insert(words).or_else(|| {
            // The table is full, so free the records that crashed processes left behind. This is safe because
            // replay has finished by now, and each replayed request has taken over its record. The remaining
            // records belong to requests that were answered just before a crash.
            self.inherited().drain().for_each(|(_, slot)| self.slots.remove(slot));
            self.slots.insert(words)
        });
        if slot.is_none() && !self.warned_full.swap(true, Ordering::Relaxed) {
            kos_types::log!(
                "kos-fuse: too many concurrent requests to track: if this process is \
                 killed, some may be executed twice"
            );
        }
        slot
    }
}

impl TrackedRequest {
    /// Makes this the calling thread's current request until the returned guard is dropped.
    pub(crate) fn enter(&self) -> CurrentRequestGuard {
        CURRENT.set(self.clone());
        CurrentRequestGuard
    }
}

impl Drop for CurrentRequestGuard {
    fn drop(&mut self) {
        CURRENT.set(TrackedRequest(None));
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.tracker.slots.remove(self.slot);
    }
}

fn with_current<R>(read: impl FnOnce(&RequestSlot) -> R) -> Option<R> {
    CURRENT.with_borrow(|current| current.0.as_deref().map(read))
}

/// Returns a key that identifies the request that this thread is serving. The node uses the key to avoid
/// applying a replayed request twice.
pub(crate) fn request_id() -> Option<IdempotencyKey> {
    with_current(|tracked| IdempotencyKey {
        slot: tracked.slot.index(),
        mount: tracked.tracker.mount,
        request: tracked.request,
    })
}

fn progress() -> Option<u64> {
    with_current(|tracked| tracked.tracker.slots.get(tracked.slot)[OFFSET])
}

fn set_progress(word: u64) {
    with_current(|tracked| tracked.tracker.slots.set(tracked.slot, OFFSET, word));
}

pub(super) fn save_change(change: u64) {
    set_progress(IS_CHANGE | change);
}

/// If the current request is being replayed after a crash, returns the ID of the metadata change that its
/// earlier attempt recorded. Otherwise returns `None`.
pub(super) fn saved_change() -> Option<u64> {
    progress().filter(|_| with_current(|tracked| tracked.is_replay) == Some(true))?.checked_sub(IS_CHANGE)
}

/// Checks the offset that an earlier attempt of the current append recorded. If `is_usable` rejects that
/// offset, erases it, so that the append chooses a new one.
pub(crate) fn verify_append(is_usable: impl FnOnce(u64) -> kos_types::Result<bool>) -> kos_types::Result<()> {
    if let Some(off) = progress().and_then(|word| word.checked_sub(1))
        && !is_usable(off)?
    {
        set_progress(0);
    }
    Ok(())
}

/// Returns the offset at which the current request must append. The first attempt uses and records `end`, the
/// current end of the file. Later attempts reuse the recorded offset, so the data is not appended twice.
pub(crate) fn append_at(end: u64) -> u64 {
    let decide = |tracked: &RequestSlot| match tracked.tracker.slots.get(tracked.slot)[OFFSET] {
        0 => {
            tracked.tracker.slots.set(tracked.slot, OFFSET, end + 1);
            end
        }
        decided => decided - 1,
    };
    with_current(decide).unwrap_or(end)
}

/// Forgets the file offset that was chosen for the current append request. Call this if the append wrote
/// nothing. A retry must choose a new offset, because other appends may extend the file first.
///
/// This does nothing if the request is being replayed after a crash. The previous process may already have
/// written the data at the recorded offset.
pub(crate) fn append_failed() {
    with_current(|tracked| {
        if !tracked.is_replay {
            tracked.tracker.slots.set(tracked.slot, OFFSET, 0);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replayed_request_keeps_id_and_append_offset() {
        let arena = Arena::new().expect("arena");
        let first = Arc::new(RequestTracker::new(&arena));
        let (killed, done) = (first.begin(10), first.begin(12));
        let current = killed.enter();
        let before = request_id().expect("an id");
        assert_eq!(append_at(50), 50);
        append_failed();
        assert_eq!((append_at(100), append_at(200)), (100, 100));
        drop((current, done));
        assert_eq!(request_id(), None);
        assert_eq!(append_at(300), 300);

        let next = Arc::new(RequestTracker::new(&arena));
        let other = next.begin(14);
        let again = next.begin(10);
        {
            let _current = again.enter();
            append_failed();
            assert_eq!((request_id(), append_at(500)), (Some(before), 100));
        }
        let _current = other.enter();
        assert_ne!(request_id().expect("an id").slot, before.slot);
        assert_eq!(append_at(500), 500);
        // Leak the request to simulate a killed process, which runs no destructors.
        std::mem::forget(killed);
    }

    #[test]
    fn full_table_evicts_inherited_slots() {
        let arena = Arena::new().expect("arena");
        let first = Arc::new(RequestTracker::new(&arena));
        let all: Vec<_> =
            (1..).map(|unique| first.begin(unique)).take_while(|tracked| tracked.0.is_some()).collect();
        assert!(all.len() > 1000);
        let next = Arc::new(RequestTracker::new(&arena));
        assert!(next.begin(1 << 40).0.is_some());
        std::mem::forget(all);
    }
}
