//! The fields of a job specification.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

use kos_types::Sandbox;

use super::array::Array;
use super::begin::Begin;
use super::kernel::Kernel;
use super::pod::Identity;
use super::slurm_fields::Slurm;
use super::submission::Submission;
use crate::job::sched::{Preempt, WHOLE_GPU};

/// The highest value that Linux accepts as a limit on the number of processes.
pub(super) const PIDS_MAX: u32 = 1 << 22;

/// A parsed job specification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spec {
    /// The job's name. It defaults to the name of the job file.
    pub name: Option<String>,
    /// The program to run and its arguments. The field `args` can add further arguments. Two values are
    /// special:
    ///
    /// - `None` runs the job file itself, for example as a script.
    /// - An empty list runs the container image's default command.
    pub command: Option<Vec<String>>,
    /// A directory or archive that replaces the machine's root filesystem for the job.
    pub image: Option<String>,
    /// True if the program is a WebAssembly module.
    pub is_wasm: bool,
    /// The maximum number of WebAssembly instructions that each task may execute.
    pub fuel: Option<u64>,
    /// The compute kernel to run instead of a program.
    pub kernel: Option<Kernel>,
    /// Set only for a fetcher, an internal job that transfers a directory's files to or from remote storage.
    /// The value is that directory's path below the mount point.
    pub upstream: Option<String>,
    /// Further arguments for the command, or the arguments of the compute kernel.
    pub args: Vec<String>,
    /// Environment variables as `(name, value)` pairs.
    pub env: Vec<(String, String)>,
    /// The variables whose values come from the submitter's environment.
    pub inherited_names: Vec<String>,
    /// Whether the job file has the line [`super::INHERIT_MARK`].
    pub inherits_all: bool,
    /// The file mode creation mask. It defaults to the submitter's.
    pub umask: Option<u32>,
    /// The users who may read the job's specification, output and directories.
    pub readers: Readers,
    /// How long the job's GPUs may be unused before the job ends.
    pub idle_secs: Option<u64>,
    /// How long the job may write no output before it restarts.
    pub stall_secs: Option<u64>,
    /// The limit on each task's run time.
    pub time_secs: Option<u64>,
    /// How long a task may take to exit after SIGTERM.
    pub grace_secs: u64,
    /// True if `scontrol hold` keeps the job's tasks from starting.
    pub is_held: bool,
    /// The earliest time at which the job may start.
    pub begin: Option<Begin>,
    /// The maximum number of CPU cores for each task. If unset, the scheduler allocates one core to each
    /// task, but the task may also use idle cores.
    pub cpus: Option<u32>,
    /// The memory limit of each task.
    pub mem_bytes: Option<u64>,
    /// The number of GPUs for each task.
    pub gpus: u32,
    /// The thousandths of a GPU that each task needs, if it needs less than a whole GPU. `gpus` is then 1.
    pub gpu_share_milli: Option<u32>,
    /// The priority, from 1 (lowest) to 10 (highest). It defaults to the priority of the job's type.
    pub priority: Option<u8>,
    /// The job's type. Each type can have its own quota.
    pub job_type: Option<String>,
    /// Set if the job consists of independent, numbered tasks. See also [`Self::tasks`].
    pub array: Option<Array>,
    /// Start all tasks together, or none.
    pub gang: bool,
    /// Set if the job is one distributed program. Each task is then one process (rank) of that program.
    pub ranks: Option<Ranks>,
    /// The number of ranks (processes of a distributed job) that each task runs together in one sandbox.
    /// `cpus`, `mem_bytes`, `gpus` and `pids` have already been multiplied by this number.
    pub per_node: Option<u32>,
    /// Set if the job is a service, whose tasks are long-running instances that listen on a port.
    pub service: Option<Service>,
    /// The maximum number of processes and threads in each task.
    pub pids: Option<u32>,
    /// The files and directories that the job may read. If `reads` or `writes` is set, the job can open only
    /// the listed paths on the mount. If neither is set, the job has the same access as its submitter.
    pub reads: Vec<String>,
    /// The files and directories that the job may read and write.
    pub writes: Vec<String>,
    /// True if the job has network access.
    pub network: bool,
    /// How strongly the job is isolated from the host, or `None` for the administrator's default.
    pub sandbox: Option<Sandbox>,
    /// The jobs that this job waits for. Each entry gives the outcome that the other job must have, and that
    /// job's ID or name.
    pub after: Vec<(DependencyKind, String)>,
    /// The maximum number of retries of a failed task.
    pub retries: u32,
    /// The delay before the first retry. It doubles with each further retry.
    pub backoff_secs: u64,
    /// True if a task restarts after its node or worker fails.
    pub restart: bool,
    /// The network bandwidth to reserve for each task or rank, in Mbit/s.
    pub net_mbit: u32,
    /// Set if the job is an actor. The value is the path of the file that holds the actor's state.
    ///
    /// An actor is a job that keeps running and handles the messages in its `inbox` file. It restarts
    /// whenever it fails or its worker is lost.
    pub actor: Option<String>,
    /// The key `replace`, if the job file has it.
    pub replace: Option<bool>,
    /// The name of a file that receives a copy of each task's stdout. The name may contain Slurm's `%`
    /// patterns. The file also receives stderr, unless the field `error` is set.
    pub output: Option<String>,
    /// The name of a file that receives a copy of each task's stderr.
    pub error: Option<String>,
    /// The URL to which the job's outcome is posted when it finishes.
    pub callback: Option<String>,
    /// When and how tasks are signalled to write a checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// How the job's tasks may be preempted.
    pub preempt: Preempt,
    /// The labels that a node must have to run the job. A leading `!` excludes nodes with that label.
    pub on: Vec<String>,
    /// Affinity: this job prefers the nodes on which the named jobs are running.
    pub with: Vec<String>,
    /// The names of jobs that must not share a node with this job.
    pub apart: Vec<String>,
    /// Slurm-specific options, or `None` if the job has no `#SBATCH` lines.
    pub slurm: Option<Slurm>,
    /// Kubernetes-specific options, or `None` if the job file is not a Kubernetes Job.
    pub kubernetes: Option<Kubernetes>,
    /// Set if `sbatch` has submitted the job.
    pub submission: Option<Submission>,
}

