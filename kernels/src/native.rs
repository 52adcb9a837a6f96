//! The executor that runs programs on the local machine through a launcher process.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, lock};

use crate::launch::{LauncherEvent, LauncherRequest};
use crate::sandbox::disk_tmp;
use crate::{Attempt, AttemptCommand, Executor, ExecutorEvent, RunningAttempts, Task};

/// How long to wait for the launcher to kill its attempts and exit. It normally needs far less time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs attempts on the local machine. Dropping the executor terminates them.
pub struct NativeExecutor {
    launcher: Child,
    requests: Mutex<Option<UnixStream>>,
    reader: Option<JoinHandle<()>>,
    attempts: RunningAttempts,
    gpus: Arc<Mutex<AssignedGpus>>,
    /// Each value of `tmp_dir` that a task has had.
    tmp_dirs: Arc<Mutex<BTreeSet<PathBuf>>>,
}

/// Maps each attempt that uses GPUs to the minor device numbers of those GPUs.
type AssignedGpus = BTreeMap<Attempt, Vec<u32>>;

impl fmt::Debug for NativeExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NativeExecutor").field("launcher", &self.launcher.id()).finish_non_exhaustive()
    }
}

impl NativeExecutor {
    /// Starts the launcher process by running `program` with `args`. That process must call
    /// [`crate::launch::run`]. A dedicated thread passes each of the launcher's events to the callback
    /// `report`.
    ///
    /// # Errors
    /// Returns `Io` if the launcher cannot be started.
    pub fn start(
        program: &Path,
        args: &[&OsStr],
        report: impl Fn(ExecutorEvent) + Send + 'static,
    ) -> Result<Self> {
        let failed = |e| Error::io("start the launcher", &e);
        let (requests, input) = UnixStream::pair().map_err(failed)?;
        let mut command = Command::new(program);
        // Set the name that `ps` shows, because the path in `program` may not be descriptive.
        command.arg0("fabricd").args(args).env_clear().stdin(OwnedFd::from(input)).stdout(Stdio::piped());
        // The launcher searches for the GPU driver's programs. Tasks do not inherit its environment.
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let mut launcher = command.spawn().map_err(failed)?;
        // The `Command` still holds a copy of the launcher's end of the socket. Drop it to close that copy.
        drop(command);
        let events = launcher.stdout.take();
        let attempts = RunningAttempts::default();
        let running = attempts.clone();
        let gpus = Arc::new(Mutex::default());
        let assigned = Arc::clone(&gpus);
        let tmp_dirs = Arc::default();
        let sweeper = start_sweeper(Arc::clone(&tmp_dirs)).map_err(failed)?;
        let reader = move || {
            let report = |event| {
                // If the channel is full, a sweep is due already.
                let _ = sweeper.try_send(());
                report(event);
            };
            if let Some(events) = events {
                read_events(events, &running, &assigned, &report);
            }
            report(ExecutorEvent::Gone);
        };
        let reader = thread::Builder::new().name("launcher".into()).spawn(reader);
        let reader = Some(reader.map_err(|e| Error::io("cannot start the launcher's reader thread", &e))?);
        Ok(Self { launcher, requests: Mutex::new(Some(requests)), reader, attempts, gpus, tmp_dirs })
    }

    /// Returns the minor device numbers of each attempt's GPUs. An ended attempt stays listed until the
    /// caller acknowledges its outcome with [`Executor::recorded`].
    #[must_use]
    pub fn assigned_gpus(&self) -> AssignedGpus {
        lock(&self.gpus).clone()
    }

    /// Returns a handle through which another thread can sample the running attempts' resource usage.
    #[must_use]
    pub fn attempts(&self) -> RunningAttempts {
        self.attempts.clone()
    }

    /// Renews the lease, which permits attempts to run. `until` is the new deadline, as a time since boot
    /// (see [`crate::launch::now`]). With `None`, there is no deadline, but this method must be called every
    /// second.
    ///
    /// At the deadline, the launcher [freezes the attempts](ExecutorEvent::Lapsed), even if this process has
    /// stalled. If this process stops sending requests, the launcher eventually kills the attempts.
    ///
    /// # Errors
    /// Returns `Io` if the launcher has exited.
    pub fn lease(&self, until: Option<Duration>) -> Result<()> {
        self.send(&LauncherRequest::Lease(until))
    }

