//! The event loop and entries of one CPU's io_uring queue.

use std::io;
use std::mem;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::memory::Buffers;
use super::reply::{Mailbox, Slot};
use super::submission::{self, Event, Submission, Waited};
use super::{Handler, Shape};

/// Free entries to maintain while requests are parked. Without free entries, the requests that parked ones
/// depend on could not arrive. For example, a lease recall waits for the write-back of pages.
const KEPT_FREE: usize = 16;
/// Entries that parked requests may not occupy, so that a queue at its maximum size can still serve other
/// requests.
const RESERVE: usize = 2;
/// Number of parked requests whose inodes [`Queue::nudge`] tries for its dummy request.
const TRIES: usize = 8;
/// A payload buffer is released when idle only if more than this many bytes of it were used.
const TOUCHED_BYTES: usize = 64 << 10;
/// The idle time after which the memory of entries beyond the initial ones is released.
const IDLE: Duration = Duration::from_secs(1);

pub(super) struct Queue<H> {
    shape: Shape,
    handler: Arc<H>,
    mailbox: Arc<Mailbox>,
    // Declared before `entries`, so that the ring is closed before their memory is unmapped.
    submission: Submission,
    entries: Vec<Entry>,
    /// Number of entries that the kernel holds for new requests.
    free: usize,
    /// Number of free entries that prove that no request is queued in the kernel. An entry fetches a queued
    /// request when it is committed, but not when it is registered.
    sure: usize,
    /// Number of dummy requests triggered by [`Self::nudge`]. `nudged` is set until the next request arrives.
    nudges: u64,
    nudged: bool,
    /// A regular file that was recently read or written, as a fallback target for dummy requests.
    file: Option<u64>,
    /// Number of entries whose request will be answered later.
    parked: usize,
    /// The current limit on entries, which is lowered if adding an entry fails.
    entries_max: usize,
    /// Number of additional entries whose payload memory should be released when the queue is idle.
    touched: usize,
    // Scratch vectors, which are reused to avoid allocations.
    events: Vec<Event>,
    answered: Vec<u32>,
    /// The connection is gone.
    gone: bool,
    /// Keeps the FUSE descriptor open while the ring uses it.
    device: Option<Arc<OwnedFd>>,
}

struct Entry {
    slot: Arc<Slot>,
    holder: Holder,
    /// The commit ID of the entry's latest request, or 0 before the first.
    commit_id: u64,
    /// The inode of the entry's latest request.
    node: u64,
    /// Whether this entry is counted in [`Queue::sure`].
    sure: bool,
    touched: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    Kernel,
    Us,
    /// The kernel rejected the entry, which is no longer used.
    Nobody,
}

impl<H: Handler> Queue<H> {
    /// Creates a ring for the calling thread, and allocates the initial entries.
    ///
    /// # Errors
    /// Fails if the ring or the memory cannot be allocated.
    pub(super) fn new(number: u16, shape: Shape, handler: Arc<H>, mailbox: Arc<Mailbox>) -> io::Result<Self> {
        let submission = Submission::new(number, shape.entries_max)?;
        let mut queue = Self {
            shape,
            handler,
            mailbox,
            submission,
            entries: Vec::with_capacity(shape.depth),
            free: 0,
            sure: 0,
            nudges: 0,
            nudged: false,
            file: None,
            parked: 0,
            entries_max: shape.entries_max,
            touched: 0,
            events: Vec::new(),
            answered: Vec::new(),
            gone: false,
            device: None,
        };
        while queue.entries.len() < shape.depth {
            queue.add_entry()?;
        }
        Ok(queue)
    }

    /// Registers the queue's first entry with the kernel.
    ///
    /// # Errors
    /// The kernel's error, in which case no entry of this queue is registered.
    pub(super) fn register(&mut self, device: Arc<OwnedFd>) -> io::Result<()> {
        self.submission.open(&device, self.mailbox.bell())?;
        self.device = Some(device);
        // The kernel cannot have queued any request yet.
        self.entries[0].sure = true;
        self.sure += 1;
        self.give(0)?;
        self.submission.submit()?;
        // A rejection completes immediately. A request may also have arrived, if all other queues are
        // registered.
        self.submission.events(&mut self.events)?;
        let refused = self.events.iter().find_map(|event| match event {
            Event::Entry { result, .. } if *result < 0 => Some(-result),
            _ => None,
        });
        refused.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }

