//! The metadata server's metrics and monitoring files. If a file cannot be generated, it contains a `#`
//! comment with the error.

use kos_core::job::Filter;
use kos_types::calls::Calls;
use kos_types::{Job, Result};

use super::Node;
use crate::figures;
use crate::jobs::workers::Workers;

fn or_why(text: Result<String>) -> String {
    text.unwrap_or_else(|e| format!("# {e}\n"))
}

impl Node {
    /// Adds a mount's call statistics to the metrics.
    pub fn count_calls(&self, calls: &Calls) {
        self.figures.add(calls);
    }

    /// Registers the function that collects the embedded mount's call statistics on demand.
    pub fn count_calls_of(&self, take: fn() -> Calls) {
        self.figures.own_calls.get_or_init(|| take);
    }

    /// Renders call latency, stripe redundancy and rebuild progress in the Prometheus text format.
    #[must_use]
    pub fn figures(&self) -> String {
        self.figures.metrics(&self.state)
    }

    /// Renders the throughput, p99 latency and busy cores of the last hour.
    #[must_use]
    pub fn history(&self) -> String {
        self.figures.history()
    }

    /// Adds the rows of an earlier leader's history that this node lacks.
    ///
    /// # Errors
    /// `Invalid` if the table is malformed. The history is then unchanged.
    pub fn restore_history(&self, table: &str) -> Result<()> {
        self.figures.restore_history(table)
    }

    /// The slowest calls of the last hour.
    #[must_use]
    pub fn slow_calls(&self) -> String {
        self.figures.slow()
    }

    /// Renders the memory tier's usage for each share.
    #[must_use]
    pub fn memory_by_type(&self) -> String {
        or_why(self.figures.memory(&self.state))
    }

    /// Renders how many bytes each snapshot retains.
    #[must_use]
    pub fn held(&self) -> String {
        or_why(self.figures.held(&self.state))
    }

    /// Renders which nodes cache which sealed files in memory.
    #[must_use]
    pub fn sealed_copies(&self) -> String {
        or_why(figures::copies(&self.state))
    }

    /// Renders the requested and the actually used resources of running jobs.
    #[must_use]
    pub fn running_jobs(&self, workers: &Workers) -> String {
        or_why(self.figures.running(&self.state, workers))
    }

    /// Renders the number of jobs in each state, and for each reason for waiting.
    #[must_use]
    pub fn job_counts(&self) -> String {
        or_why(self.figures.counts(&self.state))
    }

    /// Returns the jobs that match the [`Filter`] text and are visible to all users, each with its reason for
    /// waiting, if any.
    ///
    /// # Errors
    /// `Invalid` if the filter cannot be parsed, or `Io`.
    pub fn find_jobs(&self, filter: &str) -> Result<Vec<(Job, String)>> {
        self.figures.find(&self.state, &Filter::parse(filter)?)
    }
}
