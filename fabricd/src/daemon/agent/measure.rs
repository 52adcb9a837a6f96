//! The thread of an agent that looks at what its jobs use.

use std::thread;
use std::time::Duration;

use kos_kernels::{Attempts, InUse};
use kos_types::{Error, Result};
use rustix::time::{ClockId, clock_gettime};

/// Between two looks; and among very many processes, at most this part of a core goes into them.
const PERIOD: Duration = Duration::from_secs(2);
const PART: u32 = 200;
/// Jobs that are told of.
const JOBS_MAX: usize = 4096;

/// This thread's time on a processor: the wait for one is longest when jobs are busy.
fn worked() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// `tell` is given each look while anything runs, and answers whether to go on.
pub(super) fn start(
    attempts: Attempts,
    tell: impl Fn(Vec<(u64, InUse)>) -> bool + Send + 'static,
) -> Result<()> {
    let look = move || {
        loop {
            let before = worked();
            let mut in_use = attempts.in_use();
            in_use.truncate(JOBS_MAX);
            if !in_use.is_empty() && !tell(in_use) {
                return;
            }
            thread::sleep((worked().saturating_sub(before) * PART).clamp(PERIOD, Duration::from_mins(1)));
        }
    };
    thread::Builder::new().name("measure".into()).spawn(look).map(drop).map_err(|e| Error::io("thread", &e))
}
