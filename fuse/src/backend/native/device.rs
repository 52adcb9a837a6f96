//! The /dev/fuse descriptors of a connection, and the requests pending on each. A reply must be written to
//! the descriptor that delivered the request.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use kos_types::caller::is_killed;
use kos_types::lock;
use rustix::io::Errno;

use super::ioctl;
use super::unanswered::InheritedRequest;
use crate::arena::InheritedBuffer;
use crate::backend::protocol::{OutHeader, opcode};

/// The bit that turns a request's ID into the ID of its INTERRUPT message. A reply with this bit set answers
/// the INTERRUPT, not the original request.
const INTERRUPT_BIT: u64 = 1;

/// One /dev/fuse descriptor and its pending requests.
#[derive(Debug)]
pub(super) struct Channel {
    device: Arc<OwnedFd>,
    /// The unanswered requests that can be cancelled. Each item is (request ID, ID of the calling thread).
    pending: Mutex<Vec<(u64, u32)>>,
}

/// All /dev/fuse descriptors of a connection.
#[derive(Debug)]
pub(super) struct Channels {
    primary: Arc<Channel>,
    others: Mutex<Vec<Arc<Channel>>>,
    /// The cancellable requests whose caller has received a non-fatal signal. Each item is (request ID, ID of
    /// the calling thread).
    ///
    /// A fatal signal may still follow, but the kernel sends an INTERRUPT only for the first signal. The
    /// mount therefore checks periodically whether these callers are being killed.
    signalled: Mutex<Vec<(u64, u32)>>,
    /// Requests that the previous process left unanswered, each with the channel that delivered it.
    inherited: Mutex<Vec<(Arc<Channel>, InheritedRequest)>>,
}

impl Channels {
    pub(super) fn new(device: Arc<OwnedFd>) -> Self {
        Self {
            primary: Arc::new(Channel::new(device)),
            others: Mutex::default(),
            signalled: Mutex::default(),
            inherited: Mutex::default(),
        }
    }

    /// Adds a channel for a /dev/fuse descriptor that already belongs to this connection.
    pub(super) fn add(&self, device: OwnedFd) {
        lock(&self.others).push(Arc::new(Channel::new(Arc::new(device))));
    }

    pub(super) fn primary(&self) -> &Arc<Channel> {
        &self.primary
    }

    /// Opens one more /dev/fuse descriptor for this connection, by cloning the primary descriptor.
    pub(super) fn add_clone(&self) -> io::Result<()> {
        self.add(ioctl::clone(&self.primary.device)?);
        Ok(())
    }

    pub(super) fn all(&self) -> Vec<Arc<Channel>> {
        let others = lock(&self.others);
        [Arc::clone(&self.primary)].into_iter().chain(others.iter().cloned()).collect()
    }

    /// Recovers the requests that the previous mount process left in shared memory. A request is queued for
    /// replay if the kernel still waits for its reply.
    ///
    /// FORGET requests never get a reply, so they are not queued. They are returned instead, and the caller
    /// must apply them.
    pub(super) fn inherit(&self, buffers: Vec<InheritedBuffer>) -> Vec<InheritedRequest> {
        let all = self.all();
        // Deduplicate by ID, because a request can be both in a thread's read buffer and in a saved copy.
        let found: BTreeMap<u64, InheritedRequest> = buffers
            .into_iter()
            .filter_map(InheritedRequest::new)
            .map(|request| (request.header.unique, request))
            .collect();
        let (result, found): (BTreeMap<_, _>, BTreeMap<_, _>) =
            found.into_iter().partition(|(_, request)| request.is_forget());
        let awaited = found.into_iter().filter_map(|(unique, request)| {
            let channel = all.iter().find(|channel| channel.is_pending_in_kernel(unique))?;
            Some((Arc::clone(channel), request))
        });
        lock(&self.inherited).extend(awaited);
        result.into_values().collect()
    }

    /// Takes the next request to replay.
    pub(super) fn next_inherited(&self) -> Option<(Arc<Channel>, InheritedRequest)> {
        lock(&self.inherited).pop()
    }

