//! Manages services in each scheduling round: decides which instances receive connections, which may start
//! and which must stop. [`kos_core::job::rolling`] plans rolling updates. None of this state is persistent,
//! because a new leader rebuilds it from the agents' reports.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kos_core::job::plan::Run;
use kos_core::job::rolling::{Running, Standing, Version, turns};
use kos_kernels::Attempt;
use kos_types::{Cause, JobId};

use super::active_jobs::{ActiveJobs, Entry};
use super::agent_protocol::{Health, Route, Way};
use super::routes::{Told, gate};
use super::schedule::Schedule;
use super::workers::Worker;

/// How long a new instance has to pass its first health check. It may need to unpack an image and load a
/// model.
const STARTS_WITHIN: Duration = Duration::from_secs(30 * 60);
/// How long a failing instance has to become healthy again before it is stopped.
const RECOVERS_WITHIN: Duration = Duration::from_secs(10);
/// How long a draining instance may keep its open connections before it is stopped.
const DRAINS_WITHIN: Duration = Duration::from_secs(30);
/// How long a new instance waits for free resources before old instances are drained to free some.
const ROOM_WITHIN: Duration = Duration::from_secs(3);

/// An attempt of a service, as the runner knows it.
pub(super) struct Instance {
    attempt: Attempt,
    /// The ID of the instance's worker, or `None` while the worker is disconnected.
    worker: Option<u64>,
    stands_still: bool,
    is_ending: bool,
}

impl Instance {
    pub(super) const fn of(run: &Run, worker: Option<u64>) -> Self {
        let attempt = Attempt { job: run.id.0, task: run.task, number: run.attempt };
        Self { attempt, worker, stands_still: run.since_ms.is_none(), is_ending: run.asked_ms.is_some() }
    }
}

/// The reason why the runner stops a service instance.
#[derive(Clone, Copy)]
pub(super) enum End {
    NeverHealthy,
    Unhealthy,
    Replaced,
}

/// The state of one service instance that persists between scheduling rounds.
struct Watch {
    /// The health that the agent has reported, unchanged from `since` on. `None` if it is unknown or the
    /// instance is frozen.
    health: Option<Health>,
    since: Instant,
    leaves: Option<Instant>,
    end: Option<End>,
}

/// The progress of a rolling update to a new version of a service.
struct Update {
    /// The minimum number of old instances that must stay stopped, because the new version needs their
    /// resources.
    gone: usize,
    /// The number of healthy new instances at the time when old instances were last drained to free
    /// resources.
    made_at: Option<usize>,
    /// Since when the next new instance has been waiting for resources.
    since: Instant,
}

/// The runner's state for all services: instance health, rolling updates and published routes.
#[derive(Default)]
pub(super) struct Services {
    watched: BTreeMap<Attempt, Watch>,
    updates: BTreeMap<JobId, Update>,
    may_start: BTreeMap<JobId, usize>,
    told: Told,
}

/// The versions of one service, oldest first: the jobs that share its port, each with its instances.
type Line<'a> = Vec<(&'a Entry, Vec<Instance>)>;

/// Returns an instance's health and route according to its agent's last report, or `None` without a report.
fn said(copy: &Instance, workers: &[Worker]) -> Option<(Health, Way)> {
    let worker = workers.iter().find(|worker| Some(worker.id) == copy.worker)?;
    let serving = worker.serving.as_ref()?;
    let found = serving.copies.iter().find(|(attempt, ..)| *attempt == copy.attempt);
    Some(match (found, serving.gate) {
        (Some((_, Health::Healthy, word)), Some(port)) if !copy.stands_still => {
            (Health::Healthy, Way::Open(gate(worker, port), word.clone()))
        }
        (Some(&(_, health, _)), _) => (health, Way::Closed),
        (None, _) => (Health::Starting, Way::Closed),
    })
}

