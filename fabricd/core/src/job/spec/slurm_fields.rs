//! The fields of a job specification that only Slurm jobs have. The `slurm` module fills them in from
//! `#SBATCH` options.

use alloc::string::String;
use alloc::vec::Vec;

use super::array::Array;
use super::begin::Begin;
use super::ranks::RANKS_MAX;

/// The Slurm options that have no equivalent field in `Spec`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slurm {
    /// `--ntasks`: the total number of processes that the script launches.
    pub(super) ntasks: Option<u32>,
    pub(super) per_node: Option<u32>,
    /// `--nodes`: the number of machines.
    pub(super) nodes: Option<u32>,
    /// The most machines that `--nodes` allows.
    pub(super) nodes_max: u32,
    /// The number of cores for each process.
    pub cpus_per_task: u32,
    /// Bytes of memory for each core.
    pub mem_per_cpu: Option<u64>,
    /// Bytes of memory for each GPU.
    pub mem_per_gpu: Option<u64>,
    /// The number of cores for each GPU, or 0.
    pub(super) cpus_per_gpu: u32,
    /// `--mincpus`: the fewest cores on each machine.
    pub(super) cpus_min: u32,
    /// `--overcommit`: the processes on a machine share the cores of one.
    pub(super) overcommits: bool,
    /// `--exclusive`: the job takes all cores of its machines.
    pub is_exclusive: bool,
    /// The number of GPUs for each process. The `gpus` field below is the total across all machines.
    pub(super) gpus_per_task: u32,
    pub(super) gpus: Option<u32>,
    /// The requested GPU model, such as `h100` in `--gres=gpu:h100:2`.
    pub gpu_type: Option<String>,
    /// `--chdir`: the job's working directory. A relative path is resolved against the job's default working
    /// directory.
    pub chdir: Option<String>,
    pub container: super::container::Pyxis,
    /// True if output files are appended to instead of truncated. This applies to the batch script and to the
    /// commands that it starts with `srun`.
    pub appends: bool,
    /// The variables that the job inherits from its submitter's environment.
    pub export: Export,
    /// `--signal`: the signal that warns the job before its time limit.
    pub signal: Option<TimeLimitSignal>,
    /// `--tmp`: the size that the disk of the job's `/tmp` must have, or 0.
    pub tmp_bytes: u64,
    /// The value of `--propagate`, which selects the submitter's resource limits.
    pub propagate: Option<String>,
    /// `--hold`: the job is suspended from the start.
    pub is_held: bool,
    /// `--dependency=singleton`: the job waits for its owner's earlier jobs of the same name.
    pub is_singleton: bool,
    /// `--dependency=after`: the IDs of the jobs that must have started.
    pub after_start: Vec<u64>,
    /// `--deadline`: the time by which the job must have ended.
    pub deadline: Option<Begin>,
    /// Set if the job is one element of an array whose elements span machines.
    pub element: Option<Element>,
    /// The variables that tell the job the values of its options.
    pub variables: Vec<(&'static str, String)>,
    /// `--test-only`: the script must not be submitted.
    pub(super) is_test: bool,
    /// True if an option has set a task count or core count.
    pub(super) counts_cores: bool,
    /// The line number of the last option that requested resources, for error messages.
    pub(super) size_line: usize,
    /// The number of `--array` options so far.
    pub(super) array_options: u32,
    /// The options that were accepted but ignored, so that they can be reported to the user.
    pub ignored: Vec<&'static str>,
    /// The value of `--partition`. It labels the job, and does not affect scheduling.
    pub partition: Option<String>,
    /// The value of `--account`. It labels the job, and does not affect scheduling.
    pub account: Option<String>,
    /// The value of `--qos`. It labels the job, and does not affect scheduling.
    pub qos: Option<String>,
}

/// The place of a job in the array that has created it. See `job::elements`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// The ID of the array job.
    pub array_id: u64,
    pub array: Array,
    /// The index of the element in `array`.
    pub index: u32,
}

/// A signal that is sent shortly before a job reaches its time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeLimitSignal {
    /// The signal number.
    pub signal: i32,
    /// How long before the time limit the signal is sent.
    pub before_secs: u64,
    /// True to signal only the batch script. False to signal the processes that the script started with
    /// `srun`.
    pub to_script: bool,
}

/// The variables that a job inherits from its submitter's environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Export {
    /// All variables, except the ones that describe the submitter's login session.
    All,
    /// Only the listed variables. The list is never empty.
    Named(Vec<String>),
    /// No variables are inherited.
    Nothing,
}

impl Default for Slurm {
    fn default() -> Self {
        Self {
            ntasks: None,
            per_node: None,
            nodes: None,
            cpus_per_task: 1,
            mem_per_cpu: None,
            gpus_per_task: 0,
            gpus: None,
            gpu_type: None,
            chdir: None,
            container: super::container::Pyxis::default(),
            appends: false,
            export: Export::All,
            signal: None,
            tmp_bytes: 0,
            propagate: None,
            is_held: false,
            is_singleton: false,
            nodes_max: RANKS_MAX,
            mem_per_gpu: None,
            cpus_per_gpu: 0,
            cpus_min: 0,
            overcommits: false,
            is_exclusive: false,
            after_start: Vec::new(),
            deadline: None,
            element: None,
            variables: Vec::new(),
            is_test: false,
            counts_cores: false,
            size_line: 1,
            array_options: 0,
            ignored: Vec::new(),
            partition: None,
            account: None,
            qos: None,
        }
    }
}

impl Slurm {
    /// Whether a machine would run more tasks than `--ntasks-per-node` allows.
    #[must_use]
    pub fn exceeds_tasks_per_node(&self) -> bool {
        self.per_node.is_some_and(|max| self.tasks_per_node() > max)
    }

    /// Whether the script asks for a number of tasks. Slurm tells it their number only then.
    #[must_use]
    pub const fn asks_for_tasks(&self) -> bool {
        self.ntasks.is_some() || self.per_node.is_some()
    }

    /// Returns the total number of processes across all machines.
    #[must_use]
    pub fn ntasks(&self) -> u32 {
        self.ntasks.unwrap_or_else(|| self.per_node.unwrap_or(1).saturating_mul(self.nodes.unwrap_or(1)))
    }

    /// Returns the number of machines, which never exceeds the number of processes.
    #[must_use]
    pub fn nodes(&self) -> u32 {
        self.nodes.unwrap_or(1).min(self.ntasks())
    }

    /// Returns the number of processes per machine, rounded up if they do not divide evenly.
    #[must_use]
    pub fn tasks_per_node(&self) -> u32 {
        self.ntasks().div_ceil(self.nodes())
    }
}
