//! An in-memory cache of the unfinished jobs, in the form that the scheduler needs. It is loaded from the
//! metadata store and then updated incrementally, and can be rebuilt at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kos_core::MetadataRead;
use kos_core::job::plan::GRACE_SECS_MAX;
use kos_core::job::requests::{is_entered, move_deadline};
use kos_core::job::sched::{
    DEFAULT_JOB_TYPE, NodeView, PlacementConstraints, Quotas, Resources, SchedRequest, SchedulerMemory,
    min_node_count,
};
use kos_core::job::spec::{Device, Spec, split_across_machines};
use kos_core::job::{
    active, exceeded_limit, find_image, job, missing_image_hint, port, quotas, spec_of, stored_update, task,
    tasks,
};
use kos_kernels::KERNEL;
use kos_store::fault;
use kos_types::crash_guard::{self, Suspect};
use kos_types::{Error, Job, JobId, JobState, JobTask, Kind, Result, Time, limits};

use super::changes::JobRecordKey;
use super::hardware::normalize_label;
use super::schedule::Delay;

/// The number of job records read from the metadata store per batch.
const SCAN: usize = 256;

/// An unfinished job, with its parsed specification and its scheduling request.
pub(super) struct ActiveJob {
    pub(super) job: Job,
    pub(super) spec: Spec,
    /// The changes that a user made to the job with `scontrol update`. They are already applied to `spec`.
    update: Option<Vec<u8>>,
    /// Why the job cannot run. For example, another kosfs version may have accepted a job file that this
    /// version cannot parse. The job's tasks fail with this error when they start.
    pub(super) spec_error: Option<Error>,
    pub(super) request: Arc<SchedRequest>,
    /// If the job is a service, the port on which clients connect to it.
    pub(super) port: Option<u16>,
    /// The tasks that await a retry, each with its earliest start time in milliseconds since 1970.
    retries: BTreeMap<u32, u64>,
    /// Running tasks that were cancelled individually, rather than with the whole job.
    /// A task that is being moved has the deadline of its checkpoint, in seconds since 1970.
    pub(super) cancelled: BTreeMap<u32, Option<i64>>,
    /// The tasks that must still be told to serve steps.
    pub(super) entered: BTreeSet<u32>,
}

/// The priority of a job if neither its specification nor its job type sets one.
const DEFAULT_PRIORITY: u8 = 5;

/// A cache of the unfinished jobs. It also remembers the quotas that applied when the jobs were loaded. Each
/// job's scheduling request depends on the quotas, so all jobs are reloaded when the quotas change.
#[derive(Default)]
pub(super) struct ActiveJobs {
    pub(super) jobs: BTreeMap<JobId, ActiveJob>,
    pub(super) quotas: Arc<Quotas>,
}

impl ActiveJobs {
    /// Loads all unfinished jobs. `memory` provides the run times of similar earlier jobs.
    pub(super) fn read<T: MetadataRead>(tables: &T, memory: &SchedulerMemory) -> Result<Self> {
        let quotas = Arc::new(or_default(quotas(tables))?);
        let (mut all, mut after) = (Self { quotas, ..Self::default() }, JobId(0));
        loop {
            let jobs = active(tables, after, SCAN)?;
            let Some(last) = jobs.last() else { return Ok(all) };
            after = last.id;
            jobs.into_iter().try_for_each(|job| all.put(tables, memory, job))?;
        }
    }

    /// Reloads one changed job or task record. A job's record must be refreshed before the records of its
    /// tasks.
    pub(super) fn refresh<T: MetadataRead>(
        &mut self,
        tables: &T,
        memory: &SchedulerMemory,
        (id, index): JobRecordKey,
    ) -> Result<()> {
        if let Some(index) = index {
            let Some(entry) = self.jobs.get_mut(&id) else { return Ok(()) };
            let task = task(tables, id, index)?;
            entry.retries.remove(&index);
            entry.cancelled.remove(&index);
            entry.entered.extend(task.as_ref().filter(|task| is_entered(task)).map(|task| task.index));
            entry.cancelled.extend(task.as_ref().and_then(cancelled));
            entry.retries.extend(task.as_ref().and_then(pending_retry));
            return Ok(());
        }
        match job(tables, id) {
            Ok(job) if !job.state.is_ended() => self.put(tables, memory, job),
            Err(e) if e.kind() != Kind::NotFound => Err(e),
            _ => {
                self.jobs.remove(&id);
                Ok(())
            }
        }
    }

