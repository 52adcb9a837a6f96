//! Makes sure that an attempt's output is committed before the agent reports its exit.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_fuse::probe::{self, ProbeOutcome};
use kos_kernels::Ended;
use kos_types::mounts::{Filesystem, open_root};
use kos_types::{Losses, xattr};
use rustix::io::Errno;

use crate::agent_protocol::{EXIT_LOST, OUTPUT_LOST};

/// How long the agent waits for a flush that writes no stripe. This is longer than any request from the mount can take,
/// provided that the leader is reachable.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(4);

/// The mounts through which a task may have written, and that nobody else flushes for it.
pub(super) struct TaskMounts {
    pub(super) main: PathBuf,
    pub(super) includes_main: bool,
    /// Whether the task sees the machine's other mounts of the filesystem, such as `/home`.
    pub(super) includes_others: bool,
}

impl TaskMounts {
    /// Returns one mount point for each mount process.
    fn points(&self) -> io::Result<Vec<PathBuf>> {
        let others = self.includes_others.then(|| Filesystem::at(&self.main)).transpose()?;
        let others = others.iter().flat_map(Filesystem::other_servers);
        Ok(self.includes_main.then(|| self.main.clone()).into_iter().chain(others).collect())
    }
}

/// Flushes the mounts after a task has ended, and returns the result to report to the leader.
///
/// The task's own result is replaced by a failure in two cases:
///
/// - A flush fails, unless only files that the user has not written lack quota or space. `uid` is the task's user.
/// - A mount has discarded any writes since the task started. The mount does not know which process made
///   those writes, so every task that was running fails.
pub(super) fn verify(mounts: &TaskMounts, (began, uid): (Instant, u32), ended: Ended) -> Ended {
    let points = mounts.points().map_err(|e| format!("cannot find the machine's mounts: {e}"));
    let flushed = points.and_then(|points| points.iter().try_for_each(|point| flush(point, began, uid)));
    let Err(why) = flushed else { return ended };
    Ended { exit: EXIT_LOST, reason: format!("{OUTPUT_LOST}: {why}"), ..ended }
}

fn flush(mount: &Path, began: Instant, uid: u32) -> Result<(), String> {
    match probe::flush(mount, FLUSH_TIMEOUT).map_err(|e| e.to_string())? {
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
    let Ok(root) = open_root(mount) else { return false };
    rustix::fs::fgetxattr(root, xattr::UNFLUSHED, &mut owners[..]).is_ok_and(|len| {
        len > 0 && String::from_utf8_lossy(&owners[..len]).lines().all(|owner| owner.parse() != Ok(uid))
    })
}
