//! Reads the leader's clocks for [`kos_core::clock`] and [`kos_core::flapping`].

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

use kos_core::clock::ClockReading;

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

pub(crate) fn monotonic() -> Duration {
    ORIGIN.elapsed()
}

pub(crate) fn read() -> ClockReading {
    let monotonic = monotonic();
    ClockReading {
        wall_secs: UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed()),
        monotonic,
    }
}
