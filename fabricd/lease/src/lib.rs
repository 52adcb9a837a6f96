//! The runtime for leases, which let mounts cache data and buffer writes without losing consistency.
//!
//! The lease rules are state machines without I/O in `kos_core::lease`. This crate drives each state machine
//! under a mutex, and adds clocks and threads. [`LeaseServer`] grants and recalls leases on the leader, and
//! [`LeaseClient`] holds the leases of one mount. `start_in_process_client` connects the two for a mount in the leader's own
//! process.
//!
//! The crate knows nothing about sockets, FUSE or the metadata store. Messages are sent through callbacks,
//! which run under the mutex and therefore must not block.

mod client;
mod in_process;
mod server;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub use client::{LeaseClient, LeaseClientTransport, OpenedSession};
pub use in_process::start_in_process_client;
pub use server::{ChangeGuard, LeaseServer, SessionOutbox, SessionStore};

/// The longest time that a background thread sleeps before it checks the clock again.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Returns `CLOCK_BOOTTIME` in microseconds. This clock advances during system suspend, so a suspend cannot
/// extend a lease.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // The clock counts from boot, so neither field is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

/// Returns how long to sleep until the deadline `due`, at most `SLEEP_MAX`.
fn sleep_time(now: u64, due: Option<u64>) -> Duration {
    due.map_or(SLEEP_MAX, |due| Duration::from_micros(due.saturating_sub(now)).min(SLEEP_MAX))
}
