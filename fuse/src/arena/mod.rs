//! The arena: shared memory that holds a mount's state, so that a new process can take over the mount after a
//! crash or an upgrade.
//!
//! The arena is a sparse memfd that the supervisor keeps open. It consists of a header page, tables of
//! fixed-size slots (`slots`) and data buffers (`buffers`). The tables record open files, the inodes that the
//! kernel has cached (`kernel_inodes`), requests in progress (`exactly_once`), file locks (`lock_records`)
//! and passthrough files.
//!
//! The arena is consistent whenever the process is killed, because the word that makes an entry valid is
//! written last and cleared first. Like the page cache, it is lost in a power failure.

mod buffers;
pub(crate) mod exactly_once;
mod journal;
mod kernel_file;
mod kernel_inodes;
#[cfg(test)]
pub(crate) mod kill;
mod lock_records;
mod notes;
mod slots;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{MemfdFlags, fstat, ftruncate, memfd_create};
use rustix::process::Pid;
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::buffers::{ArenaBuf, BufferOwner, BufferPool, InheritedBuffer};
pub(crate) use self::journal::{ArenaJournal, DEFERRED_PREFIX};
pub(crate) use self::kernel_file::{KernelFile, PageBasis};
pub(crate) use self::kernel_inodes::{Incarnation, KernelInodes};
pub(crate) use self::lock_records::LockRecords;
pub(crate) use self::notes::Note;
pub(crate) use self::slots::{ArenaSlot, SlotTable};

/// The magic number at the start of a mount's shared memory. Its last byte is the layout version. A process
/// takes over a mount only if it uses the same layout version.
pub const LAYOUT: [u8; 8] = *b"kosfsar3";
const MAGIC: u64 = u64::from_le_bytes(LAYOUT);
const TABLE_ALIGNMENT: usize = 4096;
const WORD_BYTES: usize = 8;

/// Index of the magic number in the header page. All `_AT` constants count 64-bit words.
const MAGIC_AT: usize = 0;
const NONCE_AT: usize = 1;
/// Header word that holds the expiry time of the mount's session with the leader.
const VALID_AT: usize = 2;
/// The index of the header word that counts how often another process has mapped this shared memory (see
/// `Arena::adopt`). Such a process is either taking over the mount or acting as the mount's watchdog.
const GENERATION_AT: usize = 3;
/// The index of the header word that identifies the process serving the mount. The high 32 bits are its PID,
/// and the low 32 bits are the FUSE connection number. The word is 0 if they are unknown.
const SERVER_AT: usize = 4;
/// The indices of the header words that hold the IDs of a client mount's session and of its filesystem.
const SESSION_AT: usize = 5;
const FILESYSTEM_AT: usize = 6;
/// The index of the header word that holds the PID of the latest notifier, or 0.
const NOTIFIER_AT: usize = 7;
/// Index of the first usage counter in the header page. Each table has one counter, which says how many of
/// its slots have ever been used.
const USED_AT: usize = 8;
/// Start of the header words that hold the parameters negotiated in FUSE INIT.
const INIT_PARAMS_AT: usize = 64;
/// Number of words that the negotiated FUSE parameters occupy.
pub(crate) const INIT_PARAM_WORDS: usize = 8;

/// A table of slots of equal size. Slots that are never touched take no memory.
#[derive(Debug, Clone, Copy)]
struct TableLayout {
    /// Byte offset of the table in the arena.
    offset: usize,
    /// Slot size in 64-bit words.
    words: usize,
    slots: usize,
    /// This table's index in the array of usage counters. That array is in the header page, and counts the
    /// used slots of each table.
    index: usize,
}

impl TableLayout {
    const fn end(self) -> usize {
        self.offset + (self.words * self.slots * WORD_BYTES).next_multiple_of(TABLE_ALIGNMENT)
    }

    /// Lays out the table that follows this one. The arguments are the new table's slot size in words and its
    /// number of slots.
    const fn then(self, words: usize, slots: usize) -> Self {
        Self { offset: self.end(), words, slots, index: self.index + 1 }
    }
}