impl Spec {
    /// Returns true if the command's first word is the path of a `.wasm` file.
    pub(super) fn names_wasm(&self) -> bool {
        let program = self.command.as_ref().and_then(|command| command.first());
        program.is_some_and(|program| program.contains('/') && program.ends_with(".wasm"))
    }

    /// Whether `reads` or `writes` limits the job's access to the mount.
    #[must_use]
    pub const fn is_restricted(&self) -> bool {
        !(self.reads.is_empty() && self.writes.is_empty())
    }

    /// Whether the job uses something that the `host` sandbox does not provide.
    pub(crate) const fn needs_isolation(&self) -> bool {
        self.is_restricted()
            || self.is_wasm
            || self.image.is_some()
            || self.service.is_some()
            || self.kernel.is_some()
            || self.upstream.is_some()
            || self.kubernetes.is_some()
    }

    /// Returns true if the job replaces its owner's actor of the same name, and can be replaced in turn.
    #[must_use]
    pub const fn is_replaceable(&self) -> bool {
        matches!(self.replace, Some(true))
    }

    /// Returns true if the job is a service or an actor. Such a job restarts whenever it fails or its worker
    /// is lost.
    #[must_use]
    pub const fn is_long_running(&self) -> bool {
        self.actor.is_some() || self.service.is_some()
    }

    /// Returns the number of job IDs to reserve for the job's tasks. In a Slurm array, each task gets its own
    /// job ID, because Slurm scripts use that ID in file names.
    #[must_use]
    pub fn task_id_count(&self) -> u32 {
        self.array.as_ref().filter(|_| self.slurm.is_some()).map_or(0, Array::batches)
    }

    /// Returns the numbering of the job's tasks, whether they are the elements of an array, ranks or replicas.
    #[must_use]
    pub fn tasks(&self) -> Array {
        match (&self.array, &self.ranks, &self.service) {
            (Some(array), ..) => array.clone(),
            (_, Some(ranks), _) => Array { count: ranks.count, at_once: u32::MAX, ..Array::ONE },
            (.., Some(service)) => {
                Array { count: service.instances, at_once: service.instances, ..Array::ONE }
            }
            (None, None, None) => Array::ONE,
        }
    }

    /// Replaces the job's array. The key `batch` may already have been set.
    pub(super) fn set_array(&mut self, array: Array) {
        self.array = Some(Array { batch: self.array.as_ref().map_or(1, |earlier| earlier.batch), ..array });
    }

