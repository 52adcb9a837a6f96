//! Whether a thread that was answered, and has asked nothing since, has run: the kernel counts a time from then.

use std::collections::HashMap;
use std::fs;

use super::times::Unheard;

/// Clock ticks on a processor, of which one is whole: far more than it takes to use an answer.
const TICKS: u64 = 2;

/// The ticks that threads had when they were first found waiting for a processor.
#[derive(Default)]
pub(super) struct Progress(HashMap<Unheard, u64>);

/// The ticks of a thread that runs or wants to. An answer wakes its thread, so one that sleeps again or has ended has used it.
fn runnable(thread: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
    // Behind its name, which may have any letter.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let (user, system) = (fields.get(11)?.parse::<u64>().ok()?, fields.get(12)?.parse::<u64>().ok()?);
    (fields[0] == "R").then_some(user + system)
}

impl Progress {
    /// Those of them that have run. The others are looked at again with the next call.
    pub(super) fn have_run(&mut self, unheard: Vec<Unheard>) -> Vec<Unheard> {
        let before = std::mem::take(&mut self.0);
        let has_run = |one: &Unheard| {
            let Some(ticks) = runnable(one.thread) else { return true };
            let first = *self.0.entry(*one).or_insert_with(|| before.get(one).copied().unwrap_or(ticks));
            ticks >= first + TICKS
        };
        unheard.into_iter().filter(has_run).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use super::*;

    fn until_it_has_run(progress: &mut Progress, thread: u32) {
        let (one, began) = (Unheard { thread, count: 1 }, Instant::now());
        while progress.have_run(vec![one]).is_empty() {
            assert!(began.elapsed() < Duration::from_secs(60), "thread {thread} has not run");
        }
    }

    #[test]
    fn one_that_wants_a_processor_has_run_once_it_has_had_one() {
        let (mut progress, thread) =
            (Progress::default(), rustix::thread::gettid().as_raw_pid().cast_unsigned());
        assert_eq!(progress.have_run(vec![Unheard { thread, count: 1 }]), []);
        until_it_has_run(&mut progress, thread);
        assert_eq!(progress.have_run(vec![Unheard { thread, count: 2 }]), [], "that was before this answer");
    }

    #[test]
    fn one_that_sleeps_or_has_ended_has_run() {
        let mut sleeps = Command::new("sleep").arg("600").spawn().expect("sleep");
        until_it_has_run(&mut Progress::default(), sleeps.id());
        sleeps.kill().and_then(|()| sleeps.wait()).expect("it ends");
        let gone = vec![Unheard { thread: sleeps.id(), count: 1 }];
        assert_eq!(Progress::default().have_run(gone.clone()), gone);
    }
}
