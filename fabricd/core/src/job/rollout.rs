//! Rolling updates of services. One instance of the new version starts. Once it is healthy, one old instance
//! stops. This repeats until all instances are replaced.
//!
//! The old version's job is not cancelled until all new instances are healthy. If the update fails before
//! then, the stopped old instances start again.

use alloc::vec;
use alloc::vec::Vec;

/// The health of a service instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutHealth {
    /// The instance passes its health check.
    Healthy,
    /// The instance is still starting, or has stopped passing its health check.
    Unhealthy,
    /// The instance is being stopped.
    Stopping,
    /// The instance's worker has not reported its health yet.
    Unknown,
}

/// A running instance (task) of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RolloutInstance {
    /// The task's index in the job.
    pub task: u32,
    /// The ID of the worker that runs the instance.
    pub worker: u64,
    pub health: RolloutHealth,
}

/// One version of a service. Each version is a separate job, and all versions share a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutVersion {
    /// The desired number of instances. This is the number of the job's tasks, minus the tasks that have
    /// ended and will not restart.
    pub wanted: usize,
    /// The instances that are currently running.
    pub instances: Vec<RolloutInstance>,
}

/// What to do next with one version of a service during a rolling update.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RolloutStep {
    /// The number of additional instances that may start.
    pub may_start: usize,
    /// The task indexes of the instances to stop.
    pub to_stop: Vec<u32>,
    /// True if this version has been replaced and is no longer needed.
    pub is_retired: bool,
}

impl RolloutVersion {
    /// Returns the number of instances that have the given health.
    #[must_use]
    pub fn count(&self, health: RolloutHealth) -> usize {
        self.instances.iter().filter(|instance| instance.health == health).count()
    }
}

/// Plans the next step of a service's rolling update. Returns the actions for each version of the service.
/// `versions` must be ordered oldest first.
///
/// Old instances may have to stop to free resources for new instances. `evicted` is the number of old
/// instances that must stay stopped for that reason.
#[must_use]
pub fn plan_rollout(versions: &[RolloutVersion], evicted: usize) -> Vec<RolloutStep> {
    let mut steps = vec![RolloutStep::default(); versions.len()];
    let Some((new, old)) = versions.split_last() else { return steps };
    if !old.is_empty() && versions.iter().any(|version| version.count(RolloutHealth::Unknown) > 0) {
        return steps;
    }
    let healthy = new.count(RolloutHealth::Healthy);
    steps[old.len()].may_start = if old.iter().all(|version| version.count(RolloutHealth::Healthy) == 0) {
        // No old instance is serving, so all new instances can start at once.
        new.wanted
    } else {
        usize::from(healthy == new.instances.len())
    };
    let is_complete = healthy >= new.wanted;
    let had = old.iter().map(|version| version.wanted).max().unwrap_or(0);
    let mut old_budget = if is_complete { 0 } else { had.saturating_sub(healthy.max(evicted)) };
    for (at, version) in old.iter().enumerate().rev() {
        // Decide how many instances this old version may have. There can be several old versions if an
        // earlier update did not finish. Only the oldest one was fully rolled out, so only it may restart
        // stopped instances. The other old versions may just keep their healthy instances.
        let allowed =
            old_budget.min(if at == 0 { version.wanted } else { version.count(RolloutHealth::Healthy) });
        old_budget -= allowed;
        let mut staying: Vec<_> =
            version.instances.iter().filter(|instance| instance.health != RolloutHealth::Stopping).collect();
        // Stop unhealthy instances first, and then instances that share a worker with a new instance.
        let is_colocated = |worker| new.instances.iter().any(|instance| instance.worker == worker);
        staying.sort_by_key(|instance| {
            (instance.health != RolloutHealth::Healthy, is_colocated(instance.worker))
        });
        steps[at] = RolloutStep {
            may_start: allowed.saturating_sub(staying.len()),
            to_stop: staying.iter().skip(allowed).map(|instance| instance.task).collect(),
            is_retired: version.instances.is_empty() && (is_complete || at > 0),
        };
    }
    steps
}
