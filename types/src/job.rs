//! The records of jobs and tasks, and the operations that change them.

use std::fmt;
use std::path::{Component, Path};

use crate::{Ino, Time};

/// The inode of `/kos/jobs`, the top directory for jobs.
pub const JOBS: Ino = Ino(8);
/// The directory `/kos/jobs/by-name`. It holds symbolic links that are named after submitted job files. Each
/// link points to the newest job that was submitted under that name.
pub const JOBS_BY_NAME: Ino = Ino(9);

/// Returns the fallback name, `.UID.FILE_NAME`, for a user's link in [`JOBS_BY_NAME`]. Returns `None` if that
/// name would be too long.
///
/// The link gets this name when another user submits a job file of the same name. The leading dot prevents
/// collisions, because no job file's name starts with one.
#[must_use]
pub fn displaced_link_name(uid: u32, file_name: &[u8]) -> Option<Vec<u8>> {
    Some([format!(".{uid}.").as_bytes(), file_name].concat())
        .filter(|name| name.len() <= crate::limits::NAME_BYTES_MAX)
}

/// A read-only extended attribute of a job file that has been accepted but is still open. It holds the job's
/// ID.
pub const JOB_ID_XATTR: &str = "system.kos.job";
/// A read-only extended attribute of a job's directory. It holds the public part of the job's specification.
pub const JOB_SUMMARY_XATTR: &str = "user.kos.summary";
/// A read-only extended attribute of a job's directory. It holds the octal mode of the job's file `spec`.
pub const JOB_SPEC_MODE_XATTR: &str = "user.kos.spec-mode";
/// The beginning of the reason for a job whose program could not start. The job's `stderr` ends with the details.
pub const START_FAILURE: &str = "it could not start";
/// `/kos/jobs/rejected`: the rejected job files, with the reason for each rejection.
pub const JOBS_REJECTED: Ino = Ino(10);

/// `/kos/jobs/queued`, `running`, `done` and `failed`: each holds symbolic links to the jobs in that state.
pub const JOBS_VIEWS: [(&str, Ino); 4] =
    [("queued", Ino(11)), ("running", Ino(12)), ("done", Ino(13)), ("failed", Ino(14))];

/// `/kos/kernels`: one directory for each compute kernel that jobs can run.
pub const KERNELS: Ino = Ino(15);

/// The directory `/kos/home`, which provides home directories for jobs. Jobs cannot write to the user's real
/// home directory. Each user who has run a job gets a subdirectory here, named by uid.
pub const HOMES: Ino = Ino(16);

/// The top-level directories other than `mem` that hold users' files, by their names below the mount point.
pub const JOB_TREES: [(&str, Ino); 3] = [("home", HOMES), ("jobs", JOBS), ("kernels", KERNELS)];

/// Returns the names under which the root of a snapshot may show one of [`JOB_TREES`]. The tree has the first name that
/// no entry of `mem` has, or else the last.
pub fn names_in_snapshot(tree: &str) -> impl Iterator<Item = String> {
    const ALTERNATIVES: u32 = 9;
    std::iter::once(format!(".kos-{tree}"))
        .chain((1..=ALTERNATIVES).map(move |nth| format!(".kos-{tree}.{nth}")))
}

/// Whether a job can start in a directory, which is given relative to the filesystem's root. It must be in `mem/` or
/// `home/`, or below a job's directory. Any file written to `jobs/` itself would be submitted, and the remaining
/// directories are read-only.
#[must_use]
pub fn is_working_dir(place: &Path) -> bool {
    let parts: Vec<_> = place.iter().take(3).filter_map(|name| name.to_str()).collect();
    place.components().all(|part| matches!(part, Component::Normal(_)))
        && match parts[..] {
            ["mem" | "home", ..] => true,
            ["jobs", id, _] => id.parse::<u64>().is_ok(),
            _ => false,
        }
}

/// Number of a job, counted from 1 and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct JobId(pub u64);

/// The credentials and environment of the process that created the job file. The job runs with these
/// credentials.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Submitter {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// The submitter's working directory, or empty if unknown.
    pub cwd: Vec<u8>,
    /// The submitter's environment as NUL-terminated `NAME=VALUE` entries, or empty if unknown. The
    /// environment is not stored in the job's record, because other users can read that record.
    pub env: Vec<u8>,
}

/// The lifecycle state of a job or task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum JobState {
    /// The job was accepted, but its job file is still open for writing.
    New,
    /// Waiting for the scheduler to start it.
    Ready,
    /// An attempt is under way.
    Running,
    /// Ended with exit status 0.
    Done,
    /// Ended unsuccessfully.
    Failed,
    /// Cancelled on request, or because a dependency did not end with the required result.
    Cancelled,
    /// The worker that ran the task was lost, and the task will not be retried.
    Lost,
    /// Waiting for the jobs that this job depends on.
    Waiting,
    /// Paused on request: running tasks are suspended, and no new tasks start.
    Suspended,
}

