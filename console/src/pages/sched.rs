//! The scheduling page: queue times, waiting jobs and resource usage per user.

use super::PageFrame;
use super::jobs::JobRow;
use crate::amount::{Bar, count, counted};
use crate::cluster::ClusterStatus;
use crate::jobs::{JobCounts, queue_times, waiting};
use crate::source::MountAccess;
use askama::Template;
use kos_types::accounts::show_user;
use kos_view::status::{StatusFields, format_span};
use std::io;

const WAITING_MAX: usize = 20;
const USERS_MAX: usize = 20;
/// The buckets of the queue time histogram: an upper bound in seconds, and a label.
const BUCKETS: [(u64, &str); 6] = [
    (1, "up to 1 s"),
    (10, "1 to 10 s"),
    (60, "10 to 60 s"),
    (600, "1 to 10 min"),
    (3600, "10 to 60 min"),
    (u64::MAX, "over 1 h"),
];

#[derive(Debug, Template)]
#[template(path = "sched.html")]
pub(crate) struct SchedPage {
    pub(crate) frame: PageFrame,
    pub(crate) sentence: String,
    pub(crate) more: String,
    pub(crate) steps: Vec<QueueTimeBucket>,
    pub(crate) waiting: Vec<JobRow>,
    pub(crate) statistics: Vec<(&'static str, String)>,
    pub(crate) month: String,
    pub(crate) usage: Vec<[String; 5]>,
}

#[derive(Debug)]
pub(crate) struct QueueTimeBucket {
    pub(crate) word: &'static str,
    pub(crate) number: String,
    pub(crate) bar: Bar,
}

impl SchedPage {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        let cluster = ClusterStatus::of(source)?;
        let metrics = StatusFields::parse(&source.read("sched/metrics")?);
        let waits = queue_times(source)?;
        let policy = metrics.display("policy");
        let sentence = match (percentile(&waits, 50), percentile(&waits, 95)) {
            (Some(median), Some(p95)) if within(median) == within(p95) => {
                format!("95% of jobs started within {}.", within(p95))
            }
            (Some(median), Some(p95)) => {
                format!("50% of jobs started within {}, and 95% within {}.", within(median), within(p95))
            }
            _ => "No job has started yet.".to_owned(),
        };
        let of = match waits.len() {
            0 => String::new(),
            some => format!("Based on the latest {}. ", counted(some as u64, "started job")),
        };
        let accounts: Vec<_> = StatusFields::rows(&source.read("sched/usage")?).collect();
        let month = accounts.first().map(|account| account.display("month")).unwrap_or_default();
        let usage = accounts.iter().filter(|account| account.display("month") == month).take(USERS_MAX).map(
            |account| {
                let uid = account.display("uid");
                let user = show_user(&uid);
                let [tasks, cores, gpus, gib] =
                    ["tasks", "core_hours", "gpu_hours", "gib_hours"].map(|key| account.display(key));
                [user, tasks, cores, gpus, gib]
            },
        );
        let queued = waiting(source, WAITING_MAX)?;
        let active_users = accounts.iter().filter(|account| account.display("month") == month).count();
        let mut frame = PageFrame::new(source, &cluster, "/sched", "Scheduling");
        frame.note_omitted("Queued jobs", JobCounts::of(source)?.queued(), queued.len(), "jobs/queued");
        frame.note_omitted("Usage by user", active_users, USERS_MAX, "sched/usage");
        Ok(Self {
            frame,
            sentence,
            more: format!("{of}The scheduling policy is {policy}."),
            steps: steps(&waits),
            waiting: queued.iter().map(JobRow::new).collect(),
            statistics: statistics(&metrics),
            usage: usage.collect(),
            month,
        })
    }
}

/// Returns the given percentile of sorted values, or `None` if there are no values.
fn percentile(sorted: &[u64], percent: usize) -> Option<u64> {
    sorted.get((sorted.len() * percent).div_ceil(100).checked_sub(1)?).copied()
}

/// Formats the time that a job spent in the queue. Zero is shown as one second, because job timestamps have a
/// resolution of one second.
fn within(seconds: u64) -> String {
    format_span(seconds.max(1))
}

fn steps(waits: &[u64]) -> Vec<QueueTimeBucket> {
    let mut before = 0;
    let step = |(limit, word)| {
        let until = waits.partition_point(|&wait| wait <= limit);
        let number = (until - before) as u64;
        before = until;
        QueueTimeBucket { word, number: count(number), bar: Bar::new(&[("", number)], waits.len() as u64) }
    };
    if waits.is_empty() { Vec::new() } else { BUCKETS.into_iter().map(step).collect() }
}

/// Returns the scheduler's statistics since the daemon started. The list is empty until a job has ended.
fn statistics(metrics: &StatusFields) -> Vec<(&'static str, String)> {
    if metrics.count("jobs_ended") == 0 {
        return Vec::new();
    }
    let share = metrics.0.get("utilisation").and_then(serde_json::Value::as_f64);
    let mut statistics = vec![
        ("Finished jobs", count(metrics.count("jobs_ended"))),
        ("Mean queue time", format!("{} s", metrics.display("wait_seconds"))),
        ("Mean turnaround time", format!("{} s", metrics.display("turnaround_seconds"))),
        ("Preemptions", count(metrics.count("context_switches"))),
    ];
    statistics.extend(share.map(|share| ("Core utilization", format!("{:.0}%", share * 100.0))));
    statistics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_and_buckets_match_samples() {
        let waits: Vec<u64> = (1..=100).collect();
        assert_eq!(
            (percentile(&waits, 50), percentile(&waits, 95), percentile(&[7], 50), percentile(&[], 50)),
            (Some(50), Some(95), Some(7), None)
        );
        let numbers: Vec<_> = steps(&waits).into_iter().map(|step| step.number).collect();
        assert_eq!(numbers, ["1", "9", "50", "40", "0", "0"]);
    }
}
