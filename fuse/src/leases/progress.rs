//! Uses /proc to detect whether an application thread has run since the mount last replied to it.
//!
//! The mount needs to know this because a reply's cache timeout (TTL) starts only when the thread runs.
//! Usually the thread's next request proves that it has run. This module covers threads that send no further
//! request.

use std::collections::HashMap;

use super::ttls::UnconfirmedReply;
use crate::thread_state::stat_after_name;

/// The CPU time, in clock ticks, that proves that a thread has processed its reply.
///
/// The tick counter can advance by one after the thread has run only briefly. If it advances by two, the
/// thread has run for at least one full tick. Processing a reply takes far less time.
const TICKS: u64 = 2;

/// Tracks the threads that may not have processed their FUSE reply yet. When a thread is first seen runnable,
/// its CPU time is saved here in clock ticks. A later increase shows that the thread has run.
#[derive(Default)]
pub(super) struct ThreadProgress(HashMap<UnconfirmedReply, u64>);

/// Returns a thread's CPU time in clock ticks, or `None` if the thread is asleep or has exited.
///
/// `None` proves that the thread has processed its reply. The reply woke the thread, and the thread had to
/// run before it could sleep again or exit.
fn ticks_if_runnable(thread: u32) -> Option<u64> {
    let stat = stat_after_name(thread)?;
    let fields: Vec<&str> = stat.split(' ').collect();
    let (user, system) = (fields.get(11)?.parse::<u64>().ok()?, fields.get(12)?.parse::<u64>().ok()?);
    (fields[0] == "R").then_some(user + system)
}

impl ThreadProgress {
    /// Returns the threads that have run since the mount replied to them. For the other threads, the CPU time
    /// is kept for comparison in the next call.
    pub(super) fn have_run(&mut self, unconfirmed: Vec<UnconfirmedReply>) -> Vec<UnconfirmedReply> {
        let before = std::mem::take(&mut self.0);
        let has_run = |reply: &UnconfirmedReply| {
            let Some(ticks) = ticks_if_runnable(reply.thread) else { return true };
            let first = *self.0.entry(*reply).or_insert_with(|| before.get(reply).copied().unwrap_or(ticks));
            ticks >= first + TICKS
        };
        unconfirmed.into_iter().filter(has_run).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use super::*;

    fn until_it_has_run(progress: &mut ThreadProgress, thread: u32) {
        let (reply, began) = (UnconfirmedReply { thread, sequence: 1 }, Instant::now());
        while progress.have_run(vec![reply]).is_empty() {
            assert!(began.elapsed() < Duration::from_secs(60), "thread {thread} has not run");
        }
    }

    #[test]
    fn runnable_thread_has_run_after_using_cpu() {
        let (mut progress, thread) =
            (ThreadProgress::default(), rustix::thread::gettid().as_raw_pid().cast_unsigned());
        assert_eq!(progress.have_run(vec![UnconfirmedReply { thread, sequence: 1 }]), []);
        until_it_has_run(&mut progress, thread);
        assert_eq!(
            progress.have_run(vec![UnconfirmedReply { thread, sequence: 2 }]),
            [],
            "that was before this answer"
        );
    }

    #[test]
    fn sleeping_or_exited_thread_has_run() {
        let mut sleeps = Command::new("sleep").arg("600").spawn().expect("sleep");
        until_it_has_run(&mut ThreadProgress::default(), sleeps.id());
        sleeps.kill().and_then(|()| sleeps.wait()).expect("it ends");
        let gone = vec![UnconfirmedReply { thread: sleeps.id(), sequence: 1 }];
        assert_eq!(ThreadProgress::default().have_run(gone.clone()), gone);
    }
}
