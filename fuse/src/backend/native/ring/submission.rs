//! Wraps one thread's io_uring, and builds the FUSE commands that are submitted to it.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::time::Duration;

use io_uring::squeue::Entry128;
use io_uring::types::{Fd, Fixed, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode};

use super::memory::{EntryBuffers, IOVECS};
use crate::backend::protocol::notify;
use crate::backend::protocol::ring::{COMMAND_BYTES, COMMIT_AND_FETCH, REGISTER, command};

/// The size of the submission queue. If the queue fills up, its commands are submitted immediately to make
/// room.
const SUBMISSIONS: u32 = 64;
/// The `user_data` tag of a wake-up completion, which occurs when another thread writes to the eventfd.
/// Completions for a queue entry are tagged with the entry's index instead.
const WAKE: u64 = u64::MAX;
/// The `user_data` tag of a deliberately invalid registration. Submitting such a registration makes the
/// kernel fall back to /dev/fuse.
const INVALID_REGISTRATION: u64 = u64::MAX - 1;

/// The bit that marks the ID of a dummy request triggered by [`nudge`]. The IDs of real requests count up in
/// steps of 2 and never reach this bit in practice.
const NUDGE: u64 = 1 << 62;

/// A decoded completion (CQE).
#[derive(Debug, Clone, Copy)]
pub(super) enum RingEvent {
    /// Another thread wrote to the wake-up eventfd to announce replies. There may be nothing to do, because
    /// the queue may already have collected them.
    Wake,
    /// The kernel returned an entry, which holds a request if `result` is 0.
    Entry { index: usize, result: i32 },
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RingWait {
    Woken,
    /// The timeout passed without an event.
    Idle,
}

/// An io_uring to which only the creating thread may submit.
pub(super) struct QueueUring {
    ring: IoUring<Entry128, cqueue::Entry>,
    queue: u16,
    wake_fd: Option<RawFd>,
}

impl QueueUring {
    /// Creates the io_uring for one FUSE queue. `queue` is the queue's number, and `entries` is the most
    /// entries that it can have.
    ///
    /// # Errors
    /// ENOSYS, EPERM or ENOMEM if the kernel cannot create a ring.
    pub(super) fn new(queue: u16, entries: usize) -> io::Result<Self> {
        let completions =
            u32::try_from(entries).map_err(|_| io::ErrorKind::InvalidInput)?.saturating_add(SUBMISSIONS);
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_submit_all()
            .setup_cqsize(completions)
            .setup_clamp()
            .build(SUBMISSIONS)?;
        Ok(Self { ring, queue, wake_fd: None })
    }

    /// Registers the FUSE descriptor with the ring, and starts polling the wake-up eventfd.
    ///
    /// # Errors
    /// Fails if the kernel rejects the registration.
    pub(super) fn open(&mut self, device: &OwnedFd, wake_fd: &OwnedFd) -> io::Result<()> {
        self.ring.submitter().register_files(&[device.as_raw_fd()])?;
        self.wake_fd = Some(wake_fd.as_raw_fd());
        self.arm_wake_poll()
    }

    /// Starts a multishot poll on the wake-up eventfd. The poll fires on every write, even if the eventfd is
    /// never read.
    fn arm_wake_poll(&mut self) -> io::Result<()> {
        let Some(wake_fd) = self.wake_fd else { return Ok(()) };
        let poll = opcode::PollAdd::new(Fd(wake_fd), libc::POLLIN as u32).multi(true).build().user_data(WAKE);
        self.push(poll.into())
    }

    /// Queues the registration of an entry for the next submit.
    ///
    /// # Errors
    /// As [`Self::submit`].
    pub(super) fn register(&mut self, index: usize, buffers: &EntryBuffers) -> io::Result<()> {
        let sqe = opcode::UringCmd80::new(Fixed(0), REGISTER).addr(Some(buffers.iovecs()));
        self.push(with_len(sqe.cmd(self.command(0)).build().user_data(index as u64), IOVECS))
    }

    /// Queues the command that sends the reply stored in entry `index`. The kernel receives it at the next
    /// submit.
    ///
    /// # Errors
    /// As [`Self::submit`].
    pub(super) fn commit(&mut self, index: usize, commit_id: u64) -> io::Result<()> {
        let sqe = opcode::UringCmd80::new(Fixed(0), COMMIT_AND_FETCH).cmd(self.command(commit_id));
        self.push(sqe.build().user_data(index as u64))
    }