/// Open files.
const HANDLES: TableLayout = TableLayout { offset: TABLE_ALIGNMENT, words: 5, slots: 1 << 20, index: 0 };
/// Inodes that the kernel knows.
const KERNEL_INODES: TableLayout = HANDLES.then(1, 1 << 24);
/// The table of FUSE requests in progress. It keeps a request from taking effect twice when it is replayed
/// after a crash.
const REQUESTS: TableLayout = KERNEL_INODES.then(2, 1 << 12);
/// The table of file locks that programs hold on this mount.
const LOCKS: TableLayout = REQUESTS.then(6, 1 << 16);
/// The table of backing files that are registered for FUSE passthrough. The kernel reads these files
/// directly, without involving the mount process.
const COPIES: TableLayout = LOCKS.then(1, 1 << 20);
/// The tables of buffer headers, one for each size class.
const HEADERS: [TableLayout; buffers::CLASSES] = buffers::headers(COPIES);
/// Byte offset of the data buffers. Each size class starts on a page boundary.
const BUFFERS: usize = HEADERS[buffers::CLASSES - 1].end();
const BYTES: usize = BUFFERS + buffers::CLASSES * buffers::REGION_BYTES;

/// The shared memory in which one mount keeps the state that must survive a crash of its process.
#[derive(Debug)]
pub(crate) struct Arena {
    memory: OwnedFd,
    map: MmapRaw,
}

impl Arena {
    /// Creates an empty arena.
    ///
    /// # Errors
    /// Fails if the memory cannot be created or mapped.
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let memory = memfd_create(c"kosfs-arena", MemfdFlags::CLOEXEC)?;
        ftruncate(&memory, BYTES as u64)?;
        let arena = Self::map(memory)?;
        let mut nonce = [0; 8];
        getrandom(&mut nonce, GetRandomFlags::empty())?;
        arena.word(NONCE_AT).store(u64::from_ne_bytes(nonce), Ordering::Relaxed);
        arena.word(MAGIC_AT).store(MAGIC, Ordering::Release);
        Ok(Arc::new(arena))
    }

    /// Maps an arena that another process created.
    ///
    /// # Errors
    /// `InvalidData` if the arena has a different layout version.
    pub(crate) fn adopt(memory: OwnedFd) -> io::Result<Arc<Self>> {
        let other = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the previous process ran an incompatible version of kosfs",
            )
        };
        if fstat(&memory)?.st_size.cast_unsigned() != BYTES as u64 {
            return Err(other());
        }
        let arena = Self::map(memory)?;
        if arena.word(MAGIC_AT).load(Ordering::Acquire) != MAGIC {
            return Err(other());
        }
        arena.word(GENERATION_AT).fetch_add(1, Ordering::AcqRel);
        Ok(Arc::new(arena))
    }

    /// Returns a counter that increases each time another process maps this shared memory with `adopt`.
    pub(crate) fn generation(&self) -> u64 {
        self.word(GENERATION_AT).load(Ordering::Acquire)
    }

    fn map(memory: OwnedFd) -> io::Result<Self> {
        let map = MmapOptions::new().len(BYTES).no_reserve_swap().map_raw(&memory)?;
        Ok(Self { memory, map })
    }

    /// Returns the memfd, for passing to the supervisor or the next process.
    pub(crate) fn memory(&self) -> BorrowedFd<'_> {
        self.memory.as_fd()
    }

    /// Returns a random number that identifies this arena.
    pub(crate) fn nonce(&self) -> u64 {
        self.word(NONCE_AT).load(Ordering::Relaxed)
    }

    /// Returns the parameters negotiated in FUSE INIT, or `None` before the handshake. A first word of 0
    /// means that no parameters have been stored.
    pub(crate) fn init_params(&self) -> Option<[u64; INIT_PARAM_WORDS]> {
        let words = std::array::from_fn(|at| self.word(INIT_PARAMS_AT + at).load(Ordering::Acquire));
        (words[0] != 0).then_some(words)
    }

    pub(crate) fn set_init_params(&self, words: [u64; INIT_PARAM_WORDS]) {
        for at in (0..INIT_PARAM_WORDS).rev() {
            self.word(INIT_PARAMS_AT + at).store(words[at], Ordering::Release);
        }
    }

    /// Stores a word atomically, so that a crash leaves either the old or the new value.
    fn store(&self, at: usize, word: u64) {
        #[cfg(test)]
        if !kill::is_alive() {
            return;
        }
        self.word(at).store(word, Ordering::Release);
    }

    pub(crate) fn set_valid_until(&self, micros: u64) {
        self.word(VALID_AT).store(micros, Ordering::Release);
    }

    /// Returns the expiry time of the mount's session with the leader, in microseconds of CLOCK_BOOTTIME.
    /// Renewing the session postpones this time. Returns 0 if there is no session.
    pub(crate) fn valid_until(&self) -> u64 {
        self.word(VALID_AT).load(Ordering::Acquire)
    }

    pub(crate) fn is_session_valid(&self) -> bool {
        boot_micros() < self.valid_until()
    }

    /// Returns the PID of the process that serves the mount, and the FUSE connection number.
    pub(crate) fn server(&self) -> Option<(u32, u32)> {
        Self::decode_server(self.word(SERVER_AT).load(Ordering::Acquire))
    }

    /// Returns [`Self::server`] of an arena that this process has not mapped.
    pub(crate) fn server_of(memory: BorrowedFd<'_>) -> io::Result<Option<(u32, u32)>> {
        let mut word = [0; WORD_BYTES];
        rustix::io::pread(memory, &mut word, (SERVER_AT * WORD_BYTES) as u64)?;
        Ok(Self::decode_server(u64::from_ne_bytes(word)))
    }

    fn decode_server(word: u64) -> Option<(u32, u32)> {
        (word != 0).then_some(((word >> 32) as u32, word as u32))
    }

    pub(crate) fn notifier(&self) -> Option<Pid> {
        Pid::from_raw(self.word(NOTIFIER_AT).load(Ordering::Acquire).try_into().ok()?)
    }

    pub(crate) fn set_notifier(&self, pid: Pid) {
        self.word(NOTIFIER_AT).store(pid.as_raw_pid().unsigned_abs().into(), Ordering::Release);
    }

    pub(crate) fn set_server(&self, process: u32, connection: u32) {
        self.word(SERVER_AT).store(u64::from(process) << 32 | u64::from(connection), Ordering::Release);
    }

    /// Returns the 64-bit word at index `at`.
    fn word(&self, at: usize) -> &AtomicU64 {
        assert!((at + 1) * WORD_BYTES <= BUFFERS, "word index is beyond the tables");
        let word = self.map.as_mut_ptr().wrapping_add(at * WORD_BYTES).cast::<u64>();
        #[expect(unsafe_code, reason = "the word is in shared memory")]
        // SAFETY: The assertion keeps the word inside the mapping, which is page-aligned and lives as long as
        // `self`. Memory before `BUFFERS` is accessed only as atomic words.
        unsafe {
            AtomicU64::from_ptr(word)
        }
    }
}

