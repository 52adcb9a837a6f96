//! The threads that wrote a file's buffer, so that only their processes commit it when they close the file.
//!
//! Every child process closes the descriptors that it inherited. If those closes committed too, a program with an open log could
//! start no other program while the leader is away, not even the one that brings the leader back.

use std::path::Path;

/// Stands for a thread that the kernel did not identify, or that exceeded `THREADS_MAX`.
pub(super) const UNKNOWN: u32 = 0;
/// Number of writer threads that are tracked individually.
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

    /// Whether every writer is still running, and in another process than `closer`. In doubt the answer is no.
    pub(super) fn are_others_than(&self, closer: u32) -> bool {
        let exists = |path: String| Path::new(&path).exists();
        let is_other = |&writer: &u32| {
            // In this order: a sibling that exits between the two checks must not pass both.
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
