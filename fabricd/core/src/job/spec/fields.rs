//! What a job may ask for.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::Sandbox;

use super::array::Array;
use super::kernel::Kernel;
use super::kubernetes::Kubernetes;
use super::ranks::Ranks;
use super::service::Service;
use super::slurm::Slurm;
use crate::job::sched::Preempt;

/// A job as it was asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spec {
    /// The name it gives itself.
    pub name: Option<String>,
    /// The program and its first arguments; none for a script, which is its own program, and without words that of its image.
    pub command: Option<Vec<String>>,
    /// The root of its files, in place of the machine's: a directory or an archive.
    pub image: Option<String>,
    /// Its program is a module of WebAssembly.
    pub is_wasm: bool,
    /// Instructions that each task in wasm may run.
    pub fuel: Option<u64>,
    /// The kernel to run in place of a program.
    pub kernel: Option<Kernel>,
    /// Further arguments, or those of the kernel.
    pub args: Vec<String>,
    /// Variables of its environment.
    pub env: Vec<(String, String)>,
    /// Seconds that a task may run.
    pub time_secs: Option<u64>,
    /// Cores of each task, which it is held to. Without, it is counted as one and may use what is idle.
    pub cpus: Option<u32>,
    /// Bytes of memory of each task.
    pub mem_bytes: Option<u64>,
    /// GPUs of each task.
    pub gpus: u32,
    /// From 1 to 10, which goes first; without, its type says it.
    pub priority: Option<u8>,
    /// Which quota it is under.
    pub of_type: Option<String>,
    /// Its tasks.
    pub array: Array,
    /// Start all tasks together, or none.
    pub gang: bool,
    /// Its tasks are parts of one program.
    pub ranks: Option<Ranks>,
    /// It stays, and its tasks are copies of a program that answers at a port.
    pub service: Option<Service>,
    /// Processes and threads of a task at once.
    pub pids: Option<u32>,
    /// Files and directories that it may read; with `writes`, what it may open of the mount. Without both, what its
    /// submitter may.
    pub reads: Vec<String>,
    /// Files and directories that it may read and write.
    pub writes: Vec<String>,
    /// It reaches the network.
    pub network: bool,
    /// How far it is kept apart from the machine.
    pub sandbox: Sandbox,
    /// Jobs that end before it begins, by number or name.
    pub after: Vec<(After, String)>,
    /// Times that a task that failed is started again.
    pub retries: u32,
    /// Seconds before the first of those times; it doubles each time.
    pub backoff_secs: u64,
    /// Start a task again when its node or worker ended while it ran.
    pub restart: bool,
    /// The region that is its state: it stays, answers the messages in its inbox, and is started again whenever it fails or is lost.
    pub actor: Option<String>,
    /// A further file for what a task prints, by Slurm's patterns; with `error`, without its errors.
    pub output: Option<String>,
    /// A further file for its errors.
    pub error: Option<String>,
    /// Where its end is posted.
    pub callback: Option<String>,
    /// Have a task save what it has.
    pub checkpoint: Option<Checkpoint>,
    /// What may be done to it for others that go first.
    pub preempt: Preempt,
    /// Labels of the nodes it may run on; with `!` in front, of those it may not.
    pub on: Vec<String>,
    /// Names of jobs on whose nodes it is to run.
    pub with: Vec<String>,
    /// Names of jobs on whose nodes it may not run.
    pub apart: Vec<String>,
    /// What only Slurm has; none for a script without its lines.
    pub slurm: Option<Slurm>,
    /// What only a Job of Kubernetes has.
    pub kubernetes: Option<Kubernetes>,
}

impl Spec {
    /// Whether its command begins with the path of a module.
    pub(super) fn names_wasm(&self) -> bool {
        let program = self.command.as_ref().and_then(|command| command.first());
        program.is_some_and(|program| program.contains('/') && program.ends_with(".wasm"))
    }

    /// Whether it is started again whenever it fails or is lost.
    #[must_use]
    pub const fn stays(&self) -> bool {
        self.actor.is_some() || self.service.is_some()
    }

    /// How many numbers of jobs its tasks have: each its own in an array of Slurm's, where scripts name files by them.
    #[must_use]
    pub fn numbers(&self) -> u32 {
        let is_array = self.array != Array::ONE && self.ranks.is_none();
        if self.slurm.is_some() && is_array { self.array.batches() } else { 0 }
    }

    /// Cores that a task is given room for, where it says so.
    #[must_use]
    pub fn cores(&self) -> Option<u32> {
        self.kubernetes.as_ref().and_then(|asked| asked.cpus).or(self.cpus)
    }
}

/// When a task is told to save what it has, in `work/`, where the next attempt finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// The signal that its program gets.
    pub signal: i32,
    /// Seconds that it runs between two of them.
    pub every_secs: u64,
    /// There is no second one.
    pub is_once: bool,
}

/// How another job must have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum After {
    /// In any way.
    End,
    /// Done.
    Done,
    /// In any other way.
    NotDone,
}
