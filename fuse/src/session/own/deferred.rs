//! Requests of a ring that may wait for others: the ring's thread hands them over to a pool of threads, and goes on. There are
//! never more than the rings have entries.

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
    /// It changes nothing: it may be answered before it is done.
    may_end: bool,
}

/// A request for the pool.
pub(super) struct Job {
    pub(super) header: Header,
    pub(super) args: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) reply: Reply,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// All without an answer, for signals and for those that take too long.
    pending: Vec<Pending>,
    /// Those whose threads had a signal that did not end them.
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

    /// Answer in another's place; `NotFound` when it is not here.
    pub(super) fn answer(&self, unique: u64, errno: i32) -> io::Result<()> {
        let found = lock(&self.state).pending.iter().find(|pending| pending.unique == unique).cloned();
        let reply = found.and_then(|pending| pending.reply.take()).ok_or(io::ErrorKind::NotFound)?;
        reply.error(errno);
        Ok(())
    }

    /// As [`Channels::interrupt`](super::device::Channels::interrupt).
    pub(super) fn interrupt(&self, unique: u64) {
        let mut state = lock(&self.state);
        let found = state.pending.iter().find(|pending| pending.unique == unique && pending.may_end).cloned();
        state.signalled.extend(found);
        drop(state);
        self.look();
    }

    /// Whether threads that had a signal end by another one.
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

    /// Wait for a request; none at the end.
    pub(super) fn next(&self) -> Option<Job> {
        let waiting = |state: &mut State| state.jobs.is_empty() && !state.ended;
        let state = self.more.wait_while(lock(&self.state), waiting);
        state.unwrap_or_else(PoisonError::into_inner).jobs.pop_front()
    }
}
