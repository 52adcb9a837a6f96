//! Requests that take effect exactly once. A killed process may have carried out a request that it had not answered, and
//! the next process is asked for it again. For a change of names the fabric keeps its answer with the change; the offset of
//! an append is recorded here before its bytes are written.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::{Once, lock};

use super::{Arena, Slot, Slots};

/// Words of a slot: the request's number, and the offset of an append plus one.
const REQUEST: usize = 0;
const OFFSET: usize = 1;

/// The requests in progress of one mount.
#[derive(Debug)]
pub(crate) struct Table {
    slots: Slots<2>,
    mount: u64,
    /// Requests in progress when an earlier process was killed.
    left: Mutex<HashMap<u64, Slot>>,
    /// The table was full, and that was logged.
    full: AtomicBool,
}

/// A request in progress. Its slot is free again when the last clone is dropped: after the answer.
#[derive(Debug, Clone, Default)]
pub(crate) struct Request(Option<Arc<Begun>>);

#[derive(Debug)]
struct Begun {
    all: Arc<Table>,
    slot: Slot,
    request: u64,
    /// An earlier process began it.
    is_again: bool,
}

/// While it lives, its thread serves the request.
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

    /// Begin a request.
    pub(crate) fn begin(self: &Arc<Self>, request: u64) -> Request {
        let left = self.left().remove(&request);
        let is_again = left.is_some();
        let slot = left.or_else(|| self.take(request));
        Request(slot.map(|slot| Arc::new(Begun { all: Arc::clone(self), slot, request, is_again })))
    }

    fn take(&self, request: u64) -> Option<Slot> {
        let words = [request, 0];
        let slot = self.slots.take(words).or_else(|| {
            // The kernel would have asked for these by now: they were answered just before their process was killed.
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
    /// This thread serves it until the returned guard is dropped.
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

/// What identifies the request that this thread serves.
pub(crate) fn request_id() -> Option<Once> {
    with(|begun| Once { slot: begun.slot.number(), mount: begun.all.mount, request: begun.request })
}

/// The offset for the append that this thread serves: `end`, unless an earlier try recorded another.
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

/// The append that this thread serves wrote nothing, and others may come before it is tried again. After a try of an earlier
/// process its bytes may be there already, so the recorded offset stays.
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
        // Its own process is gone.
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
