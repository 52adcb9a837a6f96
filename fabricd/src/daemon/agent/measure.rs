//! The agent's thread that samples the resource usage of running jobs.

use std::thread;
use std::time::Duration;

use kos_kernels::{Attempts, InUse};
use kos_types::{Error, Result};
use rustix::time::{ClockId, clock_gettime};

/// The minimum interval between samples. With many processes the interval grows, so that sampling uses at
/// most 1/`PART` of a core.
const PERIOD: Duration = Duration::from_secs(2);
const PART: u32 = 200;
/// The maximum number of jobs in one usage report.
const JOBS_MAX: usize = 4096;

/// Returns this thread's CPU time. Wall-clock time would overstate the cost of sampling when jobs keep the
/// CPUs busy.
fn worked() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Starts the sampling thread. It passes each non-empty sample to `tell`, and stops when `tell` returns
/// false.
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
