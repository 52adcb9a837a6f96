//! Tracks which threads wrote a file's buffered data. A process that wrote nothing can then close the file
//! without committing the data.
//!
//! This matters while the leader is down, because commits then block. Consider a program with an open log
//! file. Each child process inherits the descriptor and closes it. If that close had to commit, every child
//! would hang, including a command that restarts the leader.

use std::path::Path;

/// The placeholder for an unknown thread ID. It is used if the kernel did not identify the writer, or if
/// `THREADS_MAX` writers are already recorded.
pub(super) const UNKNOWN: u32 = 0;
/// The maximum number of thread IDs that are recorded as writers of one file. Further writers are recorded as
/// `UNKNOWN`.
const THREADS_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
pub(crate) struct Writers(Vec<u32>);

impl Writers {
    pub(super) fn add(&mut self, thread: u32) {
        let thread = if self.0.len() < THREADS_MAX { thread } else { UNKNOWN };
        if !self.0.contains(&thread) {
            self.0.push(thread);
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Whether every writer is still running, and none belongs to the process that is closing the file.
    /// `closer` is the ID of the closing thread. Returns false if the answer cannot be determined.
    pub(super) fn are_others_than(&self, closer: u32) -> bool {
        let exists = |path: String| Path::new(&path).exists();
        let is_other = |&writer: &u32| {
            // The order matters: check first that the writer is not in the closing process, and then that it
            // still exists. In the opposite order, a thread of the closing process could exit between the
            // checks. It would then be mistaken for a running thread of another process.
            writer != closer
                && !exists(format!("/proc/{closer}/task/{writer}"))
                && exists(format!("/proc/{writer}"))
        };
        closer != UNKNOWN && !self.0.is_empty() && self.0.iter().all(is_other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_writers_of_other_processes_leave_the_commit_to_them() {
        let (own, sibling) =
            (std::process::id(), rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs());
        let of = |threads: &[u32]| Writers(threads.to_vec());
        assert!(of(&[1]).are_others_than(own));
        for writers in [&[][..], &[1, own], &[1, sibling], &[1, UNKNOWN], &[u32::MAX]] {
            assert!(!of(writers).are_others_than(own), "{writers:?}");
        }
        assert!(!of(&[1]).are_others_than(UNKNOWN));
    }
}
