//! Makes replayed requests take effect exactly once.
//!
//! A process may be killed after it has executed a request but before it has replied, and the next process
//! then replays the request. For a namespace change, the node stores the result atomically with the change,
//! under the request ID from this module. For an append, this module records the offset before any data is
//! written.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::{Once, lock};

use super::{Arena, Slot, Slots};

/// Word indices in a slot: the FUSE request ID, and the append offset plus one (0 if none is recorded).
const REQUEST: usize = 0;
const OFFSET: usize = 1;

/// The requests in progress of one mount.
#[derive(Debug)]
pub(crate) struct Table {
    slots: Slots<2>,
    mount: u64,
    /// Requests in progress when an earlier process was killed.
    left: Mutex<HashMap<u64, Slot>>,
    /// Whether the warning about a full table has been logged.
    full: AtomicBool,
}

/// A request in progress. Dropping the last clone frees its slot, so a clone must be held until the reply is
/// sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Request(Option<Arc<Begun>>);

#[derive(Debug)]
struct Begun {
    all: Arc<Table>,
    slot: Slot,
    request: u64,
    /// Whether a previous process had already started this request.
    is_again: bool,
}

/// Clears the calling thread's current request when dropped.
#[derive(Debug)]
pub(crate) struct Doing;

thread_local! {
    static DOING: RefCell<Request> = const { RefCell::new(Request(None)) };
}

impl Table {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let slots = arena.requests();
        let left = slots.taken().into_iter().map(|(slot, words)| (words[REQUEST], slot)).collect();
        Self { slots, mount: arena.nonce(), left: Mutex::new(left), full: AtomicBool::new(false) }
    }

    fn left(&self) -> MutexGuard<'_, HashMap<u64, Slot>> {
        lock(&self.left)
    }

    /// Starts tracking a request. A replayed request gets the slot that it had in the previous process.
    pub(crate) fn begin(self: &Arc<Self>, request: u64) -> Request {
        let left = self.left().remove(&request);
        let is_again = left.is_some();
        let slot = left.or_else(|| self.take(request));
        Request(slot.map(|slot| Arc::new(Begun { all: Arc::clone(self), slot, request, is_again })))
    }

    fn take(&self, request: u64) -> Option<Slot> {
        let words = [request, 0];
        let slot = self.slots.take(words).or_else(|| {
            // The table is full, so free the inherited slots. Pending requests have been replayed by now, and
            // the remaining ones were answered just before their process was killed.
            self.left().drain().for_each(|(_, slot)| self.slots.put_back(slot));
            self.slots.take(words)
        });
        if slot.is_none() && !self.full.swap(true, Ordering::Relaxed) {
            kos_types::log!(
                "kos-fuse: too many concurrent requests to track: if this process is \
                 killed, some may be executed twice"
            );
        }
        slot
    }
}

impl Request {
    /// Makes this the calling thread's current request until the returned guard is dropped.
    pub(crate) fn doing(&self) -> Doing {
        DOING.set(self.clone());
        Doing
    }
}

impl Drop for Doing {
    fn drop(&mut self) {
        DOING.set(Request(None));
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        self.all.slots.put_back(self.slot);
    }
}

fn with<R>(look: impl FnOnce(&Begun) -> R) -> Option<R> {
    DOING.with_borrow(|doing| doing.0.as_deref().map(look))
}

/// Returns the deduplication ID of the calling thread's current request.
pub(crate) fn request_id() -> Option<Once> {
    with(|begun| Once { slot: begun.slot.number(), mount: begun.all.mount, request: begun.request })
}

/// Returns the offset for the current request's append. The first attempt records `end`, and later attempts
/// reuse that offset.
pub(crate) fn append_at(end: u64) -> u64 {
    let decide = |begun: &Begun| match begun.all.slots.get(begun.slot)[OFFSET] {
        0 => {
            begun.all.slots.set(begun.slot, OFFSET, end + 1);
            end
        }
        decided => decided - 1,
    };
    with(decide).unwrap_or(end)
}

/// Clears the recorded offset after an append that wrote nothing, because other appends may precede the
/// retry. A replayed request keeps its offset, because the previous process may already have written the data
/// there.
pub(crate) fn append_failed() {
    with(|begun| {
        if !begun.is_again {
            begun.all.slots.set(begun.slot, OFFSET, 0);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_again_is_known_by_the_next_process() {
        let arena = Arena::new().expect("arena");
        let first = Arc::new(Table::new(&arena));
        let (killed, done) = (first.begin(10), first.begin(12));
        let doing = killed.doing();
        let before = request_id().expect("an id");
        assert_eq!(append_at(50), 50);
        append_failed();
        assert_eq!((append_at(100), append_at(200)), (100, 100));
        drop((doing, done));
        assert_eq!(request_id(), None);
        assert_eq!(append_at(300), 300);

        let next = Arc::new(Table::new(&arena));
        let other = next.begin(14);
        let again = next.begin(10);
        {
            let _doing = again.doing();
            append_failed();
            assert_eq!((request_id(), append_at(500)), (Some(before), 100));
        }
        let _doing = other.doing();
        assert_ne!(request_id().expect("an id").slot, before.slot);
        assert_eq!(append_at(500), 500);
        // A killed process runs no destructors.
        std::mem::forget(killed);
    }

    #[test]
    fn the_last_words_of_processes_do_not_fill_the_table() {
        let arena = Arena::new().expect("arena");
        let first = Arc::new(Table::new(&arena));
        let all: Vec<_> =
            (1..).map(|unique| first.begin(unique)).take_while(|begun| begun.0.is_some()).collect();
        assert!(all.len() > 1000);
        let next = Arc::new(Table::new(&arena));
        assert!(next.begin(1 << 40).0.is_some());
        std::mem::forget(all);
    }
}
