//! Replies to io_uring requests. Any thread can store a request's single reply in its `ReplySlot`. The thread
//! that owns the io_uring queue then submits the reply to the kernel.

use std::fmt;
use std::mem;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::lock;
use rustix::event::{EventfdFlags, eventfd};

use super::memory::EntryBuffers;

/// Replies up to this size are stored without allocating. The largest fixed-size reply, to STATX, has 288
/// bytes.
const SMALL_BYTES: usize = 352;

/// Slot state: the handler is still running.
const HANDLING: u8 = 0;
/// Slot state: the handler has returned, and the reply will come later. The thread that stores the reply must
/// then notify the queue's thread.
const PARKED: u8 = 1;
/// Slot state: the reply is stored. If the handler is still running, the queue's thread picks the reply up
/// after the handler returns.
const ANSWERED: u8 = 2;

/// The buffers of one io_uring queue entry, together with the reply to the entry's current request.
#[derive(Debug)]
pub(super) struct ReplySlot {
    index: u32,
    pub(super) buffers: EntryBuffers,
    mailbox: Arc<Mailbox>,
    state: AtomicU8,
    answer: Mutex<StoredReply>,
}

#[derive(Debug)]
struct StoredReply {
    kind: ReplyBody,
    small: [u8; SMALL_BYTES],
}

#[derive(Debug)]
enum ReplyBody {
    /// An error reply, with a positive errno.
    Errno(i32),
    /// A short reply, stored at the start of the inline buffer (the `small` field). The value is its length
    /// in bytes.
    Small(usize),
    Owned(Vec<u8>),
    /// The reply is already in the payload buffer. The value is its length in bytes.
    Filled(usize),
}

impl ReplySlot {
    pub(super) fn new(index: u32, buffers: EntryBuffers, mailbox: Arc<Mailbox>) -> Arc<Self> {
        let answer = Mutex::new(StoredReply { kind: ReplyBody::Errno(libc::EIO), small: [0; SMALL_BYTES] });
        Arc::new(Self { index, buffers, mailbox, state: AtomicU8::new(HANDLING), answer })
    }

    /// Creates the reply handle for a new request. `has_payload` is true if the request has data in the
    /// payload buffer. The reply must not overwrite that data while the handler is running.
    pub(super) fn begin(self: &Arc<Self>, has_payload: bool, may_park: bool) -> RingReply {
        self.state.store(HANDLING, Ordering::Relaxed);
        RingReply { slot: Some(Arc::clone(self)), has_payload, may_park }
    }

    /// Records that the handler has returned and the reply will come later. The thread that replies must then
    /// notify the queue's thread through the `Mailbox`. Returns false if the request already has a reply.
    pub(super) fn park(&self) -> bool {
        self.state.compare_exchange(HANDLING, PARKED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Writes the stored reply into the memory shared with the kernel, and returns the payload's length.
    ///
    /// # Safety
    /// This process must own the entry, a reply must be stored, and the handler must have returned.
    #[expect(unsafe_code, reason = "only the caller knows who owns the entry")]
    pub(super) unsafe fn deliver(&self, unique: u64) -> usize {
        let mut answer = lock(&self.answer);
        let kind = mem::replace(&mut answer.kind, ReplyBody::Errno(libc::EIO));
        // SAFETY: The handler has returned, so the payload is no longer borrowed, and the request's only
        // `RingReply` has been consumed.
        let copy = |bytes: &[u8]| unsafe {
            self.buffers.with_payload(bytes.len(), |to| to.copy_from_slice(bytes));
            (0, bytes.len())
        };
        let (error, len) = match kind {
            ReplyBody::Errno(errno) => (-errno, 0),
            ReplyBody::Small(len) => copy(&answer.small[..len]),
            ReplyBody::Owned(bytes) => copy(&bytes),
            ReplyBody::Filled(len) => (0, len),
        };
        // SAFETY: The caller guarantees that this process owns the entry and that the handler has returned.
        // The request's headers are therefore no longer borrowed.
        unsafe { self.buffers.write_reply_headers(unique, error, len as u32) };
        len
    }

    fn answer(&self, write: impl FnOnce(&mut StoredReply)) {
        write(&mut lock(&self.answer));
        if self.state.swap(ANSWERED, Ordering::AcqRel) == PARKED {
            self.mailbox.post(self.index);
        }
    }
}

/// A handle for sending the one reply to a request. Any thread may use it. If the handle is dropped without a
/// reply, the request fails with EIO. If the connection has ended, the reply is discarded.
pub(in super::super) struct RingReply {
    /// The slot that receives the reply. `None` once the reply has been stored there.
    slot: Option<Arc<ReplySlot>>,
    has_payload: bool,
    may_park: bool,
}

impl RingReply {
    /// Whether the reply may be sent after [`RingHandler::handle`](super::RingHandler::handle) has returned.
    ///
    /// This is false when the queue is almost out of entries, because one more delayed reply could deadlock
    /// the queue. The handler must then reply before it returns.
    pub(in super::super) fn may_park(&self) -> bool {
        self.may_park
    }

    /// Replies with an error. The kernel requires `errno` to be in `1..512`.
    pub(in super::super) fn error(mut self, errno: i32) {
        debug_assert!((1..512).contains(&errno), "errno {errno}");
        self.complete(|answer| answer.kind = ReplyBody::Errno(errno));
    }

    /// Replies with a copy of `bytes`. They cannot go directly into the payload buffer, which the request
    /// handler may still be reading. They are therefore held in a small inline buffer, or in a `Vec` if they
    /// are large.
    pub(in super::super) fn bytes(mut self, bytes: &[u8]) {
        if bytes.len() > SMALL_BYTES {
            return self.owned(bytes.to_vec());
        }
        self.complete(|answer| {
            answer.small[..bytes.len()].copy_from_slice(bytes);
            answer.kind = ReplyBody::Small(bytes.len());
        });
    }

    /// Replies with `bytes`, or with EIO if they exceed the payload buffer.
    pub(in super::super) fn owned(mut self, bytes: Vec<u8>) {
        let fits = self.slot.as_ref().is_some_and(|slot| bytes.len() <= slot.buffers.payload_bytes());
        self.complete(|answer| {
            answer.kind = if fits { ReplyBody::Owned(bytes) } else { ReplyBody::Errno(libc::EIO) }
        });
    }

    /// Replies with data that the callback `fill` writes into a buffer of `len` bytes. The callback returns
    /// the number of bytes written, or an errno.
    ///
    /// The callback normally writes directly into the payload buffer. That buffer is not cleared, so it may
    /// contain data of earlier requests. If the current request has a payload in that buffer, the callback
    /// gets a temporary `Vec` instead.
    ///
    /// The reply is EIO if `len` exceeds the payload buffer's size. It is also EIO if the callback panics or
    /// returns more than `len`.
    pub(in super::super) fn fill(mut self, len: usize, fill: impl FnOnce(&mut [u8]) -> Result<usize, i32>) {
        let Some(slot) = &self.slot else { return };
        if len > slot.buffers.payload_bytes() {
            return self.error(libc::EIO);
        }
        if self.has_payload {
            let mut bytes = vec![0; len];
            return match fill(&mut bytes) {
                Ok(filled) if filled <= len => {
                    bytes.truncate(filled);
                    self.owned(bytes);
                }
                Ok(_) => self.error(libc::EIO),
                Err(errno) => self.error(errno),
            };
        }
        #[expect(unsafe_code, reason = "writes into memory that is shared with the kernel")]
        // SAFETY: This process owns the entry until `self` is consumed, and `self` is the request's only
        // reply handle. The payload buffer is not borrowed, because the request has no payload.
        let filled = unsafe { slot.buffers.with_payload(len, fill) };
        self.complete(|answer| {
            answer.kind = match filled {
                Ok(filled) if filled <= len => ReplyBody::Filled(filled),
                Ok(_) => ReplyBody::Errno(libc::EIO),
                Err(errno) => ReplyBody::Errno(errno),
            };
        });
    }

    fn complete(&mut self, write: impl FnOnce(&mut StoredReply)) {
        if let Some(slot) = self.slot.take() {
            slot.answer(write);
        }
    }
}

impl Drop for RingReply {
    fn drop(&mut self) {
        self.complete(|answer| answer.kind = ReplyBody::Errno(libc::EIO));
    }
}

impl fmt::Debug for RingReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingReply").finish_non_exhaustive()
    }
}

