//! `kos submit --wait` for a service: waits until its replicas are healthy, or have failed to start.

use super::tree::JobHandle;
use super::{CANCEL, wait};
use crate::cli::{Failure, Outcome, print_error};
use std::slice;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);
/// A replica has failed to start when this many of its attempts have ended. The first can end for another reason, such
/// as the failure of its machine.
const ATTEMPTS_MAX: u32 = 2;
/// Part of the reason why an attempt ends when its startup time is over. Such an attempt is too slow to repeat.
const STARTUP_OVER: &str = "within its startup time";

pub(super) fn is_service(job: &JobHandle) -> bool {
    job.dir.join("address").exists()
}

/// Returns the exit status for `kos submit`. A service that fails to start is cancelled, which restores its previous
/// version.
pub(super) fn await_verdict(job: &JobHandle) -> Outcome<u8> {
    let read = |file| job.read(file).map_err(|e| Failure::io("read", &job.dir.join(file), &e));
    while !job.status()?.has_ended() {
        if is_healthy(&read("why")?) {
            return Ok(0);
        }
        if let Some(why) = start_failure(&read("tasks")?) {
            job.write_ctl(CANCEL)?;
            let id = job.id;
            print_error(format_args!(
                "job {id} was cancelled, because a replica failed to start: {why}; run `kos logs --merge {id}` to see \
                 its output"
            ));
            return job.await_end().map(|()| 1);
        }
        std::thread::sleep(POLL);
    }
    wait::until_finished(slice::from_ref(job))
}

/// Whether a job's file `why` says that all replicas are healthy.
fn is_healthy(why: &str) -> bool {
    let counts = why.lines().find_map(|line| line.split_once(" replicas are healthy")?.0.split_once(" of "));
    counts.is_some_and(|(healthy, wanted)| healthy == wanted && healthy != "0")
}

/// Finds a replica that has failed to start in a job's file `tasks`, and returns the reason.
fn start_failure(tasks: &str) -> Option<String> {
    tasks.lines().find_map(|line| {
        let [_, state, attempt, exit, _, _, reason] = line.split('\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        let ended = attempt.parse::<u32>().ok()?.saturating_sub((state == "running").into());
        let why =
            || if reason.is_empty() { format!("it exited with status {exit}") } else { reason.to_owned() };
        (ended >= ATTEMPTS_MAX || reason.contains(STARTUP_OVER)).then(why)
    })
}