impl JobState {
    /// All states, in the order of their numeric codes in stored records.
    pub const ALL: [Self; 9] = [
        Self::New,
        Self::Ready,
        Self::Running,
        Self::Done,
        Self::Failed,
        Self::Cancelled,
        Self::Lost,
        Self::Waiting,
        Self::Suspended,
    ];

    /// Whether this is a terminal state.
    #[must_use]
    pub const fn is_ended(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled | Self::Lost)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::New => "new",
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Lost => "lost",
            Self::Waiting => "waiting",
            Self::Suspended => "suspended",
        })
    }
}

/// A job's task counts, by state. A job that is not an array job has one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TaskCounts {
    pub total: u32,
    /// The number of tasks that have started at least once. Tasks start in index order.
    pub started: u32,
    /// The number of tasks that are waiting to be restarted.
    pub requeued: u32,
    pub running: u32,
    /// The number of tasks that exited with status 0.
    pub done: u32,
}

/// How strongly a job is isolated from the rest of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Sandbox {
    /// Restricts file access and system calls, but shares the machine's process list and /tmp. Intended for
    /// short jobs of trusted users.
    Light,
    /// Like `Light`, and adds a private process list, /tmp, network and resource limits. Falls back to
    /// `Light` on a machine that does not permit these.
    Full,
    /// Keeps the resource limits, the GPUs and the private process list, and otherwise behaves like a login.
    Host,
}

/// The resources consumed by one or more task attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Usage {
    /// CPU time in milliseconds.
    pub cpu_ms: u64,
    /// The peak memory usage of any single attempt.
    pub mem_bytes: u64,
    /// Bytes read from files and devices.
    pub read_bytes: u64,
    /// Bytes written to files and devices.
    pub written_bytes: u64,
}

impl Usage {
    /// Combines the usage of two attempts: sums the CPU time and I/O, and takes the higher memory peak.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            cpu_ms: self.cpu_ms.saturating_add(other.cpu_ms),
            mem_bytes: self.mem_bytes.max(other.mem_bytes),
            read_bytes: self.read_bytes.saturating_add(other.read_bytes),
            written_bytes: self.written_bytes.saturating_add(other.written_bytes),
        }
    }
}

/// The record of one job.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Job {
    pub id: JobId,
    pub state: JobState,
    /// True if cancellation was requested.
    pub cancel: bool,
    /// True if a pause was requested.
    pub pause: bool,
    /// The name of the submitted job file.
    pub file_name: Vec<u8>,
    /// The name given in the job's specification, or else the name of the job file.
    pub name: Vec<u8>,
    pub submitter: Submitter,
    /// The job's directory under `/kos/jobs`.
    pub dir: Ino,
    pub tasks: TaskCounts,
    /// The jobs that must end before this job can start.
    pub after: Vec<JobId>,
    /// The attempt number of the most recently started task.
    pub attempt: u32,
    /// The highest exit status of any task, or `None` until the job ends. A task that was killed by signal N
    /// has the status 128 + N.
    pub exit: Option<i32>,
    /// A human-readable explanation of why the job ended, or empty.
    pub reason: String,
    /// The node that most recently ran a task of this job.
    pub node: String,
    /// A human-readable summary of data locality. It says how much of the job's data was already on the
    /// chosen node when the latest task started. Empty if the job's specification lists no data.
    pub data: String,
    pub submitted: Time,
    /// When the first attempt began.
    pub started: Option<Time>,
    pub ended: Option<Time>,
    /// The combined resource usage of all attempts.
    pub usage: Usage,
    /// The number of failed attempts across all tasks. An attempt does not count if it was preempted or its
    /// worker was lost.
    pub failures: u32,
    /// The number of extra job IDs reserved for the tasks of a Slurm array job. They directly follow this
    /// job's own ID.
    pub reserved_ids: u32,
}

impl Job {
    /// Returns the job ID that identifies a task. In a Slurm array job, each task has a separate job ID. In
    /// any other job, all tasks share the job's own ID.
    #[must_use]
    pub const fn task_job_id(&self, task: u32) -> JobId {
        if task < self.reserved_ids { JobId(self.id.0 + 1 + task as u64) } else { self.id }
    }
}

/// The record of a task that was started at least once.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct JobTask {
    /// The task's index within the job, starting at 0.
    pub index: u32,
    pub state: JobState,
    /// The number of attempts started so far.
    pub attempt: u32,
    /// The number of attempts in which the task itself failed.
    pub failures: u32,
    /// The number of attempts that ended because their worker was lost.
    pub losses: u32,
    /// The exit status of the last finished attempt.
    pub exit: Option<i32>,
    /// A human-readable explanation of why the last attempt ended, or empty.
    pub reason: String,
    /// The node that ran the latest attempt.
    pub node: String,
    /// When the latest attempt started.
    pub started: Time,
    /// The earliest time at which the task may be retried.
    pub not_before: Time,
    /// True if cancellation of this task was requested.
    pub cancel: bool,
}

/// Why a task attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum EndCause {
    /// The program ended on its own. A failed attempt may be retried.
    Exited,
    /// The attempt exceeded its time limit.
    TimeLimit,
    /// The worker that ran the attempt was lost.
    Lost,
    /// The attempt was stopped in favour of other jobs, and the task will be restarted.
    Preempted,
}