/// Tells the thread of an io_uring queue which replies are ready to send. When another thread finishes a
/// reply, it adds the index of the request's queue entry here. Each entry appears at most once.
#[derive(Debug)]
pub(super) struct Mailbox {
    answered: Mutex<Vec<u32>>,
    /// True if a reply or a shutdown request has arrived since the queue's thread last checked.
    any: AtomicBool,
    /// Whether the queue's thread is sleeping in `io_uring_enter`, or is about to.
    asleep: AtomicBool,
    ended: AtomicBool,
    wake_fd: OwnedFd,
}

impl Mailbox {
    /// # Errors
    /// Fails if the eventfd cannot be created.
    pub(super) fn new() -> std::io::Result<Self> {
        let wake_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let no = || AtomicBool::new(false);
        Ok(Self { answered: Mutex::default(), any: no(), asleep: no(), ended: no(), wake_fd })
    }

    /// Returns the eventfd that wakes the queue's thread. The eventfd never needs to be reset by a read. The
    /// ring watches it with a multishot poll, which fires on every write.
    pub(super) fn wake_fd(&self) -> &OwnedFd {
        &self.wake_fd
    }

    fn post(&self, index: u32) {
        lock(&self.answered).push(index);
        self.wake();
    }

    /// Tells the queue's thread to exit.
    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
        self.wake();
    }

    pub(super) fn ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    fn wake(&self) {
        self.any.store(true, Ordering::SeqCst);
        // Wake the queue's thread if it is asleep. Clear the flag, so that further replies do not repeat the
        // wake-up.
        if self.asleep.swap(false, Ordering::SeqCst) {
            // The write fails only if the eventfd's 64-bit counter would overflow.
            let _ = rustix::io::write(&self.wake_fd, &1u64.to_ne_bytes());
        }
    }

    /// Announces that the queue's thread is about to sleep. Returns false if a reply or a shutdown is
    /// pending, in which case the thread must stay awake.
    pub(super) fn sleep(&self) -> bool {
        // Set `asleep` before checking for posted replies, so that no wake-up is lost. If another thread
        // posts a reply concurrently, either this thread sees the reply or the other thread sees `asleep`.
        self.asleep.store(true, Ordering::SeqCst);
        !self.any.load(Ordering::SeqCst)
    }

    pub(super) fn awake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Moves the indices of the answered entries into the given vector, which must be empty.
    pub(super) fn take(&self, empty: &mut Vec<u32>) {
        if self.any.swap(false, Ordering::SeqCst) {
            mem::swap(&mut *lock(&self.answered), empty);
        }
    }
}
