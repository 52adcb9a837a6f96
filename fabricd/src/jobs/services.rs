//! Manages services in each scheduling round: decides which instances receive connections, which may start
//! and which must stop. [`kos_core::job::rollout`] plans rolling updates. None of this state is persistent,
//! because a new leader rebuilds it from the agents' reports.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kos_core::job::plan::ActiveAttempt;
use kos_core::job::rollout::{RolloutHealth, RolloutInstance, RolloutVersion, plan_rollout};
use kos_core::job::spec::Service;
use kos_kernels::Attempt;
use kos_types::{EndCause, JobId};

use super::active_jobs::{ActiveJob, ActiveJobs};
use super::agent_protocol::{InstanceHealth, InstanceRoute, RouteState, Serving};
use super::routes::{PublishedRoutes, gateway_addr};
use super::schedule::Schedule;
use super::workers::Worker;

/// The interval at which one instance may be moved to a worker that runs fewer instances of its service.
const REBALANCE_PERIOD: Duration = Duration::from_secs(10);
/// How long a failing instance has to become healthy again before it is stopped.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// During a rolling update, how long an instance of the new version waits for free resources. After that,
/// instances of the old version are drained to make room.
const CAPACITY_WAIT: Duration = Duration::from_secs(3);

/// The job runner's view of one instance of a service.
pub(super) struct Instance {
    attempt: Attempt,
    /// The ID of the instance's worker, or `None` while the worker is disconnected.
    worker: Option<u64>,
    is_frozen: bool,
    is_ending: bool,
}

impl Instance {
    pub(super) const fn of(run: &ActiveAttempt, worker: Option<u64>) -> Self {
        let attempt = Attempt { job: run.id.0, task: run.task, number: run.attempt };
        Self {
            attempt,
            worker,
            is_frozen: run.since_ms.is_none(),
            is_ending: run.terminate_sent_ms.is_some(),
        }
    }
}

/// The reason why the runner stops a service instance.
#[derive(Clone, Copy)]
pub(super) enum InstanceStopReason {
    NeverHealthy,
    Unhealthy,
    Replaced,
    Moved,
}

/// The state of one service instance that persists between scheduling rounds.
struct InstanceState {
    /// The instance's health, as its agent last reported it. It is `None` if the health is unknown or the
    /// instance is frozen. The `since` field records when the health last changed.
    health: Option<InstanceHealth>,
    since: Instant,
    /// Since when, and why, the instance has received no new connections.
    draining_since: Option<(Instant, InstanceStopReason)>,
    /// The problem with the latest health check.
    check_error: Option<String>,
    stop_reason: Option<InstanceStopReason>,
}

/// The progress of a rolling update to a new version of a service.
struct RollingUpdate {
    /// The minimum number of the old version's instances that must stay stopped. The new version needs the
    /// resources that they used.
    displaced: usize,
    /// How many instances of the new version were healthy when the update last stopped old instances to free
    /// resources. The update frees no more resources until the number of healthy new instances has grown.
    healthy_at_last_drain: Option<usize>,
    /// The time at which the update began to wait for enough free resources to start another new instance.
    since: Instant,
}

/// The runner's state for all services: instance health, rolling updates and published routes.
#[derive(Default)]
pub(super) struct ServiceManager {
    instances: BTreeMap<Attempt, InstanceState>,
    updates: BTreeMap<JobId, RollingUpdate>,
    may_start: BTreeMap<JobId, usize>,
    published: PublishedRoutes,
    last_rebalance: Option<Instant>,
}

/// The versions of one service, oldest first, each with its instances. Each version is a separate job, and
/// all of them use the same service port.
type ServiceVersions<'a> = Vec<(&'a ActiveJob, Vec<Instance>)>;

fn options(entry: &ActiveJob) -> &Service {
    entry.spec.service.as_ref().unwrap_or(&Service::DEFAULT)
}

/// Returns the latest report of the agent that runs an instance.
fn agent_report<'a>(instance: &Instance, workers: &'a [Worker]) -> Option<&'a Serving> {
    let report = workers.iter().find(|worker| Some(worker.id) == instance.worker)?.service_report.as_ref()?;
    Some(report)
}

fn check_error<'a>(instance: &Instance, workers: &'a [Worker]) -> Option<&'a String> {
    let errors = &agent_report(instance, workers)?.check_errors;
    errors.iter().find(|(attempt, _)| *attempt == instance.attempt).map(|(_, error)| error)
}

