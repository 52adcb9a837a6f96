//! Starts a job's processes in a sandbox, and reports how they ended.
//!
//! A worker's agent receives tasks from the scheduler and passes each `Task` to an `Executor`. One execution
//! of a task is an `Attempt`. When an attempt is reported as ended, none of its processes remain.
//!
//! `NativeExecutor` forwards each task to a separate launcher process. The main modules are:
//! - `launch` implements the launcher.
//! - `gpus` assigns GPUs to the task, `cores` assigns its cores, and `devices` lists its RDMA devices.
//! - `sandbox` forks the task's sandbox, and `program` executes the program in it.
//! - `image` unpacks container images.
//! - `gpu_memory` keeps files in GPU memory between jobs.
//!
//! This crate knows nothing about job records or queues. The daemon decides when to start and stop each task.

mod cores;
mod devices;
pub mod gpu_memory;
mod gpus;
mod home;
mod image;
pub mod launch;
mod live_usage;
mod native;
mod program;
mod sandbox;
mod settings;
mod signed;
mod task_context;
mod usage;

use std::path::{Path, PathBuf};

use kos_types::{Result, Usage};
use serde::{Deserialize, Serialize};

pub use devices::network_devices;
pub use gpus::{Gpu, GpuShare, GpuVendor};
pub use kos_types::Sandbox;
pub use live_usage::{GpuSample, LiveUsage, RunningAttempts};
pub use native::NativeExecutor;
pub use settings::HardwareSettings;
pub use signed::SignedCode;
pub use task_context::{Alias, DiskTmp, Site, StartDir};

/// If a job has this environment variable, its value is replaced with the isolation mechanisms that the machine lacks.
/// `kos doctor` uses it.
pub const MISSING_FEATURES: &str = "KOSFS_MISSING_FEATURES";

/// The name of the executable that runs compute kernels, as it appears in a task's `argv`. It is installed in
/// the same directory as the launcher's executable. Jobs can run it even if they cannot access that
/// directory.
pub const KERNEL: &str = "kos-kernel";
/// The name of the executable that transfers data between directories and remote buckets or model hubs. It is
/// found in the same way as [`KERNEL`].
pub const FETCHER: &str = "kos-upstream";
/// The variable from which [`FETCHER`] takes its directory or address, if the argument is `-`.
pub const FETCHER_TARGET: &str = "KOS_UPSTREAM_TARGET";

/// Identifies one execution of one task of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    /// The job ID.
    pub job: u64,
    /// The task's index within the job, starting at 0.
    pub task: u32,
    /// The attempt number, starting at 1.
    pub number: u32,
}

/// Everything needed to run one attempt: the command, the user, and the resource and access limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Identifies this execution of the task.
    pub attempt: Attempt,
    /// The program followed by its arguments.
    pub argv: Vec<String>,
    /// The complete environment. Nothing is inherited from the launcher.
    pub env: Vec<(String, String)>,
    /// The user ID under which the program runs.
    pub uid: u32,
    /// The primary group ID under which the program runs.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The program's working directory.
    pub cwd: PathBuf,
    /// The file that standard output is appended to.
    pub stdout: PathBuf,
    /// The file that standard error is appended to.
    pub stderr: PathBuf,
    /// The job's own directory, which is always writable.
    pub home: PathBuf,
    /// A directory on the mount that replaces the user's real home directory, if any.
    pub user_home: Option<PathBuf>,
    /// The file mode creation mask, or `None` for 022.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub umask: Option<u32>,
    /// The kind of sandbox that isolates the task.
    pub sandbox: Sandbox,
    /// The CPU limit in thousandths of a core. It is enforced only with `Sandbox::Full`, which gives the task
    /// a cgroup.
    pub cpu_milli: Option<u32>,
    /// The task's CPU affinity, which the launcher chooses. If this list is empty, the task may use all cores.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cores: Vec<usize>,
    /// The memory limit. With `Sandbox::Full`, it covers all of the task's processes together, plus their
    /// files in `/tmp`. With `Sandbox::Light`, it limits each process's address space separately.
    pub mem_bytes: Option<u64>,
    /// The maximum number of processes and threads. It is enforced only with `Sandbox::Full`, which gives the
    /// task a cgroup.
    pub pids: Option<u32>,
    /// The paths on the mount that the task may read. If this list and the `writes` field are both empty,
    /// there is no restriction. The task can then access the mount like the user who submitted it.
    pub reads: Vec<PathBuf>,
    /// The paths on the mount that the task may read and write.
    pub writes: Vec<PathBuf>,
    /// Whether the task may use the machine's network. If not, it has at most a private loopback interface.
    pub network: bool,
    /// The number of GPUs that the task needs. No other task uses them, unless `gpu_share` is set.
    pub gpu_count: u32,
    /// Set if the task needs only a fraction of its one GPU.
    #[serde(default)]
    pub gpu_share: Option<GpuShare>,
    /// All GPUs of the worker. The launcher narrows this list to the GPUs that it assigns to the task.
    pub gpus: Vec<Gpu>,
    /// The container image that replaces the machine's root filesystem, if any.
    #[serde(default)]
    pub image: Option<Image>,
    /// The `/etc/hosts` lines for all machines on which a distributed job runs. Empty for other jobs.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// The connection details, if the task is an instance of a service.
    #[serde(default)]
    pub service: Option<ServiceEndpoint>,
    /// The paths at which to mount private, empty directories, each with an optional size limit in bytes.
    #[serde(default)]
    pub empty_dirs: Vec<(PathBuf, Option<u64>)>,
    /// The RDMA and other device files that the task may open, as chosen by the agent. If this list is not
    /// empty, the task may also lock all of its memory, because RDMA needs locked buffers.
    #[serde(default)]
    pub devices: Vec<PathBuf>,
    /// If this list is not empty, the sandbox runs the program once for each entry. An entry holds the
    /// environment variables that are added for that process.
    #[serde(default)]
    pub local_ranks: Vec<Vec<(String, String)>>,
    /// Set if the task's program or image must be signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<SignedCode>,
    #[serde(default)]
    pub site: Site,
}

