//! Metrics and listings for monitoring. They are only displayed, and never affect the behaviour of storage or
//! scheduling.
//!
//! `ServerMetrics` holds the data in memory and renders the control files. The `table` module defines the
//! output format. A background thread keeps the data of three other modules up to date:
//!
//! - `call_history`: statistics of recent filesystem calls.
//! - `jobs`: the job index.
//! - `cached`: statistics that are too slow to compute on each read.

pub(crate) mod cache_dirs;
mod cached;
mod call_history;
mod help;
mod jobs;
mod load;
mod memory;
pub(crate) mod mirrors;
pub(crate) mod quotas;
mod running;
mod sealed_cache;
mod table;
pub(crate) mod upstreams;

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_core::SnapshotUsage;
use kos_core::job::JobListFilter;
use kos_types::calls::CallMetrics;
use kos_types::{Job, Result, lock};

use self::cached::CachedStatistic;
use self::call_history::CallHistory;
use self::jobs::{JobIndex, WaitReasons};
use self::table::{TextCell, TsvTable};
use crate::committer::{NodeState, now};
use crate::jobs::schedule::RunningTasks;
use crate::jobs::workers::Workers;
use crate::storage::rebuild_progress::RebuildProgress;
use crate::sync::thread::{Stop, Worker};

pub(crate) use self::help::label;
pub use self::help::metric_header;
pub(crate) use self::sealed_cache::sealed_cache_table;

/// The interval at which the metrics thread checks for values that need a refresh.
const PERIOD: Duration = Duration::from_secs(1);

/// The metrics that a metadata server has collected since it started.
pub(crate) struct ServerMetrics {
    call_history: Mutex<CallHistory>,
    /// When the current interval of the call history began.
    sampled: Mutex<Instant>,
    /// Collects the filesystem call statistics of the mount that runs inside this process. Calling the
    /// function also resets that mount's counters.
    pub(crate) embedded_calls: OnceLock<fn() -> CallMetrics>,
    index: Mutex<JobIndex>,
    reasons: CachedStatistic<NodeState, WaitReasons>,
    running: CachedStatistic<NodeState, Vec<RunningTasks>>,
    stored: CachedStatistic<NodeState, memory::BytesByShare>,
    snapshot_usage: CachedStatistic<NodeState, (Vec<SnapshotUsage>, u64)>,
}

impl ServerMetrics {
    pub(crate) fn start(node: Arc<NodeState>) -> Result<(Arc<Self>, Worker)> {
        let metrics = Arc::new(Self {
            call_history: Mutex::default(),
            sampled: Mutex::new(Instant::now()),
            embedded_calls: OnceLock::new(),
            index: Mutex::default(),
            reasons: CachedStatistic::new(|node| Ok(node.schedule().reasons_of_jobs())),
            running: CachedStatistic::new(|node| Ok(node.schedule().running())),
            stored: CachedStatistic::new(memory::stored),
            snapshot_usage: CachedStatistic::new(|node| kos_core::usage_by_snapshot(&*node.db)),
        });
        let shared = Arc::clone(&metrics);
        Ok((metrics, Worker::start("figures", move |stop| shared.run(&node, stop))?))
    }

    fn run(&self, node: &NodeState, stop: &Stop) {
        let began = Instant::now();
        while stop.sleep(PERIOD) {
            if lock(&self.sampled).elapsed() >= call_history::STEP {
                let cores = node.schedule().cores();
                let mut history = self.call_history();
                let span = std::mem::replace(&mut *lock(&self.sampled), Instant::now()).elapsed();
                history.end_interval(now().secs, span, cores);
            }
            self.reasons.refresh(node);
            self.running.refresh(node);
            self.stored.refresh(node);
            self.snapshot_usage.refresh(node);
            // Update the job index, but not right after startup, when the node has more urgent work. Errors
            // can be ignored here. The next request that uses the index retries the update and reports any
            // error.
            if began.elapsed() >= call_history::STEP {
                drop(lock(&self.index).catch_up(&*node.db, &node.changed_jobs_for_index, || !stop.is_set()));
            }
        }
    }

