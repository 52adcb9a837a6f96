//! The filesystem calls of each user, job and machine, for `sys/load` and `sys/metrics`. This module reads no clock.
//!
//! It holds only numbers and host names, which every user may see.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use kos_types::calls::{CALLERS_MAX, CallMetrics, CallSource, Load};

use super::help::{label, metric_header};
use super::table::{OptionalCell, TextCell, TsvTable};

/// The most users, jobs or machines in the table. The row that has been idle for longest makes room for a new one.
const ROWS_MAX: usize = 1000;
/// A job leaves the metrics after this many idle intervals, and the table after `JOB_INTERVALS`.
const JOB_METRIC_INTERVALS: u64 = 30;
const JOB_INTERVALS: u64 = 360;

#[derive(Debug, Clone, Copy, Default)]
struct Row {
    total: Load,
    /// The calls of the interval `active`, and of the one before it.
    recent: [Load; 2],
    /// The number of the last interval with a call.
    active: u64,
}

impl Row {
    /// Returns the calls of the given interval and of the one before it.
    fn recent(&self, interval: u64) -> [Load; 2] {
        match interval - self.active {
            0 => self.recent,
            1 => [Load::default(), self.recent[0]],
            _ => Default::default(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct LoadTable {
    users: BTreeMap<u32, Row>,
    /// The key is the job's ID and the user's.
    jobs: BTreeMap<(u64, u32), Row>,
    machines: BTreeMap<String, Row>,
    interval: u64,
    /// The length of the previous interval.
    previous: Duration,
}

fn add<K: Ord + Clone>(rows: &mut BTreeMap<K, Row>, key: K, load: Load, interval: u64) {
    if rows.len() >= ROWS_MAX
        && !rows.contains_key(&key)
        && let Some((idlest, _)) = rows.iter().min_by_key(|(_, row)| (row.active, row.recent[0].calls))
    {
        rows.remove(&idlest.clone());
    }
    let row = rows.entry(key).or_default();
    (row.recent, row.active) = (row.recent(interval), interval);
    row.recent[0].add(load);
    row.total.add(load);
}

impl LoadTable {
    pub(super) fn add(&mut self, host: String, calls: &CallMetrics) {
        let all =
            Load { calls: calls.count(), read_bytes: calls.read_bytes, written_bytes: calls.written_bytes };
        if all.calls > 0 {
            add(&mut self.machines, host, all, self.interval);
        }
        for &(CallSource { uid, job }, load) in calls.callers.iter().take(CALLERS_MAX) {
            add(&mut self.users, uid, load, self.interval);
            job.into_iter().for_each(|job| add(&mut self.jobs, (job, uid), load, self.interval));
        }
    }

    pub(super) fn end_interval(&mut self, span: Duration) {
        (self.interval, self.previous) = (self.interval + 1, span);
        self.jobs.retain(|_, row| self.interval - row.active <= JOB_INTERVALS);
    }

    /// Renders the table. The rates cover the previous interval and the current one, which has lasted for `elapsed`.
    pub(super) fn table(&self, elapsed: Duration) -> String {
        let mut table = TsvTable::new([
            "kind",
            "uid",
            "job",
            "host",
            "calls_per_second",
            "read_bytes_per_second",
            "written_bytes_per_second",
            "calls",
            "read_bytes",
            "written_bytes",
        ]);
        let span_ms = ((self.previous + elapsed).as_millis() as u64).max(1000);
        let rate = |count: u64| count.saturating_mul(1000).div_ceil(span_ms);
        let users = self.users.iter().map(|(uid, row)| ("user", Some(*uid), None, "", row));
        let jobs = self.jobs.iter().map(|((job, uid), row)| ("job", Some(*uid), Some(*job), "", row));
        let machines = self.machines.iter().map(|(host, row)| ("machine", None, None, &**host, row));
        for (kind, uid, job, host, row) in users.chain(jobs).chain(machines) {
            let ([mut recent, before], total) = (row.recent(self.interval), row.total);
            recent.add(before);
            table.row([
                &TextCell(kind),
                &OptionalCell(uid),
                &OptionalCell(job),
                &TextCell(host),
                &rate(recent.calls),
                &rate(recent.read_bytes),
                &rate(recent.written_bytes),
                &total.calls,
                &total.read_bytes,
                &total.written_bytes,
            ]);
        }
        table.text()
    }

    pub(super) fn metrics(&self) -> String {
        let users = self.users.iter().map(|(uid, row)| (format!("uid=\"{uid}\""), row.total));
        let jobs = self.jobs.iter().filter(|(_, row)| self.interval - row.active <= JOB_METRIC_INTERVALS);
        let jobs = jobs.map(|((job, uid), row)| (format!("job_id=\"{job}\",uid=\"{uid}\""), row.total));
        let machines =
            self.machines.iter().map(|(host, row)| (format!("host=\"{}\"", label(host)), row.total));
        family("user", &Vec::from_iter(users))
            + &family("job", &Vec::from_iter(jobs))
            + &family("machine", &Vec::from_iter(machines))
    }
}

fn family(kind: &str, series: &[(String, Load)]) -> String {
    let mut text = String::new();
    for (nth, counted) in
        ["calls", "read_bytes", "written_bytes"].into_iter().enumerate().filter(|_| !series.is_empty())
    {
        let name = format!("kos_{kind}_{counted}_total");
        text += &metric_header(&name, "counter");
        for (labels, load) in series {
            let _ = writeln!(
                text,
                "{name}{{{labels}}} {}",
                [load.calls, load.read_bytes, load.written_bytes][nth]
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_secs(10);

    fn reads(job: u64, calls: u64) -> CallMetrics {
        let load = Load { calls, read_bytes: 10 * calls, written_bytes: 0 };
        CallMetrics { callers: vec![(CallSource { uid: 7, job: Some(job) }, load)], ..CallMetrics::default() }
    }

    #[test]
    fn rates_fall_to_zero_and_totals_stay() {
        let mut table = LoadTable::default();
        let job_row = |table: &LoadTable| table.table(STEP).lines().nth(2).map(|row| row.replace('\t', " "));
        table.add(String::new(), &reads(3, 200));
        table.end_interval(STEP);
        table.add(String::new(), &reads(3, 400));
        assert_eq!(job_row(&table).as_deref(), Some(r#""job" 7 3 "" 30 300 0 600 6000 0"#));
        (0..2).for_each(|_| table.end_interval(STEP));
        assert_eq!(job_row(&table).as_deref(), Some(r#""job" 7 3 "" 0 0 0 600 6000 0"#));
        assert!(table.metrics().contains("kos_job_read_bytes_total{job_id=\"3\",uid=\"7\"} 6000\n"));
        (0..JOB_INTERVALS).for_each(|_| table.end_interval(STEP));
        assert_eq!(job_row(&table), None);
    }

    #[test]
    fn busiest_job_stays_in_a_full_table() {
        let mut table = LoadTable::default();
        table.add(String::new(), &reads(0, 99));
        (1..3 * ROWS_MAX as u64).for_each(|job| table.add(String::new(), &reads(job, 1)));
        assert_eq!((table.jobs.len(), table.jobs[&(0, 7)].total.calls), (ROWS_MAX, 99));
        assert_eq!(table.users[&7].total.calls, 98 + 3 * ROWS_MAX as u64);
    }
}
