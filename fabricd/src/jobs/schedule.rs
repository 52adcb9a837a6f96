//! Whose task it is: the scheduler's view of the last round, which also says why a job still waits.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use kos_core::job::sched::{
    self, Act, DataOf, Item, Memory, NodeView, Policy, Request, Resources, Round, State,
};
use kos_core::job::{spec, why_kind};
use kos_types::{Job, JobId, JobState};

use super::active_jobs::{millis, request};
use crate::committer::now;

/// Jobs in the list of those that wait.
const LISTED_MAX: usize = 1000;

/// One task as the scheduler sees it.
pub(super) struct ScheduledTask {
    pub(super) request: Arc<Request>,
    pub(super) index: u32,
    pub(super) state: State,
    pub(super) ran_ms: u64,
}

/// Sums over everything since the daemon started.
#[derive(Debug, Default)]
pub(super) struct Sums {
    pub(super) started: u64,
    pub(super) switches: u64,
    pub(super) ended: u64,
    pub(super) wait_ms: u64,
    pub(super) turnaround_ms: u64,
    /// Thousandths of a second that cores were given, and had.
    pub(super) busy_ms: u64,
    pub(super) had_ms: u64,
}

/// Cores of all workers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cores {
    pub(crate) count: u64,
    /// Thousandths of a second for which tasks had one, since the daemon started.
    pub(crate) busy_ms: u64,
}

