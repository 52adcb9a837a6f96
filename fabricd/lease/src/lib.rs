//! Leases with a clock and threads: [`LeaseServer`] grants them at the leader, [`LeaseClient`] holds those of a mount. They know
//! nothing of sockets, FUSE or tables: messages come and go through closures.

mod client;
mod resident;
mod server;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub use client::{LeaseClient, Link, Opened};
pub use resident::reside;
pub use server::{Change, LeaseServer, Log, Outbox};

/// Without anything to wait for, look at the time so often.
const IDLE: Duration = Duration::from_secs(1);

/// Microseconds of the clock that goes on while the machine sleeps: a lease must not outlive that.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // Since the machine's start, so neither is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

/// How long to wait for a deadline.
fn rest(now: u64, due: Option<u64>) -> Duration {
    due.map_or(IDLE, |due| Duration::from_micros(due.saturating_sub(now)).min(IDLE))
}
