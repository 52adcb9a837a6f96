//! The io_uring transport for FUSE, which transfers requests and replies without interpreting them.
//!
//! The kernel requires one queue for every possible CPU. Each queue has a pinned thread and its own io_uring.
//! This module uses three terms:
//!
//! - An *entry* is a set of buffers in a queue. It holds one request, and then that request's reply.
//! - To *commit* a reply is to submit it to the kernel. Any thread may produce a reply, but only the queue's
//!   thread commits it.
//! - A request is *parked* if its handler has returned and the reply will come later.
//!
//! `queue` runs the event loop, `submission` wraps the io_uring, `memory` holds an entry's buffers, and
//! `reply` passes replies to the queue's thread.
//!
//! The kernel (fs/fuse/dev_uring.c, since Linux 6.14) imposes these constraints:
//!
//! - FORGET, INTERRUPT, INIT and notifications still use /dev/fuse, so the caller must keep reading it.
//! - After an INIT reply with `FUSE_OVER_IO_URING`, the kernel holds back all requests. It resumes when every
//!   queue has registered an entry, or when a registration fails. [`Ring::prepare`] therefore does as much
//!   setup as possible before that reply.
//! - Only a failed registration makes the kernel fall back to /dev/fuse. After an error,
//!   [`PreparedRing::start`] therefore submits an invalid registration on purpose. Entries that were already
//!   registered stay unused. If the invalid registration does not reach the kernel, [`RingStartError`] has
//!   `usable` set to false.
//! - The kernel keeps using a queue even after the queue's thread has exited. If a running queue fails,
//!   requests from its CPU hang, and the caller must end the connection.
//! - A request occupies its entry until the reply. Without a free entry, new requests wait in the kernel.
//!   That is a deadlock if a parked request depends on them. Entries are therefore added while requests are
//!   parked ([`RingReply::may_park`]).
//! - Adding an entry does not make the kernel deliver a request that is already waiting. Only a commit does.
//!   If all received requests are parked, the queue has nothing to commit. It then triggers a dummy request
//!   (a zero-length RETRIEVE) and commits the reply to that.
//! - The dummy request must name a regular file known from an earlier request, and must be triggered from the
//!   queue's CPU. If that is impossible, the waiting requests are delayed until the queue's next request or
//!   reply.
//! - An entry can be withdrawn only by closing the ring or the connection.
//! - If registering an additional entry fails, the kernel clears the connection's io_uring flag. The queues
//!   normally keep working. However, if the module parameter `enable_uring` is also set to N, the kernel
//!   rejects all replies.

mod memory;
mod queue;
mod reply;
mod submission;
#[cfg(test)]
mod tests;

use std::fmt;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use self::queue::RingQueue;
use self::reply::Mailbox;
pub(super) use self::reply::RingReply;
use crate::backend::protocol::HEADER_BYTES;

/// The module parameter that enables io_uring for FUSE mounts created afterwards.
const PARAMETER: &str = "/sys/module/fuse/parameters/enable_uring";
/// Lists all CPUs that the machine can have. The kernel requires a queue for each.
const POSSIBLE: &str = "/sys/devices/system/cpu/possible";

/// Enables io_uring for future FUSE mounts. Returns true if it was disabled before.
///
/// # Errors
/// `NotFound` if the kernel lacks the feature. Changing the setting also fails without root.
pub(super) fn enable_uring() -> io::Result<bool> {
    let on = |e: io::Error| io::Error::new(e.kind(), format!("{PARAMETER}: {e}"));
    if fs::read_to_string(PARAMETER).map_err(on)?.trim() == "Y" {
        return Ok(false);
    }
    fs::write(PARAMETER, "Y").map_err(on).map(|()| true)
}

/// Handles the requests that arrive on the io_uring queues.
pub(super) trait RingHandler: Send + Sync + 'static {
    /// Handles one request without blocking. The handler either replies immediately, or keeps the handle
    /// `answer` and replies later.
    ///
    /// - `header` is the request's `fuse_in_header`.
    /// - `args` always has 128 bytes. It starts with the operation's structure, and the rest is left over
    ///   from earlier requests.
    /// - `payload` holds names and data.
    ///
    /// Every request needs a reply, even NOTIFY_REPLY. For that request, the reply's contents do not matter.
    fn handle(&self, header: &[u8; HEADER_BYTES], args: &[u8], payload: &[u8], answer: RingReply);
}

