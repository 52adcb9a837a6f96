//! The event loop and entries of one CPU's io_uring queue.

use std::io;
use std::mem;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::memory::EntryBuffers;
use super::reply::{Mailbox, ReplySlot};
use super::submission::{self, QueueUring, RingEvent, RingWait};
use super::{RingConfig, RingHandler};

/// The number of queue entries to keep free while any request is waiting for a delayed reply. The kernel
/// needs a free entry to deliver a new request.
///
/// Running out could cause a deadlock, because the delayed reply may depend on a new request. For example,
/// the reply may wait for the mount to give a lease back. Before the mount can do that, it must receive the
/// kernel's write-back requests.
const FREE_ENTRIES_MIN: usize = 16;
/// The number of queue entries reserved for requests that are answered immediately. Without this reserve,
/// requests that wait for delayed replies could occupy every entry. A queue at its maximum size would then
/// stop serving.
const RESERVE: usize = 2;
/// The maximum number of unanswered requests whose files [`RingQueue::nudge`] tries. That function restarts a
/// stuck queue by triggering a dummy request. The dummy request needs a file that the kernel has cached, so
/// it borrows the file of an unanswered request.
const TRIES: usize = 8;
/// The threshold for releasing a payload buffer's memory when the queue is idle. The memory is released only
/// if more than this many bytes of the buffer were used.
const TOUCHED_BYTES: usize = 64 << 10;
/// After a queue has been idle for this long, it releases buffer memory. This affects only the extra entries
/// that were added under load.
const IDLE: Duration = Duration::from_secs(1);

pub(super) struct RingQueue<H> {
    config: RingConfig,
    handler: Arc<H>,
    mailbox: Arc<Mailbox>,
    // Declared before `entries`, so that the ring is closed before their memory is unmapped.
    submission: QueueUring,
    entries: Vec<QueueEntry>,
    /// The number of free entries, which the kernel can fill with new requests.
    free: usize,
    /// The number of free entries for which the kernel has looked for a request and found none. If this is
    /// nonzero, no request is waiting in the kernel.
    ///
    /// The kernel looks for a waiting request each time an entry carries a reply to it. It does not look when
    /// an entry is added to a running queue, so such entries are not counted.
    fetching: usize,
    /// The number of dummy requests triggered so far. [`Self::nudge`] triggers them to make the kernel
    /// deliver waiting requests.
    ///
    /// The `nudged` field below is true from each trigger until the next request arrives.
    nudges: u64,
    nudged: bool,
    /// The inode of a regular file that was recently read or written. It is a fallback for [`Self::nudge`],
    /// which needs a file in the kernel's cache to trigger a dummy request.
    file: Option<u64>,
    /// Number of entries whose request will be answered later.
    parked: usize,
    /// The current limit on entries, which is lowered if adding an entry fails.
    entries_max: usize,
    /// The number of entries whose payload memory should be released once the queue is idle. The queue's
    /// initial entries keep their memory, and are not counted.
    touched: usize,
    // Scratch vectors, which are reused to avoid allocations.
    events: Vec<RingEvent>,
    answered: Vec<u32>,
    /// The connection is gone.
    disconnected: bool,
    /// Keeps the FUSE descriptor open while the ring uses it.
    device: Option<Arc<OwnedFd>>,
}

struct QueueEntry {
    slot: Arc<ReplySlot>,
    owner: EntryOwner,
    /// The kernel's ID for the entry's latest request, which the reply must repeat. 0 before the first
    /// request.
    commit_id: u64,
    /// The inode of the entry's latest request.
    node: u64,
    /// True if this entry is free, and the kernel has found no waiting request to put in it.
    /// [`RingQueue::fetching`] counts such entries.
    fetching: bool,
    touched: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryOwner {
    Kernel,
    Process,
    /// The kernel rejected the entry, which is no longer used.
    Rejected,
}

impl<H: RingHandler> RingQueue<H> {
    /// Creates a ring for the calling thread, and allocates the initial entries.
    ///
    /// # Errors
    /// Fails if the ring or the memory cannot be allocated.
    pub(super) fn new(
        number: u16,
        config: RingConfig,
        handler: Arc<H>,
        mailbox: Arc<Mailbox>,
    ) -> io::Result<Self> {
        let submission = QueueUring::new(number, config.entries_max)?;
        let mut queue = Self {
            config,
            handler,
            mailbox,
            submission,
            entries: Vec::with_capacity(config.depth),
            free: 0,
            fetching: 0,
            nudges: 0,
            nudged: false,
            file: None,
            parked: 0,
            entries_max: config.entries_max,
            touched: 0,
            events: Vec::new(),
            answered: Vec::new(),
            disconnected: false,
            device: None,
        };
        while queue.entries.len() < config.depth {
            queue.add_entry()?;
        }
        Ok(queue)
    }