    /// Sends an error reply to a request that another thread is still serving. Only the descriptor that
    /// delivered the request accepts the reply, so each descriptor is tried in turn.
    ///
    /// Returns `NotFound` if the request was already answered.
    pub(super) fn fail_request(&self, unique: u64, errno: i32) -> io::Result<()> {
        let text = OutHeader::error(unique, errno).encode();
        let mut result = Err(io::ErrorKind::NotFound.into());
        for channel in self.all() {
            match rustix::io::write(&channel.device, &text) {
                Ok(_) => return Ok(()),
                // The request is not pending on this /dev/fuse descriptor, so try the next one.
                Err(Errno::NOENT) => {}
                Err(e) => result = Err(e.into()),
            }
        }
        result
    }

    /// Handles an INTERRUPT. The request is failed with EINTR if it is cancellable and its caller is being
    /// killed.
    pub(super) fn interrupt(&self, unique: u64) {
        let thread = self.all().iter().find_map(|channel| channel.thread_of(unique));
        if let Some(thread) = thread {
            lock(&self.signalled).push((unique, thread));
            self.cancel_killed();
        }
    }

    /// Checks each request whose calling program has received a signal. If the program is now being killed,
    /// the request fails with EINTR.
    pub(super) fn cancel_killed(&self) {
        let all = self.all();
        lock(&self.signalled).retain(|&(unique, thread)| {
            let Some(channel) = all.iter().find(|channel| channel.thread_of(unique).is_some()) else {
                return false;
            };
            let ends = is_killed(thread);
            if ends && channel.remove_pending(unique) {
                channel.cancel(unique);
            }
            !ends
        });
    }
}

/// Whether a request with this opcode may be cancelled while it is running. Only requests without side
/// effects may be cancelled.
pub(super) const fn is_cancellable(op: u32) -> bool {
    matches!(
        op,
        opcode::READ
            | opcode::GETATTR
            | opcode::GETXATTR
            | opcode::LISTXATTR
            | opcode::READLINK
            | opcode::READDIR
            | opcode::LSEEK
            | opcode::STATFS
            | opcode::STATX
    )
}

impl Channel {
    fn new(device: Arc<OwnedFd>) -> Self {
        Self { device, pending: Mutex::default() }
    }

    fn thread_of(&self, unique: u64) -> Option<u32> {
        lock(&self.pending).iter().find(|pending| pending.0 == unique).map(|pending| pending.1)
    }

    /// Registers a request so that it can be cancelled. `unique` is the request's ID, and `thread` is the
    /// application thread that made it.
    pub(super) fn add_pending(&self, unique: u64, thread: u32) {
        lock(&self.pending).push((unique, thread));
    }

    /// Removes a pending request before replying. Returns false if another thread has already replied.
    pub(super) fn remove_pending(&self, unique: u64) -> bool {
        let mut pending = lock(&self.pending);
        // Search from the end, because the request is usually the newest. The list is short, so a linear
        // search is enough.
        let at = pending.iter().rposition(|other| other.0 == unique);
        at.map(|at| pending.swap_remove(at)).is_some()
    }

    fn cancel(&self, unique: u64) {
        match rustix::io::write(&self.device, &OutHeader::error(unique, libc::EINTR).encode()) {
            Ok(_) | Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => {}
            Err(e) => kos_types::log!("kos-fuse: cannot cancel request {unique}: {e}"),
        }
    }

    pub(super) fn device(&self) -> &Arc<OwnedFd> {
        &self.device
    }

    /// Whether the kernel is still waiting for a reply on this channel. `unique` is the request's ID.
    ///
    /// The check has a side effect: if the request was interrupted, the kernel sends its INTERRUPT message
    /// again.
    fn is_pending_in_kernel(&self, unique: u64) -> bool {
        // Ask the kernel whether the request is still pending. The trick is to send an EAGAIN reply to the
        // request's INTERRUPT message, even if there was no such message. The kernel then looks the request
        // up, but does not complete it. Two results mean that the request is pending:
        // - Success, if the request was interrupted.
        // - EINVAL, if it was not interrupted.
        let probe = OutHeader::error(unique | INTERRUPT_BIT, libc::EAGAIN).encode();
        matches!(rustix::io::write(&self.device, &probe), Ok(_) | Err(Errno::INVAL))
    }
}
