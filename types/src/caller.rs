//! Tracks which application thread made the system call that the current thread is serving.
//!
//! A request can wait many minutes for an unreachable leader. If the application is killed meanwhile, it
//! stays blocked in the kernel until the request ends. Waiting code therefore polls [`is_abandoned`], and
//! gives up early.

use std::cell::Cell;
use std::time::Duration;

/// The minimum time that a request waits for the leader, even if the calling program has been killed. It is
/// long enough for a failover to finish.
///
/// Requests should rarely give up, because it then remains unknown whether their change was applied.
pub const KILLED_WAIT: Duration = Duration::from_secs(5);
const SIGKILL: u32 = 9;
/// The index of the `exit_code` field in `/proc/TID/stat`. Counting starts after the command name.
const EXIT_CODE_FIELD: usize = 49;
/// The index of the `flags` field in `/proc/TID/stat`. Counting starts after the command name.
const FLAGS_FIELD: usize = 6;
/// The kernel's `PF_EXITING` thread flag. The `exit_code` field in `/proc/TID/stat` is an exit status only if
/// this flag is set. Otherwise the field holds the signal that last stopped the thread.
const EXITING: u32 = 4;

thread_local! {
    static CURRENT: Cell<u32> = const { Cell::new(0) };
}

/// Records the ID of the application thread whose request the current thread is serving. 0 means no request.
pub fn set(thread: u32) {
    CURRENT.set(thread);
}

/// Returns the ID of the application thread whose request the current thread is serving, or 0.
#[must_use]
pub fn current() -> u32 {
    CURRENT.get()
}

/// Whether the current thread should stop waiting, because the program whose request it serves was killed.
/// Always false until `waited` exceeds `KILLED_WAIT`.
#[must_use]
pub fn is_abandoned(waited: Duration) -> bool {
    waited > KILLED_WAIT && is_killed(current())
}

/// Whether a thread is being terminated by a signal.
///
/// Non-fatal signals do not count, because they must not interrupt a request. No local filesystem returns
/// EINTR from `read` or `stat`.
#[must_use]
pub fn is_killed(thread: u32) -> bool {
    // Checking for SIGKILL is enough. The kernel turns every fatal signal into a pending SIGKILL for all
    // threads of the process.
    let is_pending = || signal_masks(thread).is_some_and(|mask| mask("SigPnd") & 1 << (SIGKILL - 1) != 0);
    // Also check for a thread that is already exiting. By the time a killed thread closes its files, the
    // signal is no longer pending.
    let is_exiting =
        || crate::procfs::read(format!("/proc/{thread}/stat")).is_ok_and(|stat| exits_by_signal(&stat));
    thread != 0 && (is_pending() || is_exiting())
}

/// Reads a thread's signal masks from `/proc/TID/status`. Returns a function that looks up a mask by its
/// field name, such as `SigPnd`.
#[must_use]
pub fn signal_masks(thread: u32) -> Option<impl Fn(&str) -> u64> {
    let status = crate::procfs::read(format!("/proc/{thread}/status")).ok()?;
    Some(move |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
    })
}

fn exits_by_signal(stat: &str) -> bool {
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let field =
        |nth| fields.split_whitespace().nth(nth).and_then(|field| field.parse::<u32>().ok()).unwrap_or(0);
    field(FLAGS_FIELD) & EXITING != 0 && field(EXIT_CODE_FIELD) & 0x7f != 0
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};
    use std::time::Instant;

    use super::*;

    /// Waits until a child process has become a zombie, and then returns the result of `is_killed` for that
    /// process.
    fn was_killed(mut child: Child) -> bool {
        let (stat, began) = (format!("/proc/{}/stat", child.id()), Instant::now());
        while !std::fs::read_to_string(&stat).expect("its state").contains(") Z ") {
            assert!(began.elapsed() < Duration::from_secs(60), "the child did not exit");
            std::thread::sleep(Duration::from_millis(5));
        }
        let was_killed = is_killed(child.id());
        child.wait().expect("reaps");
        was_killed
    }

    #[test]
    fn only_a_program_that_ends_by_a_signal_is_killed() {
        let shell = |script| Command::new("sh").args(["-c", script]).spawn().expect("sh");
        assert!(was_killed(shell("kill -TERM $$")));
        assert!(!was_killed(shell("exit 0")) && !was_killed(shell("exit 9")));
        assert!(!is_killed(std::process::id()) && !is_killed(0));
    }
}