impl Services {
    /// Updates the health and the rolling update of every service, and publishes the routes. Returns the jobs
    /// that a newer version has fully replaced.
    pub(super) fn round(
        &mut self,
        active: &ActiveJobs,
        copies: impl Fn(JobId) -> Vec<Instance>,
        workers: &[Worker],
        schedule: &mut Schedule,
    ) -> Vec<JobId> {
        let mut lines = BTreeMap::<u16, Line<'_>>::new();
        for (port, entry) in active.jobs.values().filter_map(|entry| Some((entry.port?, entry))) {
            lines.entry(port).or_default().push((entry, copies(entry.job.id)));
        }
        let mut before = std::mem::take(&mut self.watched);
        for copy in lines.values().flatten().flat_map(|(_, copies)| copies) {
            let new = Watch { health: None, since: Instant::now(), leaves: None, end: None };
            let mut watch = before.remove(&copy.attempt).unwrap_or(new);
            watch.see(said(copy, workers).map(|(health, _)| health).filter(|_| !copy.stands_still));
            self.watched.insert(copy.attempt, watch);
        }
        self.updates.retain(|id, _| active.jobs.contains_key(id));
        self.may_start.clear();
        schedule.services.clear();
        let (mut replaced, mut routes) = (Vec::new(), Vec::new());
        for (&port, line) in &lines {
            replaced.extend(self.roll(line, workers, schedule));
            self.describe(port, line, workers, schedule);
            let route = |copy: &Instance| Route { attempt: copy.attempt, way: self.way(copy, workers) };
            routes.push((port, line.iter().flat_map(|(_, copies)| copies).map(route).collect()));
        }
        self.told.tell(routes, workers);
        replaced
    }

    fn way(&self, copy: &Instance, workers: &[Worker]) -> Way {
        let leaves = |watch: &Watch| watch.leaves.is_some() || watch.end.is_some();
        if copy.is_ending || self.watched.get(&copy.attempt).is_some_and(leaves) {
            return Way::Leaving;
        }
        said(copy, workers).map_or(Way::Unknown, |(_, way)| way)
    }

    fn version(&self, entry: &Entry, copies: &[Instance], workers: &[Worker]) -> Version {
        let running = |copy: &Instance| {
            let standing = match self.way(copy, workers) {
                Way::Open(..) => Standing::Healthy,
                Way::Closed => Standing::Silent,
                Way::Leaving => Standing::Leaving,
                Way::Unknown => Standing::Unknown,
            };
            Running { task: copy.attempt.task, worker: copy.worker.unwrap_or(0), standing }
        };
        let tasks = entry.job.tasks;
        let wanted = (tasks.running + tasks.again + tasks.total.saturating_sub(tasks.begun)) as usize;
        Version { wanted, copies: copies.iter().map(running).collect() }
    }

    /// Advances the rolling update of one service. Returns the jobs of the versions that are fully replaced.
    fn roll(&mut self, line: &Line<'_>, workers: &[Worker], schedule: &Schedule) -> Vec<JobId> {
        let line: Vec<_> = line.iter().filter(|(entry, _)| !entry.job.cancel).collect();
        let versions: Vec<_> =
            line.iter().map(|(entry, copies)| self.version(entry, copies, workers)).collect();
        let Some(((new, _), old)) = line.split_last() else { return Vec::new() };
        let gone = self.updates.get(&new.job.id).map_or(0, |update| update.gone);
        let (mut over, mut leave) = (Vec::new(), Vec::new());
        for ((entry, copies), turn) in line.iter().zip(turns(&versions, gone)) {
            self.may_start.insert(entry.job.id, turn.may_start);
            over.extend(turn.is_over.then_some(entry.job.id));
            leave.extend(copies.iter().filter(|copy| turn.leave.contains(&copy.attempt.task)));
        }
        if !old.is_empty() {
            let is_settled = |version: &Version| version.count(Standing::Leaving) == 0;
            let healthy = versions[old.len()].count(Standing::Healthy);
            let is_next = versions[old.len()].copies.len() == healthy;
            let waits = is_next && leave.is_empty() && versions.iter().all(is_settled);
            let old = old.iter().flat_map(|(_, copies)| copies);
            leave.extend(self.make_room((new.job.id, healthy), waits, old, schedule));
        }
        for copy in leave {
            if let Some(watch) = self.watched.get_mut(&copy.attempt) {
                watch.leaves.get_or_insert_with(Instant::now);
            }
        }
        over
    }