/// The buffer size and entry counts of each queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct RingConfig {
    /// The size of the buffer for one request's or reply's payload. The kernel requires at least the largest
    /// of three sizes: `max_write` bytes, `max_pages` pages, and 8 KiB.
    pub(super) payload_bytes: usize,
    /// The initial number of entries per queue, which must be at least 1. Each entry holds one request.
    pub(super) depth: usize,
    /// The maximum number of entries per queue. A request occupies an entry until it is answered, so a queue
    /// adds entries when replies are delayed.
    pub(super) entries_max: usize,
}

/// A failure to start the io_uring queues.
#[derive(Debug)]
pub(super) struct RingStartError {
    pub(super) error: io::Error,
    /// Whether the kernel fell back to /dev/fuse. If not, the connection will never deliver a request.
    pub(super) usable: bool,
}

/// Queues that have their threads, rings and memory but are not registered with a connection yet. Dropping
/// this value releases them.
pub(super) struct PreparedRing {
    queues: Vec<QueueThread>,
    ended: Receiver<io::Result<()>>,
}

/// The running io_uring queues of a FUSE connection. They serve requests until the connection ends.
pub(super) struct Ring {
    queues: Vec<QueueThread>,
    ended: Receiver<io::Result<()>>,
}

struct QueueThread {
    commands: Sender<QueueCommand>,
    mailbox: Arc<Mailbox>,
    thread: JoinHandle<()>,
}

/// A command for the thread that runs an io_uring queue. The thread exits when its command channel closes.
enum QueueCommand {
    /// Register the queue's first entry, and report the result.
    Register(Arc<OwnedFd>, Sender<io::Result<()>>),
    /// Make the kernel fall back to /dev/fuse, and report whether that succeeded.
    FallBack(Arc<OwnedFd>, Sender<bool>),
    /// Serve requests until the connection ends.
    Serve,
}

impl Ring {
    /// Creates the threads, rings and buffers. Call this before the INIT reply enables `FUSE_OVER_IO_URING`.
    /// A setup failure after that reply could hang the mount.
    ///
    /// # Errors
    /// Fails if io_uring is unavailable (ENOSYS, EPERM), or if threads, descriptors or memory run out.
    pub(super) fn prepare<H: RingHandler>(config: RingConfig, handler: &Arc<H>) -> io::Result<PreparedRing> {
        assert!(config.depth > 0 && config.entries_max >= config.depth, "{config:?}");
        let processors =
            count_cpus(&fs::read_to_string(POSSIBLE)?).ok_or_else(|| io::Error::other(POSSIBLE))?;
        let mailboxes =
            (0..processors).map(|_| Mailbox::new().map(Arc::new)).collect::<io::Result<Arc<[_]>>>()?;
        let (ending, ended) = mpsc::channel();
        let (reporting, reports) = mpsc::channel();
        let mut members = Vec::new();
        for (number, mailbox) in (0..processors).zip(&*mailboxes) {
            let (commands, receiver) = mpsc::channel();
            let (ending, reporting) = (ending.clone(), reporting.clone());
            let (handler, all, own) = (Arc::clone(handler), Arc::clone(&mailboxes), Arc::clone(mailbox));
            let run = move || {
                let run = || run(number, config, handler, own, &reporting, &receiver);
                let result = catch_unwind(AssertUnwindSafe(run));
                let result = result.unwrap_or_else(|_| Err(io::Error::other("a queue's thread panicked")));
                if result.is_ok() {
                    // The connection has ended, so stop the other queues too. They may not notice by
                    // themselves. The kernel needs a free queue entry to report a disconnect, and a busy
                    // queue may have none.
                    all.iter().for_each(|mailbox| mailbox.end());
                }
                // Ignore a send error. It means that the `Ring` was dropped, so nobody waits for the result.
                let _ = ending.send(result);
            };
            let thread = thread::Builder::new().name(format!("ring-{number}")).spawn(run)?;
            members.push(QueueThread { commands, mailbox: Arc::clone(mailbox), thread });
        }
        for _ in &members {
            reports.recv().map_err(io::Error::other)??;
        }
        Ok(PreparedRing { queues: members, ended })
    }

    /// Waits for the connection to end. It is still safe to reply to an unanswered request afterwards, but
    /// the reply is discarded.
    ///
    /// # Errors
    /// If a queue fails, this returns its error immediately. The other queues keep running, and the caller
    /// must end the connection.
    pub(super) fn join(self) -> io::Result<()> {
        for _ in &self.queues {
            self.ended.recv().map_err(io::Error::other)??;
        }
        for member in self.queues {
            // Ignore the result of `join`, because the thread has already reported success through the
            // `ended` channel.
            let _ = member.thread.join();
        }
        Ok(())
    }

