//! The records of a job's steps. They are files in a private directory inside the job's directory:
//!
//! - `N`: the record of step N.
//! - `running/N`: locked by the step's `srun`. Appending a signal's number and a newline signals the tasks.
//! - `node-K/N`: the request to start step N on node K, until that node's server takes it.
//! - `io-N/`: the messages of step N that are in transit.
//! - `count`: the number of steps so far.
//! - `lock` and `queue`: lock files for creating a step, and for waiting for resources.

use super::mailbox::{self, is_gone};
use super::plan::NodeShare;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The maximum number of steps (calls of `srun`) in one attempt of a job.
const STEPS_MAX: u32 = 100_000;
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StepRecord {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) shares: Vec<NodeShare>,
    /// True if other steps may use this step's cores and GPUs.
    pub(crate) overlaps: bool,
    pub(crate) started_secs: u64,
    /// The end time and the exit status. They stay unset if `srun` is killed.
    pub(crate) end: Option<(u64, u8)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Ledger {
    dir: PathBuf,
}

/// A step that this process runs. Its resources are reserved for as long as `lock` is open.
pub(crate) struct RunningStep {
    pub(crate) record: StepRecord,
    pub(super) lock: File,
}

fn now_secs() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

pub(super) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Opens or creates a private file, and waits for an exclusive lock on it.
pub(crate) fn lock(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    loop {
        match fcntl_lock(&file, FlockOperation::LockExclusive) {
            // Retry after a pause. The mount refuses the request if too many processes are already waiting
            // for locks.
            Err(Errno::NOLCK | Errno::AGAIN | Errno::INTR) => sleep(RETRY_DELAY * 10),
            other => return Ok(other.map(|()| file)?),
        }
    }
}

/// Whether another process has locked the file. A missing file counts as unlocked.
pub(super) fn is_locked(path: &Path) -> io::Result<bool> {
    match File::open(path).and_then(|file| Ok(fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))?)) {
        Err(e) if is_gone(&e) => Ok(false),
        holder => Ok(holder?.is_some()),
    }
}

/// Returns the names in a directory that are numbers, in ascending order.
pub(super) fn numbers_in(dir: &Path) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

impl Ledger {
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Finds the step records of the job's latest attempt that ran any steps. `task` is the array index, or 0
    /// if the job is not an array.
    pub(crate) fn latest(job_dir: &Path, task: u32) -> io::Result<Option<Self>> {
        let (suffix, mut latest) = (format!(".{task}"), None);
        for entry in fs::read_dir(job_dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let attempt = name.strip_suffix(&suffix).unwrap_or(&name).strip_prefix("steps-");
            latest = latest.max(attempt.and_then(|number| number.parse::<u32>().ok()).zip(Some(name)));
        }
        Ok(latest.map(|(_, name)| Self::new(job_dir.join(name))))
    }

    pub(super) fn lock_file(&self, step: u32) -> PathBuf {
        self.dir.join(format!("running/{step}"))
    }

    pub(super) fn requests_dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub(super) fn messages_dir(&self, step: u32) -> PathBuf {
        self.dir.join(format!("io-{step}"))
    }

    pub(crate) fn record(&self, step: u32) -> io::Result<Option<StepRecord>> {
        mailbox::read(&self.dir.join(step.to_string()))
    }

    fn store(&self, record: &StepRecord) -> io::Result<()> {
        mailbox::write(&self.dir.join(record.id.to_string()), record)
    }

    pub(crate) fn is_running(&self, step: u32) -> io::Result<bool> {
        is_locked(&self.lock_file(step))
    }

    pub(crate) fn running(&self) -> io::Result<Vec<StepRecord>> {
        let (dir, mut records) = (self.dir.join("running"), Vec::new());
        for step in if dir.try_exists()? { numbers_in(&dir)? } else { Vec::new() } {
            if self.is_running(step)? {
                records.extend(self.record(step)?);
            }
        }
        Ok(records)
    }

    /// Asks a step's `srun` to signal all of its tasks. Does nothing if the step has ended.
    pub(crate) fn signal(&self, step: u32, signal: i32) -> io::Result<()> {
        match File::options().append(true).open(self.lock_file(step)) {
            Err(e) if is_gone(&e) => Ok(()),
            file => file?.write_all(format!("{signal}\n").as_bytes()),
        }
    }

    /// Waits up to `wait_max` for free resources, and records a new step. `place` receives the resources that
    /// other steps hold, and returns those for the new step, or `None` if it does not fit yet.
    pub(crate) fn begin(
        &self,
        (name, overlaps): (&str, bool),
        wait_max: Option<Duration>,
        place: impl Fn(&[NodeShare]) -> Option<Vec<NodeShare>>,
    ) -> io::Result<RunningStep> {
        create_private_dir(&self.dir.join("running"))?;
        let (since, mut queue) = (Instant::now(), None);
        loop {
            let creating = lock(&self.dir.join("lock"))?;
            let others = self.running()?.into_iter().filter(|other| !overlaps && !other.overlaps);
            if let Some(shares) = place(&others.flat_map(|other| other.shares).collect::<Vec<_>>()) {
                let (id, name) = (self.next_id()?, name.replace(char::is_control, "?"));
                let record = StepRecord { id, name, shares, overlaps, started_secs: now_secs(), end: None };
                self.store(&record)?;
                return Ok(RunningStep { lock: lock(&self.lock_file(id))?, record });
            }
            drop(creating);
            match wait_max {
                Some(max) if since.elapsed() >= max => {
                    return Err(io::Error::other("Unable to create step: Requested nodes are busy"));
                }
                // Make waiting steps line up on the `queue` lock, so that only one of them polls for
                // resources. A script may start thousands of steps in the background.
                None if queue.is_none() => queue = Some(lock(&self.dir.join("queue"))?),
                _ => sleep(RETRY_DELAY * 2),
            }
        }
    }

    fn next_id(&self) -> io::Result<u32> {
        let path = self.dir.join("count");
        let id = mailbox::read(&path)?.unwrap_or(0_u32);
        if id >= STEPS_MAX {
            return Err(io::Error::other(format!("the job has reached the limit of {STEPS_MAX} steps")));
        }
        mailbox::write(&path, &(id + 1)).map(|()| id)
    }

    /// Records a step's exit status and frees its resources.
    pub(crate) fn finish(&self, step: RunningStep, status: u8) -> io::Result<()> {
        let record = StepRecord { end: Some((now_secs(), status)), ..step.record };
        self.store(&record)?;
        kos_types::ignore_not_found(fs::remove_file(self.lock_file(record.id)))?;
        self.remove_messages(record.id)
    }

    pub(super) fn remove_messages(&self, step: u32) -> io::Result<()> {
        loop {
            match fs::remove_dir_all(self.messages_dir(step)) {
                // Retry, because a new message file was created while the directory was being removed.
                Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => sleep(RETRY_DELAY),
                Err(e) if is_gone(&e) => return Ok(()),
                other => return other,
            }
        }
    }
}
