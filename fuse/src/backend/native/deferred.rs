//! The queue of FUSE requests that arrived over io_uring and may block. A thread pool serves this queue, so
//! the io_uring threads stay free for other requests.
//!
//! The queue cannot grow without bound. Each request in it occupies one of a limited number of io_uring
//! entries.

use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, PoisonError};

use kos_types::caller::is_killed;
use kos_types::lock;

use super::reply::{NativeReply, SharedReply};
use super::ring::RingReply;
use super::slow::SlowRequests;
use crate::backend::protocol::InHeader;

/// A request that was passed to the thread pool and has not been answered yet.
#[derive(Debug, Clone)]
struct PendingReply {
    reply: SharedReply,
    unique: u64,
    thread: u32,
    /// Whether the request is read-only, so that it can be cancelled while it is still running.
    cancellable: bool,
}

/// A request that is queued for the thread pool.
pub(super) struct DeferredRequest {
    pub(super) header: InHeader,
    pub(super) args: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) reply: NativeReply,
}

#[derive(Default)]
struct DeferredState {
    queue: VecDeque<DeferredRequest>,
    /// All unanswered requests, so that they can be interrupted or timed out.
    pending: Vec<PendingReply>,
    /// Requests whose caller has received a non-fatal signal. They are watched because a later signal may
    /// still kill the caller.
    signalled: Vec<PendingReply>,
    ended: bool,
}

/// The requests that a connection's io_uring threads have passed to the thread pool.
#[derive(Default)]
pub(super) struct DeferredQueue {
    state: Mutex<DeferredState>,
    available: Condvar,
    /// Remembers which requests were recently slow on an io_uring thread, by inode and opcode. Similar
    /// requests then go to the thread pool.
    pub(super) slow: SlowRequests,
}

impl DeferredQueue {
    pub(super) fn push(
        &self,
        header: &InHeader,
        (args, payload): (&[u8], &[u8]),
        cancellable: bool,
        reply: RingReply,
    ) {
        let shared = SharedReply::new(reply);
        let reply = NativeReply::to_shared(header.unique, shared.clone());
        let request =
            DeferredRequest { header: *header, args: args.to_vec(), payload: payload.to_vec(), reply };
        let mut state = lock(&self.state);
        state.pending.retain(|pending| !pending.reply.is_taken());
        state.pending.push(PendingReply {
            reply: shared,
            unique: header.unique,
            thread: header.pid,
            cancellable,
        });
        state.queue.push_back(request);
        drop(state);
        self.available.notify_one();
    }

    /// Sends an error reply to a request that another thread is responsible for. Returns `NotFound` if this
    /// queue has no unanswered request with that ID.
    pub(super) fn fail_request(&self, unique: u64, errno: i32) -> io::Result<()> {
        let found = lock(&self.state).pending.iter().find(|pending| pending.unique == unique).cloned();
        let reply = found.and_then(|pending| pending.reply.take()).ok_or(io::ErrorKind::NotFound)?;
        reply.error(errno);
        Ok(())
    }

    /// Handles a FUSE INTERRUPT for a request that was passed to the thread pool. The request is cancelled
    /// only if it is read-only and the calling program is being killed.
    pub(super) fn interrupt(&self, unique: u64) {
        let mut state = lock(&self.state);
        let found =
            state.pending.iter().find(|pending| pending.unique == unique && pending.cancellable).cloned();
        state.signalled.extend(found);
        drop(state);
        self.cancel_killed();
    }

    /// Checks each request whose calling program has received a signal. If the program is now being killed,
    /// the request fails with EINTR.
    pub(super) fn cancel_killed(&self) {
        lock(&self.state).signalled.retain(|pending| {
            if !is_killed(pending.thread) {
                return !pending.reply.is_taken();
            }
            if let Some(reply) = pending.reply.take() {
                reply.error(libc::EINTR);
            }
            false
        });
    }

    pub(super) fn shut_down(&self) {
        let mut state = lock(&self.state);
        state.ended = true;
        state.queue.clear();
        drop(state);
        self.available.notify_all();
    }

    /// Waits for the next request. Returns `None` after shutdown.
    pub(super) fn next(&self) -> Option<DeferredRequest> {
        let waiting = |state: &mut DeferredState| state.queue.is_empty() && !state.ended;
        let state = self.available.wait_while(lock(&self.state), waiting);
        state.unwrap_or_else(PoisonError::into_inner).queue.pop_front()
    }
}