/// A change to a job or to the scheduler's settings. Most variants are answered with `Reply::Job`. The
/// variants `Open`, `Policy` and `Quotas` are answered with `Reply::Done`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum JobOp {
    /// Creates the job directories if they are missing. Also recovers the submissions that were in progress
    /// when the node stopped. Runs at node startup, and replies `Done`.
    Open {
        /// True if a mount survived the node's restart. In that case, programs may still have partly written
        /// job files open.
        resumes: bool,
    },
    /// Creates a job from a specification. Fails with `Invalid` and the reason if the specification is
    /// rejected.
    Submit {
        /// The name of the submitted job file.
        file_name: Vec<u8>,
        submitter: Submitter,
        /// The permission bits of the job file. Users who may read the file may see the job's status. See also
        /// [`JobOp::mode_with_umask`].
        mode: u32,
        /// The job specification, as written to the job file.
        text: Vec<u8>,
        /// The existing job to update, or `None` to create a new job. This is set if an earlier version of
        /// the same job file has already created a job.
        again: Option<JobId>,
    },
    /// Deletes a job whose submission did not complete. This happens if the job file is removed, or if its
    /// final contents are rejected.
    Withdraw(JobId),
    /// Completes a submission after the last writer has closed the job file.
    Ready(JobId),
    /// Sets the job's number of tasks, unless a task has already started.
    SetTaskCount(JobId, u32),
    /// Records that a task is about to start, either for the first time or as a retry.
    Start {
        id: JobId,
        /// The index of the task: either the next unstarted task, or a task that is waiting for a retry.
        task: u32,
        /// The name of the node that runs the attempt.
        node: String,
        /// A human-readable summary of how much of the job's data is on the node that runs the attempt. Empty
        /// if the job's specification lists no data.
        data: String,
    },
    /// An attempt ended.
    End {
        id: JobId,
        task: u32,
        attempt: u32,
        /// The exit status, or 128 plus the signal number.
        exit: i32,
        /// A human-readable cause of failure. A non-empty reason marks the attempt as failed.
        reason: String,
        cause: EndCause,
        usage: Usage,
    },
    /// Pauses (true) or resumes (false) a job. Does nothing if the job has ended.
    Pause(JobId, bool),
    /// Requests cancellation of a job. Does nothing if the job has ended.
    Cancel(JobId),
    /// Sets the scheduling policy from its text form. Replies `Done`; fails with `Invalid` if the text is
    /// malformed.
    Policy(String),
    /// Sets the limits on how many resources jobs may hold at once. Replies `Done`; fails with `Invalid` if
    /// the text is malformed.
    Quotas(String),
    /// Requests cancellation of one task. Does nothing if the task has ended.
    CancelTask(JobId, u32),
    /// Requests a restart of one running task, or of all running tasks if no index is given.
    Requeue(JobId, Option<u32>),
    /// Fails a job that has crashed a daemon, and disables its job file without parsing it. Fails with `Exists` if
    /// that was already done.
    Quarantine(JobId),
    /// Like `Requeue`, but a task first gets its checkpoint signal, and `grace_secs` to exit.
    Move { id: JobId, task: Option<u32>, grace_secs: u32 },
    /// Asks a running task's sandbox to serve steps.
    Enter(JobId, u32),
    /// Adds measured GPU usage to a job and to its owner's account.
    ChargeGpus(JobId, crate::GpuUsage),
    /// Moves the start of a running task to `lasted_ms` before now, because the clock was set while the task ran.
    CorrectStart { id: JobId, task: u32, lasted_ms: u64 },
    /// Queues a finished job again. With `only_failed`, an array's successful tasks are not repeated.
    Rerun { id: JobId, only_failed: bool },
    /// Stores a user's account for outages of the name service. Replies `Done`.
    RecordAccount(Box<crate::accounts::Account>),
}

impl JobOp {
    /// Returns the mode that a job inherits from its job file. A job belongs to its submitter's primary group, so that
    /// group may see the job's status only if it could read the file. `is_for_own_group` says that the file belongs to that
    /// group and has no ACL.
    #[must_use]
    pub const fn mode_from_file(mode: u32, is_for_own_group: bool) -> u32 {
        if is_for_own_group || mode & 0o004 != 0 { mode } else { mode & !0o070 }
    }

    const HAS_UMASK: u32 = 1 << 31;
    const UMASK_SHIFT: u32 = 22;

    /// Adds the submitter's umask to the `mode` of [`Self::Submit`], in bits that release 0.2.0 ignores.
    #[must_use]
    pub fn mode_with_umask(mode: u32, umask: Option<u32>) -> u32 {
        mode & 0o7777 | umask.map_or(0, |mask| Self::HAS_UMASK | mask << Self::UMASK_SHIFT)
    }

    #[must_use]
    pub fn umask_in(mode: u32) -> Option<u32> {
        (mode & Self::HAS_UMASK != 0).then_some(mode >> Self::UMASK_SHIFT & 0o777)
    }
}