    fn send(&self, request: &LauncherRequest) -> Result<()> {
        let mut line = serde_json::to_vec(request).map_err(|e| {
            Error::new(Kind::Invalid, format!("cannot encode a request to the launcher: {e}"))
        })?;
        line.push(b'\n');
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let pipe = requests.as_mut().ok_or_else(launcher_exited)?;
        pipe.write_all(&line).map_err(|e| Error::io("launcher", &e))
    }

    /// Terminates all attempts, and returns true if they are known to have exited.
    #[must_use]
    pub fn shut_down(mut self) -> bool {
        self.finish().is_ok_and(|status| status.success())
    }

    fn finish(&mut self) -> io::Result<ExitStatus> {
        // Closing the launcher's input tells it to terminate all attempts and exit.
        drop(self.requests.lock().unwrap_or_else(PoisonError::into_inner).take());
        let began = Instant::now();
        loop {
            if let Some(status) = self.launcher.try_wait()? {
                return Ok(status);
            }
            if began.elapsed() > EXIT_TIMEOUT {
                eprintln!("kos-kernels: the launcher did not exit within {EXIT_TIMEOUT:?} and was killed");
                self.launcher.kill()?;
                return self.launcher.wait();
            }
            thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Starts the thread that removes the temporary directories of ended attempts after each message. It may take long, so
/// the launcher cannot do it.
fn start_sweeper(dirs: Arc<Mutex<BTreeSet<PathBuf>>>) -> io::Result<SyncSender<()>> {
    let (sender, requests) = mpsc::sync_channel(1);
    let sweep = move || {
        for dir in requests.iter().flat_map(|()| lock(&dirs).clone()) {
            if let Err(e) = disk_tmp::sweep(&dir) {
                kos_types::log!("kos-kernels: cannot clean up {}: {e}", dir.display());
                lock(&dirs).remove(&dir);
            }
        }
    };
    thread::Builder::new().name("tmp-sweeper".into()).spawn(sweep).map(|_| sender)
}

fn launcher_exited() -> Error {
    Error::new(Kind::Io, "the launcher has exited")
}

fn read_events(
    events: ChildStdout,
    attempts: &RunningAttempts,
    assigned: &Mutex<AssignedGpus>,
    report: &impl Fn(ExecutorEvent),
) {
    for line in BufReader::new(events).lines() {
        let ended = line.map_err(|e| e.to_string());
        match ended.and_then(|line| serde_json::from_str(&line).map_err(|e| e.to_string())) {
            Ok(LauncherEvent::Began(attempt, pid, gpus)) => {
                attempts.started(attempt, pid, gpus.clone());
                if !gpus.is_empty() {
                    lock(assigned).insert(attempt, gpus);
                }
            }
            Ok(LauncherEvent::Ended(ended)) => {
                attempts.ended(ended.attempt);
                report(ExecutorEvent::Ended(ended));
            }
            Ok(LauncherEvent::Lapsed) => report(ExecutorEvent::Lapsed),
            Err(e) => return eprintln!("kos-kernels: reading from the launcher: {e}"),
        }
    }
}

impl Executor for NativeExecutor {
    fn start(&self, task: &Task) -> Result<()> {
        lock(&self.tmp_dirs).extend(task.site.tmp.iter().map(|tmp| tmp.dir.clone()));
        self.send(&LauncherRequest::Start(Box::new(task.clone())))
    }

    fn stop(&self, attempt: Attempt, how: AttemptCommand) -> Result<()> {
        self.send(&LauncherRequest::Stop(attempt, how))
    }

    fn recorded(&self, attempt: Attempt) {
        lock(&self.gpus).remove(&attempt);
    }
}

impl Drop for NativeExecutor {
    fn drop(&mut self) {
        if let Err(e) = self.finish() {
            eprintln!("kos-kernels: ending the launcher: {e}");
        }
        if self.reader.take().is_some_and(|reader| reader.join().is_err()) {
            eprintln!("kos-kernels: the launcher's reader panicked");
        }
    }
}
