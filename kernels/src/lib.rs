//! Executors: they run what a job asks for, and say how it ended. They know nothing of records, queues or
//! filesystems; when to start and to end what is the daemon's business.

mod confine;
pub mod gpu_memory;
mod gpus;
mod home;
mod image;
mod in_use;
pub mod launch;
mod native;
mod program;
mod usage;

use std::path::PathBuf;

use kos_types::{Result, Usage};
use serde::{Deserialize, Serialize};

pub use gpus::Gpu;
pub use in_use::{Attempts, InUse};
pub use kos_types::Sandbox;
pub use native::Native;

/// The program that runs kernels, as a task's `argv` names it. Launchers have it beside their own program, wherever jobs may not
/// look.
pub const KERNEL: &str = "kos-kernel";

/// One attempt of one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    /// The job's number.
    pub job: u64,
    /// Which of its tasks, from 0.
    pub task: u32,
    /// Counted from 1.
    pub number: u32,
}

/// What to run, as whom, and what it may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Which attempt this is.
    pub attempt: Attempt,
    /// Program and arguments; at least the program.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: Vec<(String, String)>,
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Working directory.
    pub cwd: PathBuf,
    /// The file that standard output is appended to.
    pub stdout: PathBuf,
    /// The file that standard error is appended to.
    pub stderr: PathBuf,
    /// Directory that it may always write below: its own.
    pub home: PathBuf,
    /// Its user's home, where that is on the mount in place of his own.
    pub user_home: Option<PathBuf>,
    /// How it is kept apart.
    pub sandbox: Sandbox,
    /// Thousandths of a core's time, in the full sandbox.
    pub cpu_milli: Option<u32>,
    /// Bytes of memory of all its processes with their /tmp; in the light sandbox, of address space of each.
    pub mem_bytes: Option<u64>,
    /// Processes and threads at once, in the full sandbox.
    pub pids: Option<u32>,
    /// Files and directories of the mount that it may read. When these and `writes` are empty, it may what its submitter may.
    pub reads: Vec<PathBuf>,
    /// Files and directories of the mount that it may read and write.
    pub writes: Vec<PathBuf>,
    /// Whether it reaches the network; without, only itself by loopback.
    pub network: bool,
    /// GPUs that it has for itself.
    pub gpu_count: u32,
    /// Of these, which are all that the worker has.
    pub gpus: Vec<Gpu>,
    /// Whose files it finds in place of the machine's.
    #[serde(default)]
    pub image: Option<Image>,
    /// Where it and the other parts of its program run, each as a line of `/etc/hosts`; empty for one that is a program by itself.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// How it is reached, if it is a copy of a service.
    #[serde(default)]
    pub service: Option<Service>,
}

/// How a copy of a service is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Where its program listens, in its own network.
    pub port: u16,
    /// What a healthy one answers by HTTP; without, it is healthy when it takes connections.
    pub health: Option<String>,
    /// A name for the way there that nobody can guess, which its agent makes up.
    pub door: String,
}

/// The image of a container, as a task is to have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// A directory of the mount that is its root or has that, or an archive.
    pub path: PathBuf,
    /// Its user's home on the mount: archives are unpacked there.
    pub home: PathBuf,
    /// Where in `argv` its own program goes: what follows there are further arguments. None for a task that names a program.
    pub program_at: Option<usize>,
    /// Whether the task begins in the image's directory, if that names one, and not in its own.
    pub begins_there: bool,
}

impl Task {
    /// Whether it may open less of the mount than its submitter.
    pub(crate) const fn is_narrowed(&self) -> bool {
        !(self.reads.is_empty() && self.writes.is_empty())
    }
}

/// An order to all processes of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// Have them stand still, with what they hold.
    Freeze,
    /// Have them go on.
    Thaw,
    /// A signal for its program alone.
    Tell(i32),
    /// Ask them to end; they go on for that.
    Ask,
    /// Take them away.
    Force,
}

/// How an attempt ended; nothing of it runs any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// Which attempt.
    pub attempt: Attempt,
    /// Exit status, or 128 and the signal.
    pub exit: i32,
    /// What else is to be said; empty when it just exited.
    pub reason: String,
    /// What all its processes used together; 0 for what the kernel does not tell.
    pub usage: Usage,
}

/// What an executor reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An attempt ended. Each that was started ends once.
    Ended(Ended),
    /// Its lease is over. Each attempt stands still until it is thawed under another one.
    Lapsed,
    /// The executor is gone, and every attempt with it.
    Gone,
}

/// Something that runs attempts. It reports by events, to whoever made it.
pub trait Executor: Send + Sync {
    /// Begin an attempt. That it cannot begin is an event too.
    ///
    /// # Errors
    /// `Io` when the executor is gone.
    fn start(&self, task: &Task) -> Result<()>;

    /// Stop an attempt, or have it go on. Harmless when it ended.
    ///
    /// # Errors
    /// `Io` when the executor is gone.
    fn stop(&self, attempt: Attempt, how: Stop) -> Result<()>;

    /// The end of an attempt is on record: it need not be told again.
    fn recorded(&self, _attempt: Attempt) {}
}
