//! Latency statistics for one kind of disk request.

use std::time::Duration;

use kos_types::Histogram;

/// The length of a statistics window in milliseconds. The p99 covers the current and the previous window.
const WINDOW_MS: u64 = 5 * 60 * 1000;

/// A summary of the latency of one kind of disk request, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskLatency {
    /// The number of requests since startup.
    pub count: u64,
    /// The total duration of all requests since startup.
    pub sum: Duration,
    /// The p99 latency over the last five to ten minutes, or `None` if there were no requests.
    pub p99: Option<Duration>,
}

/// Collects the latency histograms of one kind of disk request.
#[derive(Default)]
pub(crate) struct DiskLatencyRecorder {
    all: Histogram,
    /// The histograms of the two latest five-minute windows, each paired with its window's sequence number.
    /// Window N is stored at index N % 2.
    recent: [(u64, Histogram); 2],
}

impl DiskLatencyRecorder {
    pub(crate) fn record(&mut self, now_ms: u64, took: Duration) {
        let span = now_ms / WINDOW_MS;
        let recent = &mut self.recent[(span % 2) as usize];
        if recent.0 < span {
            *recent = (span, Histogram::default());
        }
        recent.1.record(took);
        self.all.record(took);
    }

    pub(crate) fn summary(&self, now_ms: u64) -> DiskLatency {
        let mut recent = Histogram::default();
        self.recent
            .iter()
            .filter(|(span, _)| span + 1 >= now_ms / WINDOW_MS)
            .for_each(|(_, times)| recent.add(times));
        DiskLatency { count: self.all.count(), sum: Duration::from_nanos(self.all.sum_ns), p99: recent.p99() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_sample_leaves_p99_after_two_windows() {
        let (mut times, [slow, quick]) =
            (DiskLatencyRecorder::default(), [1024, 16].map(Duration::from_micros));
        times.record(1, slow);
        times.record(WINDOW_MS, quick);
        assert_eq!(
            [1, 2, 3].map(|spans| times.summary(spans * WINDOW_MS).p99),
            [Some(slow), Some(quick), None]
        );
        times.record(4 * WINDOW_MS, quick);
        assert_eq!(
            times.summary(4 * WINDOW_MS),
            DiskLatency { count: 3, sum: slow + 2 * quick, p99: Some(quick) }
        );
    }
}