    /// Makes the kernel abandon io_uring and send requests through /dev/fuse. Returns false if that fails.
    pub(super) fn refuse(&mut self, device: &OwnedFd) -> bool {
        match self.submission.register_nothing(device) {
            // EINVAL is the intended failure, and EOPNOTSUPP means that the connection already does not use
            // io_uring.
            Ok(errno) => matches!(errno, libc::EINVAL | libc::EOPNOTSUPP),
            Err(_) => false,
        }
    }

    /// Serves requests until the connection ends.
    ///
    /// # Errors
    /// Fails if the ring breaks or the kernel has rejected all entries. This queue's requests then hang until
    /// the connection is ended.
    pub(super) fn serve(mut self) -> io::Result<()> {
        for index in 1..self.entries.len() {
            self.give(index)?;
        }
        loop {
            self.take_events()?;
            self.take_answered()?;
            if self.gone || self.mailbox.ended() {
                return Ok(());
            }
            self.keep_free()?;
            self.nudge()?;
            self.wait()?;
        }
    }

    /// Submits all pending replies in one `io_uring_enter`, and waits for events unless the mailbox already
    /// has work.
    fn wait(&mut self) -> io::Result<()> {
        if self.mailbox.sleep() {
            let waited = self.submission.wait((self.touched > 0).then_some(IDLE));
            self.mailbox.awake();
            let waited = waited?;
            self.submission.events(&mut self.events)?;
            if waited == Waited::Idle && self.events.is_empty() {
                self.give_back();
            }
            Ok(())
        } else {
            self.mailbox.awake();
            self.submission.submit()?;
            self.submission.events(&mut self.events)
        }
    }

    fn take_events(&mut self) -> io::Result<()> {
        let mut events = mem::take(&mut self.events);
        for event in events.drain(..) {
            if let Event::Entry { index, result } = event {
                self.entry_came(index, result)?;
            }
        }
        // Completions caused by an early submit of a full submission queue are collected after the next
        // `io_uring_enter`.
        self.events = events;
        Ok(())
    }

    fn entry_came(&mut self, index: usize, result: i32) -> io::Result<()> {
        let entry = &mut self.entries[index];
        assert!(entry.holder == Holder::Kernel, "CQE for an entry that the kernel does not own");
        entry.holder = Holder::Us;
        self.free -= 1;
        self.sure -= usize::from(mem::take(&mut entry.sure));
        match -result {
            0 => self.request_came(index),
            libc::ENOTCONN | libc::ECONNABORTED | libc::ENODEV | libc::ECANCELED => {
                self.gone = true;
                Ok(())
            }
            errno => {
                entry.holder = Holder::Nobody;
                let e = io::Error::from_raw_os_error(errno);
                if entry.commit_id == 0 {
                    // Registering a new entry failed. Continue with the existing entries.
                    kos_types::log!("kos-fuse: the kernel accepts no more io_uring entries: {e}");
                    self.entries_max = self.entries.len();
                } else {
                    kos_types::log!("kos-fuse: the kernel rejected a reply: {e}");
                }
                if self.free + self.parked == 0 { Err(e) } else { Ok(()) }
            }
        }
    }

    fn request_came(&mut self, index: usize) -> io::Result<()> {
        let kept_at_most = self.entries_max.saturating_sub(RESERVE);
        let slot = Arc::clone(&self.entries[index].slot);
        #[expect(unsafe_code, reason = "the request is in memory that the kernel wrote")]
        // SAFETY: The CQE transferred the entry to this process. `commit` writes the reply only after this
        // borrow has ended, and the handler writes to the payload buffer only if the request's payload is
        // empty.
        let request = unsafe { slot.buffers.request() };
        let (commit_id, payload_len) = (request.commit_id, request.payload.len());
        self.entries[index].commit_id = commit_id;
        self.entries[index].node = request.node();
        if request.is_of_file() {
            self.file = Some(request.node());
        }
        self.nudged = false;
        if submission::is_nudge(commit_id) {
            slot.begin(false, false).bytes(&[]);
            return self.commit(index);
        }
        let reply = slot.begin(payload_len > 0, self.parked < kept_at_most);
        // If the handler panics, the dropped reply sends EIO and the panic hook logs the error.
        let handled = catch_unwind(AssertUnwindSafe(|| {
            self.handler.handle(request.header, request.args, request.payload, reply);
        }));
        drop(handled);
        self.touch(index, payload_len);
        if slot.park() {
            self.parked += 1;
            return Ok(());
        }
        self.commit(index)
    }

