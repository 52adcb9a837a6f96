//! Thread synchronization primitives. This is the daemon's lowest layer, and depends on none of its other
//! modules.
//!
//! `thread` runs background workers, `change_counter` notifies waiters, `group_commit` implements group
//! commit, and `timed_lock` is a mutex with a timeout. The last two let queued threads give up, so that a
//! thread stuck on a hung disk does not block the others forever.

pub(crate) mod change_counter;
pub(crate) mod group_commit;
pub(crate) mod thread;
pub(crate) mod timed_lock;
