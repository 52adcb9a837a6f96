//! The queue of io_uring requests that may block. A ring's thread passes them to a thread pool, so that it
//! can keep serving. The number of ring entries bounds the queue.

use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, PoisonError};

use kos_types::caller::is_killed;
use kos_types::lock;

use super::reply::{Reply, SharedReply};
use super::ring::RingReply;
use super::slow::Slow;
use crate::session::protocol::Header;

/// A deferred request without an answer.
#[derive(Debug, Clone)]
struct Pending {
    reply: SharedReply,
    unique: u64,
    thread: u32,
    /// Whether the request is read-only, so that it can be cancelled while it is still running.
    may_end: bool,
}

/// A request that is queued for the thread pool.
pub(super) struct Job {
    pub(super) header: Header,
    pub(super) args: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) reply: Reply,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// All unanswered requests, so that they can be interrupted or timed out.
    pending: Vec<Pending>,
    /// Requests whose caller received a non-fatal signal, and may still be killed by a later one.
    signalled: Vec<Pending>,
    ended: bool,
}

/// The deferred requests of a connection.
#[derive(Default)]
pub(super) struct Deferred {
    state: Mutex<State>,
    more: Condvar,
    /// Kinds of requests that were slow in a ring's thread.
    pub(super) slow: Slow,
}

impl Deferred {
    pub(super) fn put(
        &self,
        header: &Header,
        (args, payload): (&[u8], &[u8]),
        may_end: bool,
        reply: RingReply,
    ) {
        let shared = SharedReply::new(reply);
        let reply = Reply::to_shared(header.unique, shared.clone());
        let job = Job { header: *header, args: args.to_vec(), payload: payload.to_vec(), reply };
        let mut state = lock(&self.state);
        state.pending.retain(|pending| !pending.reply.is_taken());
        state.pending.push(Pending { reply: shared, unique: header.unique, thread: header.pid, may_end });
        state.jobs.push_back(job);
        drop(state);
        self.more.notify_one();
    }

    /// Fails a request with `errno` on behalf of the thread that serves it. Returns `NotFound` if the request
    /// is not pending here.
    pub(super) fn answer(&self, unique: u64, errno: i32) -> io::Result<()> {
        let found = lock(&self.state).pending.iter().find(|pending| pending.unique == unique).cloned();
        let reply = found.and_then(|pending| pending.reply.take()).ok_or(io::ErrorKind::NotFound)?;
        reply.error(errno);
        Ok(())
    }

    /// Handles an INTERRUPT of a deferred request. A read-only request is cancelled if its caller is being
    /// killed.
    pub(super) fn interrupt(&self, unique: u64) {
        let mut state = lock(&self.state);
        let found = state.pending.iter().find(|pending| pending.unique == unique && pending.may_end).cloned();
        state.signalled.extend(found);
        drop(state);
        self.look();
    }

    /// Replies EINTR to the interrupted requests whose caller is now being killed.
    pub(super) fn look(&self) {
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

    pub(super) fn end(&self) {
        let mut state = lock(&self.state);
        state.ended = true;
        state.jobs.clear();
        drop(state);
        self.more.notify_all();
    }

    /// Waits for the next request. Returns `None` after shutdown.
    pub(super) fn next(&self) -> Option<Job> {
        let waiting = |state: &mut State| state.jobs.is_empty() && !state.ended;
        let state = self.more.wait_while(lock(&self.state), waiting);
        state.unwrap_or_else(PoisonError::into_inner).jobs.pop_front()
    }
}