    /// Registers the queue's first entry with the kernel.
    ///
    /// # Errors
    /// The kernel's error, in which case no entry of this queue is registered.
    pub(super) fn register(&mut self, device: Arc<OwnedFd>) -> io::Result<()> {
        self.submission.open(&device, self.mailbox.wake_fd())?;
        self.device = Some(device);
        // Record that no request is waiting in the kernel, which is always true at startup. A nonzero
        // `fetching` count expresses that, so count the first entry.
        self.entries[0].fetching = true;
        self.fetching += 1;
        self.register_entry(0)?;
        self.submission.submit()?;
        // Check whether the kernel rejected the registration. A rejection appears immediately as a failed
        // completion. Skip successful completions here: they carry requests, which can arrive as soon as all
        // queues are registered.
        self.submission.events(&mut self.events)?;
        let refused = self.events.iter().find_map(|event| match event {
            RingEvent::Entry { result, .. } if *result < 0 => Some(-result),
            _ => None,
        });
        refused.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }

    /// Makes the kernel abandon io_uring and send requests through /dev/fuse. Returns false if that fails.
    pub(super) fn fall_back(&mut self, device: &OwnedFd) -> bool {
        match self.submission.register_invalid(device) {
            // Both errors mean that the kernel now uses /dev/fuse. EINVAL is the expected answer to the
            // deliberately invalid registration. EOPNOTSUPP means that io_uring was already disabled for this
            // connection.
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
            self.register_entry(index)?;
        }
        loop {
            self.take_events()?;
            self.take_answered()?;
            if self.disconnected || self.mailbox.ended() {
                return Ok(());
            }
            self.grow()?;
            self.nudge()?;
            self.wait()?;
        }
    }

