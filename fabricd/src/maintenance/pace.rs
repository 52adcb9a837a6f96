//! Paces rebuilds, balancing and scrubs. They run as fast as the hardware allows while no program reads or writes, and
//! otherwise only for a share of the time. Their rate therefore follows the disks and the network without being
//! configured.

use std::time::{Duration, Instant};

use kos_core::repair::RepairSettings;

use crate::storage::stripes::Stripes;
use crate::sync::thread::Stop;

/// How long the cluster counts as busy after programs were last seen to read or write.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// A pause ends within this time once changed settings allow that.
const SETTINGS_INTERVAL: Duration = Duration::from_millis(500);

/// Selects the limit that applies to some work, in bytes per second and machine.
pub(super) type RateLimit = fn(&RepairSettings) -> Option<u64>;

pub(super) struct Pace {
    limit: RateLimit,
    /// A number that changes while programs read or write.
    activity: u64,
    busy_until: Option<Instant>,
}

/// A step of work that has just ended.
#[derive(Clone, Copy)]
struct Step {
    took: Duration,
    /// The bytes that were read and written, divided by the number of machines.
    bytes: u64,
    is_busy: bool,
}

impl Pace {
    pub(super) fn new(stripes: &Stripes, limit: RateLimit) -> Self {
        Self { limit, activity: stripes.foreground_activity(), busy_until: None }
    }

    /// Pauses after a step that has read and written `bytes` since it `began`. Returns false if the worker must stop.
    pub(super) fn rest(&mut self, stripes: &Stripes, stop: &Stop, began: Instant, bytes: u64) -> bool {
        let is_busy = self.is_busy(stripes.foreground_activity(), Instant::now());
        let step = Step { took: began.elapsed(), bytes: bytes / stripes.repair_machines() as u64, is_busy };
        loop {
            let left = self.period(step, &stripes.repair_settings()).saturating_sub(began.elapsed());
            let should_continue = stop.sleep(left.min(SETTINGS_INTERVAL));
            if !should_continue || left <= SETTINGS_INTERVAL {
                return should_continue;
            }
        }
    }

    fn is_busy(&mut self, activity: u64, now: Instant) -> bool {
        if std::mem::replace(&mut self.activity, activity) != activity {
            self.busy_until = Some(now + QUIET_TIME);
        }
        self.busy_until > Some(now)
    }

    /// Returns the least time from the start of a step to the start of the next.
    fn period(&self, step: Step, settings: &RepairSettings) -> Duration {
        let by_rate =
            (self.limit)(settings).map(|rate| Duration::from_secs_f64(step.bytes as f64 / rate as f64));
        let by_share = step.is_busy.then(|| step.took * 100 / settings.busy_percent);
        by_rate.max(by_share).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { limit: |settings| settings.rate_max, activity: 7, busy_until: None };

    #[test]
    fn work_gives_way_to_programs_and_keeps_to_its_limit() {
        let secs = |is_busy, busy_percent, rate_max| {
            let step = Step { took: Duration::from_secs(2), bytes: 600, is_busy };
            PACE.period(step, &RepairSettings { busy_percent, rate_max, ..RepairSettings::default() })
                .as_secs()
        };
        assert_eq!([secs(false, 50, None), secs(true, 50, None), secs(true, 10, None)], [0, 4, 20]);
        assert_eq!(
            [secs(false, 50, Some(100)), secs(true, 50, Some(100)), secs(true, 10, Some(100))],
            [6, 6, 20]
        );
    }

    #[test]
    fn cluster_is_busy_until_programs_have_been_quiet() {
        let (mut pace, start) = (PACE, Instant::now());
        let steps = [(7, Duration::ZERO), (8, Duration::ZERO), (8, QUIET_TIME / 2), (8, QUIET_TIME)];
        assert_eq!(
            steps.map(|(activity, at)| pace.is_busy(activity, start + at)),
            [false, true, true, false]
        );
    }
}