    /// Locks and returns the filesystem call statistics. First brings them up to date with the latest calls
    /// on the embedded mount, which runs inside this process.
    fn call_history(&self) -> std::sync::MutexGuard<'_, CallHistory> {
        let mut history = lock(&self.call_history);
        if let Some(take) = self.embedded_calls.get() {
            history.add(now().secs, &CallMetrics { host: kos_rpc::local_hostname(), ..take() });
        }
        history
    }

    /// Adds the call statistics that a mount has reported.
    pub(crate) fn add(&self, calls: &CallMetrics) {
        lock(&self.call_history).add(now().secs, calls);
    }

    pub(crate) fn history(&self) -> String {
        lock(&self.call_history).history()
    }

    pub(crate) fn restore_history(&self, table: &str) -> Result<()> {
        lock(&self.call_history).restore(now().secs, table)
    }

    pub(crate) fn load(&self) -> String {
        let history = self.call_history();
        history.load.table(lock(&self.sampled).elapsed())
    }

    pub(crate) fn slow(&self) -> String {
        self.call_history().slow()
    }

    /// Renders metrics in the Prometheus text format. They cover filesystem calls, stripe redundancy and
    /// rebuild progress.
    pub(crate) fn metrics(&self, node: &NodeState) -> String {
        let mut text = self.call_history().metrics() + &metric_header("kos_stripes_by_spare", "gauge");
        let (by_spare, left) = node.stripes.defects.backlog();
        for (spare, count) in by_spare.iter().enumerate().filter(|&(spare, &count)| spare < 2 || count > 0) {
            let _ = writeln!(text, "kos_stripes_by_spare{{shards=\"{spare}\"}} {count}");
        }
        let progress = node.rebuild_progress();
        for (name, value) in [
            ("kos_rebuild_stripes_left", Some(left)),
            ("kos_rebuild_stripes_done", progress.map(|progress| progress.done)),
            (
                "kos_rebuild_seconds_left",
                progress.and_then(RebuildProgress::time_left).map(|time| time.as_secs()),
            ),
        ] {
            text.extend(value.map(|value| format!("{}{name} {value}\n", metric_header(name, "gauge"))));
        }
        text
    }

    pub(crate) fn memory(&self, node: &NodeState) -> Result<String> {
        memory::table(node, &*self.stored.get(node)?)
    }

    pub(crate) fn snapshot_usage(&self, node: &NodeState) -> Result<String> {
        let usage = self.snapshot_usage.get(node)?;
        let mut table = TsvTable::new(["name", "taken", "automatic", "bytes", "bytes_alone"]);
        for SnapshotUsage { name, taken, is_automatic, bytes, exclusive_bytes: bytes_alone } in &usage.0 {
            table.row([
                &TextCell(&String::from_utf8_lossy(name)),
                &taken.secs,
                is_automatic,
                bytes,
                bytes_alone,
            ]);
        }
        table.row([&TextCell(""), &TextCell(""), &TextCell(""), &usage.1, &usage.1]);
        Ok(table.text())
    }

    pub(crate) fn running(&self, node: &NodeState, workers: &Workers) -> Result<String> {
        running::table(&*node.db, &self.running.get(node)?, &workers.in_use())
    }

    pub(crate) fn counts(&self, node: &NodeState) -> Result<String> {
        let reasons = self.reasons.get(node)?;
        let mut index = lock(&self.index);
        index.catch_up(&*node.db, &node.changed_jobs_for_index, || true)?;
        Ok(index.counts(&reasons, now().secs))
    }

    pub(crate) fn find(&self, node: &NodeState, filter: &JobListFilter) -> Result<Vec<(Job, String)>> {
        let reasons = self.reasons.get(node)?;
        let mut index = lock(&self.index);
        index.catch_up(&*node.db, &node.changed_jobs_for_index, || true)?;
        index.find(&*node.db, filter, &reasons)
    }
}
