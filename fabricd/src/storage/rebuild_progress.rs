//! The progress of the running repair, for the status and the metrics. This module does no I/O.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RebuildProgress {
    pub(crate) elapsed: Duration,
    /// The stripes that have been examined, and those that are still queued.
    pub(crate) done: u64,
    pub(crate) left: u64,
}

impl RebuildProgress {
    /// Estimates the remaining time from the rate so far, in whole seconds. Returns `None` until some work is done.
    pub(crate) fn time_left(self) -> Option<Duration> {
        let millis = (self.elapsed.as_millis() as u64).saturating_mul(self.left).checked_div(self.done)?;
        Some(Duration::from_secs(millis.div_ceil(1000)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_extrapolates_the_rate_so_far() {
        let left = [(0, 900), (300, 900), (1000, 1), (300, 0)].map(|(done, left)| {
            RebuildProgress { elapsed: Duration::from_secs(20), done, left }
                .time_left()
                .map(|time| time.as_secs())
        });
        assert_eq!(left, [None, Some(60), Some(1), Some(0)]);
    }
}
