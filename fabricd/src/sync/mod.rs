//! Thread synchronization primitives. This is the daemon's lowest layer, and depends on none of its other
//! modules. The submodules are:
//! - `thread`, which runs background workers.
//! - `change_counter`, which tells waiting threads that something has changed.
//! - `group_commit`, which combines the work of concurrent callers into batches.
//! - `timed_lock`, a mutex with a timeout.
//!
//! In `group_commit` and `timed_lock`, waiting threads can give up. A thread that is stuck on a hung disk
//! therefore does not block the others forever.

pub(crate) mod change_counter;
pub(crate) mod group_commit;
pub(crate) mod thread;
pub(crate) mod timed_lock;
