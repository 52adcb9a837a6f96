//! Raises the CPU priority of the threads for heartbeats, session renewals and Raft. If these threads ran
//! late, the machine would appear to have failed.
//!
//! These threads also wait for locks that ordinary threads hold, so an overload raises all threads of the process.

use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, getpriority_process, setpriority_process};
use rustix::thread::gettid;

/// The niceness of latency-critical threads. It gives them about nine times the CPU share of an ordinary
/// thread.
pub(crate) const NICENESS: i32 = -10;
/// The usual niceness of ordinary and of latency-critical threads, each with its niceness during an overload. All four
/// values differ, so a thread's niceness tells its kind, and a new thread inherits the right one.
const LEVELS: [(i32, i32); 2] = [(0, -15), (NICENESS, -20)];

/// Raises the priority of the calling thread. Threads and processes that it starts afterwards inherit the
/// priority.
///
/// Without `CAP_SYS_NICE`, this does nothing. The thread then responds more slowly under load, but still
/// works correctly.
pub fn raise_thread_priority() {
    let niceness = if crate::overload_factor() > 1 { LEVELS[1].1 } else { NICENESS };
    if let Err(e) = set_niceness(gettid(), niceness) {
        crate::log!("cannot raise the priority of a thread: {e}");
    }
}

/// Gives each thread of this process the niceness for its kind. A niceness that an administrator has chosen stays.
pub(crate) fn adapt_all_threads(is_overloaded: bool) -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/task")? {
        let thread = entry?.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?));
        let thread = thread.ok_or(io::ErrorKind::InvalidData)?;
        let present = match getpriority_process(Some(thread)) {
            Err(Errno::SRCH) => continue,
            present => present?,
        };
        if let Some((usual, raised)) = LEVELS.into_iter().find(|level| [level.0, level.1].contains(&present))
        {
            set_niceness(thread, if is_overloaded { raised } else { usual })?;
        }
    }
    Ok(())
}

/// Gives the calling thread the usual priority, if it has inherited a higher one.
pub(crate) fn drop_raised_priority() -> io::Result<()> {
    Ok(setpriority_process(None, getpriority_process(None)?.max(0))?)
}

fn set_niceness(thread: Pid, niceness: i32) -> io::Result<()> {
    match setpriority_process(Some(thread), niceness) {
        // The process lacks `CAP_SYS_NICE`, or the thread has ended.
        Err(Errno::ACCESS | Errno::PERM | Errno::SRCH) => Ok(()),
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    #[test]
    fn overload_raises_each_kind_of_thread_until_it_ends() {
        let step = Barrier::new(4);
        let observe = |niceness| {
            setpriority_process(Some(gettid()), niceness).expect("tests run as root");
            [(); 2].map(|()| {
                step.wait();
                step.wait();
                getpriority_process(Some(gettid())).expect("a niceness")
            })
        };
        let seen = thread::scope(|scope| {
            let threads = [0, NICENESS, 5].map(|niceness| scope.spawn(move || observe(niceness)));
            for is_overloaded in [true, false] {
                step.wait();
                adapt_all_threads(is_overloaded).expect("adapts");
                step.wait();
            }
            threads.map(|thread| thread.join().expect("no panic"))
        });
        assert_eq!(seen, [[-15, 0], [-20, -10], [5, 5]]);
    }
}