/// Returns an instance's health and routing state, as its agent last reported them. Returns `None` if there
/// is no such report.
fn reported_state(instance: &Instance, workers: &[Worker]) -> Option<(InstanceHealth, RouteState)> {
    let worker = workers.iter().find(|worker| Some(worker.id) == instance.worker)?;
    let serving = worker.service_report.as_ref()?;
    let found = serving.copies.iter().find(|(attempt, ..)| *attempt == instance.attempt);
    Some(match (found, serving.gate) {
        (Some((_, InstanceHealth::Healthy, token)), Some(port)) if !instance.is_frozen => {
            (InstanceHealth::Healthy, RouteState::Open(gateway_addr(worker, port), token.clone()))
        }
        (Some(&(_, health, _)), _) => (health, RouteState::Closed),
        (None, _) => (InstanceHealth::Starting, RouteState::Closed),
    })
}

impl ServiceManager {
    /// Updates the health of all service instances, advances the rolling updates, and publishes the routes.
    /// Each version of a service is a separate job. Returns the job IDs of the old versions that are now
    /// fully replaced.
    pub(super) fn round(
        &mut self,
        active: &ActiveJobs,
        instances: impl Fn(JobId) -> Vec<Instance>,
        workers: &[Worker],
        schedule: &mut Schedule,
    ) -> Vec<JobId> {
        let mut services = BTreeMap::<u16, ServiceVersions<'_>>::new();
        for (port, entry) in active.jobs.values().filter_map(|entry| Some((entry.port?, entry))) {
            services.entry(port).or_default().push((entry, instances(entry.job.id)));
        }
        let mut before = std::mem::take(&mut self.instances);
        let versions = services.values().flatten();
        for (entry, instance) in versions.flat_map(|(entry, all)| all.iter().map(move |one| (entry, one))) {
            let new = InstanceState {
                health: None,
                since: Instant::now(),
                draining_since: None,
                check_error: None,
                stop_reason: None,
            };
            let mut watch = before.remove(&instance.attempt).unwrap_or(new);
            if watch.stop_reason.is_none() {
                watch.check_error = check_error(instance, workers).cloned();
            }
            watch.observe(
                options(entry),
                reported_state(instance, workers).map(|(health, _)| health).filter(|_| !instance.is_frozen),
            );
            self.instances.insert(instance.attempt, watch);
        }
        self.updates.retain(|id, _| active.jobs.contains_key(id));
        self.may_start.clear();
        schedule.services.clear();
        if self.last_rebalance.get_or_insert_with(Instant::now).elapsed() > REBALANCE_PERIOD {
            self.last_rebalance = Some(Instant::now());
            let movable =
                services.values().find_map(|service| self.instance_to_move(service, workers, schedule));
            if let Some(watch) = movable.and_then(|attempt| self.instances.get_mut(&attempt)) {
                watch.draining_since = Some((Instant::now(), InstanceStopReason::Moved));
            }
        }
        let (mut replaced, mut routes, mut addresses) = (Vec::new(), Vec::new(), Vec::new());
        for (&port, service) in &services {
            let public = service.iter().filter_map(|(entry, _)| options(entry).listen);
            addresses.extend(
                public.filter(|at| schedule.policy.listen_ports.contains(&at.port())).map(|at| (at, port)),
            );
            replaced.extend(self.roll(service, workers, schedule));
            self.describe(port, service, workers, schedule);
            let route = |instance: &Instance| InstanceRoute {
                attempt: instance.attempt,
                way: self.route_state(instance, workers),
                fingerprint: agent_report(instance, workers).and_then(|report| report.fingerprint.clone()),
                is_suspect: check_error(instance, workers).is_some(),
            };
            routes.push((port, service.iter().flat_map(|(_, instances)| instances).map(route).collect()));
        }
        self.published.publish(routes, addresses, workers);
        replaced
    }

    /// Returns an instance whose restart would spread a service more evenly, for example after a failed
    /// machine has returned. Only a service that is completely healthy and is not being updated qualifies.
    fn instance_to_move(
        &self,
        service: &ServiceVersions<'_>,
        workers: &[Worker],
        schedule: &Schedule,
    ) -> Option<Attempt> {
        let [(entry, instances)] = &service[..] else { return None };
        let version = self.version(entry, instances, workers);
        let is_healthy = version.count(RolloutHealth::Healthy) == version.wanted
            && instances.iter().all(|instance| check_error(instance, workers).is_none());
        let task = is_healthy.then(|| schedule.task_to_spread(entry.job.id))??;
        instances.iter().map(|instance| instance.attempt).find(|attempt| attempt.task == task)
    }

    fn route_state(&self, instance: &Instance, workers: &[Worker]) -> RouteState {
        let leaves = |watch: &InstanceState| watch.draining_since.is_some() || watch.stop_reason.is_some();
        if instance.is_ending || self.instances.get(&instance.attempt).is_some_and(leaves) {
            return RouteState::Leaving;
        }
        reported_state(instance, workers).map_or(RouteState::Unknown, |(_, route_state)| route_state)
    }