    /// Returns a function that stops all queues. Call that function when /dev/fuse reports ENODEV, which
    /// means that the connection has ended. A queue cannot detect this by itself while all its entries hold
    /// unanswered requests.
    pub(super) fn stopper(&self) -> impl Fn() + Send + Sync + 'static {
        let mailboxes = self.queues.iter().map(|member| Arc::clone(&member.mailbox)).collect::<Vec<_>>();
        move || mailboxes.iter().for_each(|mailbox| mailbox.end())
    }
}

impl PreparedRing {
    /// Registers the queues with `device` and starts serving. INIT must have been answered with
    /// `FUSE_OVER_IO_URING`.
    ///
    /// # Errors
    /// Fails and releases all queues if the kernel rejects any entry: EINVAL if the payload buffer is too
    /// small, EOPNOTSUPP if `enable_uring` was changed, EPERM or EACCES from a security module, or ENOMEM.
    pub(super) fn start(self, device: &Arc<OwnedFd>) -> Result<Ring, RingStartError> {
        let (reporting, reports) = mpsc::channel();
        let mut failed = None;
        for member in &self.queues {
            if member.commands.send(QueueCommand::Register(Arc::clone(device), reporting.clone())).is_err() {
                failed = Some(io::Error::other("a queue's thread has exited"));
            }
        }
        drop(reporting);
        for e in reports.into_iter().filter_map(Result::err) {
            // Prefer any other error to EOPNOTSUPP. Once the kernel has rejected one queue, the others may
            // fail with EOPNOTSUPP. Reporting that error would hide the real cause.
            if failed.is_none() || e.raw_os_error() != Some(libc::EOPNOTSUPP) {
                failed = Some(e);
            }
        }
        match failed {
            None => {
                for member in &self.queues {
                    // Ignore a send error. It means that the queue's thread has exited, which `Ring::join`
                    // will report.
                    let _ = member.commands.send(QueueCommand::Serve);
                }
                Ok(Ring { queues: self.queues, ended: self.ended })
            }
            Some(error) => Err(RingStartError { error, usable: self.fall_back(device) }),
        }
    }

    /// Makes the kernel fall back to /dev/fuse, and stops all queue threads. Returns whether the fallback
    /// succeeded.
    fn fall_back(self, device: &Arc<OwnedFd>) -> bool {
        let usable = self.queues.iter().any(|member| {
            let (reporting, report) = mpsc::channel();
            member.commands.send(QueueCommand::FallBack(Arc::clone(device), reporting)).is_ok()
                && report.recv() == Ok(true)
        });
        for QueueThread { commands, thread, .. } in self.queues {
            drop(commands);
            // Ignore the result of `join`, because the panic hook has already reported any panic.
            let _ = thread.join();
        }
        usable
    }
}

impl fmt::Debug for PreparedRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedRing").field("queues", &self.queues.len()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").field("queues", &self.queues.len()).finish_non_exhaustive()
    }
}

/// The main function of a queue's thread.
fn run<H: RingHandler>(
    number: u16,
    config: RingConfig,
    handler: Arc<H>,
    mailbox: Arc<Mailbox>,
    prepared: &Sender<io::Result<()>>,
    commands: &Receiver<QueueCommand>,
) -> io::Result<()> {
    pin(usize::from(number));
    let made = RingQueue::new(number, config, handler, mailbox);
    // The code below reports results to the thread that set up the queues, and ignores send errors. A send
    // fails only if the receiver is gone. The command channel is then closed too, so this thread exits
    // anyway.
    let mut queue = match made {
        Ok(queue) => {
            let _ = prepared.send(Ok(()));
            queue
        }
        Err(e) => {
            let _ = prepared.send(Err(e));
            return Ok(());
        }
    };
    while let Ok(command) = commands.recv() {
        match command {
            QueueCommand::Register(device, report) => drop(report.send(queue.register(device))),
            QueueCommand::FallBack(device, report) => drop(report.send(queue.fall_back(&device))),
            QueueCommand::Serve => return queue.serve(),
        }
    }
    Ok(())
}

/// Pins this thread to a CPU. The thread stays unpinned if that CPU is absent or not allowed.
fn pin(processor: usize) {
    let Ok(allowed) = sched_getaffinity(None) else { return };
    if processor < CpuSet::MAX_CPU && allowed.is_set(processor) {
        let mut only = CpuSet::new();
        only.set(processor);
        let _ = sched_setaffinity(None, &only);
    }
}

/// Counts the CPUs in a list such as `0-3,6`.
fn count_cpus(list: &str) -> Option<u16> {
    let mut count = 0u16;
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
        count = count.checked_add(last.checked_sub(first)?.checked_add(1)?)?;
    }
    Some(count)
}
