//! Crash injection for tests. A thread is "killed" between two arena writes: it unwinds, and its destructors
//! no longer modify the arena.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};

thread_local! {
    /// Arena writes that remain before the simulated crash, or `None` if no crash is scheduled.
    static REMAINING: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The panic payload of a simulated crash.
struct Killed;

/// Called before each arena write, and returns whether to perform it. Starts unwinding when the simulated
/// crash is due.
pub(crate) fn is_alive() -> bool {
    match REMAINING.get() {
        None => true,
        Some(0) if std::thread::panicking() => false,
        Some(0) => panic::resume_unwind(Box::new(Killed)),
        Some(left) => {
            REMAINING.set(Some(left - 1));
            true
        }
    }
}

/// Makes the simulated crash happen at the next arena write. Call this only inside [`after`].
pub(crate) fn now() {
    REMAINING.set(Some(0));
}

/// Runs `work` and simulates a crash after `changes` arena writes. Values that are dropped after the crash
/// leave the arena unchanged. Returns true if `work` finished without crashing.
pub(crate) fn after(changes: usize, work: impl FnOnce()) -> bool {
    REMAINING.set(Some(changes));
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    REMAINING.set(None);
    match result {
        Ok(()) => true,
        Err(why) if why.is::<Killed>() => false,
        Err(why) => panic::resume_unwind(why),
    }
}