    fn version(&self, entry: &ActiveJob, instances: &[Instance], workers: &[Worker]) -> RolloutVersion {
        let running = |instance: &Instance| {
            let standing = match self.route_state(instance, workers) {
                RouteState::Open(..) => RolloutHealth::Healthy,
                RouteState::Closed => RolloutHealth::Unhealthy,
                RouteState::Leaving => RolloutHealth::Stopping,
                RouteState::Unknown => RolloutHealth::Unknown,
            };
            RolloutInstance {
                task: instance.attempt.task,
                worker: instance.worker.unwrap_or(0),
                health: standing,
            }
        };
        let tasks = entry.job.tasks;
        let wanted = (tasks.running + tasks.requeued + tasks.total.saturating_sub(tasks.started)) as usize;
        RolloutVersion { wanted, instances: instances.iter().map(running).collect() }
    }

    /// Advances the rolling update of one service. Each version of the service is a separate job. Returns the
    /// job IDs of the old versions that are now fully replaced.
    fn roll(&mut self, service: &ServiceVersions<'_>, workers: &[Worker], schedule: &Schedule) -> Vec<JobId> {
        let service: Vec<_> = service.iter().filter(|(entry, _)| !entry.job.cancel).collect();
        let versions: Vec<_> =
            service.iter().map(|(entry, instances)| self.version(entry, instances, workers)).collect();
        let Some(((new, _), old)) = service.split_last() else { return Vec::new() };
        let gone = self.updates.get(&new.job.id).map_or(0, |update| update.displaced);
        let (mut over, mut to_drain) = (Vec::new(), Vec::new());
        for ((entry, instances), turn) in service.iter().zip(plan_rollout(&versions, gone)) {
            self.may_start.insert(entry.job.id, turn.may_start);
            over.extend(turn.is_retired.then_some(entry.job.id));
            to_drain
                .extend(instances.iter().filter(|instance| turn.to_stop.contains(&instance.attempt.task)));
        }
        if !old.is_empty() {
            let is_settled = |version: &RolloutVersion| version.count(RolloutHealth::Stopping) == 0;
            let healthy = versions[old.len()].count(RolloutHealth::Healthy);
            let is_next = versions[old.len()].instances.len() == healthy;
            let waits = is_next && to_drain.is_empty() && versions.iter().all(is_settled);
            let old = old.iter().flat_map(|(_, instances)| instances);
            to_drain.extend(self.free_capacity((new.job.id, healthy), waits, old, schedule));
        }
        for instance in to_drain {
            if let Some(watch) = self.instances.get_mut(&instance.attempt) {
                watch.draining_since.get_or_insert_with(|| (Instant::now(), InstanceStopReason::Replaced));
            }
        }
        over
    }

