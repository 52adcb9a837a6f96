//! The directory and the jobs of one run of `kos bench`, from their creation to their removal.

use super::mailbox::{self, Hello, Reply, Step};
use super::plan::{DISK, MEMORY};
use super::survey::Host;
use super::tcp::random_bytes;
use super::worker::run_dir;
use super::workloads::Sample;
use crate::cli::{Failure, Outcome};
use crate::jobs::CANCEL;
use crate::jobs::submit::submit;
use crate::jobs::tree::{JobHandle, JobsDir};
use rustix::fs::XattrFlags;
use serde::de::DeserializeOwned;
use serde_json::json;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long a step may take, including its final `fsync`.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the cancelled jobs may take to end.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);
/// Ends the jobs of a command that stays suspended.
const JOB_TIME_LIMIT: Duration = Duration::from_secs(1800);
const WORKER_SCRIPT: &str = r#"exec "${KOS_PROGRAM:-kos}" bench-worker "$KOS_MOUNT" "$@""#;

/// A job that has started.
#[derive(Debug)]
pub(super) struct Worker {
    /// The job's index in `Run::jobs`.
    pub(super) number: usize,
    pub(super) hello: Hello,
}

#[derive(Debug)]
pub(super) struct Run {
    id: u64,
    dir: PathBuf,
    lock: Option<File>,
    is_interrupted: Arc<AtomicBool>,
    jobs: Vec<JobHandle>,
    step: u64,
    pub(super) workers: Vec<Worker>,
    /// A sentence about each machine whose job did not start.
    pub(super) left_out: Vec<String>,
}

impl Run {
    /// Creates the run's directory. The caller must call [`Self::clean_up`] afterwards.
    pub(super) fn create(mount: &Path) -> Outcome<Self> {
        let failed = |error| Failure::io("create a directory in", &mount.join("mem"), &error);
        let is_interrupted =
            catch_signals().map_err(|error| Failure::new(format!("cannot handle signals: {error}")))?;
        let id = u32::from_le_bytes(random_bytes().map_err(failed)?).into();
        let dir = run_dir(mount, id);
        DirBuilder::new().mode(0o700).create(&dir).map_err(failed)?;
        let (jobs, workers, left_out) = Default::default();
        Ok(Self { id, dir, lock: None, is_interrupted, jobs, step: 0, workers, left_out })
    }

    /// Submits a job to each host, and waits for the jobs to start. Fails if none does.
    pub(super) fn start(&mut self, tree: &JobsDir, hosts: &[Host], wait: Duration) -> Outcome<()> {
        self.prepare_dir().map_err(|error| Failure::io("prepare", &self.dir, &error))?;
        for (number, host) in hosts.iter().enumerate() {
            let spec = json!({
                "command": ["/bin/sh", "-c", WORKER_SCRIPT, "kos-bench"],
                "args": [self.id.to_string(), number.to_string(), host.ip.to_string()],
                // With this variable, the sandbox provides the machine's own `kos` as `KOS_PROGRAM`.
                "env": {"SLURM_CLUSTER_NAME": "kosfs"},
                "on": [format!("host={}", host.name)],
                "network": true,
                // The lowest priority keeps the benchmark from preempting other jobs.
                "priority": 1,
                "restart": false,
                "time": (wait + JOB_TIME_LIMIT).as_secs(),
            });
            let name = format!("kos-bench-{}-{number}", self.id);
            self.jobs.push(submit(tree, Path::new(&name), spec.to_string().as_bytes(), 0o600)?);
        }
        let deadline = Instant::now() + wait;
        for (number, host) in hosts.iter().enumerate() {
            match self.await_reply(number, deadline)? {
                Ok(hello) => self.workers.push(Worker { number, hello }),
                Err(why) => {
                    self.left_out.push(format!("{} was left out: {why}.", host.name));
                    self.jobs[number].write_ctl(CANCEL)?;
                }
            }
        }
        if self.workers.is_empty() {
            return Err(Failure::new(format!(
                "no machine can run the benchmark. {}",
                self.left_out.join(" ")
            )));
        }
        Ok(())
    }