/// The details needed to connect to a service instance and to check its health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEndpoint {
    /// The port on which the program listens within its network namespace.
    pub port: u16,
    /// The HTTP path for health checks. Without it, the instance is healthy if it accepts connections.
    pub health: Option<String>,
    /// How long the instance may take to answer a health check. This is `None` in tasks from release 0.1.0,
    /// and the default timeout then applies.
    #[serde(default)]
    pub health_timeout_secs: Option<u64>,
    /// The name of the abstract Unix socket that gives access to the instance's network namespace. The agent
    /// chooses an unguessable name.
    pub door: String,
}

/// A task's container image, and the image defaults that apply to the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The image's address in a registry, or its path on the mount: an archive, a root directory, or a directory that contains `rootfs`.
    pub path: PathBuf,
    /// The user's home directory on the mount, where archives are unpacked.
    pub home: PathBuf,
    /// The position in `argv` at which to insert the image's entrypoint. The elements after it become the
    /// entrypoint's arguments. `None` if the task runs its own command instead of the entrypoint.
    pub program_at: Option<usize>,
    /// Whether the image's working directory overrides the task's working directory. This has no effect if
    /// the image specifies no working directory.
    pub begins_there: bool,
    /// Directories of the mount to show in the image: the source, the target, and whether the job may write there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<(PathBuf, PathBuf, bool)>,
    /// If set, the image's variables override the task's, except for these. Otherwise the task's override the image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overrides_except: Option<Vec<String>>,
}

impl Task {
    pub(crate) fn is_fetcher(&self) -> bool {
        self.argv.first().is_some_and(|program| program == FETCHER)
    }

    /// Whether the task's home directory is one that kosfs has made for its user.
    pub(crate) fn is_substitute_home(&self, dir: &Path) -> bool {
        let mount = self.home.ancestors().nth(2);
        mount.is_some_and(|mount| dir == mount.join("home").join(self.uid.to_string()))
    }

    /// Returns whether `reads` or `writes` restricts the task's access to the mount.
    pub(crate) const fn has_path_restrictions(&self) -> bool {
        !(self.reads.is_empty() && self.writes.is_empty())
    }
}

/// A command that suspends, resumes, signals or terminates an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptCommand {
    /// Suspends all processes. They retain their memory and other resources.
    Freeze,
    /// Resumes the suspended processes.
    Thaw,
    /// Sends this signal to the main program only.
    Tell(i32),
    /// Sends SIGTERM to all processes, and resumes them so that they can handle it.
    Ask,
    /// Kills all processes with SIGKILL.
    Force,
}

impl AttemptCommand {
    /// Starts a step server in the sandbox. No signal has this number, so release 0.2.0 ignores the command.
    pub const ENTER: Self = Self::Tell(1000);
}

/// The outcome of an attempt whose processes have all exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The attempt that ended.
    pub attempt: Attempt,
    /// The exit status, or 128 plus the number of the signal that killed the program.
    pub exit: i32,
    /// The explanation of an abnormal end, such as a signal or a failure to start. Empty after a normal exit.
    pub reason: String,
    /// The combined resource usage of all processes. Values that Linux does not report are 0.
    pub usage: Usage,
    /// The time from the attempt's start to its end, by a clock that cannot be set. `None` if it is unknown.
    #[serde(default)]
    pub lasted_ms: Option<u64>,
}

/// An event that an executor reports to its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecutorEvent {
    /// An attempt has ended. This is reported once per started attempt.
    Ended(Ended),
    /// The executor's lease, its time-limited permission to run attempts, has expired. All attempts stay
    /// frozen until the executor's owner renews the lease and sends `Thaw`.
    Lapsed,
    /// The executor has exited, and all of its attempts have died with it.
    Gone,
}

/// Runs attempts, and reports their outcomes to its owner as events.
pub trait Executor: Send + Sync {
    /// Starts an attempt. A failure to start the program is reported as an event.
    ///
    /// # Errors
    /// Returns `Io` if the executor has exited.
    fn start(&self, task: &Task) -> Result<()>;

    /// Suspends, resumes, signals or terminates an attempt. Does nothing if the attempt has ended.
    ///
    /// # Errors
    /// Returns `Io` if the executor has exited.
    fn stop(&self, attempt: Attempt, how: AttemptCommand) -> Result<()>;

    /// Acknowledges that an attempt's outcome has been recorded, so that the executor need not report it
    /// again.
    fn recorded(&self, _attempt: Attempt) {}
}
