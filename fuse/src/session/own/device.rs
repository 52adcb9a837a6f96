//! The descriptors of a connection by /dev/fuse, and the requests that came by each: an answer goes to the same descriptor.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use kos_types::caller::is_killed;
use kos_types::lock;
use rustix::io::Errno;

use super::ioctl;
use super::unanswered::Inherited;
use crate::arena::Left;
use crate::session::protocol::{OutHeader, opcode};

/// In the number of an answer: it answers an INTERRUPT.
const OF_SIGNAL: u64 = 1;

/// One descriptor of a connection, and what came by it.
#[derive(Debug)]
pub(super) struct Channel {
    device: Arc<OwnedFd>,
    /// Unanswered requests that may be given up, and their threads.
    pending: Mutex<Vec<(u64, u32)>>,
}

/// All of a connection.
#[derive(Debug)]
pub(super) struct Channels {
    first: Arc<Channel>,
    others: Mutex<Vec<Arc<Channel>>>,
    /// Requests that may be given up, with threads whose signal did not end them. The kernel reports only the first
    /// signal.
    signalled: Mutex<Vec<(u64, u32)>>,
    /// Requests that an earlier process left unanswered, and where they came from.
    inherited: Mutex<Vec<(Arc<Channel>, Inherited)>>,
}

impl Channels {
    pub(super) fn new(device: Arc<OwnedFd>) -> Self {
        Self {
            first: Arc::new(Channel::new(device)),
            others: Mutex::default(),
            signalled: Mutex::default(),
            inherited: Mutex::default(),
        }
    }

    /// One that is there already.
    pub(super) fn add(&self, device: OwnedFd) {
        lock(&self.others).push(Arc::new(Channel::new(Arc::new(device))));
    }

    pub(super) fn first(&self) -> &Arc<Channel> {
        &self.first
    }

    /// One more.
    pub(super) fn more(&self) -> io::Result<()> {
        self.add(ioctl::clone(&self.first.device)?);
        Ok(())
    }

    pub(super) fn all(&self) -> Vec<Arc<Channel>> {
        let others = lock(&self.others);
        [Arc::clone(&self.first)].into_iter().chain(others.iter().cloned()).collect()
    }

    /// Take over requests of an earlier process, as far as the kernel still waits for them. Answers those that have no answer and
    /// were not done.
    pub(super) fn inherit(&self, left: Vec<Left>) -> Vec<Inherited> {
        let all = self.all();
        // The same may have been read, and then kept.
        let found: BTreeMap<u64, Inherited> = left
            .into_iter()
            .filter_map(Inherited::new)
            .map(|request| (request.header.unique, request))
            .collect();
        let (told, found): (BTreeMap<_, _>, BTreeMap<_, _>) =
            found.into_iter().partition(|(_, request)| request.is_told());
        let awaited = found.into_iter().filter_map(|(unique, request)| {
            let channel = all.iter().find(|channel| channel.awaits(unique))?;
            Some((Arc::clone(channel), request))
        });
        lock(&self.inherited).extend(awaited);
        told.into_values().collect()
    }

    /// One of the requests that were taken over.
    pub(super) fn next_inherited(&self) -> Option<(Arc<Channel>, Inherited)> {
        lock(&self.inherited).pop()
    }

    /// Answer in another thread's place, by whichever descriptor the request came. `NotFound` when it has been
    /// answered.
    pub(super) fn answer(&self, unique: u64, errno: i32) -> io::Result<()> {
        let text = OutHeader::error(unique, errno).encode();
        let mut told = Err(io::ErrorKind::NotFound.into());
        for channel in self.all() {
            match rustix::io::write(&channel.device, &text) {
                Ok(_) => return Ok(()),
                // Not by this one.
                Err(Errno::NOENT) => {}
                Err(e) => told = Err(e.into()),
            }
        }
        told
    }

    /// The thread of a request has a signal. If that ends it, the request is answered EINTR, provided that it may be
    /// given up.
    pub(super) fn interrupt(&self, unique: u64) {
        let thread = self.all().iter().find_map(|channel| channel.thread_of(unique));
        if let Some(thread) = thread {
            lock(&self.signalled).push((unique, thread));
            self.look();
        }
    }

    /// Whether threads that had a signal end by another one.
    pub(super) fn look(&self) {
        let all = self.all();
        lock(&self.signalled).retain(|&(unique, thread)| {
            let Some(channel) = all.iter().find(|channel| channel.thread_of(unique).is_some()) else {
                return false;
            };
            let ends = is_killed(thread);
            if ends && channel.forget(unique) {
                channel.give_up(unique);
            }
            !ends
        });
    }
}

/// Requests that change nothing, and may be answered before they are done.
pub(super) const fn may_be_given_up(op: u32) -> bool {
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

    /// A request of this thread begins, which may be given up.
    pub(super) fn begin(&self, unique: u64, thread: u32) {
        lock(&self.pending).push((unique, thread));
    }

    /// A request is about to be answered. Whether it was unanswered.
    pub(super) fn forget(&self, unique: u64) -> bool {
        let mut pending = lock(&self.pending);
        // Few, and the newest most often.
        let at = pending.iter().rposition(|other| other.0 == unique);
        at.map(|at| pending.swap_remove(at)).is_some()
    }

    fn give_up(&self, unique: u64) {
        match rustix::io::write(&self.device, &OutHeader::error(unique, libc::EINTR).encode()) {
            Ok(_) | Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => {}
            Err(e) => kos_types::log!("kos-fuse: cannot cancel request {unique}: {e}"),
        }
    }

    pub(super) fn device(&self) -> &Arc<OwnedFd> {
        &self.device
    }

    /// Whether the kernel still waits for a request of this channel. If it had a signal since, the kernel reports that
    /// once more.
    fn awaits(&self, unique: u64) -> bool {
        // An answer to a signal: the kernel looks for its request, and asks for it again if there was a signal.
        let asked = OutHeader::error(unique | OF_SIGNAL, libc::EAGAIN).encode();
        matches!(rustix::io::write(&self.device, &asked), Ok(_) | Err(Errno::INVAL))
    }
}
