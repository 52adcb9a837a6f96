//! The calls of all mounts: their sums, and the last hour in steps. It has no clock.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

use kos_types::Histogram;
use kos_types::calls::{Call, Calls, SLOW_MAX, SlowCall, keep_slowest};

use super::metric_header;
use super::table::{Known, Table, Text, seconds};
use crate::jobs::schedule::Cores;

/// Time between two rows of the history, and how many there are.
pub(super) const STEP: Duration = Duration::from_secs(10);
const STEPS: usize = 360;
/// Characters of a machine's name.
const HOST_MAX: usize = 64;

/// A slow call, when it was told, and by which machine.
type Slow = (SlowCall, i64, String);

struct Step {
    ended: i64,
    /// Bytes read, bytes written and calls in a second.
    rates: [u64; 3],
    /// Of reads and of writes.
    p99: [Option<Duration>; 2],
    cores_busy: u64,
    cores: u64,
    slow: Vec<Slow>,
}

#[derive(Default)]
pub(super) struct Hour {
    total: Calls,
    /// Since the last step.
    open: Calls,
    slow: Vec<Slow>,
    /// At the last step.
    cores: Cores,
    steps: VecDeque<Step>,
}

impl Hour {
    pub(super) fn add(&mut self, now: i64, calls: &Calls) {
        self.total.add(calls);
        self.open.add(calls);
        let host = || calls.host.chars().take(HOST_MAX).collect();
        self.slow.extend(calls.slow.iter().take(SLOW_MAX).map(|&call| (call, now, host())));
        keep_slowest(&mut self.slow, |(call, ..)| call.took);
    }

    /// End a step that was so long.
    pub(super) fn close(&mut self, now: i64, span: Duration, cores: Cores) {
        let (calls, before) = (std::mem::take(&mut self.open), std::mem::replace(&mut self.cores, cores));
        let span_ms = (span.as_millis() as u64).max(1);
        let rate = |count: u64| count.saturating_mul(1000).div_ceil(span_ms);
        if self.steps.len() == STEPS {
            self.steps.pop_front();
        }
        self.steps.push_back(Step {
            ended: now,
            rates: [calls.read_bytes, calls.written_bytes, calls.count()].map(rate),
            p99: [Call::Read, Call::Write].map(|call| calls.times[call as usize].p99()),
            cores_busy: (cores.busy_ms - before.busy_ms).div_ceil(span_ms).min(cores.count),
            cores: cores.count,
            slow: std::mem::take(&mut self.slow),
        });
    }

    pub(super) fn history(&self) -> String {
        let mut table = Table::new([
            "time",
            "read_bytes_per_second",
            "written_bytes_per_second",
            "calls_per_second",
            "read_p99_seconds",
            "write_p99_seconds",
            "cores_busy",
            "cores",
        ]);
        for Step { ended, rates: [read, written, calls], p99, cores_busy, cores, .. } in &self.steps {
            let [reads, writes] = p99.map(|time| Known(time.map(seconds)));
            table.row([ended, read, written, calls, &reads, &writes, cores_busy, cores]);
        }
        table.text()
    }

    pub(super) fn slow(&self) -> String {
        let mut all: Vec<_> = self.steps.iter().flat_map(|step| &step.slow).chain(&self.slow).collect();
        keep_slowest(&mut all, |(call, ..)| call.took);
        let mut table = Table::new(["time", "seconds", "call", "host", "uid", "inode"]);
        for (SlowCall { call, took, uid, inode }, told, host) in all {
            table.row([told, &seconds(*took), &Text(Call::NAMES[*call as usize]), &Text(host), uid, inode]);
        }
        table.text()
    }

    /// For Prometheus.
    pub(super) fn metrics(&self) -> String {
        let mut text = metric_header("kos_call_seconds", "histogram");
        for (call, times) in Call::NAMES.iter().zip(&self.total.times).filter(|(_, times)| times.count() > 0)
        {
            let mut within = 0_u64;
            for (bucket, &count) in times.counts.iter().enumerate() {
                within = within.saturating_add(count);
                let bound = Histogram::bound(bucket).map_or_else(|| "+Inf".to_owned(), seconds);
                let _ = writeln!(text, "kos_call_seconds_bucket{{call=\"{call}\",le=\"{bound}\"}} {within}");
            }
            let sum = seconds(Duration::from_nanos(times.sum_ns));
            let _ = writeln!(text, "kos_call_seconds_sum{{call=\"{call}\"}} {sum}");
            let _ = writeln!(text, "kos_call_seconds_count{{call=\"{call}\"}} {within}");
        }
        for (what, bytes) in [("read", self.total.read_bytes), ("written", self.total.written_bytes)] {
            let name = format!("kos_call_{what}_bytes_total");
            let _ = writeln!(text, "{}{name} {bytes}", metric_header(&name, "counter"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_sums_stay() {
        let took = Duration::from_millis(20);
        let slow = vec![SlowCall { call: Call::Read, took, uid: 5, inode: 7 }];
        let mut calls = Calls { host: "a\tb".into(), read_bytes: 1000, slow, ..Calls::default() };
        calls.times[Call::Read as usize].note(took);
        let (mut hour, cores) = (Hour::default(), Cores { count: 8, busy_ms: 30_000 });
        hour.add(95, &calls);
        hour.close(100, STEP, cores);
        hour.close(110, STEP, cores);
        let rows = |text: String| text.lines().skip(1).map(|row| row.replace('\t', " ")).collect::<Vec<_>>();
        assert_eq!(rows(hour.history()), ["100 100 0 1 0.032768 \"\" 3 8", "110 0 0 0 \"\" \"\" 0 8"]);
        (2..STEPS).for_each(|_| hour.close(120, STEP, cores));
        assert_eq!(rows(hour.slow()), ["95 0.020000 \"read\" \"a\\u0009b\" 5 7"]);
        hour.close(130, STEP, cores);
        assert_eq!((rows(hour.history()).len(), rows(hour.slow()).len()), (STEPS, 0));
        let metrics = hour.metrics();
        for line in
            ["le=\"0.016384\"} 0\n", "le=\"0.032768\"} 1\n", "le=\"+Inf\"} 1\n", "read_bytes_total 1000\n"]
        {
            assert!(metrics.contains(line), "{metrics}");
        }
    }
}