    /// Whether the job is an array whose elements span machines, and are therefore jobs of their own.
    #[must_use]
    pub fn has_element_jobs(&self) -> bool {
        self.array.is_some() && self.slurm.as_ref().is_some_and(|slurm| slurm.nodes() > 1)
    }

    /// Returns the number of cores that the scheduler allocates to each task, if the job specifies one. For a
    /// Kubernetes Job, `resources.requests` takes precedence over `resources.limits`.
    #[must_use]
    pub fn cores(&self) -> Option<u32> {
        self.kubernetes.as_ref().and_then(|asked| asked.cpus).or(self.cpus).or(self.per_node)
    }

    /// Returns the thousandths of a GPU that each task needs.
    #[must_use]
    pub fn gpu_milli(&self) -> u32 {
        self.gpu_share_milli.unwrap_or_else(|| self.gpus.saturating_mul(WHOLE_GPU))
    }
}

/// The users who may read a job's files, besides root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    /// Only the submitter.
    Owner,
    /// Also the submitter's primary group.
    Group,
    /// All users, including visitors of the console.
    All,
}

/// When and how to signal a task to write a checkpoint. The task saves its state in the job's `work/`
/// directory. If the task is restarted, it finds the state there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// The signal to send to the task's program.
    pub signal: i32,
    /// How long a task runs between two checkpoint signals.
    pub every_secs: u64,
    /// True if the signal is sent only once.
    pub is_once: bool,
}

/// The condition of a dependency: how the other job must end before the dependent job may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependencyKind {
    /// Wait until the other job has finished, with any outcome.
    End,
    /// Wait until the other job has succeeded.
    Done,
    /// Wait until the other job has failed, or was cancelled or lost.
    NotDone,
}

/// The options specific to a Kubernetes Job.
///
/// For such a job, `Spec::retries` limits the total number of failures across all tasks. The job fails when
/// that limit is exceeded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kubernetes {
    /// The cores from `resources.requests`. If set, the scheduler uses this value instead of
    /// `resources.limits`.
    pub cpus: Option<u32>,
    /// The memory from `resources.requests`. If set, the scheduler uses this value instead of
    /// `resources.limits`.
    pub mem_bytes: Option<u64>,
    /// The time limit for the whole job, counted from the start of its first task.
    pub deadline_secs: Option<u64>,
    /// The name of the container image.
    pub image: Option<String>,
    /// The directory in which the program starts.
    pub working_dir: Option<String>,
    /// The mount path of each `emptyDir` volume, with its size limit in bytes.
    pub empty_dirs: Vec<(String, Option<u64>)>,
    pub(crate) identity: Identity,
    pub namespace: Option<String>,
}

/// The options of a distributed job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ranks {
    /// The number of tasks. Each task runs one rank (one process of the distributed job), unless the job sets
    /// `per_node`.
    pub count: u32,
    /// True for a multi-node Slurm job. Such a job has one task (rank) per machine. Rank 0 runs the batch
    /// script. The other ranks run the commands that the script starts with `srun`. Slurm calls those
    /// commands job steps.
    pub has_steps: bool,
    /// The DNS subdomain for the host names of the job's tasks. Only Kubernetes Jobs set this.
    pub subdomain: Option<String>,
}

/// The options of a service job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The port on which each instance listens, inside its own network namespace.
    pub port: u16,
    /// The URL path of the HTTP health check. Without one, an instance is healthy if it accepts connections.
    pub health: Option<String>,
    /// The number of instances to run.
    pub instances: u32,
    /// An additional address at which every machine accepts the service's clients.
    pub listen: Option<SocketAddr>,
    /// How long an instance that is being replaced may keep its open connections.
    pub drain_secs: u64,
    /// How long an instance may take to answer a health check.
    pub health_timeout_secs: u64,
    /// How long a new instance has to pass its first health check.
    pub startup_secs: u64,
}

impl Service {
    /// The defaults suit a language model, which loads slowly and may work on one request for minutes.
    pub const DEFAULT: Self = Self {
        port: 0,
        health: None,
        instances: 1,
        listen: None,
        drain_secs: 5 * 60,
        health_timeout_secs: 5 * 60,
        startup_secs: 30 * 60,
    };
}
