//! Rolling updates of services: one instance of the new version starts, and once it is healthy, one old
//! instance stops.
//!
//! The old version is only scaled down, not cancelled, until the new one is fully healthy. If the rollout
//! fails, the old instances start again.

use alloc::vec;
use alloc::vec::Vec;

/// The health of a service instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The instance passes its health check.
    Healthy,
    /// The instance is still starting, or has stopped passing its health check.
    Silent,
    /// The instance is being stopped.
    Leaving,
    /// The instance's worker has not reported its health yet.
    Unknown,
}

/// A running instance (task) of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Running {
    /// The task's index in the job.
    pub task: u32,
    /// The ID of the worker that runs the instance.
    pub worker: u64,
    pub standing: Standing,
}

/// One version of a service. Each version is a separate job, and all versions share a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The desired number of instances: the job's tasks that have not permanently finished.
    pub wanted: usize,
    /// The instances that are currently running.
    pub copies: Vec<Running>,
}

/// The next rollout actions for one version of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Turn {
    /// The number of additional instances that may start.
    pub may_start: usize,
    /// The task indexes of the instances to stop.
    pub leave: Vec<u32>,
    /// True if this version has been replaced and is no longer needed.
    pub is_over: bool,
}

impl Version {
    /// Returns the number of instances that have the given health.
    #[must_use]
    pub fn count(&self, standing: Standing) -> usize {
        self.copies.iter().filter(|copy| copy.standing == standing).count()
    }
}

/// Returns the next actions for each of `versions`, which are ordered oldest first. The second argument is
/// the minimum number of old instances to keep stopped, because new instances need their resources.
#[must_use]
pub fn turns(versions: &[Version], gone: usize) -> Vec<Turn> {
    let mut turns = vec![Turn::default(); versions.len()];
    let Some((new, old)) = versions.split_last() else { return turns };
    if !old.is_empty() && versions.iter().any(|version| version.count(Standing::Unknown) > 0) {
        return turns;
    }
    let healthy = new.count(Standing::Healthy);
    turns[old.len()].may_start = if old.iter().all(|version| version.count(Standing::Healthy) == 0) {
        // No old instance is serving, so all new instances can start at once.
        new.wanted
    } else {
        usize::from(healthy == new.copies.len())
    };
    let is_whole = healthy >= new.wanted;
    let had = old.iter().map(|version| version.wanted).max().unwrap_or(0);
    let mut kept = if is_whole { 0 } else { had.saturating_sub(healthy.max(gone)) };
    for (at, version) in old.iter().enumerate().rev() {
        // Only the oldest version was ever fully rolled out. Intermediate versions start no further
        // instances.
        let allowed = kept.min(if at == 0 { version.wanted } else { version.count(Standing::Healthy) });
        kept -= allowed;
        let mut staying: Vec<_> =
            version.copies.iter().filter(|copy| copy.standing != Standing::Leaving).collect();
        // Stop unhealthy instances first, and then instances that share a worker with a new instance.
        let is_beside = |worker| new.copies.iter().any(|copy| copy.worker == worker);
        staying.sort_by_key(|copy| (copy.standing != Standing::Healthy, is_beside(copy.worker)));
        turns[at] = Turn {
            may_start: allowed.saturating_sub(staying.len()),
            leave: staying.iter().skip(allowed).map(|copy| copy.task).collect(),
            is_over: version.copies.is_empty() && (is_whole || at > 0),
        };
    }
    turns
}
