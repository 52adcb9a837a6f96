//! Statistics of the filesystem calls on all mounts. They consist of running totals, and a history of the
//! last hour in ten-second intervals. This module reads no clock: callers pass in the current time.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

use kos_types::calls::{CallKind, CallMetrics, SLOW_MAX, SlowCall, keep_slowest};
use kos_types::{Error, Histogram, Kind, Result};

use super::load::LoadTable;
use super::metric_header;
use super::table::{OptionalCell, TextCell, TsvTable, seconds};
use crate::jobs::schedule::CoreUsage;

/// Call statistics are aggregated over intervals of this length. The newest `STEPS` intervals are kept.
pub(super) const STEP: Duration = Duration::from_secs(10);
const STEPS: usize = 360;
/// The age in seconds at which an interval's statistics are discarded.
const AGE_SECS_MAX: i64 = 3600;
/// Host names are truncated to this many characters.
const HOST_MAX: usize = 64;

/// A slow call, the Unix time at which it was reported, and the reporting host.
type SlowCallReport = (SlowCall, i64, String);

struct HistoryInterval {
    ended: i64,
    /// Bytes read, bytes written and calls, each per second.
    rates: [u64; 3],
    /// The p99 latency of reads and of writes.
    p99: [Option<Duration>; 2],
    cores_busy: u64,
    cores: u64,
    slow: Vec<SlowCallReport>,
}

impl HistoryInterval {
    /// Parses one row of the table that [`CallHistory::history`] renders. Extra columns are ignored, because
    /// a later release may add some.
    fn parse(row: &str) -> Option<Self> {
        let fields: Vec<_> = row.split('\t').collect();
        let [ended, read, written, calls, read_p99, write_p99, cores_busy, cores] = *fields.first_chunk()?;
        let [read, written, calls, cores_busy, cores] =
            [read, written, calls, cores_busy, cores].map(|field| field.parse::<u64>().ok());
        let p99 = |field: &str| match field {
            "\"\"" => Some(None),
            _ => Duration::try_from_secs_f64(field.parse().ok()?).ok().map(Some),
        };
        Some(Self {
            ended: ended.parse().ok()?,
            rates: [read?, written?, calls?],
            p99: [p99(read_p99)?, p99(write_p99)?],
            cores_busy: cores_busy?,
            cores: cores?,
            slow: Vec::new(),
        })
    }
}

#[derive(Default)]
pub(super) struct CallHistory {
    total: CallMetrics,
    /// The calls reported during the current interval.
    current: CallMetrics,
    slow: Vec<SlowCallReport>,
    /// The CPU usage counters, as the scheduler reported them when the previous interval ended. They are the
    /// baseline for measuring the current interval.
    cores: CoreUsage,
    steps: VecDeque<HistoryInterval>,
    pub(super) load: LoadTable,
}

impl CallHistory {
    pub(super) fn add(&mut self, now: i64, calls: &CallMetrics) {
        self.total.add(calls);
        self.current.add(calls);
        let host = || calls.host.chars().take(HOST_MAX).collect();
        self.load.add(host(), calls);
        self.slow.extend(calls.slow.iter().take(SLOW_MAX).map(|&call| (call, now, host())));
        keep_slowest(&mut self.slow, |(call, ..)| call.took);
    }

    /// Ends the current interval, and appends its statistics to the history. `span` is the length of the
    /// interval.
    pub(super) fn end_interval(&mut self, now: i64, span: Duration, cores: CoreUsage) {
        let (calls, before) = (std::mem::take(&mut self.current), std::mem::replace(&mut self.cores, cores));
        self.load.end_interval(span);
        let span_ms = (span.as_millis() as u64).max(1);
        let rate = |count: u64| count.saturating_mul(1000).div_ceil(span_ms);
        self.steps.push_back(HistoryInterval {
            ended: now,
            rates: [calls.read_bytes, calls.written_bytes, calls.count()].map(rate),
            p99: [CallKind::Read, CallKind::Write].map(|call| calls.times[call as usize].p99()),
            cores_busy: (cores.busy_ms - before.busy_ms).div_ceil(span_ms).min(cores.count),
            cores: cores.count,
            slow: std::mem::take(&mut self.slow),
        });
        self.expire(now);
    }

    /// Merges the call statistics of an earlier leader. `table` is the output of [`Self::history`] on that
    /// leader. Rows that are expired, in the future or already present are skipped.
    pub(super) fn restore(&mut self, now: i64, table: &str) -> Result<()> {
        let rows: Option<Vec<_>> = table.lines().skip(1).take(STEPS).map(HistoryInterval::parse).collect();
        let rows =
            rows.ok_or_else(|| Error::new(Kind::Invalid, "cannot restore the history: a row is malformed"))?;
        for row in rows.into_iter().filter(|row| row.ended <= now) {
            if self.steps.iter().all(|step| step.ended != row.ended) {
                self.steps.push_back(row);
            }
        }
        self.steps.make_contiguous().sort_by_key(|step| step.ended);
        self.expire(now);
        Ok(())
    }

