//! The table of file handles. Handles are also recorded in the arena, so that they survive a restart.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::{Ino, lock};

use crate::arena::{Arena, Slot, Slots, exactly_once};
use crate::file::Way;

/// Words in a handle record: handle number, inode, open flags and mode, ID of the opening request, and
/// passthrough backing ID.
const WORDS: usize = 5;
/// Bit position of the I/O mode in a record's flags word, above the open(2) flags.
const WAY_AT: u32 = 32;
const WRITES: u64 = 1 << 40;
/// Marks the handle of a control file or of a job's virtual file.
const CONTROL: u64 = 1 << 41;

/// Number of low bits in a handle number that count within one process. The higher bits hold the arena's
/// generation.
const PROCESS_BITS: u32 = 40;

/// One open file description.
#[derive(Debug, Clone)]
pub(crate) enum Handle {
    /// A regular file that the node stores.
    File(Opened),
    /// A control file or a job's virtual file, with its contents at open. `None` means that each read
    /// regenerates the contents.
    Control(Option<Arc<[u8]>>),
}

/// The state of a handle of a regular, stored file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opened {
    pub(crate) ino: Ino,
    pub(crate) way: Way,
    pub(crate) writes: bool,
    /// Number of the file's flush errors that this handle has reported, or that occurred before it was
    /// opened.
    pub(crate) errors_seen: u64,
    /// The flags passed to open(2).
    pub(crate) flags: i32,
    /// The kernel's ID of the passthrough backing file, or 0 if there is none.
    pub(crate) copy: u32,
}

/// All handles of a mount.
#[derive(Debug)]
pub(crate) struct Handles {
    slots: Slots<WORDS>,
    all: Mutex<HashMap<u64, Entry>>,
    last: AtomicU64,
    /// The previous process's handles, keyed by the ID of the request that opened them.
    left: Mutex<HashMap<u64, u64>>,
}

#[derive(Debug)]
struct Entry {
    handle: Handle,
    /// The handle's record in the arena. `None` if the table was full, in which case the handle does not
    /// survive a restart.
    slot: Option<Slot>,
}

fn words(number: u64, handle: &Handle) -> [u64; WORDS] {
    let request = exactly_once::request_id().map_or(0, |once| once.request);
    match handle {
        Handle::Control(_) => [number, 0, CONTROL, request, 0],
        Handle::File(open) => {
            let writes = if open.writes { WRITES } else { 0 };
            let how = u64::from(open.flags.cast_unsigned()) | (open.way as u64) << WAY_AT | writes;
            [number, open.ino.0, how, request, open.copy.into()]
        }
    }
}

fn handle_of([_, ino, how, _, copy]: [u64; WORDS]) -> Handle {
    if how & CONTROL != 0 {
        return Handle::Control(None);
    }
    let way = [Way::Cached, Way::ReadPast, Way::WritePast, Way::InPlace][(how >> WAY_AT) as usize & 3];
    // The casts recover the 32-bit values that were encoded.
    let (flags, copy) = ((how as u32).cast_signed(), copy as u32);
    Handle::File(Opened { ino: Ino(ino), way, writes: how & WRITES != 0, errors_seen: 0, flags, copy })
}

impl Handles {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let slots = arena.handles();
        // Handle numbers are never reused across restarts, because a RELEASE of an old handle may be
        // replayed.
        let (mut all, mut left, mut last) = (HashMap::new(), HashMap::new(), arena.process() << PROCESS_BITS);
        for (slot, words) in slots.taken() {
            let [number, _, _, request, _] = words;
            last = number.max(last);
            left.insert(request, number);
            all.insert(number, Entry { handle: handle_of(words), slot: Some(slot) });
        }
        Self { slots, all: Mutex::new(all), last: AtomicU64::new(last), left: Mutex::new(left) }
    }

    pub(crate) fn add(&self, handle: Handle) -> u64 {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let slot = self.slots.take(words(number, &handle));
        lock(&self.all).insert(number, Entry { handle, slot });
        number
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Handle> {
        let gone = lock(&self.all).remove(&number)?;
        if let Some(slot) = gone.slot {
            self.slots.put_back(slot);
        }
        Some(gone.handle)
    }

    /// Takes the handle that the previous process opened for a request that is now being replayed. The kernel
    /// never received that handle.
    pub(crate) fn left_by(&self, request: u64) -> Option<u64> {
        lock(&self.left).remove(&request)
    }

    pub(crate) fn get(&self, number: u64) -> Option<Handle> {
        lock(&self.all).get(&number).map(|entry| entry.handle.clone())
    }

    /// Returns the handle's state, unless it belongs to a virtual file.
    pub(crate) fn file(&self, number: u64) -> Option<Opened> {
        match lock(&self.all).get(&number)?.handle {
            Handle::File(opened) => Some(opened),
            Handle::Control(_) => None,
        }
    }

    pub(crate) fn set_errors_seen(&self, number: u64, seen: u64) {
        if let Some(Entry { handle: Handle::File(opened), .. }) = lock(&self.all).get_mut(&number) {
            opened.errors_seen = seen;
        }
    }

    /// Whether any handle refers to `ino`.
    pub(crate) fn any_of(&self, ino: Ino) -> bool {
        lock(&self.all).values().any(|open| matches!(&open.handle, Handle::File(of) if of.ino == ino))
    }

    /// Returns all handles except those of virtual files.
    pub(crate) fn files(&self) -> Vec<(u64, Opened)> {
        let all = lock(&self.all);
        let file = |(&number, entry): (&u64, &Entry)| match entry.handle {
            Handle::File(opened) => Some((number, opened)),
            Handle::Control(_) => None,
        };
        all.iter().filter_map(file).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_finds_them_as_they_were() {
        let arena = Arena::new().expect("arena");
        let first = Handles::new(&arena);
        let opened = Opened {
            ino: Ino(7),
            way: Way::InPlace,
            writes: true,
            errors_seen: 0,
            flags: libc::O_RDWR | libc::O_APPEND,
            copy: 9,
        };
        let kept = first.add(Handle::File(opened));
        let gone = first.add(Handle::Control(None));
        let control = first.add(Handle::Control(Some([1, 2, 3].into())));
        assert!(first.remove(gone).is_some());
        drop(first);

        let memory = arena.memory().try_clone_to_owned().expect("clone");
        let next = Handles::new(&Arena::adopt(memory).expect("adopt"));
        assert!(next.get(gone).is_none() && matches!(next.get(control), Some(Handle::Control(None))));
        let found = next.file(kept).expect("the file");
        assert_eq!((found.ino, found.way, found.writes), (Ino(7), Way::InPlace, true));
        assert_eq!((found.flags, found.copy), (opened.flags, 9));
        assert!(next.add(Handle::Control(None)) > 1 << PROCESS_BITS, "handles are not reused");
        assert!(next.any_of(Ino(7)) && !next.any_of(Ino(8)));
    }
}
