//! What the node shows to people who look. A text that cannot be made is a line with `#` that says why.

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
    /// Count the calls that a mount has answered.
    pub fn count_calls(&self, calls: &Calls) {
        self.figures.add(calls);
    }

    /// Have those of a mount in this process taken whenever they are needed.
    pub fn count_calls_of(&self, take: fn() -> Calls) {
        self.figures.own_calls.get_or_init(|| take);
    }

    /// Times of calls, how stripes stand and how far a rebuild is, for Prometheus.
    #[must_use]
    pub fn figures(&self) -> String {
        self.figures.metrics(&self.state)
    }

    /// Throughput, waits and busy cores of the last hour.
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

    /// The bytes of each type of memory, by their state.
    #[must_use]
    pub fn memory_by_type(&self) -> String {
        or_why(self.figures.memory(&self.state))
    }

    /// What each snapshot holds.
    #[must_use]
    pub fn held(&self) -> String {
        or_why(self.figures.held(&self.state))
    }

    /// Which node has which sealed files in memory.
    #[must_use]
    pub fn sealed_copies(&self) -> String {
        or_why(figures::copies(&self.state))
    }

    /// What jobs that run have asked for, and use.
    #[must_use]
    pub fn running_jobs(&self, workers: &Workers) -> String {
        or_why(self.figures.running(&self.state, workers))
    }

    /// How many jobs are in each state, and wait for what.
    #[must_use]
    pub fn job_counts(&self) -> String {
        or_why(self.figures.counts(&self.state))
    }

    /// The jobs that a [`Filter`]'s text means, of those that everybody may look at, and why those of them wait that do.
    ///
    /// # Errors
    /// `Invalid` says what is wrong with the text; `Io`.
    pub fn find_jobs(&self, filter: &str) -> Result<Vec<(Job, String)>> {
        self.figures.find(&self.state, &Filter::parse(filter)?)
    }
}