    /// Chooses old instances of a service to stop, to make room for one more instance of the new version.
    /// `job` is the new version's job.
    ///
    /// Returns the smallest set of instances that frees enough resources. All of them are on the same worker.
    /// Returns an empty list unless a lack of resources is the only reason why the new instance cannot start.
    fn free_capacity<'a>(
        &mut self,
        (job, healthy): (JobId, usize),
        waits: bool,
        old: impl Iterator<Item = &'a Instance>,
        schedule: &Schedule,
    ) -> Vec<&'a Instance> {
        let new = || RollingUpdate { displaced: 0, healthy_at_last_drain: None, since: Instant::now() };
        let update = self.updates.entry(job).or_insert_with(new);
        // After stopping old instances to free resources, stop no more until another new instance is healthy.
        // Otherwise a broken new version could take down all old instances.
        let waits = waits && update.healthy_at_last_drain < Some(healthy);
        let is_due = waits && update.since.elapsed() > CAPACITY_WAIT;
        if is_due || !waits {
            update.since = Instant::now();
        }
        if !is_due || schedule.would_start(job, &[]) {
            return Vec::new();
        }
        let mut by_worker = BTreeMap::<_, Vec<_>>::new();
        old.for_each(|instance| by_worker.entry(instance.worker).or_default().push(instance));
        let mut sets: Vec<_> =
            by_worker.values().flat_map(|all| (1..=all.len()).map(move |len| &all[..len])).collect();
        sets.sort_by_key(|set| set.len());
        let frees_enough = |set: &&[&Instance]| {
            let tasks: Vec<_> =
                set.iter().map(|instance| (JobId(instance.attempt.job), instance.attempt.task)).collect();
            schedule.would_start(job, &tasks)
        };
        let Some(found) = sets.into_iter().find(frees_enough) else { return Vec::new() };
        (update.displaced, update.healthy_at_last_drain) =
            (update.displaced.max(healthy) + found.len(), Some(healthy));
        found.to_vec()
    }

    fn describe(
        &self,
        port: u16,
        service: &ServiceVersions<'_>,
        workers: &[Worker],
        schedule: &mut Schedule,
    ) {
        let port_errors = |worker: &Worker| {
            let (_, why) = worker.service_report.as_ref()?.deaf.iter().find(|(own, _)| *own == port)?;
            Some(format!("\nthe service address is unavailable on {}: {why}", worker.info.name))
        };
        let port_errors: String = workers.iter().filter_map(port_errors).collect();
        let ids = || service.iter().filter(|(entry, _)| !entry.job.cancel).map(|(entry, _)| entry.job.id);
        for (entry, instances) in service {
            let (id, version) = (entry.job.id, self.version(entry, instances, workers));
            let others = match (ids().next(), ids().next_back()) {
                (_, Some(new)) if new > id => format!("; job {} is replacing this job", new.0),
                (Some(old), _) if old < id => format!("; this job is replacing job {}", old.0),
                _ => String::new(),
            };
            let (healthy, wanted) = (version.count(RolloutHealth::Healthy), version.wanted);
            let mut text = format!("\n{healthy} of {wanted} replicas are healthy{others}{port_errors}");
            for instance in instances {
                if let Some(error) = check_error(instance, workers) {
                    text += &format!("\nhealth check of replica {}: {error}", instance.attempt.task);
                }
            }
            if let Some(at) =
                options(entry).listen.filter(|at| !schedule.policy.listen_ports.contains(&at.port()))
            {
                text += &format!("\n{at} is closed: its port is no longer in listen_ports in sched/policy");
            }
            schedule.services.insert(id, text);
        }
    }

    /// Returns how many more instances of a service may start now, or `None` if the job is not a service.
    pub(super) fn may_start(&self, job: JobId) -> Option<usize> {
        self.may_start.get(&job).copied()
    }

    /// Returns the reason if `attempt` is a service instance that must be stopped.
    pub(super) fn stop_reason(&self, attempt: Attempt) -> Option<InstanceStopReason> {
        self.instances.get(&attempt)?.stop_reason
    }

    /// Returns the cause and the message to record for an attempt's exit. The worker does not know why the
    /// runner stopped a service instance, so this function fills that in. For example, the instance was
    /// replaced or failed its health check.
    pub(super) fn why_ended(
        &self,
        attempt: Attempt,
        entry: Option<&ActiveJob>,
        (exit, reason): (i32, String),
    ) -> (EndCause, String) {
        let stays = entry.is_some_and(|entry| entry.port.is_some() && !entry.job.cancel);
        let error = self.instances.get(&attempt).and_then(|watch| watch.check_error.as_ref());
        let error = error.map(|error| format!(": {error}")).unwrap_or_default();
        match self.stop_reason(attempt) {
            Some(InstanceStopReason::Moved) => {
                (EndCause::Preempted, "it was moved to spread the replicas evenly".to_owned())
            }
            Some(InstanceStopReason::Replaced) => {
                (EndCause::Preempted, "it was replaced by a newer version of the service".to_owned())
            }
            Some(InstanceStopReason::Unhealthy) => {
                (EndCause::Exited, format!("it stopped passing its health check{error}"))
            }
            Some(InstanceStopReason::NeverHealthy) => {
                (EndCause::Exited, format!("it did not pass its health check within its startup time{error}"))
            }
            // A service must keep running, so treat even exit status 0 as a failure. Returning a non-empty
            // reason marks the attempt as failed, and the instance is then restarted.
            None if stays && exit == 0 && reason.is_empty() => {
                (EndCause::Exited, "the program exited, but a service must keep running".to_owned())
            }
            None => (EndCause::Exited, reason),
        }
    }
}

impl InstanceState {
    fn observe(&mut self, options: &Service, health: Option<InstanceHealth>) {
        if self.health != health {
            (self.health, self.since) = (health, Instant::now());
        }
        let end = match (self.draining_since, health) {
            (Some((_, reason)), Some(InstanceHealth::Idle)) => Some(reason),
            (Some((since, reason)), _) => (since.elapsed().as_secs() >= options.drain_secs).then_some(reason),
            (None, Some(InstanceHealth::Starting)) => (self.since.elapsed().as_secs()
                >= options.startup_secs)
                .then_some(InstanceStopReason::NeverHealthy),
            (None, Some(InstanceHealth::Failing)) => {
                (self.since.elapsed() > RECOVERY_TIMEOUT).then_some(InstanceStopReason::Unhealthy)
            }
            (None, Some(InstanceHealth::Healthy | InstanceHealth::Idle) | None) => None,
        };
        self.stop_reason = self.stop_reason.or(end);
    }
}
