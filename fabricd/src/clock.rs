//! Reads the leader's clocks for [`kos_core::clock`].

use std::sync::LazyLock;
use std::time::{Instant, UNIX_EPOCH};

use kos_core::clock::ClockReading;

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

pub(crate) fn read() -> ClockReading {
    let monotonic = ORIGIN.elapsed();
    ClockReading {
        wall_secs: UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed()),
        monotonic,
    }
}