    fn expire(&mut self, now: i64) {
        self.steps.retain(|step| step.ended > now - AGE_SECS_MAX);
        self.steps.drain(..self.steps.len().saturating_sub(STEPS));
    }

    pub(super) fn history(&self) -> String {
        let mut table = TsvTable::new([
            "time",
            "read_bytes_per_second",
            "written_bytes_per_second",
            "calls_per_second",
            "read_p99_seconds",
            "write_p99_seconds",
            "cores_busy",
            "cores",
        ]);
        for HistoryInterval { ended, rates: [read, written, calls], p99, cores_busy, cores, .. } in
            &self.steps
        {
            let [reads, writes] = p99.map(|time| OptionalCell(time.map(seconds)));
            table.row([ended, read, written, calls, &reads, &writes, cores_busy, cores]);
        }
        table.text()
    }

    pub(super) fn slow(&self) -> String {
        let mut all: Vec<_> = self.steps.iter().flat_map(|step| &step.slow).chain(&self.slow).collect();
        keep_slowest(&mut all, |(call, ..)| call.took);
        let mut table = TsvTable::new(["time", "seconds", "call", "host", "uid", "inode"]);
        for (SlowCall { call, took, uid, inode }, reported_at, host) in all {
            table.row([
                reported_at,
                &seconds(*took),
                &TextCell(CallKind::NAMES[*call as usize]),
                &TextCell(host),
                uid,
                inode,
            ]);
        }
        table.text()
    }

    /// Renders the latency histograms and byte totals in the Prometheus text format.
    pub(super) fn metrics(&self) -> String {
        let mut text = metric_header("kos_call_seconds", "histogram");
        for (call, times) in
            CallKind::NAMES.iter().zip(&self.total.times).filter(|(_, times)| times.count() > 0)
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
        text + &self.load.metrics()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_history_is_merged_once_and_expires() {
        let (mut old, mut new, cores) =
            (CallHistory::default(), CallHistory::default(), CoreUsage { count: 8, busy_ms: 0 });
        let mut calls = CallMetrics { read_bytes: 1000, ..CallMetrics::default() };
        calls.times[CallKind::Read as usize].record(Duration::from_millis(20));
        old.add(95, &calls);
        old.end_interval(100, STEP, cores);
        old.end_interval(110, STEP, cores);
        new.end_interval(130, STEP, cores);
        let (saved, own) = (old.history(), new.history());

        assert!(new.restore(135, &format!("{saved}120\tbroken\n")).is_err());
        new.restore(90, &saved).expect("rows from the future are skipped");
        assert_eq!(new.history(), own);

        let (_, own_row) = own.split_once('\n').expect("a header");
        for _ in 0..2 {
            new.restore(135, &saved).expect("restores");
            assert_eq!(new.history(), format!("{saved}{own_row}"));
        }
        new.end_interval(100 + AGE_SECS_MAX, STEP, cores);
        assert_eq!(new.steps.iter().map(|step| step.ended).collect::<Vec<_>>(), [110, 130, 3700]);
    }

    #[test]
    fn history_expires_after_an_hour_but_totals_remain() {
        let took = Duration::from_millis(20);
        let slow = vec![SlowCall { call: CallKind::Read, took, uid: 5, inode: 7 }];
        let mut calls = CallMetrics { host: "a\tb".into(), read_bytes: 1000, slow, ..CallMetrics::default() };
        calls.times[CallKind::Read as usize].record(took);
        let (mut hour, cores) = (CallHistory::default(), CoreUsage { count: 8, busy_ms: 30_000 });
        hour.add(95, &calls);
        hour.end_interval(100, STEP, cores);
        hour.end_interval(110, STEP, cores);
        let rows = |text: String| text.lines().skip(1).map(|row| row.replace('\t', " ")).collect::<Vec<_>>();
        assert_eq!(rows(hour.history()), ["100 100 0 1 0.032768 \"\" 3 8", "110 0 0 0 \"\" \"\" 0 8"]);
        (2..STEPS).for_each(|_| hour.end_interval(120, STEP, cores));
        assert_eq!(rows(hour.slow()), ["95 0.020000 \"read\" \"a\\u0009b\" 5 7"]);
        hour.end_interval(130, STEP, cores);
        assert_eq!((rows(hour.history()).len(), rows(hour.slow()).len()), (STEPS, 0));
        let metrics = hour.metrics();
        for line in
            ["le=\"0.016384\"} 0\n", "le=\"0.032768\"} 1\n", "le=\"+Inf\"} 1\n", "read_bytes_total 1000\n"]
        {
            assert!(metrics.contains(line), "{metrics}");
        }
    }
}
