//! Makes sure that an attempt's output is committed before the agent reports its exit.

use std::path::Path;
use std::time::{Duration, Instant};

use fabricd::agent_protocol::{EXIT_LOST, OUTPUT_LOST};
use kos_fuse::probe::{self, ProbeOutcome};
use kos_kernels::Ended;
use kos_types::Losses;

/// The timeout for the mount to commit its buffered writes. It is longer than any request waits while the
/// leader is reachable.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(4);

/// Flushes the mount, and returns the attempt's result for the leader. The result is normally `ended`, but
/// becomes a failure if the flush fails or the mount has discarded any writes since the attempt `began`.
/// Discarded writes fail every running attempt, because the mount does not know which process made them.
pub(super) fn verify(mount: &Path, began: Instant, ended: Ended) -> Ended {
    let Err(why) = flush(mount, began) else { return ended };
    Ended { exit: EXIT_LOST, reason: format!("{OUTPUT_LOST}: {why}"), ..ended }
}

fn flush(mount: &Path, began: Instant) -> Result<(), String> {
    // Flush the mount with an fsync of its `sys` directory. An fsync of the root directory would also clear
    // any pending error about lost writes, and the next `kos sync` must still report that error.
    match probe::fsync(&mount.join("sys"), FLUSH_TIMEOUT, |_waited| ()).map_err(|e| e.to_string())? {
        ProbeOutcome::Fuse => {}
        ProbeOutcome::Error(errno) => return Err(format!("cannot flush {}: {errno}", mount.display())),
        ProbeOutcome::Other | ProbeOutcome::TimedOut => {
            return Err(format!("{} does not answer", mount.display()));
        }
    }
    match Losses::of_mount(mount).map_err(|e| e.to_string())?.latest.pop() {
        Some(loss) if loss.age <= began.elapsed() => Err(format!("writes to {} were discarded", loss.path)),
        _ => Ok(()),
    }
}