    fn take_answered(&mut self) -> io::Result<()> {
        let mut answered = mem::take(&mut self.answered);
        self.mailbox.take(&mut answered);
        for index in answered.drain(..) {
            self.parked -= 1;
            self.commit(index as usize)?;
        }
        self.answered = answered;
        Ok(())
    }

    /// Queues an entry's reply for the next `io_uring_enter`, which returns the entry to the kernel.
    fn commit(&mut self, index: usize) -> io::Result<()> {
        let entry = &mut self.entries[index];
        assert!(entry.holder == Holder::Us, "commit of an entry that the kernel owns");
        let commit_id = entry.commit_id;
        #[expect(unsafe_code, reason = "the answer goes into memory that the kernel reads")]
        // SAFETY: This process owns the entry, the handler has returned, and the request's `RingReply` has
        // been consumed.
        let len = unsafe { entry.slot.deliver(commit_id) };
        entry.holder = Holder::Kernel;
        self.free += 1;
        entry.sure = true;
        self.sure += 1;
        self.touch(index, len);
        self.submission.commit(index, commit_id)
    }

    /// Adds entries, up to the limit, if too few are free.
    fn keep_free(&mut self) -> io::Result<()> {
        let wanted = if self.parked == 0 { 1 } else { KEPT_FREE };
        while self.free < wanted && self.entries.len() < self.entries_max {
            match self.add_entry() {
                Ok(index) => self.give(index)?,
                Err(e) => {
                    kos_types::log!("kos-fuse: cannot allocate more io_uring entries: {e}");
                    self.entries_max = self.entries.len();
                }
            }
        }
        Ok(())
    }

    /// Makes the kernel deliver queued requests when all received requests are parked.
    ///
    /// The kernel delivers a queued request only when a reply is committed, and not when an entry is
    /// registered. This function therefore triggers a dummy request, whose reply restarts the delivery.
    fn nudge(&mut self) -> io::Result<()> {
        let Some(device) = self.device.as_ref().filter(|_| self.sure == 0 && self.free > 0 && !self.nudged)
        else {
            return Ok(());
        };
        // Submit pending registrations, so that the dummy request finds a free entry.
        self.submission.submit()?;
        self.nudges += 1;
        self.nudged = true;
        // The dummy request needs a file that the kernel has cached. Prefer that of a parked request, which
        // is held open, because this thread must not drop the last reference to an inode.
        let parked = self.entries.iter().filter(|entry| entry.holder == Holder::Us).map(|entry| entry.node);
        let mut nodes = parked.take(TRIES).chain(self.file);
        if !nodes.any(|node| submission::nudge(device, self.nudges, node)) {
            self.file = None;
        }
        Ok(())
    }

    fn add_entry(&mut self) -> io::Result<usize> {
        let index = self.entries.len();
        let number = u32::try_from(index).map_err(|_| io::ErrorKind::InvalidInput)?;
        let slot = Slot::new(number, Buffers::new(self.shape.payload_bytes)?, Arc::clone(&self.mailbox));
        self.entries.push(Entry {
            slot,
            holder: Holder::Us,
            commit_id: 0,
            node: 0,
            sure: false,
            touched: false,
        });
        Ok(index)
    }

    /// Queues an entry's registration for the next `io_uring_enter`.
    fn give(&mut self, index: usize) -> io::Result<()> {
        let entry = &mut self.entries[index];
        entry.holder = Holder::Kernel;
        self.free += 1;
        self.submission.register(index, &entry.slot.buffers)
    }

    fn touch(&mut self, index: usize, bytes: usize) {
        let extra = index >= self.shape.depth;
        let entry = &mut self.entries[index];
        if extra && bytes > TOUCHED_BYTES && !entry.touched {
            entry.touched = true;
            self.touched += 1;
        }
    }

    /// Releases the payload memory of free entries that were added during a burst.
    fn give_back(&mut self) {
        for entry in self.entries.iter_mut().filter(|entry| entry.touched && entry.holder == Holder::Kernel) {
            #[expect(unsafe_code, reason = "releases memory that is shared with the kernel")]
            // SAFETY: The kernel owns the entry, this is the queue's thread, and the caller has just found no
            // pending CQE.
            let given = unsafe { entry.slot.buffers.drop_payload() };
            // A failure only leaves the memory allocated.
            drop(given);
            entry.touched = false;
            self.touched -= 1;
        }
    }
}