macro_rules! tables {
    ($($table:ident: $name:ident, $words:literal;)*) => {
        impl Arena {
            $(
                pub(crate) fn $name(self: &Arc<Self>) -> SlotTable<$words> {
                    SlotTable::new(Arc::clone(self), $table)
                }
            )*
        }
    };
}

tables! {
    HANDLES: handles, 5;
    KERNEL_INODES: kernel_inodes, 1;
    REQUESTS: requests, 2;
    LOCKS: locks, 6;
    COPIES: copies, 1;
}

/// Returns the current time in microseconds of CLOCK_BOOTTIME, the clock of [`Arena::valid_until`].
pub(crate) fn boot_micros() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // `unsigned_abs` only converts the type here, because the time since boot is never negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adopted_arena_keeps_its_contents() {
        let first = Arena::new().expect("arena");
        assert_eq!(first.init_params(), None);
        first.set_init_params([1, 2, 3, 4, 5, 6, 7, 8]);
        let memfd = first.memory().try_clone_to_owned().expect("clone");
        let nonce = first.nonce();
        drop(first);
        let next = Arena::adopt(memfd).expect("adopt");
        assert_eq!((next.nonce(), next.init_params()), (nonce, Some([1, 2, 3, 4, 5, 6, 7, 8])));
        assert_ne!(Arena::new().expect("arena").nonce(), nonce);
    }

    #[test]
    fn invalid_memfd_is_rejected() {
        let small = memfd_create(c"small", MemfdFlags::CLOEXEC).expect("memfd");
        assert!(Arena::adopt(small).is_err());
        let empty = memfd_create(c"empty", MemfdFlags::CLOEXEC).expect("memfd");
        ftruncate(&empty, BYTES as u64).expect("truncate");
        assert!(Arena::adopt(empty).is_err());
    }
}
