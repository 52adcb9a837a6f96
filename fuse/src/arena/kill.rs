//! Crash injection for tests of the arena, the shared memory that survives a crash of the mount process.
//!
//! A simulated crash unwinds the thread between two writes to the arena. As in a real crash, the thread's
//! destructors do not modify the arena.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};

thread_local! {
    /// The number of writes to shared memory that remain before the simulated crash. `None` if no crash is
    /// scheduled.
    static REMAINING: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The panic payload of a simulated crash.
struct Killed;

/// A crash point, called before each write to shared memory. It normally returns true, and the caller
/// performs the write.
///
/// When the simulated crash is due, it unwinds the thread instead. Calls from destructors during the
/// unwinding return false, so that they skip their writes.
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

/// Makes the simulated crash happen at the next write to shared memory. Call this only inside [`after`].
pub(crate) fn now() {
    REMAINING.set(Some(0));
}

/// Runs `work` with a simulated crash. `changes` is the number of writes to shared memory that succeed before
/// the crash. Destructors that run after the crash leave that memory unchanged. Returns true if `work`
/// finished without crashing.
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