    /// Submits all pending replies in one `io_uring_enter`, and waits for events. The wait is skipped if
    /// another thread has meanwhile posted a reply or requested a shutdown.
    fn wait(&mut self) -> io::Result<()> {
        if self.mailbox.sleep() {
            let waited = self.submission.wait((self.touched > 0).then_some(IDLE));
            self.mailbox.awake();
            let waited = waited?;
            self.submission.events(&mut self.events)?;
            if waited == RingWait::Idle && self.events.is_empty() {
                self.release_idle_memory();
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
            if let RingEvent::Entry { index, result } = event {
                self.on_completion(index, result)?;
            }
        }
        // Keep the empty vector for reuse.
        //
        // The loop above may have caused new completions, because it submits commands whenever the submission
        // queue fills up. Those completions are collected after the next `io_uring_enter`.
        self.events = events;
        Ok(())
    }

    fn on_completion(&mut self, index: usize, result: i32) -> io::Result<()> {
        let entry = &mut self.entries[index];
        assert!(entry.owner == EntryOwner::Kernel, "CQE for an entry that the kernel does not own");
        entry.owner = EntryOwner::Process;
        self.free -= 1;
        self.fetching -= usize::from(mem::take(&mut entry.fetching));
        match -result {
            0 => self.on_request(index),
            libc::ENOTCONN | libc::ECONNABORTED | libc::ENODEV | libc::ECANCELED => {
                self.disconnected = true;
                Ok(())
            }
            errno => {
                entry.owner = EntryOwner::Rejected;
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

    fn on_request(&mut self, index: usize) -> io::Result<()> {
        let parked_max = self.entries_max.saturating_sub(RESERVE);
        let slot = Arc::clone(&self.entries[index].slot);
        #[expect(unsafe_code, reason = "the request is in memory that the kernel wrote")]
        // SAFETY: The CQE transferred the entry to this process. `commit` writes the reply only after this
        // borrow has ended, and the handler writes to the payload buffer only if the request's payload is
        // empty.
        let request = unsafe { slot.buffers.request() };
        let (commit_id, payload_len) = (request.commit_id, request.payload.len());
        self.entries[index].commit_id = commit_id;
        self.entries[index].node = request.node();
        if request.is_file_io() {
            self.file = Some(request.node());
        }
        self.nudged = false;
        if submission::is_nudge(commit_id) {
            slot.begin(false, false).bytes(&[]);
            return self.commit(index);
        }
        let reply = slot.begin(payload_len > 0, self.parked < parked_max);
        // Catch a panic in the handler, so that the queue keeps running. The unwinding drops the reply
        // handle, which replies with EIO. The panic hook logs the error.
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

    /// Queues an entry's reply for sending. The next `io_uring_enter` sends the reply, and gives the entry
    /// back to the kernel.
    fn commit(&mut self, index: usize) -> io::Result<()> {
        let entry = &mut self.entries[index];
        assert!(entry.owner == EntryOwner::Process, "commit of an entry that the kernel owns");
        let commit_id = entry.commit_id;
        #[expect(unsafe_code, reason = "the answer goes into memory that the kernel reads")]
        // SAFETY: This process owns the entry, the handler has returned, and the request's `RingReply` has
        // been consumed.
        let len = unsafe { entry.slot.deliver(commit_id) };
        entry.owner = EntryOwner::Kernel;
        self.free += 1;
        entry.fetching = true;
        self.fetching += 1;
        self.touch(index, len);
        self.submission.commit(index, commit_id)
    }

    /// Adds entries, up to the limit, if too few are free.
    fn grow(&mut self) -> io::Result<()> {
        let wanted = if self.parked == 0 { 1 } else { FREE_ENTRIES_MIN };
        while self.free < wanted && self.entries.len() < self.entries_max {
            match self.add_entry() {
                Ok(index) => self.register_entry(index)?,
                Err(e) => {
                    kos_types::log!("kos-fuse: cannot allocate more io_uring entries: {e}");
                    self.entries_max = self.entries.len();
                }
            }
        }
        Ok(())
    }

    /// Makes the kernel deliver requests that had to wait because no entry was free.
    ///
    /// Adding entries is not enough: the kernel delivers a waiting request only when it receives a reply. If
    /// the queue has no reply to send, this function triggers a dummy request. The reply to the dummy request
    /// restarts the delivery.
    fn nudge(&mut self) -> io::Result<()> {
        let Some(device) =
            self.device.as_ref().filter(|_| self.fetching == 0 && self.free > 0 && !self.nudged)
        else {
            return Ok(());
        };
        // The code below makes the kernel send a dummy request. Submit pending entry registrations first, so
        // that the kernel has a free entry for that request.
        self.submission.submit()?;
        self.nudges += 1;
        self.nudged = true;
        // Choose a file for the dummy request. Prefer the file of an unanswered request, because that request
        // keeps the file open. This matters for two reasons:
        // - The file must be in the kernel's cache.
        // - This thread must avoid dropping the kernel's last reference to the inode.
        let parked =
            self.entries.iter().filter(|entry| entry.owner == EntryOwner::Process).map(|entry| entry.node);
        let mut nodes = parked.take(TRIES).chain(self.file);
        if !nodes.any(|node| submission::nudge(device, self.nudges, node)) {
            self.file = None;
        }
        Ok(())
    }

    fn add_entry(&mut self) -> io::Result<usize> {
        let index = self.entries.len();
        let number = u32::try_from(index).map_err(|_| io::ErrorKind::InvalidInput)?;
        let slot =
            ReplySlot::new(number, EntryBuffers::new(self.config.payload_bytes)?, Arc::clone(&self.mailbox));
        self.entries.push(QueueEntry {
            slot,
            owner: EntryOwner::Process,
            commit_id: 0,
            node: 0,
            fetching: false,
            touched: false,
        });
        Ok(index)
    }

    /// Queues an entry's registration for the next `io_uring_enter`.
    fn register_entry(&mut self, index: usize) -> io::Result<()> {
        let entry = &mut self.entries[index];
        entry.owner = EntryOwner::Kernel;
        self.free += 1;
        self.submission.register(index, &entry.slot.buffers)
    }

    fn touch(&mut self, index: usize, bytes: usize) {
        let extra = index >= self.config.depth;
        let entry = &mut self.entries[index];
        if extra && bytes > TOUCHED_BYTES && !entry.touched {
            entry.touched = true;
            self.touched += 1;
        }
    }

    /// Releases the payload memory of free entries that were added during a burst.
    fn release_idle_memory(&mut self) {
        for entry in
            self.entries.iter_mut().filter(|entry| entry.touched && entry.owner == EntryOwner::Kernel)
        {
            #[expect(unsafe_code, reason = "releases memory that is shared with the kernel")]
            // SAFETY: The kernel owns the entry, this is the queue's thread, and the caller has just found no
            // pending CQE.
            let given = unsafe { entry.slot.buffers.drop_payload() };
            // Ignore a failure to release the memory, which then merely stays allocated.
            drop(given);
            entry.touched = false;
            self.touched -= 1;
        }
    }
}
