//! Tells a busy disk from a hung one.
//!
//! Any local program can queue minutes of writes for a disk, and a sync then waits behind them. The request's age says
//! nothing about the disk in that case, but Linux's counters of the block device show that it is working.

use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::scaled_timeout;
use rustix::fs::{major, minor};

use crate::limits::{BUSY_WAIT_MAX, QUIET_MAX, STEP_SECTORS};
use crate::lock;

/// The activity of the block device that holds a directory.
#[derive(Debug, Default)]
pub(crate) struct DeviceActivity(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The device's file of counters. It does not exist for filesystems without one block device, such as Btrfs.
    counters: Option<PathBuf>,
    /// The sectors that the device had transferred at its latest step, and when that step was seen.
    step: Option<(u64, Instant)>,
}

impl DeviceActivity {
    pub(crate) fn set_device(&self, device: u64) {
        self.set_counters(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)).into());
    }

    pub(crate) fn set_counters(&self, path: PathBuf) {
        lock(&self.0).counters = Some(path);
    }

    /// Whether a request with the deadline `until` should be given up. Call this about once a second while the request
    /// is running, because each call takes a sample.
    pub(crate) fn is_overdue(&self, until: Instant) -> bool {
        let mut state = lock(&self.0);
        let counters = state.counters.as_ref().and_then(|path| fs::read_to_string(path).ok());
        state.is_overdue(counters.as_deref().and_then(sectors), until, Instant::now())
    }
}

impl State {
    fn is_overdue(&mut self, sectors: Option<u64>, until: Instant, now: Instant) -> bool {
        self.step = sectors.map(|sectors| {
            self.step.filter(|(before, _)| sectors.abs_diff(*before) < STEP_SECTORS).unwrap_or((sectors, now))
        });
        let is_working = self.step.is_some_and(|(_, seen)| now < seen + scaled_timeout(QUIET_MAX));
        now >= until + if is_working { scaled_timeout(BUSY_WAIT_MAX) } else { Duration::ZERO }
    }
}

/// Returns the sectors that a device has read and written.
fn sectors(counters: &str) -> Option<u64> {
    let field = |index| counters.split_whitespace().nth(index)?.parse::<u64>().ok();
    Some(field(2)? + field(6)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which a request with a deadline of 20 s is given up.
    fn given_up_at(sectors: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        let (mut state, began) = (State::default(), Instant::now());
        let at = |second| began + Duration::from_secs(second);
        (1..1000).find(|&second| state.is_overdue(sectors(second), at(20), at(second)))
    }

    #[test]
    fn deadline_holds_unless_the_device_is_working() {
        assert_eq!(given_up_at(|_| None), Some(20), "no counters");
        assert_eq!(given_up_at(|_| Some(7000)), Some(20), "hung");
        assert_eq!(given_up_at(|second| Some(8 * second)), Some(20), "hung, apart from a block each second");
        assert_eq!(given_up_at(|second| Some(10_000 * second.min(90))), Some(93), "busy, then hung");
        assert_eq!(given_up_at(|second| Some(10_000 * second)), Some(20 + BUSY_WAIT_MAX.as_secs()), "busy");
    }

    #[test]
    fn reads_and_writes_count() {
        assert_eq!(sectors("  51   2  3000  40   65   6  700  80   0  100  120 0 0 0 0 9 9\n"), Some(3700));
        assert_eq!(sectors(""), None);
    }
}
