//! Busy polling. After a reply, one thread briefly polls for the next request instead of sleeping. This helps
//! because waking an idle CPU takes longer than serving most requests.
//!
//! If polls keep finding no request, the mount polls less often. It does not poll at all while several
//! application threads are sending requests. Those threads already keep the CPUs awake, and they need the CPU
//! time.

use std::os::fd::AsFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// How long to poll: enough for a program to wake up and send its next request.
const LIMIT: Duration = Duration::from_micros(50);
/// The largest exponent of the polling backoff. The mount normally polls for a new request after each reply,
/// and backs off if it finds none. At the maximum, it polls once per 64 (2^6) replies. Unsuccessful polls
/// then waste less than a microsecond per reply.
const BACKOFF_EXPONENT_MAX: u32 = 6;
/// An application thread counts as the only active caller once it has sent this many requests in a row.
const STREAK_MIN: u32 = 8;

/// Tracks which application thread sent the latest request, and how many it has sent in a row. Concurrent
/// updates can miscount, which costs at most one poll.
#[derive(Debug, Default)]
struct CallerStreak {
    thread: AtomicU32,
    requests: AtomicU32,
}

impl CallerStreak {
    /// Records a request from an application thread. Returns true if all recent requests came from that
    /// thread.
    ///
    /// Thread ID 0 stands for the kernel or an unidentified caller. Such a request does not end another
    /// thread's streak.
    fn is_only_caller(&self, thread: u32) -> bool {
        let is_other = thread != 0 && self.thread.swap(thread, Ordering::Relaxed) != thread;
        let requests = if is_other { 0 } else { self.requests.load(Ordering::Relaxed) };
        self.requests.store((requests + 1).min(STREAK_MIN), Ordering::Relaxed);
        requests == STREAK_MIN
    }
}

/// Decides whether a thread should busy-poll for the next request after it has sent a reply.
#[derive(Debug, Default)]
struct PollBackoff {
    misses: u32,
    skips: u32,
}

impl PollBackoff {
    fn is_due(&mut self) -> bool {
        let is_due = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        is_due
    }

    /// Records whether a poll found a request. The backoff starts only at the second empty poll in a row. One
    /// empty poll is normal at the end of every burst of requests.
    fn note(&mut self, found: bool) {
        self.misses = if found { 0 } else { (self.misses + 1).min(BACKOFF_EXPONENT_MAX + 1) };
        self.skips = (1 << self.misses.saturating_sub(1)) - 1;
    }
}

/// The busy-polling state of one connection.
#[derive(Debug)]
pub(super) struct BusyPoll {
    streak: CallerStreak,
    /// The backoff state. A thread holds this lock while it polls.
    ///
    /// `None` disables polling. That is done on a machine with a single CPU, where polling would take the CPU
    /// from the application.
    backoff: Option<Mutex<PollBackoff>>,
}

impl BusyPoll {
    pub(super) fn new() -> Self {
        let has_several = thread::available_parallelism().is_ok_and(|cores| cores.get() > 1);
        Self { streak: CallerStreak::default(), backoff: has_several.then(Mutex::default) }
    }

    /// Busy-polls `device` until another request arrives or the time limit passes. `thread` is the
    /// application thread whose request was just answered. Returns immediately if polling is not worthwhile.
    pub(super) fn wait(&self, device: &impl AsFd, thread: u32) {
        let backoff = self.backoff.as_ref().filter(|_| self.streak.is_only_caller(thread));
        let Some(mut backoff) = backoff.and_then(kos_types::try_lock) else { return };
        if !backoff.is_due() {
            return;
        }
        let (began, mut found) = (Instant::now(), false);
        while !found && began.elapsed() < LIMIT {
            // Stop on an error too. The following read will report it.
            found = poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0);
        }
        backoff.note(found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates replies and returns the number of polls. `finds(n)` says whether the nth poll finds a
    /// request.
    fn count_polls(backoff: &mut PollBackoff, replies: u32, finds: impl Fn(u32) -> bool) -> u32 {
        let mut polls = 0;
        for _ in 0..replies {
            if backoff.is_due() {
                backoff.note(finds(polls));
                polls += 1;
            }
        }
        polls
    }

    #[test]
    fn polling_stops_with_several_callers() {
        let streak = CallerStreak::default();
        assert!((0..100).all(|nth| !streak.is_only_caller(7 + nth / 4 % 2)));
        assert!((0..STREAK_MIN).all(|_| !streak.is_only_caller(9)));
        assert!([9, 0, 9].into_iter().all(|thread| streak.is_only_caller(thread)), "thread 0 is ignored");
        assert!(!streak.is_only_caller(7));
    }

    #[test]
    fn polling_backs_off_until_a_hit() {
        let mut backoff = PollBackoff::default();
        assert_eq!(count_polls(&mut backoff, 1000, |nth| nth % 5 != 0), 1000, "request bursts");
        assert_eq!(count_polls(&mut backoff, 64, |_| false), 7);
        assert_eq!(count_polls(&mut backoff, 6400, |_| false), 100);
        assert!(count_polls(&mut backoff, 1000, |_| true) > 1000 - 64);
    }
}