    /// Returns the jobs that should be divided into a new number of tasks. The `parts` argument is that
    /// number. A job qualifies if all of these are true:
    ///
    /// - It runs a compute kernel, and lets the scheduler choose its task count.
    /// - It has not started.
    /// - Its current task count differs from the new one.
    pub(super) fn to_divide(&self, parts: u32) -> Vec<JobId> {
        let is_candidate = |entry: &&ActiveJob| {
            let Job { state, tasks, .. } = entry.job;
            let is_auto = entry.spec.kernel.as_ref().is_some_and(|kernel| kernel.parts.is_none());
            is_auto && state == JobState::Ready && tasks.started == 0 && ![0, tasks.total].contains(&parts)
        };
        self.jobs.values().filter(is_candidate).map(|entry| entry.job.id).collect()
    }

    /// Finds the jobs that have not started and are too large for any single node. Returns each job's ID and
    /// the smallest number of nodes that the job needs.
    pub(super) fn to_spread(&self, nodes: impl FnOnce() -> Vec<NodeView>) -> Vec<(JobId, u32)> {
        let is_candidate = |entry: &&ActiveJob| {
            let Job { state, tasks, .. } = entry.job;
            state == JobState::Ready
                && (tasks.total == 1 || entry.job.reserved_ids > 0)
                && tasks.started == 0
                && split_across_machines(&entry.spec, 2).is_some()
        };
        let open: Vec<_> = self.jobs.values().filter(is_candidate).collect();
        if open.is_empty() {
            return Vec::new();
        }
        let nodes = nodes();
        let parts = |entry: &&ActiveJob| {
            Some((entry.job.id, spread_node_count(&entry.job, &entry.spec, &self.quotas, &nodes)?))
        };
        open.iter().filter_map(parts).collect()
    }

    /// Returns why a job's tasks must not start, if the job is held or another job has yet to start.
    pub(super) fn delay(&self, entry: &ActiveJob) -> Option<Delay> {
        let has_unstarted_tasks = |id: &JobId| {
            self.jobs.get(id).is_some_and(|other| other.job.tasks.started < other.job.tasks.total)
        };
        let mut awaited = entry.spec.slurm.iter().flat_map(|slurm| &slurm.after_start).map(|&id| JobId(id));
        entry
            .spec
            .is_held
            .then_some(Delay::Held)
            .or_else(|| awaited.find(has_unstarted_tasks).map(Delay::StartOf))
    }

    /// Makes each job that takes whole nodes ask for the cores of the smallest node that suits it. Quotas and forecasts
    /// use that number.
    pub(super) fn size_exclusive_jobs(&mut self, nodes: &[NodeView]) {
        let is_waiting = |entry: &&mut ActiveJob| {
            entry.request.constraints.takes_all_cores && entry.job.tasks.running == 0
        };
        for entry in self.jobs.values_mut().filter(is_waiting) {
            let (asked, constraints) = (entry.spec.cores().unwrap_or(1), &entry.request.constraints);
            let suitable = nodes
                .iter()
                .filter(|node| constraints.labels.iter().all(|label| node.labels.contains(label)));
            let smallest = suitable.map(|node| node.capacity.cpus).filter(|&cpus| cpus >= asked).min();
            let cpus = smallest.unwrap_or(asked);
            if cpus != entry.request.need.cpus {
                Arc::make_mut(&mut entry.request).need.cpus = cpus;
            }
        }
    }

    pub(super) fn is_fetcher(&self, id: JobId) -> bool {
        self.jobs.get(&id).is_some_and(|entry| entry.spec.upstream.is_some())
    }

    /// Returns the jobs that have exceeded a job-wide deadline or failure limit, and are not cancelled yet.
    pub(super) fn to_terminate(&self, now: Time) -> Vec<JobId> {
        let is_candidate =
            |entry: &&ActiveJob| !entry.job.cancel && exceeded_limit(&entry.spec, &entry.job, now).is_some();
        self.jobs.values().filter(is_candidate).map(|entry| entry.job.id).collect()
    }

