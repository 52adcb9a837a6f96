//! Limits the rate of a rebuild or scrub. The rate grows with the number of machines, and drops while
//! applications read or write. This module does no I/O.

use std::time::{Duration, Instant};

/// How long the rate stays low after applications were last seen to read or write.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Limits in bytes per second.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rates {
    /// For each machine, while no application reads or writes.
    pub(super) idle: u64,
    /// For each machine, while applications read or write.
    pub(super) busy: u64,
    /// The lowest limit for the whole cluster.
    pub(super) total_min: u64,
}

pub(super) struct Pace {
    rates: Rates,
    activity: u64,
    busy_until: Option<Instant>,
}

impl Pace {
    /// `activity` is a number that changes while applications read or write.
    pub(super) const fn new(rates: Rates, activity: u64) -> Self {
        Self { rates, activity, busy_until: None }
    }

    /// Returns the minimum duration of a step that has just read and written `bytes`.
    pub(super) fn time_for(&mut self, bytes: u64, machines: usize, activity: u64, now: Instant) -> Duration {
        if std::mem::replace(&mut self.activity, activity) != activity {
            self.busy_until = Some(now + QUIET_TIME);
        }
        let each = if self.busy_until > Some(now) { self.rates.busy } else { self.rates.idle };
        Duration::from_secs_f64(bytes as f64 / (each * machines as u64).max(self.rates.total_min) as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_grows_with_the_cluster_and_gives_way_to_applications() {
        let (mut pace, start) = (Pace::new(Rates { idle: 100, busy: 10, total_min: 40 }, 7), Instant::now());
        let mut secs = |machines, activity, at| pace.time_for(4000, machines, activity, start + at).as_secs();
        assert_eq!([1, 10].map(|machines| secs(machines, 7, Duration::ZERO)), [40, 4]);
        assert_eq!([1, 10].map(|machines| secs(machines, 8, Duration::ZERO)), [100, 40]);
        assert_eq!([QUIET_TIME / 2, QUIET_TIME].map(|at| secs(10, 8, at)), [40, 4]);
    }
}