/// The tasks of a job that one worker runs.
pub(crate) struct Running {
    pub(crate) id: JobId,
    pub(crate) node: String,
    pub(crate) tasks: u64,
    /// Of each.
    pub(crate) need: Resources,
    /// Until the last of them will have ended.
    pub(crate) left_ms: Option<u64>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Schedule {
    pub(super) policy: Policy,
    pub(super) memory: Memory,
    pub(super) sums: Sums,
    now_ms: u64,
    pub(super) tasks: Vec<ScheduledTask>,
    /// Jobs that nobody may begin before this time: an attempt failed.
    later: BTreeMap<JobId, (Arc<Request>, u64)>,
    pub(super) nodes: Vec<NodeView>,
    /// How each service is, in further lines of its `why`.
    pub(super) services: BTreeMap<JobId, String>,
    /// Why each of the tasks waits, once somebody has asked since the last round.
    reasons: OnceCell<Vec<Option<String>>>,
}

fn next() -> String {
    "it is to be started next".to_owned()
}

fn later(at_ms: u64) -> String {
    format!(
        "its last attempt failed; the next one begins in {}",
        sched::span(at_ms.saturating_sub(millis(now())))
    )
}

impl Schedule {
    fn items<'a>(&'a self) -> Vec<Item<'a>> {
        let item = |task: &'a ScheduledTask| {
            let ScheduledTask { request, index, state, ran_ms } = task;
            Item { request, index: *index, state: *state, ran_ms: *ran_ms }
        };
        self.tasks.iter().map(item).collect()
    }

    /// Decide for these tasks and nodes. `later` has jobs that are to begin again, and when.
    pub(super) fn round(
        &mut self,
        now_ms: u64,
        tasks: Vec<ScheduledTask>,
        later: BTreeMap<JobId, (Arc<Request>, u64)>,
        nodes: Vec<NodeView>,
        data: &DataOf<'_>,
    ) -> Round {
        self.account(now_ms);
        (self.now_ms, self.tasks, self.later, self.nodes) = (now_ms, tasks, later, nodes);
        self.reasons.take();
        let mut memory = std::mem::take(&mut self.memory);
        let round = sched::round_near(&self.policy, &mut memory, now_ms, &self.items(), &self.nodes, data);
        self.memory = memory;
        round
    }

    /// Whether a task of this job would have begun in the last round, without these tasks of others.
    pub(super) fn would_start(&self, job: JobId, without: &[(JobId, u32)]) -> bool {
        let mut items = self.items();
        items.retain(|item| !without.contains(&(item.request.job, item.index)));
        let round = sched::round(&self.policy, &mut self.memory.clone(), self.now_ms, &items, &self.nodes);
        let mut starts = round.decisions.iter().filter(|decision| matches!(decision.act, Act::Start { .. }));
        starts.any(|decision| items[decision.item].request.job == job)
    }

    /// The clock went on by so much while nothing ran.
    pub(super) const fn skip(&mut self, ms: u64) {
        self.now_ms += ms;
        self.memory.skip(ms);
    }

    /// What cores did since the last round.
    fn account(&mut self, now_ms: u64) {
        let millis = now_ms.saturating_sub(self.now_ms);
        if self.now_ms == 0 {
            return;
        }
        let running = self.tasks.iter().filter(|task| matches!(task.state, State::Running { .. }));
        self.sums.busy_ms += running.map(|task| u64::from(task.request.need.cpus) * millis).sum::<u64>();
        self.sums.had_ms += self.nodes.iter().map(|node| u64::from(node.capacity.cpus) * millis).sum::<u64>();
    }

    /// Why a job that is ready does not run. `spec` is its text.
    pub(crate) fn why(&self, job: &Job, spec: &[u8]) -> String {
        self.why_known(job.id).unwrap_or_else(|| self.why_new(job, spec).unwrap_or_else(next))
    }

    /// Further lines on a service: how many of its copies answer, and why the next one waits.
    pub(crate) fn of_service(&self, job: &Job) -> String {
        let Some(said) = self.services.get(&job.id).filter(|_| !job.state.is_ended()) else {
            return String::new();
        };
        let waits = |task: &ScheduledTask| task.request.job == job.id && task.state == State::Queued;
        let next = self.tasks.iter().position(waits).filter(|_| job.state == JobState::Running);
        let why = next.and_then(|at| self.why_at(at));
        said.clone() + &why.map(|why| format!("\na replica is waiting: {why}")).unwrap_or_default()
    }

    /// The same of a job that the last round knew.
    pub(crate) fn why_known(&self, job: JobId) -> Option<String> {
        if let Some((_, at_ms)) = self.later.get(&job) {
            return Some(later(*at_ms));
        }
        // They stand in the order of their jobs.
        let at = self.tasks.partition_point(|task| task.request.job < job);
        let known = self.tasks.get(at).is_some_and(|task| task.request.job == job);
        known.then(|| self.why_at(at).unwrap_or_else(next))
    }

    fn why_at(&self, at: usize) -> Option<String> {
        let reasons = || sched::reasons(&self.policy, &self.memory, self.now_ms, &self.items(), &self.nodes);
        self.reasons.get_or_init(reasons)[at].clone()
    }

    /// The same of a job that came after the last round.
    fn why_new(&self, job: &Job, spec: &[u8]) -> Option<String> {
        let request = request(job, &spec::parse(spec).ok()?, None, &self.policy.quotas);
        let tasks = if request.gang { job.tasks.total } else { 1 };
        let new = (0..tasks).map(|index| Item { request: &request, index, state: State::Queued, ran_ms: 0 });
        let items: Vec<_> = self.items().into_iter().chain(new).collect();
        sched::why(&self.policy, &self.memory, self.now_ms, &items, &self.nodes, items.len() - 1)
    }

    /// Why each job waits that the last round knew, and the kind of that reason, in the order of their numbers.
    pub(crate) fn reasons_of_jobs(&self) -> Vec<(JobId, &'static str, String)> {
        let waiting = self.tasks.iter().filter(|task| !matches!(task.state, State::Running { .. }));
        let jobs: BTreeSet<_> =
            waiting.map(|task| task.request.job).chain(self.later.keys().copied()).collect();
        let reason = |job| self.why_known(job).and_then(|line| Some((job, why_kind(&line)?, line)));
        jobs.into_iter().filter_map(reason).collect()
    }

    /// What ran in the last round, by job and worker.
    pub(crate) fn running(&self) -> Vec<Running> {
        let mut all = BTreeMap::new();
        for item in self.items() {
            let State::Running { node, .. } = item.state else { continue };
            let (id, need) = (item.request.job, item.request.need);
            let new = || Running { id, node: self.nodes[node].name.clone(), tasks: 0, need, left_ms: None };
            let running = all.entry((id, node)).or_insert_with(new);
            running.tasks += 1;
            running.left_ms = running.left_ms.max(sched::left_ms(&self.memory, self.now_ms, &item));
        }
        all.into_values().collect()
    }

    pub(crate) fn cores(&self) -> Cores {
        Cores {
            count: self.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum(),
            busy_ms: self.sums.busy_ms,
        }
    }

    /// The newest job that the last round knew.
    pub(crate) fn newest(&self) -> JobId {
        let last = self.tasks.last().map(|task| task.request.job);
        last.max(self.later.keys().next_back().copied()).unwrap_or(JobId(0))
    }

    /// Jobs that wait, each once, the first ones with the reason.
    pub(crate) fn queue(&self) -> String {
        let mut last = None::<JobId>;
        let waits = |task: &ScheduledTask| !matches!(task.state, State::Running { .. });
        let waiting = self.tasks.iter().enumerate().filter(|(_, task)| waits(task));
        let jobs = waiting.filter(|(_, task)| last.replace(task.request.job) != Some(task.request.job));
        let turns = jobs.map(|(at, task)| (&task.request, self.why_at(at).unwrap_or_default()));
        let later = self.later.values().map(|(request, at_ms)| (request, later(*at_ms)));
        let mut text = String::new();
        for (request, why) in turns.chain(later).take(LISTED_MAX) {
            let _ = writeln!(text, "{}\t{}\t{why}", request.job.0, request.name);
        }
        text
    }

    /// What the scheduler did since the daemon started: TOML, averages of jobs that ended.
    pub(crate) fn metrics(&self) -> String {
        let Sums { started, switches, ended, wait_ms, turnaround_ms, busy_ms, had_ms } = self.sums;
        let seconds = |ms: u64, of: u64| ms as f64 / 1000.0 / of.max(1) as f64;
        let up = seconds(had_ms, self.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum());
        let policy = self.policy.to_string();
        let policy = policy.lines().next().unwrap_or_default();
        format!(
            "{policy}\nattempts_started = {started}\njobs_ended = {ended}\nwait_seconds = {:.3}\n\
             turnaround_seconds = {:.3}\njobs_per_second = {:.3}\ncontext_switches = {switches}\nutilisation = {:.3}\n",
            seconds(wait_ms, ended),
            seconds(turnaround_ms, ended),
            ended as f64 / up.max(1.0),
            busy_ms as f64 / had_ms.max(1) as f64,
        )
    }
}
