//! The runtime for leases, which let mounts cache data and buffer writes without losing consistency.
//!
//! The lease rules are state machines without I/O in `kos_core::lease`. This crate drives each state machine
//! under a mutex, and adds clocks and threads. [`LeaseServer`] grants and recalls leases on the leader, and
//! [`LeaseClient`] holds the leases of one mount. `reside` connects the two for a mount in the leader's own
//! process.
//!
//! The crate knows nothing about sockets, FUSE or the metadata store. Messages are sent through callbacks,
//! which run under the mutex and therefore must not block.

mod client;
mod resident;
mod server;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub use client::{LeaseClient, Link, Opened};
pub use resident::reside;
pub use server::{Change, LeaseServer, Log, Outbox};

/// The longest time that a background thread sleeps before it checks the clock again.
const IDLE: Duration = Duration::from_secs(1);

/// Returns `CLOCK_BOOTTIME` in microseconds. This clock advances during system suspend, so a suspend cannot
/// extend a lease.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // The clock counts from boot, so neither field is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

/// Returns how long to sleep until the deadline `due`, at most `IDLE`.
fn rest(now: u64, due: Option<u64>) -> Duration {
    due.map_or(IDLE, |due| Duration::from_micros(due.saturating_sub(now)).min(IDLE))
}
