//! Waits for room in a full cache directory.
//!
//! The mount retries the request, instead of letting the leader block it. A blocked request would hold a
//! connection and perhaps the directory's lease, and eviction may need both.

use std::thread;
use std::time::{Duration, Instant};

use kos_types::limits::EVICTION_WAIT;
use kos_types::{Fabric, Ino, Kind, Result, overload_factor};

pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Whether to retry a request on `ino` that has exceeded a quota. The first attempt was made at `started`.
pub(crate) fn should_retry(fabric: &impl Fabric, ino: Ino, started: Instant) -> bool {
    started.elapsed() < EVICTION_WAIT * overload_factor()
        && fabric.attr(ino).is_ok_and(|attr| attr.is_in_cache_tree())
}

/// Runs a request on `ino`, and retries it while the inode's cache directory is full. The caller must not
/// hold a lease on any directory.
pub(crate) fn retry<R>(fabric: &impl Fabric, ino: Ino, request: impl Fn() -> Result<R>) -> Result<R> {
    let started = Instant::now();
    loop {
        match request() {
            Err(e) if e.kind() == Kind::QuotaExceeded && should_retry(fabric, ino, started) => {
                thread::sleep(RETRY_DELAY)
            }
            result => return result,
        }
    }
}
