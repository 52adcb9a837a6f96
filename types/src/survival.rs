//! Decides how Linux treats the processes of kosfs when memory runs out, and when they crash. Child processes inherit
//! the score and the filter for core dumps, so each job resets them.

use std::{fs, io};

use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};

const OOM_SCORE: &str = "/proc/self/oom_score_adj";
/// Linux kills a process with this score only after almost all others.
const DAEMON_SCORE: i32 = -900;
/// A job's score exceeds the daemon's by at least this, which stands for a quarter of the machine's memory. With more,
/// Linux would kill small jobs before a login program that leaks.
const JOB_MARGIN: i32 = 250;
const SCORE_MAX: i32 = 1000;
const CORE_FILTER: &str = "/proc/self/coredump_filter";
/// Linux's default selection of the memory in a core dump.
const USUAL_CORE_FILTER: &str = "0x33";

fn oom_score() -> io::Result<i32> {
    fs::read_to_string(OOM_SCORE)?.trim().parse().map_err(io::Error::other)
}

/// Protects this process from the out-of-memory killer, and keeps its memory out of core dumps. A dump would allocate
/// all shared buffers, and store file data and keys outside an encrypted data directory.
///
/// Call this early, because it also locks the pages of the present mappings, as they are used. Before Linux kills a
/// process for lack of memory, it evicts the code of all programs, and a daemon would then stall until its leases expire.
pub fn protect_daemon() {
    match mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT) {
        // Only a privileged process may lock that much.
        Ok(()) | Err(Errno::NOMEM | Errno::PERM) => {}
        Err(e) => crate::log!("cannot lock the program's code in memory: {e}"),
    }
    let lower =
        |score| if score > DAEMON_SCORE { fs::write(OOM_SCORE, DAEMON_SCORE.to_string()) } else { Ok(()) };
    for (file, written) in
        [(OOM_SCORE, oom_score().and_then(lower)), (CORE_FILTER, fs::write(CORE_FILTER, "0"))]
    {
        match written {
            // Only a privileged process can lower its score, and a kernel without core dumps has no filter.
            Err(e) if !matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound) => {
                crate::log!("cannot set {file}: {e}");
            }
            _ => {}
        }
    }
}

/// Returns the score of a job. If the daemon could not lower its own score, the job gets a higher one instead.
fn job_score(daemon: i32) -> i32 {
    (daemon + JOB_MARGIN).clamp(0, SCORE_MAX)
}

/// Removes the protections that a job's first process has inherited.
///
/// # Errors
/// If the process would keep a raised priority, or stay protected from the out-of-memory killer.
pub fn expose_job() -> io::Result<()> {
    crate::priority::drop_raised_priority()?;
    // If this fails, the job's core dumps are merely incomplete.
    drop(fs::write(CORE_FILTER, USUAL_CORE_FILTER));
    let inherited = oom_score()?;
    fs::write(OOM_SCORE, job_score(inherited).to_string())
        .or_else(|e| if inherited < 0 { Err(e) } else { Ok(()) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn daemon_of_root_locks_its_code() {
        super::protect_daemon();
        let status = std::fs::read_to_string("/proc/self/status").expect("the status");
        let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:")).expect("a line");
        assert_ne!(locked.trim(), "0 kB");
    }

    #[test]
    fn job_is_killed_before_the_daemon_and_never_protected() {
        assert_eq!([-1000, -900, 0, 500].map(super::job_score), [0, 0, 250, 750]);
    }
}
