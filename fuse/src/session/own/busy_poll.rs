//! After an answer one thread looks for the next request for a moment before it sleeps. A program that asks again at once then
//! waits for no processor to wake, which takes longer than most requests. Where that finds nothing it is tried ever more seldom,
//! and never while several programs ask: they keep the processors awake, and need them.

use std::os::fd::AsFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// For a program to wake and ask again.
const LIMIT: Duration = Duration::from_micros(50);
/// After misses in a row up to 2 to the power of this many answers go without: less than a microsecond is lost with each.
const DOUBLED_MAX: u32 = 6;
/// A thread is alone that has asked so often since another one did.
const ROW: u32 = 8;

/// Who asked last, and how often in a row. Where two note at once a count is off, which costs one look.
#[derive(Debug, Default)]
struct Row {
    thread: AtomicU32,
    requests: AtomicU32,
}

impl Row {
    /// Note a request of a thread; 0 is the kernel, or one that cannot be seen. Answers whether nobody else has asked lately.
    fn is_alone(&self, thread: u32) -> bool {
        let is_other = thread != 0 && self.thread.swap(thread, Ordering::Relaxed) != thread;
        let requests = if is_other { 0 } else { self.requests.load(Ordering::Relaxed) };
        self.requests.store((requests + 1).min(ROW), Ordering::Relaxed);
        requests == ROW
    }
}

/// Which answers are followed by a look.
#[derive(Debug, Default)]
struct Backoff {
    misses: u32,
    skips: u32,
}

impl Backoff {
    fn is_due(&mut self) -> bool {
        let is_due = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        is_due
    }

    /// One miss is the end of a row of requests, and says nothing of the next row.
    fn note(&mut self, found: bool) {
        self.misses = if found { 0 } else { (self.misses + 1).min(DOUBLED_MAX + 1) };
        self.skips = (1 << self.misses.saturating_sub(1)) - 1;
    }
}

/// Of one connection.
#[derive(Debug)]
pub(super) struct BusyPoll {
    row: Row,
    /// Who looks has it. None with one processor, which the program needs.
    backoff: Option<Mutex<Backoff>>,
}

impl BusyPoll {
    pub(super) fn new() -> Self {
        let has_several = thread::available_parallelism().is_ok_and(|cores| cores.get() > 1);
        Self { row: Row::default(), backoff: has_several.then(Mutex::default) }
    }

    /// A request of this thread is answered. Return once `device` has another, or it is not worth looking any longer.
    pub(super) fn wait(&self, device: &impl AsFd, thread: u32) {
        let backoff = self.backoff.as_ref().filter(|_| self.row.is_alone(thread));
        let Some(mut backoff) = backoff.and_then(|backoff| backoff.try_lock().ok()) else { return };
        if !backoff.is_due() {
            return;
        }
        let (began, mut found) = (Instant::now(), false);
        while !found && began.elapsed() < LIMIT {
            // An error is for the read that follows to tell.
            found = poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0);
        }
        backoff.note(found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of so many answers are followed by a look, of which `finds` says by its number whether it finds a request.
    fn looks(backoff: &mut Backoff, answers: u32, finds: impl Fn(u32) -> bool) -> u32 {
        let mut looks = 0;
        for _ in 0..answers {
            if backoff.is_due() {
                backoff.note(finds(looks));
                looks += 1;
            }
        }
        looks
    }

    #[test]
    fn nobody_looks_while_several_threads_ask() {
        let row = Row::default();
        assert!((0..100).all(|nth| !row.is_alone(7 + nth / 4 % 2)));
        assert!((0..ROW).all(|_| !row.is_alone(9)));
        assert!([9, 0, 9].into_iter().all(|thread| row.is_alone(thread)), "a release is nobody's");
        assert!(!row.is_alone(7));
    }

    #[test]
    fn looks_that_find_nothing_become_rare_until_one_does() {
        let mut backoff = Backoff::default();
        assert_eq!(looks(&mut backoff, 1000, |nth| nth % 5 != 0), 1000, "rows of requests");
        assert_eq!(looks(&mut backoff, 64, |_| false), 7);
        assert_eq!(looks(&mut backoff, 6400, |_| false), 100);
        assert!(looks(&mut backoff, 1000, |_| true) > 1000 - 64);
    }
}
