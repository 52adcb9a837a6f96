//! The scheduler's state from the last round. It is retained to explain why a job is waiting, and to report
//! scheduler metrics.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kos_core::job::sched::{
    self, LocalityLookup, NodeView, Resources, Round, SchedAction, SchedRequest, SchedState, SchedTask,
    SchedulerMemory, SchedulingPolicy,
};
use kos_core::job::{spec, why_kind};
use kos_types::{Job, JobId, JobState};

use super::active_jobs::{millis, request, spread_node_count};
use super::hardware;
use super::upstream_inputs::FetchedBytes;
use crate::committer::now;

/// The maximum number of waiting jobs listed in `sched/queue`.
pub(crate) const QUEUE_ROWS_MAX: usize = 1000;

/// One task as the scheduler sees it.
pub(super) struct ScheduledTask {
    pub(super) request: Arc<SchedRequest>,
    pub(super) index: u32,
    pub(super) state: SchedState,
    pub(super) ran_ms: u64,
}

/// Cumulative scheduler counters since the daemon started.
#[derive(Debug, Default)]
pub(super) struct SchedulerCounters {
    pub(super) started: u64,
    pub(super) switches: u64,
    pub(super) ended: u64,
    pub(super) wait_ms: u64,
    pub(super) turnaround_ms: u64,
    /// Core-milliseconds that were assigned to tasks (`busy_ms`), and that were available in total
    /// (`available_ms`).
    pub(super) busy_ms: u64,
    pub(super) available_ms: u64,
}

/// The number of cores of all workers, and their cumulative usage.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CoreUsage {
    pub(crate) count: u64,
    /// Core-milliseconds assigned to tasks since the daemon started.
    pub(crate) busy_ms: u64,
}

/// Describes the tasks of one job that are running on one worker.
pub(crate) struct RunningTasks {
    pub(crate) id: JobId,
    pub(crate) node: String,
    pub(crate) tasks: u64,
    /// The resources that each of the tasks has requested.
    pub(crate) need: Resources,
    /// The expected milliseconds until the last of the tasks ends, if known.
    pub(crate) left_ms: Option<u64>,
}

/// The scheduler's policy, history and counters, with the tasks and workers of the last round.
#[derive(Default)]
pub(crate) struct Schedule {
    pub(super) policy: SchedulingPolicy,
    pub(super) memory: SchedulerMemory,
    pub(super) counters: SchedulerCounters,
    now_ms: u64,
    pub(super) tasks: Vec<ScheduledTask>,
    /// The jobs that are in the ready state but may not be scheduled yet, each with the reason.
    delayed: BTreeMap<JobId, (Arc<SchedRequest>, Delay)>,
    pub(super) nodes: Vec<NodeView>,
    /// The status text of each service, which is appended to the job's `why` file.
    pub(super) services: BTreeMap<JobId, String>,
    /// A further line for the `why` file of each job that has a watchdog's note.
    pub(crate) notes: BTreeMap<JobId, String>,
    /// The reason why each entry of `tasks` is waiting. Computed on first use after each round.
    reasons: OnceCell<Vec<Option<String>>>,
}

fn next_reason() -> String {
    "it is to be started next".to_owned()
}

/// Why a ready job is withheld from the scheduler.
#[derive(Debug, Clone, Copy)]
pub(super) enum Delay {
    /// The start time that the job requested with `--begin` has not come yet.
    Begin { until_ms: u64 },
    /// The job is backing off after a failed attempt.
    Retry { until_ms: u64 },
    /// The job's inputs are still being downloaded from external storage.
    Fetch(FetchedBytes),
    /// The job copies files from or to external storage, and no connected worker supports such jobs.
    NoWorker,
    /// The name service has not answered the lookup of the job's user.
    Account,
    /// `scontrol hold` keeps the job's tasks from starting.
    Held,
    /// The job depends on the start of this job.
    StartOf(JobId),
}

impl Delay {
    pub(super) const fn until(job: &Job, until_ms: u64) -> Self {
        if job.started.is_some() { Self::Retry { until_ms } } else { Self::Begin { until_ms } }
    }

    fn reason(self) -> String {
        match self {
            Self::Begin { until_ms } => {
                format!("it begins after {}Z, as requested", kos_types::utc((until_ms / 1000).cast_signed()))
            }
            Self::Retry { until_ms } => {
                let left = sched::format_estimate(until_ms.saturating_sub(millis(now())));
                format!("its last attempt failed; the next one begins in {left}")
            }
            Self::Held => "suspended: it is held; to let it start, run `scontrol release`".to_owned(),
            Self::StartOf(id) => format!("it begins after job {} has started", id.0),
            Self::Fetch(bytes) => bytes.reason(),
            Self::Account => "its user's account is being looked up in the leader's name service".to_owned(),
            Self::NoWorker => "no node has a job agent that can run a fetcher".to_owned(),
        }
    }
}

