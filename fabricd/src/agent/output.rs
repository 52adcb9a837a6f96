//! Makes sure that an attempt's output is committed before the agent reports its exit.

use std::path::Path;
use std::time::{Duration, Instant};

use kos_fuse::probe::{self, ProbeOutcome};
use kos_kernels::Ended;
use kos_types::{Losses, xattr};
use rustix::io::Errno;

use crate::agent_protocol::{EXIT_LOST, OUTPUT_LOST};

/// How long the agent waits for the mount to commit its buffered writes. This is longer than any request from
/// the mount can take, provided that the leader is reachable.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(4);

/// Flushes the mount after a task has ended, and returns the result to report to the leader.
///
/// The task's own result is replaced by a failure in two cases:
///
/// - The flush fails, unless only files that the user has not written lack quota or space. `uid` is the task's user.
/// - The mount has discarded any writes since the task started. The mount does not know which process made
///   those writes, so every task that was running fails.
pub(super) fn verify(mount: &Path, (began, uid): (Instant, u32), ended: Ended) -> Ended {
    let Err(why) = flush(mount, began, uid) else { return ended };
    Ended { exit: EXIT_LOST, reason: format!("{OUTPUT_LOST}: {why}"), ..ended }
}

fn flush(mount: &Path, began: Instant, uid: u32) -> Result<(), String> {
    // Flush the mount by calling fsync on its `sys` directory. Do not use the root directory: an fsync there
    // also clears any pending error about lost writes. The next `kos sync` must still report that error.
    match probe::fsync(&mount.join("sys"), FLUSH_TIMEOUT, |_waited| ()).map_err(|e| e.to_string())? {
        ProbeOutcome::Fuse => {}
        ProbeOutcome::Error(Errno::DQUOT | Errno::NOSPC) if only_others_are_unflushed(mount, uid) => {}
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

/// Whether the mount confirms that it cannot flush some files, and that the user neither owns nor has written any.
fn only_others_are_unflushed(mount: &Path, uid: u32) -> bool {
    let mut owners = vec![0; 64 << 10];
    rustix::fs::getxattr(mount, xattr::UNFLUSHED, &mut owners[..]).is_ok_and(|len| {
        len > 0 && String::from_utf8_lossy(&owners[..len]).lines().all(|owner| owner.parse() != Ok(uid))
    })
}