    /// If only a lack of resources keeps the next instance of `job` from starting, returns the smallest set
    /// of old instances on one worker whose removal lets it start.
    fn make_room<'a>(
        &mut self,
        (job, healthy): (JobId, usize),
        waits: bool,
        old: impl Iterator<Item = &'a Instance>,
        schedule: &Schedule,
    ) -> Vec<&'a Instance> {
        let new = || Update { gone: 0, made_at: None, since: Instant::now() };
        let update = self.updates.entry(job).or_insert_with(new);
        // Drain at most once per healthy new instance, so that a broken new version cannot take down all old
        // instances.
        let waits = waits && update.made_at < Some(healthy);
        let is_due = waits && update.since.elapsed() > ROOM_WITHIN;
        if is_due || !waits {
            update.since = Instant::now();
        }
        if !is_due || schedule.would_start(job, &[]) {
            return Vec::new();
        }
        let mut by_worker = BTreeMap::<_, Vec<_>>::new();
        old.for_each(|copy| by_worker.entry(copy.worker).or_default().push(copy));
        let mut sets: Vec<_> =
            by_worker.values().flat_map(|all| (1..=all.len()).map(move |len| &all[..len])).collect();
        sets.sort_by_key(|set| set.len());
        let makes_room = |set: &&[&Instance]| {
            let tasks: Vec<_> = set.iter().map(|copy| (JobId(copy.attempt.job), copy.attempt.task)).collect();
            schedule.would_start(job, &tasks)
        };
        let Some(found) = sets.into_iter().find(makes_room) else { return Vec::new() };
        (update.gone, update.made_at) = (update.gone.max(healthy) + found.len(), Some(healthy));
        found.to_vec()
    }

    fn describe(&self, port: u16, line: &Line<'_>, workers: &[Worker], schedule: &mut Schedule) {
        let deaf = |worker: &Worker| {
            let (_, why) = worker.serving.as_ref()?.deaf.iter().find(|(own, _)| *own == port)?;
            Some(format!("\nthe service address is unavailable on {}: {why}", worker.about.name))
        };
        let deaf: String = workers.iter().filter_map(deaf).collect();
        let ids = || line.iter().filter(|(entry, _)| !entry.job.cancel).map(|(entry, _)| entry.job.id);
        for (entry, copies) in line {
            let (id, version) = (entry.job.id, self.version(entry, copies, workers));
            let others = match (ids().next(), ids().next_back()) {
                (_, Some(new)) if new > id => format!("; job {} is replacing this job", new.0),
                (Some(old), _) if old < id => format!("; this job is replacing job {}", old.0),
                _ => String::new(),
            };
            let (healthy, wanted) = (version.count(Standing::Healthy), version.wanted);
            schedule
                .services
                .insert(id, format!("\n{healthy} of {wanted} replicas are healthy{others}{deaf}"));
        }
    }

    /// How many tasks of a job may begin now, if it is a service.
    pub(super) fn may_start(&self, job: JobId) -> Option<usize> {
        self.may_start.get(&job).copied()
    }

    /// Returns the reason if `attempt` is a service instance that must be stopped.
    pub(super) fn ends(&self, attempt: Attempt) -> Option<End> {
        self.watched.get(&attempt)?.end
    }

    /// Returns the cause and the reason to record for an attempt's exit. For a service instance, this adds
    /// what the worker does not know, such as a replacement or a failed health check.
    pub(super) fn why_ended(
        &self,
        attempt: Attempt,
        entry: Option<&Entry>,
        (exit, reason): (i32, String),
    ) -> (Cause, String) {
        let stays = entry.is_some_and(|entry| entry.port.is_some() && !entry.job.cancel);
        match self.ends(attempt) {
            Some(End::Replaced) => {
                (Cause::Preempted, "it was replaced by a newer version of the service".to_owned())
            }
            Some(End::Unhealthy) => (Cause::Itself, "it stopped passing its health check".to_owned()),
            Some(End::NeverHealthy) => (
                Cause::Itself,
                format!("it did not pass its health check within {} minutes", STARTS_WITHIN.as_secs() / 60),
            ),
            // A non-empty reason marks the attempt as failed, so the instance is restarted.
            None if stays && exit == 0 && reason.is_empty() => {
                (Cause::Itself, "the program exited, but a service must keep running".to_owned())
            }
            None => (Cause::Itself, reason),
        }
    }
}

impl Watch {
    fn see(&mut self, health: Option<Health>) {
        if self.health != health {
            (self.health, self.since) = (health, Instant::now());
        }
        let end = match (self.leaves, health) {
            (Some(_), Some(Health::Idle)) => Some(End::Replaced),
            (Some(since), _) => (since.elapsed() > DRAINS_WITHIN).then_some(End::Replaced),
            (None, Some(Health::Starting)) => {
                (self.since.elapsed() > STARTS_WITHIN).then_some(End::NeverHealthy)
            }
            (None, Some(Health::Failing)) => {
                (self.since.elapsed() > RECOVERS_WITHIN).then_some(End::Unhealthy)
            }
            (None, Some(Health::Healthy | Health::Idle) | None) => None,
        };
        self.end = self.end.or(end);
    }
}