impl Schedule {
    fn items<'a>(&'a self) -> Vec<SchedTask<'a>> {
        let item = |task: &'a ScheduledTask| {
            let ScheduledTask { request, index, state, ran_ms } = task;
            SchedTask { request, index: *index, state: *state, ran_ms: *ran_ms }
        };
        self.tasks.iter().map(item).collect()
    }

    /// Runs the scheduler on `tasks` and `nodes`, and returns its decisions. `delayed` lists the jobs that
    /// may not start yet.
    pub(super) fn round(
        &mut self,
        now_ms: u64,
        tasks: Vec<ScheduledTask>,
        delayed: BTreeMap<JobId, (Arc<SchedRequest>, Delay)>,
        nodes: Vec<NodeView>,
        data: &LocalityLookup<'_>,
    ) -> Round {
        self.account(now_ms);
        (self.now_ms, self.tasks, self.delayed, self.nodes) = (now_ms, tasks, delayed, nodes);
        self.reasons.take();
        let mut memory = std::mem::take(&mut self.memory);
        let round =
            sched::round_with_locality(&self.policy, &mut memory, now_ms, &self.items(), &self.nodes, data);
        self.memory = memory;
        round
    }

    /// Returns whether a task of this job could start if certain other tasks were gone. The `without`
    /// argument lists those other tasks. The answer comes from simulating the last scheduling round.
    pub(super) fn would_start(&self, job: JobId, without: &[(JobId, u32)]) -> bool {
        let mut items = self.items();
        items.retain(|item| !without.contains(&(item.request.job, item.index)));
        let round = sched::round(&self.policy, &mut self.memory.clone(), self.now_ms, &items, &self.nodes);
        let mut starts =
            round.decisions.iter().filter(|decision| matches!(decision.action, SchedAction::Start { .. }));
        starts.any(|decision| items[decision.item].request.job == job)
    }

    /// Returns a running task whose restart would spread the job more evenly. The scheduler would have to
    /// place it on a node that runs at least two fewer of the job's tasks, without displacing any other task.
    pub(super) fn task_to_spread(&self, job: JobId) -> Option<u32> {
        let node_of = |task: &ScheduledTask| match task.state {
            SchedState::Running { node, .. } if task.request.job == job => Some(node),
            _ => None,
        };
        let mut counts = vec![0; self.nodes.len()];
        self.tasks.iter().filter_map(node_of).for_each(|node| counts[node] += 1);
        let crowding =
            self.tasks.iter().enumerate().filter_map(|(at, task)| Some((counts[node_of(task)?], at)));
        let (most, at) = crowding.max().filter(|&(most, _)| counts.iter().any(|count| count + 2 <= most))?;
        let mut items = self.items();
        items[at].state = SchedState::Queued;
        let round = sched::round(&self.policy, &mut self.memory.clone(), self.now_ms, &items, &self.nodes);
        let [decision] = &round.decisions[..] else { return None };
        let improves = matches!(decision.action, SchedAction::Start { node } if counts[node] + 2 <= most);
        (improves && decision.item == at).then_some(self.tasks[at].index)
    }

    /// Moves the scheduler's clock forward by `ms` milliseconds after a clock jump. The skipped time does not
    /// count as resource usage.
    pub(super) const fn skip(&mut self, ms: u64) {
        self.now_ms += ms;
        self.memory.skip(ms);
    }

    /// Updates two counters for the time since the last round: the core time that tasks used, and the core
    /// time that was available.
    fn account(&mut self, now_ms: u64) {
        let millis = now_ms.saturating_sub(self.now_ms);
        if self.now_ms == 0 {
            return;
        }
        let running = self.tasks.iter().filter(|task| matches!(task.state, SchedState::Running { .. }));
        self.counters.busy_ms += running.map(|task| u64::from(task.request.need.cpus) * millis).sum::<u64>();
        self.counters.available_ms +=
            self.nodes.iter().map(|node| u64::from(node.capacity.cpus) * millis).sum::<u64>();
    }

    /// Explains why a ready job is not running. `spec` is the text of its specification.
    pub(crate) fn why(&self, job: &Job, spec: &[u8]) -> String {
        let why = self.why_known(job.id).or_else(|| self.why_new(job, spec)).unwrap_or_else(next_reason);
        if matches!(why_kind(&why), Some("turn" | "room")) {
            self.too_few_nodes(job, spec).unwrap_or(why)
        } else {
            why
        }
    }

    /// Explains that a batch script asks for more machines than its constraints leave, if that is so.
    fn too_few_nodes(&self, job: &Job, spec: &[u8]) -> Option<String> {
        let spec = spec::parse(spec).ok()?;
        let wanted = spec.slurm.as_ref()?.nodes() as usize;
        let constraints = request(job, &spec, None, &self.policy.quotas).constraints;
        let is_allowed = |node: &&NodeView| {
            let has = |label: &String| node.labels.contains(label);
            constraints.labels.iter().all(has) && !constraints.avoid.iter().any(has)
        };
        let allowed = self.nodes.iter().filter(is_allowed).count();
        ((1..wanted).contains(&allowed)).then(|| {
            format!(
                "no node is left for a part of the job: it needs {wanted}, but only {allowed} are running and match \
                 its --nodelist, --exclude and --constraint, which apply to all of them"
            )
        })
    }

    /// Returns the extra status lines for a service: how many instances are healthy, and why the next
    /// instance is waiting.
    pub(crate) fn service_status(&self, job: &Job) -> String {
        let Some(status) = self.services.get(&job.id).filter(|_| !job.state.is_ended()) else {
            return String::new();
        };
        let waits = |task: &ScheduledTask| task.request.job == job.id && task.state == SchedState::Queued;
        let next = self.tasks.iter().position(waits).filter(|_| job.state == JobState::Running);
        let why = next.and_then(|at| self.why_at(at));
        status.clone() + &why.map(|why| format!("\na replica is waiting: {why}")).unwrap_or_default()
    }

    /// Returns warnings about the hardware on which a job is running. `spec` is the text of its specification.
    pub(crate) fn hardware_warnings(&self, job: &Job, spec: &[u8]) -> String {
        if job.state != JobState::Running {
            return String::new();
        }
        let tasks = || self.tasks.iter().filter(|task| task.request.job == job.id);
        let (Some(first), Ok(spec)) = (tasks().next(), spec::parse(spec)) else { return String::new() };
        let used = tasks().filter_map(|task| match task.state {
            SchedState::Running { node, .. } | SchedState::Frozen { node } => Some(&self.nodes[node]),
            SchedState::Queued => None,
        });
        // Check `spread` too, because a Slurm job that is too large for one machine is distributed even if
        // its script does not ask for that.
        let has_ranks = spec.ranks.is_some() || first.request.constraints.spread;
        hardware::warnings(&first.request, &used.collect::<Vec<_>>(), has_ranks, has_ranks || spec.network)
    }

    /// Explains why `job` is waiting. Returns `None` if it was not part of the last round.
    pub(crate) fn why_known(&self, job: JobId) -> Option<String> {
        if let Some((_, delay)) = self.delayed.get(&job) {
            return Some(delay.reason());
        }
        // `tasks` is sorted by job ID.
        let at = self.tasks.partition_point(|task| task.request.job < job);
        let known = self.tasks.get(at).is_some_and(|task| task.request.job == job);
        known.then(|| self.why_at(at).unwrap_or_else(next_reason))
    }

    fn why_at(&self, at: usize) -> Option<String> {
        let reasons = || sched::reasons(&self.policy, &self.memory, self.now_ms, &self.items(), &self.nodes);
        self.reasons.get_or_init(reasons)[at].clone()
    }

    /// Predicts why a newly submitted job will have to wait. The job has not been through a scheduling round
    /// yet.
    fn why_new(&self, job: &Job, spec: &[u8]) -> Option<String> {
        // Return `None` for a job that copies files from or to external storage, because such jobs bypass the
        // queue.
        let spec = spec::parse(spec).ok().filter(|spec| spec.upstream.is_none())?;
        // The next round changes what such a job needs on each node.
        if spread_node_count(job, &spec, &self.policy.quotas, &self.nodes).is_some() {
            return None;
        }
        let request = request(job, &spec, None, &self.policy.quotas);
        let tasks = if request.gang { job.tasks.total } else { 1 };
        let new = (0..tasks).map(|index| SchedTask {
            request: &request,
            index,
            state: SchedState::Queued,
            ran_ms: 0,
        });
        let items: Vec<_> = self.items().into_iter().chain(new).collect();
        sched::why(&self.policy, &self.memory, self.now_ms, &items, &self.nodes, items.len() - 1)
    }

    /// Explains why each waiting job of the last round could not run. Returns (job ID, category of the
    /// reason, message), sorted by job ID.
    pub(crate) fn reasons_of_jobs(&self) -> Vec<(JobId, &'static str, String)> {
        let waiting = self.tasks.iter().filter(|task| !matches!(task.state, SchedState::Running { .. }));
        let jobs: BTreeSet<_> =
            waiting.map(|task| task.request.job).chain(self.delayed.keys().copied()).collect();
        let reason = |job| self.why_known(job).and_then(|line| Some((job, why_kind(&line)?, line)));
        jobs.into_iter().filter_map(reason).collect()
    }

    /// Returns a remark for each current reservation that names no connected node.
    pub(crate) fn reservation_remarks(&self) -> Vec<String> {
        let current =
            self.policy.reservations.iter().filter(|reservation| reservation.until_ms > self.now_ms);
        let named = current.filter_map(|reservation| Some((&reservation.name, reservation.node.as_ref()?)));
        named
            .filter(|(_, node)| !self.nodes.iter().any(|own| sched::is_named(own, node)))
            .map(|(name, node)| {
                format!("the reservation {name:?} has no effect: no running machine is named {node:?}")
            })
            .collect()
    }

    /// Returns the tasks that were running in the last round, grouped by job and worker.
    pub(crate) fn running(&self) -> Vec<RunningTasks> {
        let mut all = BTreeMap::new();
        for item in self.items() {
            let SchedState::Running { node, .. } = item.state else { continue };
            let (id, need) = (item.request.job, item.request.need);
            let new =
                || RunningTasks { id, node: self.nodes[node].name.clone(), tasks: 0, need, left_ms: None };
            let running = all.entry((id, node)).or_insert_with(new);
            running.tasks += 1;
            running.left_ms =
                running.left_ms.max(sched::estimated_remaining_ms(&self.memory, self.now_ms, &item));
        }
        all.into_values().collect()
    }

    pub(crate) fn cores(&self) -> CoreUsage {
        CoreUsage {
            count: self.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum(),
            busy_ms: self.counters.busy_ms,
        }
    }

    /// Returns the highest ID among the jobs that the last scheduling round considered.
    pub(crate) fn newest(&self) -> JobId {
        let last = self.tasks.last().map(|task| task.request.job);
        last.max(self.delayed.keys().next_back().copied()).unwrap_or(JobId(0))
    }

    /// Returns the waiting jobs in scheduling order. Each job's string holds its name, a tab, and the reason
    /// why it is waiting.
    pub(crate) fn queue(&self) -> Vec<(JobId, String)> {
        let mut last = None::<JobId>;
        let waits = |task: &ScheduledTask| !matches!(task.state, SchedState::Running { .. });
        let waiting = self.tasks.iter().enumerate().filter(|(_, task)| waits(task));
        let jobs = waiting.filter(|(_, task)| last.replace(task.request.job) != Some(task.request.job));
        let turns = jobs.map(|(at, task)| (&task.request, self.why_at(at).unwrap_or_default()));
        let delayed = self.delayed.values().map(|(request, delay)| (request, delay.reason()));
        turns
            .chain(delayed)
            .take(QUEUE_ROWS_MAX)
            .map(|(request, why)| (request.job, format!("{}\t{why}", request.name)))
            .collect()
    }

    /// Renders `sched/metrics` as TOML: counters since the daemon started, and average times of finished
    /// jobs.
    pub(crate) fn metrics(&self) -> String {
        let SchedulerCounters { started, switches, ended, wait_ms, turnaround_ms, busy_ms, available_ms } =
            self.counters;
        let seconds = |ms: u64, of: u64| ms as f64 / 1000.0 / of.max(1) as f64;
        let up = seconds(available_ms, self.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum());
        let policy = self.policy.to_string();
        let policy = policy.lines().next().unwrap_or_default();
        format!(
            "{policy}\nattempts_started = {started}\njobs_ended = {ended}\nwait_seconds = {:.3}\n\
             turnaround_seconds = {:.3}\njobs_per_second = {:.3}\ncontext_switches = {switches}\nutilisation = {:.3}\n",
            seconds(wait_ms, ended),
            seconds(turnaround_ms, ended),
            ended as f64 / up.max(1.0),
            busy_ms as f64 / available_ms.max(1) as f64,
        )
    }
}
