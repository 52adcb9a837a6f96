//! Metrics and listings for monitoring. They are only displayed, and never affect the behaviour of storage or
//! scheduling.
//!
//! `Figures` holds the data in memory and renders the control files. A background thread samples the call
//! history (`hour`), updates the job index (`jobs`), and refreshes statistics that are too slow to compute on
//! each read (`measured`). `table` defines the output format.

mod copies;
mod help;
mod hour;
mod jobs;
mod measured;
mod memory;
mod running;
mod table;

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_core::HeldBy;
use kos_core::job::Filter;
use kos_types::calls::Calls;
use kos_types::{Job, Result, lock};

use self::hour::Hour;
use self::jobs::{Index, Reasons};
use self::measured::Measured;
use self::table::{Table, Text};
use crate::committer::{NodeState, now};
use crate::jobs::schedule::Running;
use crate::jobs::workers::Workers;
use crate::sync::thread::{Stop, Worker};

pub(crate) use self::copies::copies;
pub use self::help::metric_header;

/// The interval at which the metrics thread checks for values that need a refresh.
const PERIOD: Duration = Duration::from_secs(1);

/// The metrics that a metadata server has collected since it started.
pub(crate) struct Figures {
    hour: Mutex<Hour>,
    /// A function that returns and resets the call statistics of the embedded mount.
    pub(crate) own_calls: OnceLock<fn() -> Calls>,
    index: Mutex<Index>,
    reasons: Measured<NodeState, Reasons>,
    running: Measured<NodeState, Vec<Running>>,
    stored: Measured<NodeState, memory::Stored>,
    held: Measured<NodeState, (Vec<HeldBy>, u64)>,
}

impl Figures {
    pub(crate) fn start(node: Arc<NodeState>) -> Result<(Arc<Self>, Worker)> {
        let figures = Arc::new(Self {
            hour: Mutex::default(),
            own_calls: OnceLock::new(),
            index: Mutex::default(),
            reasons: Measured::new(|node| Ok(node.schedule().reasons_of_jobs())),
            running: Measured::new(|node| Ok(node.schedule().running())),
            stored: Measured::new(memory::stored),
            held: Measured::new(|node| kos_core::held_by_snapshots(&*node.db)),
        });
        let kept = Arc::clone(&figures);
        Ok((figures, Worker::start("figures", move |stop| kept.keep(&node, stop))?))
    }

    fn keep(&self, node: &NodeState, stop: &Stop) {
        let (began, mut sampled) = (Instant::now(), Instant::now());
        while stop.sleep(PERIOD) {
            if sampled.elapsed() >= hour::STEP {
                let cores = node.schedule().cores();
                let span = std::mem::replace(&mut sampled, Instant::now()).elapsed();
                self.hour().close(now().secs, span, cores);
            }
            self.reasons.renew(node);
            self.running.renew(node);
            self.stored.renew(node);
            self.held.renew(node);
            // Delay loading the job index, because a starting node has more urgent work. An error is ignored
            // here, because the next reader retries and reports it.
            if began.elapsed() >= hour::STEP {
                drop(lock(&self.index).catch_up(&*node.db, &node.changed_for_lists, || !stop.is_set()));
            }
        }
    }

    /// Locks the call history, after adding the embedded mount's latest calls.
    fn hour(&self) -> std::sync::MutexGuard<'_, Hour> {
        let mut hour = lock(&self.hour);
        if let Some(take) = self.own_calls.get() {
            hour.add(now().secs, &Calls { host: kos_rpc::own_host(), ..take() });
        }
        hour
    }

    /// Adds the call statistics that a mount has reported.
    pub(crate) fn add(&self, calls: &Calls) {
        lock(&self.hour).add(now().secs, calls);
    }

    pub(crate) fn history(&self) -> String {
        lock(&self.hour).history()
    }

    pub(crate) fn restore_history(&self, table: &str) -> Result<()> {
        lock(&self.hour).restore(now().secs, table)
    }

    pub(crate) fn slow(&self) -> String {
        self.hour().slow()
    }

    /// Renders the call, redundancy and rebuild metrics in the Prometheus text format.
    pub(crate) fn metrics(&self, node: &NodeState) -> String {
        let mut text = self.hour().metrics() + &metric_header("kos_stripes_by_spare", "gauge");
        let (by_spare, left) = node.stripes.defects.standing();
        for (spare, count) in by_spare.iter().enumerate().filter(|&(spare, &count)| spare < 2 || count > 0) {
            let _ = writeln!(text, "kos_stripes_by_spare{{shards=\"{spare}\"}} {count}");
        }
        let rebuilding = *lock(&node.rebuilding);
        for (name, value) in [
            ("kos_rebuild_stripes_left", Some(left)),
            ("kos_rebuild_stripes_done", rebuilding.map(|(_, done)| done)),
            (
                "kos_rebuild_seconds_left",
                rebuilding.and_then(|(began, done)| seconds_left(began.elapsed(), done, left)),
            ),
        ] {
            text.extend(value.map(|value| format!("{}{name} {value}\n", metric_header(name, "gauge"))));
        }
        text
    }

    pub(crate) fn memory(&self, node: &NodeState) -> Result<String> {
        memory::table(node, &*self.stored.get(node)?)
    }

    pub(crate) fn held(&self, node: &NodeState) -> Result<String> {
        let held = self.held.get(node)?;
        let mut table = Table::new(["name", "taken", "automatic", "bytes", "bytes_alone"]);
        for HeldBy { name, taken, is_automatic, bytes, bytes_alone } in &held.0 {
            table.row([&Text(&String::from_utf8_lossy(name)), &taken.secs, is_automatic, bytes, bytes_alone]);
        }
        table.row([&Text(""), &Text(""), &Text(""), &held.1, &held.1]);
        Ok(table.text())
    }

    pub(crate) fn running(&self, node: &NodeState, workers: &Workers) -> Result<String> {
        running::table(&*node.db, &self.running.get(node)?, &workers.in_use())
    }

    pub(crate) fn counts(&self, node: &NodeState) -> Result<String> {
        let reasons = self.reasons.get(node)?;
        let mut index = lock(&self.index);
        index.catch_up(&*node.db, &node.changed_for_lists, || true)?;
        Ok(index.counts(&reasons, now().secs))
    }

    pub(crate) fn find(&self, node: &NodeState, filter: &Filter) -> Result<Vec<(Job, String)>> {
        let reasons = self.reasons.get(node)?;
        let mut index = lock(&self.index);
        index.catch_up(&*node.db, &node.changed_for_lists, || true)?;
        index.find(&*node.db, filter, &reasons)
    }
}

/// Estimates the remaining time of a rebuild from its rate so far. Returns `None` until some work is done.
fn seconds_left(took: Duration, done: u64, left: u64) -> Option<u64> {
    (took.as_millis() as u64).saturating_mul(left).checked_div(done).map(|ms| ms.div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_is_taken_to_go_on_as_it_has() {
        let left = [(0, 900), (300, 900), (1000, 1), (300, 0)];
        let left = left.map(|(done, left)| seconds_left(Duration::from_secs(20), done, left));
        assert_eq!(left, [None, Some(60), Some(1), Some(0)]);
    }
}