    fn put<T: MetadataRead>(&mut self, tables: &T, memory: &SchedulerMemory, job: Job) -> Result<()> {
        // Do not cache a new job, because its job file may still be rewritten.
        if job.state == JobState::New {
            return Ok(());
        }
        let _guard = crash_guard::enter(Suspect::job(job.id));
        fault::overflow_stack_for(fault::CRASH_IN_JOB, &job.file_name);
        let update = stored_update(tables, &job)?;
        if let Some(entry) = self.jobs.get_mut(&job.id).filter(|entry| entry.update == update) {
            entry.job = job;
            return Ok(());
        }
        let has_begun = job.tasks.requeued > 0 || job.tasks.running > 0;
        let max = if has_begun { limits::JOB_TASKS_MAX as usize } else { 0 };
        let tasks = tasks(tables, job.id, 0, max)?;
        let retries = tasks.iter().filter_map(pending_retry).collect();
        let cancelled = tasks.iter().filter_map(cancelled).collect();
        let read = spec_of(tables, &job);
        let mut refused = read.as_ref().err().cloned();
        let mut spec = read.unwrap_or_default();
        spec.umask = spec.umask.or(kos_core::job::umask(tables, &job)?);
        spec.image = find_image(tables, &spec, &job.submitter)?;
        if spec.image.is_none()
            && let Some(why) = missing_image_hint(tables, &spec, &job.submitter)?
        {
            refused = Some(Error::new(Kind::NotFound, why));
        }
        let workload = spec.kernel.as_mut().map(|kernel| {
            let device = kernel.choose(spec.gpus, |workload| memory.learned_ms(workload));
            // If this compute kernel should run on the CPU, record that in the job's specification. Otherwise
            // leave the specification unchanged. The `kos-kernel` program, which runs the kernel, then checks
            // for a GPU itself.
            if device == Device::Cpu {
                kernel.device = device;
            }
            kernel.workload(device)
        });
        let request = Arc::new(request(&job, &spec, workload, &self.quotas));
        let port = if spec.service.is_some() { port(tables, job.id)? } else { None };
        self.jobs.insert(
            job.id,
            ActiveJob {
                job,
                spec,
                update,
                spec_error: refused,
                request,
                port,
                retries,
                cancelled,
                entered: tasks.iter().filter(|task| is_entered(task)).map(|task| task.index).collect(),
            },
        );
        Ok(())
    }
}

impl ActiveJob {
    /// Returns the signal that asks the job to save its state.
    pub(super) fn checkpoint_signal(&self) -> Option<i32> {
        self.spec
            .checkpoint
            .map(|checkpoint| checkpoint.signal)
            .or_else(|| Some(self.spec.slurm.as_ref()?.signal?.signal))
    }

    pub(super) fn grace_ms(&self) -> u64 {
        self.spec.grace_secs.min(GRACE_SECS_MAX) * 1000
    }

    pub(super) fn checkpoint_ms(&self) -> Option<u64> {
        self.spec.checkpoint.map(|checkpoint| checkpoint.every_secs.saturating_mul(1000))
    }

    /// Returns up to `max` tasks that are ready to start, and the time of the next pending retry. The limit
    /// is ignored for a gang-scheduled job, because all of its tasks must start together.
    pub(super) fn queued(&self, now_ms: u64, max: usize) -> (Vec<u32>, Option<u64>) {
        let tasks = self.job.tasks;
        if !matches!(self.job.state, JobState::Ready | JobState::Running) || self.job.cancel {
            return (Vec::new(), None);
        }
        let begin_ms = self
            .spec
            .begin
            .map(|begin| begin.unix_secs(millis(self.job.submitted) / 1000).saturating_mul(1000));
        if begin_ms > Some(now_ms) {
            return (Vec::new(), begin_ms);
        }
        let later = self.retries.values().copied().filter(|&at| at > now_ms).min();
        if self.spec.gang && later.is_some() {
            return (Vec::new(), later);
        }
        let capacity = self.spec.tasks().at_once.saturating_sub(tasks.running) as usize;
        let max = if self.spec.gang { capacity } else { capacity.min(max) };
        let due = self.retries.iter().filter(|&(_, &at)| at <= now_ms).map(|(&index, _)| index);
        (due.chain(tasks.started..tasks.total).take(max).collect(), later)
    }
}

/// Returns the index and the earliest start time of a task that awaits a retry.
fn pending_retry(task: &JobTask) -> Option<(u32, u64)> {
    (task.state == JobState::Ready).then(|| (task.index, millis(task.not_before)))
}

