//! Shortens timeouts, so that tests of stalled components finish sooner.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

static HASTE: AtomicU32 = AtomicU32::new(1);

/// Sets the factor by which `patience` divides timeouts in this process. Only test binaries call this, at
/// startup.
///
/// # Panics
/// If the factor is 0.
pub fn make_haste(haste: u32) {
    assert!(haste > 0, "waits cannot be divided by 0");
    HASTE.store(haste, Ordering::Relaxed);
}

/// Returns the timeout to use: `limit` in production, or a fraction of it in a test binary that called
/// `make_haste`.
#[must_use]
#[inline]
pub fn patience(limit: Duration) -> Duration {
    limit / HASTE.load(Ordering::Relaxed)
}