    /// Submits an invalid registration and returns its errno. This is the only way to make the kernel fall
    /// back to /dev/fuse.
    ///
    /// # Errors
    /// Fails if the ring is broken.
    pub(super) fn register_invalid(&mut self, device: &OwnedFd) -> io::Result<i32> {
        let sqe = opcode::UringCmd80::new(Fd(device.as_raw_fd()), REGISTER).cmd(self.command(0));
        self.push(sqe.build().user_data(INVALID_REGISTRATION))?;
        self.submit()?;
        let refusal = self.ring.completion().find(|cqe| cqe.user_data() == INVALID_REGISTRATION);
        refusal
            .map(|cqe| -cqe.result())
            .ok_or_else(|| io::Error::other("the kernel did not answer the io_uring probe"))
    }

    fn command(&self, commit_id: u64) -> [u8; 80] {
        let mut bytes = [0; 80];
        bytes[..COMMAND_BYTES].copy_from_slice(&command(commit_id, self.queue));
        bytes
    }

    fn push(&mut self, sqe: Entry128) -> io::Result<()> {
        if self.ring.submission().is_full() {
            self.submit()?;
        }
        #[expect(unsafe_code, reason = "memory that an SQE refers to must stay valid")]
        // SAFETY: All SQEs are built in this file, and each is a poll or a FUSE command. A poll refers to no
        // memory. A command refers to an entry's memory. The kernel accesses that memory only during this
        // thread's `io_uring_enter` calls, and the queue keeps its entries alive during those calls.
        let pushed = unsafe { self.ring.submission().push(&sqe) };
        pushed.map_err(|_| io::Error::other("the io_uring submission queue accepts no entries"))
    }

    /// Submits the queued SQEs without waiting. Immediate completions are then available from
    /// [`Self::events`].
    ///
    /// # Errors
    /// Fails if the ring is broken.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        while !self.ring.submission().is_empty() {
            match self.ring.submit() {
                Err(e) if !is_transient(&e) => return Err(e),
                _ => {}
            }
        }
        Ok(())
    }

    /// Submits the queued SQEs and waits for a completion. The argument is an optional timeout.
    ///
    /// # Errors
    /// Fails if the ring is broken.
    pub(super) fn wait(&mut self, time: Option<Duration>) -> io::Result<RingWait> {
        let waited = match time {
            None => self.ring.submit_and_wait(1),
            Some(time) => {
                let time = Timespec::from(time);
                self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&time))
            }
        };
        match waited {
            Err(e) if e.raw_os_error() == Some(libc::ETIME) => Ok(RingWait::Idle),
            Err(e) if !is_transient(&e) => Err(e),
            _ => Ok(RingWait::Woken),
        }
    }

    /// Appends all available completions to `into`.
    ///
    /// # Errors
    /// Fails if the ring is broken.
    pub(super) fn events(&mut self, into: &mut Vec<RingEvent>) -> io::Result<()> {
        let mut watch = false;
        for cqe in self.ring.completion() {
            into.push(match cqe.user_data() {
                WAKE => {
                    watch |= !cqueue::more(cqe.flags());
                    RingEvent::Wake
                }
                index => RingEvent::Entry { index: index as usize, result: cqe.result() },
            });
        }
        if watch { self.arm_wake_poll() } else { Ok(()) }
    }
}

/// Makes the kernel send a dummy request to the current CPU's queue. This does not wait for the request. It
/// sends a zero-length RETRIEVE notification for a file, which the kernel answers with a NOTIFY_REPLY
/// request.
///
/// `node` is the file's inode number. `number` is used to build the request ID, and must differ for each
/// call.
///
/// Returns false if the inode is not a regular file in the kernel's cache, or if the connection has ended.
pub(super) fn nudge(device: &OwnedFd, number: u64, node: u64) -> bool {
    rustix::io::write(device, &notify::retrieve(NUDGE | number << 1, node, 0, 0)).is_ok()
}

/// Whether `commit_id` belongs to a dummy request triggered by [`nudge`].
pub(super) fn is_nudge(commit_id: u64) -> bool {
    commit_id & NUDGE != 0
}

/// Whether an error is transient, such as an interruption or a memory shortage. The next submit continues
/// with the remaining SQEs.
fn is_transient(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::EBUSY))
}

/// Sets the SQE's `len` field, which REGISTER needs but the builder does not expose.
fn with_len(mut sqe: Entry128, len: u32) -> Entry128 {
    const LEN_AT: usize = 24;
    const { assert!(size_of::<Entry128>() == 128 && align_of::<Entry128>() >= align_of::<u32>()) };
    #[expect(unsafe_code, reason = "the fields of an SQE are private")]
    // SAFETY: `Entry128` has the C layout of `struct io_uring_sqe` followed by 64 bytes, and `len` is a `u32`
    // at offset 24.
    unsafe {
        (&raw mut sqe).cast::<u8>().add(LEN_AT).cast::<u32>().write(len);
    }
    sqe
}
