//! After an answer one thread looks for the next request for a moment before it sleeps. A program that asks again at once then
//! waits for no processor to wake, which takes longer than most requests. Where that finds nothing it is tried ever more seldom.

use std::os::fd::AsFd;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// For a program to wake and ask again.
const LIMIT: Duration = Duration::from_micros(50);
/// After misses in a row up to 2 to the power of this many answers go without: less than a microsecond is lost with each.
const DOUBLED_MAX: u32 = 6;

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

/// Of one connection. Who looks has the lock; there is none with one processor, which the program needs.
#[derive(Debug)]
pub(super) struct BusyPoll(Option<Mutex<Backoff>>);

impl BusyPoll {
    pub(super) fn new() -> Self {
        Self(thread::available_parallelism().is_ok_and(|cores| cores.get() > 1).then(Mutex::default))
    }

    /// Return once `device` has a request, or it is not worth looking any longer.
    pub(super) fn wait(&self, device: &impl AsFd) {
        let Some(mut backoff) = self.0.as_ref().and_then(|backoff| backoff.try_lock().ok()) else { return };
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
    fn looks_that_find_nothing_become_rare_until_one_does() {
        let mut backoff = Backoff::default();
        assert_eq!(looks(&mut backoff, 1000, |nth| nth % 5 != 0), 1000, "rows of requests");
        assert_eq!(looks(&mut backoff, 64, |_| false), 7);
        assert_eq!(looks(&mut backoff, 6400, |_| false), 100);
        assert!(looks(&mut backoff, 1000, |_| true) > 1000 - 64);
    }
}
