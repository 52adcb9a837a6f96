//! The first step of `kos down`: warns if the stop endangers the cluster, and lets this machine's jobs save their state.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kos_types::admin::MAINTENANCE_FILE;
use kos_view::stop::{self, StopRisk};
use serde_json::Value;

use crate::cli::{print_error, print_line};
use crate::node::status::reading::write_within;
use crate::node::status::try_read_cluster;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// After the grace period, a task gets SIGTERM, is killed 5 seconds later, and has its output flushed.
const TERMINATION_TIME: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);

/// Does nothing if the status cannot be read. The cluster then has no leader, and its jobs are already frozen.
pub(super) fn run(mount: &Path, machine: &str, grace_secs: u64) {
    let read = || try_read_cluster(mount).map(Value::Object);
    let Some(mut status) = read() else { return };
    let started = Instant::now();
    while stop::has_unknown_tasks(&status, machine) && started.elapsed() < REQUEST_TIMEOUT {
        sleep(POLL);
        status = read().unwrap_or(status);
    }
    for risk in stop::risks(&status, machine) {
        if matches!(risk, StopRisk::Unreadable(_) | StopRisk::Quorum) {
            print_error(format_args!("warning: {risk}"));
        }
    }
    if stop::workers(&status, machine).next().is_none() {
        return;
    }
    let announce = |secs: u64| {
        write_within(&mount.join(MAINTENANCE_FILE), &format!("stop {machine} {secs}"), REQUEST_TIMEOUT)
            .is_ok_and(|is_written| is_written)
    };
    if !announce(grace_secs) {
        if stop::tasks(&status, machine) > 0 {
            print_error(
                "warning: the running jobs get no time to save their state, because the leader is too old or does not answer",
            );
        }
        return;
    }
    let grace_end = Instant::now() + Duration::from_secs(grace_secs);
    let secs_left = || grace_end.saturating_duration_since(Instant::now()).as_secs();
    let (mut informed_leader, mut has_reported) = (status["leader"].clone(), false);
    while Instant::now() < grace_end + TERMINATION_TIME {
        match read() {
            Some(status) if stop::has_unknown_tasks(&status, machine) => {}
            Some(status) if stop::tasks(&status, machine) == 0 => return,
            // Only the leader's memory holds the announcement.
            Some(status) if status["leader"] != informed_leader && announce(secs_left()) => {
                informed_leader = status["leader"].clone();
            }
            _ => {}
        }
        if !std::mem::replace(&mut has_reported, true) {
            print_line(format_args!(
                "waiting up to {grace_secs} s for the running jobs to save their state and exit"
            ));
        }
        sleep(POLL);
    }
}