    fn prepare_dir(&mut self) -> io::Result<()> {
        self.lock.insert(File::create(self.dir.join(mailbox::LOCK))?).lock()?;
        for class in [MEMORY, DISK] {
            let dir = self.dir.join(class);
            fs::create_dir(&dir)?;
            rustix::fs::setxattr(&dir, "user.kos.durability", class.as_bytes(), XattrFlags::empty())?;
        }
        Ok(())
    }

    /// Runs a step, and returns the combined sample or the first error that a task reported.
    pub(super) fn execute(&mut self, step: &Step) -> Outcome<Reply> {
        self.step += 1;
        let path = mailbox::step_path(&self.dir, self.step);
        mailbox::send(&path, step).map_err(|error| Failure::io("write", &path, &error))?;
        let (deadline, mut replies) = (Instant::now() + STEP_TIMEOUT, Vec::new());
        for worker in self.workers.iter().filter(|worker| step.contains_key(&worker.number)) {
            let with_host = |why| format!("{}: {why}", worker.hello.machine.host);
            let reply: Reply =
                self.await_reply(worker.number, deadline)?.map_err(|why| Failure::new(with_host(why)))?;
            replies.push(reply.map_err(with_host));
        }
        Ok(replies.into_iter().try_fold(Sample::default(), |all, reply| Ok(all.merge(reply?))))
    }

    /// Waits for a job's reply to the current step. The inner error says why the job did not reply.
    fn await_reply<T: DeserializeOwned>(
        &self,
        number: usize,
        deadline: Instant,
    ) -> Outcome<Result<T, String>> {
        let (job, path) = (&self.jobs[number], mailbox::reply_path(&self.dir, self.step, number));
        let mut checked = Instant::now();
        loop {
            if self.is_interrupted.load(Ordering::Relaxed) {
                return Err(Failure::new("the benchmark was interrupted"));
            }
            if let Some(reply) =
                mailbox::receive(&path).map_err(|error| Failure::io("read", &path, &error))?
            {
                return Ok(Ok(reply));
            }
            let is_late = Instant::now() >= deadline;
            if is_late || checked.elapsed() >= mailbox::LIVENESS_INTERVAL {
                if is_late || job.status()?.has_ended() {
                    return explain_silence(job).map(Err);
                }
                checked = Instant::now();
            }
            thread::sleep(mailbox::POLL);
        }
    }

    /// Removes the jobs and then the files. It continues after a failure, and returns all failures.
    pub(super) fn clean_up(self) -> Vec<Failure> {
        let remove = |dir: &Path| fs::remove_dir_all(dir).map_err(|error| Failure::io("remove", dir, &error));
        let jobs: Vec<_> =
            self.jobs.iter().filter(|job| !matches!(job.dir.try_exists(), Ok(false))).collect();
        let mut results: Vec<_> = jobs.iter().map(|job| job.write_ctl(CANCEL)).collect();
        let deadline = Instant::now() + CANCEL_TIMEOUT;
        for job in jobs {
            // A job that still runs could create files during their removal.
            while job.status().is_ok_and(|status| !status.has_ended()) && Instant::now() < deadline {
                thread::sleep(mailbox::POLL);
            }
            results.push(remove(&job.dir));
        }
        results.push(remove(&self.dir));
        results.into_iter().filter_map(Result::err).collect()
    }
}

/// Returns a flag that a terminating signal sets. A second Ctrl-C ends the process at once.
fn catch_signals() -> io::Result<Arc<AtomicBool>> {
    let is_interrupted = Arc::default();
    flag::register_conditional_default(SIGINT, Arc::clone(&is_interrupted))?;
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    Ok(is_interrupted)
}

fn explain_silence(job: &JobHandle) -> Outcome<String> {
    let status = job.status()?;
    let (summary, file) = if status.has_ended() {
        let [state, exit] = ["state", "exit"].map(|key| status.display(key));
        (format!("its job ended with state {state} and exit status {exit}"), "stderr")
    } else {
        ("its job did not respond in time".to_owned(), "why")
    };
    let details = job.read(file).map_err(|error| Failure::io("read", &job.dir.join(file), &error))?;
    Ok(summary + &details.lines().next().map(|line| format!(" ({line})")).unwrap_or_default())
}
