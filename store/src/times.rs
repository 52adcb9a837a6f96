//! Latency statistics for one kind of disk request.

use std::time::Duration;

use kos_types::Histogram;

/// The length of a statistics window in milliseconds. The p99 covers the current and the previous window.
const SPAN_MS: u64 = 5 * 60 * 1000;

/// A summary of the latency of one kind of disk request, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskTimes {
    /// The number of requests since startup.
    pub count: u64,
    /// The total duration of all requests since startup.
    pub sum: Duration,
    /// The p99 latency over the last five to ten minutes, or `None` if there were no requests.
    pub p99: Option<Duration>,
}

/// Collects the latency histograms of one kind of disk request.
#[derive(Default)]
pub(crate) struct Times {
    all: Histogram,
    /// The histograms of the two latest windows, each with its window number. Indexed by that number modulo
    /// 2.
    recent: [(u64, Histogram); 2],
}

impl Times {
    pub(crate) fn note(&mut self, now_ms: u64, took: Duration) {
        let span = now_ms / SPAN_MS;
        let recent = &mut self.recent[(span % 2) as usize];
        if recent.0 < span {
            *recent = (span, Histogram::default());
        }
        recent.1.note(took);
        self.all.note(took);
    }

    pub(crate) fn at(&self, now_ms: u64) -> DiskTimes {
        let mut recent = Histogram::default();
        self.recent
            .iter()
            .filter(|(span, _)| span + 1 >= now_ms / SPAN_MS)
            .for_each(|(_, times)| recent.add(times));
        DiskTimes { count: self.all.count(), sum: Duration::from_nanos(self.all.sum_ns), p99: recent.p99() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_slow_is_forgotten_after_two_spans() {
        let (mut times, [slow, quick]) = (Times::default(), [1024, 16].map(Duration::from_micros));
        times.note(1, slow);
        times.note(SPAN_MS, quick);
        assert_eq!([1, 2, 3].map(|spans| times.at(spans * SPAN_MS).p99), [Some(slow), Some(quick), None]);
        times.note(4 * SPAN_MS, quick);
        assert_eq!(times.at(4 * SPAN_MS), DiskTimes { count: 3, sum: slow + 2 * quick, p99: Some(quick) });
    }
}