fn cancelled(task: &JobTask) -> Option<(u32, Option<i64>)> {
    (task.state == JobState::Running && task.cancel).then(|| (task.index, move_deadline(task)))
}

/// Returns the setting's default value if this version cannot parse the stored value. This keeps jobs
/// running. A user who reads the settings file still sees the parse error.
pub(super) fn or_default<T: Default>(setting: Result<T>) -> Result<T> {
    match setting {
        Err(e) if e.kind() == Kind::Invalid => Ok(T::default()),
        setting => setting,
    }
}

/// Milliseconds since 1970.
pub(super) fn millis(time: Time) -> u64 {
    let secs = u64::try_from(time.secs).unwrap_or(0);
    secs.saturating_mul(1000).saturating_add(u64::from(time.nanos / 1_000_000))
}

/// Builds a job's scheduling request: its resource needs, priority and placement constraints.
pub(super) fn request(job: &Job, spec: &Spec, workload: Option<String>, quotas: &Quotas) -> SchedRequest {
    let of_type = spec.job_type.as_deref().unwrap_or(DEFAULT_JOB_TYPE);
    let (avoid, mut labels): (Vec<_>, Vec<_>) =
        spec.on.iter().map(|label| normalize_label(label)).partition(|label| label.starts_with('!'));
    if spec.kernel.is_some() || spec.is_wasm {
        labels.push(KERNEL.to_owned());
    }
    let gpu_type = spec.slurm.as_ref().and_then(|slurm| slurm.gpu_type.as_ref()).filter(|_| spec.gpus > 0);
    labels.extend(gpu_type.into_iter().flat_map(|model| super::hardware::model_labels(model)));
    let name = String::from_utf8_lossy(&job.name).into_owned();
    // Prefer to place the processes (ranks) of a distributed job on the same machine, if it has capacity.
    let is_colocated = spec.ranks.as_ref().is_some_and(|ranks| !ranks.has_steps);
    let together = spec.with.iter().chain(is_colocated.then_some(&name)).cloned().collect();
    let requested = spec.kubernetes.as_ref();
    SchedRequest {
        job: job.id,
        workload: workload.unwrap_or_else(|| name.clone()),
        name,
        uid: job.submitter.uid,
        gid: job.submitter.gid,
        job_type: of_type.to_owned(),
        need: Resources {
            // Services and other long-lived jobs reserve no core by default, because they mostly wait for
            // requests.
            cpus: spec.cores().unwrap_or_else(|| u32::from(!spec.is_long_running())),
            mem_bytes: requested.and_then(|requested| requested.mem_bytes).or(spec.mem_bytes).unwrap_or(0),
            gpu_milli: spec.gpu_milli(),
            net_mbit: spec.net_mbit.saturating_mul(spec.per_node.unwrap_or(1)),
        },
        priority: spec.priority.or_else(|| quotas.priority(of_type)).unwrap_or(DEFAULT_PRIORITY),
        submitted_ms: millis(job.submitted),
        limit_ms: spec.time_secs.map(|secs| secs.saturating_mul(1000)),
        gang: spec.gang,
        preempt: spec.preempt,
        constraints: PlacementConstraints {
            labels,
            avoid: avoid.iter().map(|label| label[1..].to_owned()).collect(),
            together,
            apart: spec.apart.clone(),
            host_port: spec.service.as_ref().filter(|_| spec.network).map(|service| service.port),
            spread: spec.ranks.is_some() && !is_colocated,
            scatter: spec.service.is_some(),
            takes_all_cores: spec.slurm.as_ref().is_some_and(|slurm| slurm.is_exclusive),
        },
    }
}

/// Returns across how many nodes a job must be spread. Returns `None` if it fits on one, or fits in no way.
pub(super) fn spread_node_count(job: &Job, spec: &Spec, quotas: &Quotas, nodes: &[NodeView]) -> Option<u32> {
    let of = |count| {
        let spread = split_across_machines(spec, count);
        let spec = if count == 1 { Some(spec) } else { spread.as_ref() };
        spec.filter(|spec| !spec.slurm.as_ref().is_some_and(|slurm| slurm.exceeds_tasks_per_node()))
            .map(|spec| request(job, spec, None, quotas))
    };
    min_node_count(of, nodes)
}
