//! Marks the processes of a job, so that a mount can tell which job makes a request.
//!
//! The mark is the soft limit on file locks, which Linux has not enforced since version 2.4. Every descendant inherits
//! it. Unlike a process's environment, it can be read while the process waits for the mount in a page fault or in
//! `execve`. A user can forge it, so it serves only for statistics, and always together with the user ID.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Added to the job's ID, so that the limit stays practically infinite.
const BASE: u64 = 1 << 62;

/// Marks this process. If the administrator has set a hard limit, the process stays unmarked.
///
/// # Errors
/// If the limit cannot be set.
pub fn set(job: u64) -> std::io::Result<()> {
    if getrlimit(Resource::Locks).maximum.is_some() {
        return Ok(());
    }
    Ok(setrlimit(Resource::Locks, Rlimit { current: BASE.checked_add(job), maximum: None })?)
}

/// Returns the job to which a thread belongs.
#[must_use]
pub fn of(thread: u32) -> Option<u64> {
    parse(&crate::procfs::read(format!("/proc/{thread}/limits")).ok()?)
}

fn parse(limits: &str) -> Option<u64> {
    let soft =
        limits.lines().find_map(|line| line.strip_prefix("Max file locks"))?.split_whitespace().next()?;
    soft.parse::<u64>().ok()?.checked_sub(BASE)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_marked_limit_names_a_job() {
        let job = |soft| {
            super::parse(&format!("Max cpu time  7  7  seconds\nMax file locks   {soft}  unlimited  locks\n"))
        };
        assert_eq!(["4611686018427387946", "unlimited", "1024"].map(job), [Some(42), None, None]);
    }
}
