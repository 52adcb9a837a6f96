//! The metadata server's metrics and monitoring files. If a file cannot be generated, it contains a `#`
//! comment with the error.

use kos_core::job::JobListFilter;
use kos_types::calls::CallMetrics;
use kos_types::{Job, Result};

use super::MetadataServer;
use crate::jobs::workers::Workers;
use crate::metrics;

fn or_error_comment(text: Result<String>) -> String {
    text.unwrap_or_else(|e| format!("# {e}\n"))
}

impl MetadataServer {
    /// Adds a mount's call statistics to the metrics.
    pub fn count_calls(&self, calls: &CallMetrics) {
        self.metrics.add(calls);
    }

    /// Registers a callback that returns the filesystem call statistics of the mount inside this process. The
    /// server calls it whenever it needs current numbers.
    pub fn set_embedded_call_source(&self, take: fn() -> CallMetrics) {
        self.metrics.embedded_calls.get_or_init(|| take);
    }

    /// Updates the counters that include the storage nodes' reads and spills.
    pub fn collect_node_traffic(&self) {
        let stripes = &self.state.stripes;
        let nodes = stripes.pool.nodes().all();
        std::thread::scope(|scope| {
            for node in &*nodes {
                scope.spawn(|| stripes.collect_traffic(node));
            }
        });
    }

    /// Renders call latency, stripe redundancy and rebuild progress in the Prometheus text format.
    #[must_use]
    pub fn prometheus_metrics(&self) -> String {
        self.metrics.metrics(&self.state)
            + &or_error_comment(metrics::cache_dirs::prometheus(&self.state))
            + &or_error_comment(metrics::quotas::prometheus(&*self.state.db))
            + &or_error_comment(metrics::upstreams::prometheus(&self.state))
            + &or_error_comment(metrics::mirrors::prometheus(&self.state, crate::committer::now().secs))
    }

    /// Describes each mirror that is late or incomplete.
    pub(crate) fn mirror_problems(&self) -> Vec<String> {
        metrics::mirrors::problems(&self.state, crate::committer::now().secs)
            .unwrap_or_else(|e| vec![e.to_string()])
    }

    /// Renders a table of the last hour's activity: throughput, p99 latency and the number of busy cores.
    #[must_use]
    pub fn history(&self) -> String {
        self.metrics.history()
    }

    /// Merges an earlier leader's throughput and latency statistics into those of this node. `table` is the
    /// output of [`Self::history`] on that leader.
    ///
    /// # Errors
    /// `Invalid` if the table is malformed. The statistics are then unchanged.
    pub fn restore_history(&self, table: &str) -> Result<()> {
        self.metrics.restore_history(table)
    }

    /// Renders the calls of each user, job and machine.
    #[must_use]
    pub fn load(&self) -> String {
        self.metrics.load()
    }

    /// The slowest calls of the last hour.
    #[must_use]
    pub fn slow_calls(&self) -> String {
        self.metrics.slow()
    }

    /// Renders the usage of each share, a named part of the memory tier's capacity.
    #[must_use]
    pub fn memory_by_type(&self) -> String {
        or_error_comment(self.metrics.memory(&self.state))
    }

    /// Renders how many bytes each snapshot retains.
    #[must_use]
    pub fn snapshot_usage(&self) -> String {
        or_error_comment(self.metrics.snapshot_usage(&self.state))
    }

    /// Renders `sys/upstreams`, which lists the upstream and export directories.
    #[must_use]
    pub fn upstream_table(&self, viewer: &kos_types::Viewer) -> String {
        or_error_comment(metrics::upstreams::table(&self.state, viewer))
    }

    /// Renders `sys/caches`, which lists the cache directories.
    #[must_use]
    pub fn cache_dir_table(&self, viewer: &kos_types::Viewer) -> String {
        or_error_comment(metrics::cache_dirs::table(&self.state, viewer))
    }

    /// Renders which nodes cache which sealed files in memory.
    #[must_use]
    pub fn sealed_cache_table(&self) -> String {
        or_error_comment(metrics::sealed_cache_table(&self.state))
    }

    /// Renders a table of the running jobs. It shows the resources that each job requested, and how much the
    /// job actually uses.
    #[must_use]
    pub fn running_jobs(&self, workers: &Workers) -> String {
        or_error_comment(self.metrics.running(&self.state, workers))
    }

    /// Renders job counts: all jobs by state, and the waiting jobs by their reason for waiting.
    #[must_use]
    pub fn job_counts(&self) -> String {
        or_error_comment(self.metrics.counts(&self.state))
    }

    /// Returns the jobs that match `filter`, which is parsed as a [`JobListFilter`]. Only jobs that all users
    /// may see are included. A waiting job is paired with its reason for waiting.
    ///
    /// # Errors
    /// `Invalid` if the filter cannot be parsed, or `Io`.
    pub fn find_jobs(&self, filter: &str) -> Result<Vec<(Job, String)>> {
        self.metrics.find(&self.state, &JobListFilter::parse(filter)?)
    }
}
