//! How long a disk took for one kind of questions.

use std::time::Duration;

use kos_types::Histogram;

/// What is recent is of this span of milliseconds, or of the one before.
const SPAN_MS: u64 = 5 * 60 * 1000;

/// As people are told it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskTimes {
    /// Questions since the start.
    pub count: u64,
    /// What they took together.
    pub sum: Duration,
    /// Of those of the last five to ten minutes, if there were any.
    pub p99: Option<Duration>,
}

/// As it is counted.
#[derive(Default)]
pub(crate) struct Times {
    all: Histogram,
    /// Of the even and the odd span, each with its number.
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
