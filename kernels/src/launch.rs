//! The launcher, a small single-threaded process that forks jobs for the agent. The agent is the part of a
//! worker that receives tasks from the cluster's leader.
//!
//! The launcher reads requests from standard input and writes events to standard output, one JSON value per
//! line. When its input closes, it terminates all attempts (executions of tasks).
//!
//! Attempts run under a lease, a permission that the agent must keep renewing. When the lease expires, the
//! launcher freezes them, because the leader may have reassigned their tasks to other workers.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::Usage;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use serde::{Deserialize, Serialize};

use crate::cores::Topology;
use crate::program::{self, CANNOT_RUN};
use crate::sandbox::{SandboxFactory, SandboxProcess};
use crate::{Attempt, AttemptCommand, Ended, Task, gpus, usage};

pub use crate::sandbox::SandboxConfig;

/// The buffer size for reading requests.
const READ_BYTES: usize = 64 << 10;
/// The time that jobs get between SIGTERM and SIGKILL when the agent exits.
const GRACE: Duration = Duration::from_secs(1);
/// The launcher considers the agent stalled after this many seconds without a request.
///
/// The agent permits tasks to run by giving the launcher a lease. This limit applies only if that lease has
/// no deadline.
///
/// The launcher counts one-second poll timeouts instead of reading a clock. A long pause of the whole machine
/// therefore counts as only one second.
const IDLE_SECONDS_MAX: u32 = 3;
/// After the agent's lease has expired, the launcher considers the agent stalled after this many seconds
/// without a request. The tasks are frozen by then, so this can be longer than `IDLE_SECONDS_MAX`.
const EXPIRED_IDLE_SECONDS_MAX: u32 = 10;
const SECOND: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// The exit status of a process that SIGKILL terminated.
const KILLED: i32 = 128 + 9;

/// A request from the agent to the launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LauncherRequest {
    Start(Box<Task>),
    Stop(Attempt, AttemptCommand),
    /// Renews the lease, which permits attempts to run. The value is the new deadline, as a time since boot
    /// (see [`now`]). With `None`, the lease lasts as long as the agent keeps sending requests.
    Lease(Option<Duration>),
}

/// An event that the launcher sends to the agent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LauncherEvent {
    /// An attempt has started. The number is the PID at the root of its process tree. The list holds the
    /// minor device numbers of its GPUs.
    Began(Attempt, u32, Vec<u32>),
    Ended(Ended),
    /// The worker's lease (its time-limited permission to run tasks) has expired, so the launcher has
    /// suspended all attempts.
    Lapsed,
}

/// The reason why the launcher stops serving requests.
#[derive(Debug, PartialEq, Eq)]
enum ShutdownReason {
    InputClosed,
    /// The agent has stalled, so the leader will reassign its tasks.
    AgentStalled,
}

/// The state of the worker's lease, which is its time-limited permission to run tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    /// The lease expires when the launcher's timer fires. If the timer has not been set, the lease does not
    /// expire.
    Timed,
    /// The lease lasts as long as the agent keeps sending requests to the launcher.
    Open,
    /// The lease has expired, so the tasks may have been reassigned to other workers.
    Lapsed,
}

impl Lease {
    /// Returns the number of seconds without a request after which the agent is considered stalled.
    const fn idle_seconds_max(self) -> u32 {
        match self {
            Self::Timed => u32::MAX,
            Self::Open => IDLE_SECONDS_MAX,
            Self::Lapsed => EXPIRED_IDLE_SECONDS_MAX,
        }
    }
}

struct RunningAttempt {
    task: Box<Task>,
    process: SandboxProcess,
    began: Instant,
    /// Whether the leader may have reassigned this task to another worker. This is set when the lease
    /// expires, and cleared when the agent confirms that the task still belongs to this worker.
    is_in_doubt: bool,
    /// Whether the scheduler has frozen the attempt, and may have lent its cores to others.
    is_frozen: bool,
    /// Whether the attempt was asked to terminate.
    is_terminating: bool,
}

impl RunningAttempt {
    /// Whether the top process has exited, but the attempt may use the rest of its grace period.
    fn is_shutting_down(&self) -> bool {
        self.is_terminating && self.process.is_shutting_down()
    }

    fn has_ended(&self) -> bool {
        is_readable(self.process.pidfd.as_fd()) && !self.is_shutting_down()
    }
}

/// Runs the launcher until standard input closes or the agent stalls.
///
/// # Errors
/// Fails if setup fails or if communication with the agent breaks.
pub fn run(sandbox_config: SandboxConfig) -> io::Result<()> {
    mark_fds_cloexec()?;
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    let mut launcher = Launcher {
        sandboxes: SandboxFactory::detect(sandbox_config)?,
        topology: Topology::read()?,
        running: Vec::new(),
        timer,
        lease: Lease::Timed,
    };
    let served = launcher.serve();
    let grace = if matches!(served, Ok(ShutdownReason::AgentStalled)) { Duration::ZERO } else { GRACE };
    launcher.shut_down(grace)?;
    served.map(drop)
}

/// Marks all inherited descriptors above standard error as close-on-exec, so that they do not leak into jobs.
fn mark_fds_cloexec() -> io::Result<()> {
    #[expect(unsafe_code, reason = "no safe wrapper marks a range of descriptors")]
    // SAFETY: the call changes only close-on-exec flags, and closes no descriptor.
    let marked = unsafe { libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC as libc::c_int) };
    if marked == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

struct Launcher {
    sandboxes: SandboxFactory,
    topology: Topology,
    running: Vec<RunningAttempt>,
    /// A timerfd that becomes readable when the lease expires.
    timer: OwnedFd,
    lease: Lease,
}

impl Launcher {
    fn serve(&mut self) -> io::Result<ShutdownReason> {
        let (requests, mut events) = (io::stdin(), io::stdout().lock());
        let (mut input, mut idle_seconds) = (Vec::new(), 0);
        loop {
            self.sandboxes.adjust_shared_limit();
            let mut fds =
                vec![PollFd::new(&requests, PollFlags::IN), PollFd::new(&self.timer, PollFlags::IN)];
            fds.push(self.sandboxes.mounts());
            // The other attempts are checked after the timeout.
            let watched = self.running.iter().filter(|job| !job.is_shutting_down());
            fds.extend(watched.map(|job| PollFd::new(&job.process.pidfd, PollFlags::IN)));
            let oom_event = self.running.iter().filter_map(|job| job.process.oom_event());
            fds.extend(oom_event.map(|oom_event| PollFd::from_borrowed_fd(oom_event, PollFlags::IN)));
            match poll(&mut fds, Some(&SECOND)) {
                Err(rustix::io::Errno::INTR) => continue,
                Ok(0) if idle_seconds + 1 >= self.lease.idle_seconds_max() => {
                    return Ok(ShutdownReason::AgentStalled);
                }
                ready => idle_seconds += u32::from(ready? == 0),
            }
            let [has_requests, has_lapsed, mounts_changed] =
                [0, 1, 2].map(|nth| !fds[nth].revents().is_empty());
            if has_lapsed {
                self.expire_lease(&mut events)?;
            }
            if mounts_changed {
                self.sandboxes.discard_spares();
            }
            for job in &self.running {
                if job.process.oom_event().is_some_and(is_readable) {
                    job.process.stop(AttemptCommand::Force);
                }
            }
            while let Some(at) = self.running.iter().position(RunningAttempt::has_ended) {
                let job = self.running.swap_remove(at);
                send_event(&mut events, &LauncherEvent::Ended(self.finish(&job)?))?;
                if job.task.mem_bytes.is_some() {
                    self.sandboxes.expire_shared_limit();
                }
                self.sandboxes.release(job.process);
            }
            if has_requests {
                idle_seconds = 0;
                let had = input.len();
                input.resize(had + READ_BYTES, 0);
                let read = rustix::io::read(&requests, &mut input[had..])?;
                input.truncate(had + read);
                if read == 0 {
                    return Ok(ShutdownReason::InputClosed);
                }
                while let Some(end) = input.iter().position(|&byte| byte == b'\n') {
                    let line: Vec<u8> = input.drain(..=end).collect();
                    self.handle(serde_json::from_slice(&line)?, &mut events)?;
                }
                // Prepare sandboxes for future tasks. Use the settings of the most recently started task,
                // because the next task often has the same settings. Do this while that task still runs,
                // because the next task tends to arrive as soon as it ends.
                if let Some(job) = self.running.last() {
                    self.sandboxes.prepare(&job.task);
                }
            }
        }
    }

    /// Freezes all attempts when the lease expires. Freezing is right in both possible cases:
    /// - If the leader has restarted a task on another worker, the frozen attempt cannot interfere with the
    ///   new attempt.
    /// - If the leader was only temporarily down, the frozen attempt can resume without losing work.
    fn expire_lease(&mut self, events: &mut impl Write) -> io::Result<()> {
        for job in &mut self.running {
            job.process.stop(AttemptCommand::Freeze);
            job.is_in_doubt = true;
        }
        self.lease = Lease::Lapsed;
        renew(&self.timer, None)?;
        send_event(events, &LauncherEvent::Lapsed)
    }

    fn handle(&mut self, request: LauncherRequest, events: &mut impl Write) -> io::Result<()> {
        let has_lapsed = self.lease == Lease::Lapsed;
        match request {
            LauncherRequest::Lease(Some(until)) if has_lapsed && until <= now() => {}
            LauncherRequest::Lease(until) => {
                self.lease = if until.is_some() { Lease::Timed } else { Lease::Open };
                renew(&self.timer, until)?;
            }
            // Refuse to resume an attempt after the lease has expired. The leader may have reassigned the
            // task since the agent sent this request.
            LauncherRequest::Stop(_, AttemptCommand::Thaw | AttemptCommand::Ask) if has_lapsed => {
                send_event(events, &LauncherEvent::Lapsed)?
            }
            LauncherRequest::Start(_) if has_lapsed => {
                return Err(io::Error::other("received an attempt after the agent's lease expired"));
            }
            LauncherRequest::Start(mut task) => match self.start(&mut task) {
                Ok(process) => {
                    let gpus = task.gpus.iter().map(|gpu| gpu.minor).collect();
                    let began =
                        LauncherEvent::Began(task.attempt, process.pid.as_raw_pid().cast_unsigned(), gpus);
                    self.running.push(RunningAttempt {
                        task,
                        process,
                        began: Instant::now(),
                        is_in_doubt: false,
                        is_frozen: false,
                        is_terminating: false,
                    });
                    send_event(events, &began)?;
                }
                Err(e) => {
                    let (exit, reason) = (CANNOT_RUN, format!("cannot start: {e}"));
                    let usage = Usage::default();
                    send_event(
                        events,
                        &LauncherEvent::Ended(Ended {
                            attempt: task.attempt,
                            exit,
                            reason,
                            usage,
                            lasted_ms: None,
                        }),
                    )?;
                }
            },
            LauncherRequest::Stop(attempt, how) => {
                // Ignore the request if the attempt is not running. It may have ended while the request was
                // in transit.
                if let Some(at) = self.running.iter().position(|job| job.task.attempt == attempt) {
                    let resumes = matches!(how, AttemptCommand::Thaw | AttemptCommand::Ask);
                    if resumes && self.running[at].is_frozen {
                        self.reassign_cores(at);
                    }
                    let job = &mut self.running[at];
                    job.is_in_doubt &= !resumes;
                    job.is_terminating |= how == AttemptCommand::Ask;
                    job.is_frozen = how == AttemptCommand::Freeze || job.is_frozen && !resumes;
                    job.process.stop(how);
                }
            }
        }
        Ok(())
    }

    fn taken_cores(&self) -> Vec<usize> {
        self.running.iter().filter(|job| !job.is_frozen).flat_map(|job| &job.task.cores).copied().collect()
    }

    /// Gives a frozen attempt other cores if its own are now in use.
    fn reassign_cores(&mut self, at: usize) {
        let (taken, job) = (self.taken_cores(), &mut self.running[at]);
        if job.task.cores.iter().any(|core| taken.contains(core)) {
            let cores = self.topology.assign(&job.task, &taken);
            match job.process.pin(&cores) {
                Ok(()) => job.task.cores = cores,
                Err(e) => {
                    kos_types::log!("kos-kernels: job {} must share its cores: {e}", job.task.attempt.job)
                }
            }
        }
    }

    /// Assigns GPUs and cores, and starts an attempt. Returns without waiting for the sandbox setup, which may hang and
    /// must not block other jobs.
    fn start(&mut self, task: &mut Task) -> io::Result<SandboxProcess> {
        let running: Vec<_> = self.running.iter().map(|job| &*job.task).collect();
        gpus::assign(task, &running, self.sandboxes.config(), self.sandboxes.hides_other_gpus(task))?;
        task.cores = self.topology.assign(task, &self.taken_cores());
        if let Some((_, value)) = task.env.iter_mut().find(|(name, _)| name == crate::MISSING_FEATURES) {
            value.clone_from(&self.sandboxes.config().missing);
        }
        gpus::vacate(task, self.sandboxes.config());
        let process = self.sandboxes.start(task)?;
        gpus::reserve(task, process.pidfd.as_fd(), self.sandboxes.config());
        Ok(process)
    }

    /// Kills an attempt's remaining processes, reaps its top process, and returns its exit status and
    /// resource usage.
    fn finish(&self, job: &RunningAttempt) -> io::Result<Ended> {
        let RunningAttempt { task, process, .. } = job;
        process.kill_remaining(self.running.len() + self.sandboxes.spares())?;
        let (status, mut usage) = usage::reap(process.pid)?;
        let (mut exit, mut reason) = program::describe_exit(status);
        if reason.is_empty() {
            (&process.error_pipe).read_to_string(&mut reason)?;
            // Several processes may have reported a failure. Each report ends with NUL, so keep only the first.
            reason.truncate(reason.find('\0').unwrap_or(reason.len()));
        }
        let (mem_bytes, was_oom) = process.memory();
        usage.mem_bytes = mem_bytes.unwrap_or(usage.mem_bytes);
        if let Some(bytes) = task.mem_bytes.filter(|_| was_oom) {
            (exit, reason) = (KILLED, format!("used more than its {} of memory", usage::format_size(bytes)));
        } else if was_oom && exit != 0 {
            reason = "its machine ran out of memory for jobs without `mem`".to_owned();
        }
        let lasted_ms = u64::try_from(job.began.elapsed().as_millis()).ok();
        Ok(Ended { attempt: task.attempt, exit, reason, usage, lasted_ms })
    }

    /// Terminates all attempts at shutdown. Each receives SIGTERM, and is killed if it has not exited after
    /// the grace period. An attempt is killed immediately if its task may have been reassigned to another
    /// worker.
    fn shut_down(mut self, grace: Duration) -> io::Result<()> {
        for job in &self.running {
            job.process.stop(if job.is_in_doubt { AttemptCommand::Force } else { AttemptCommand::Ask });
        }
        let began = Instant::now();
        while began.elapsed() < grace
            && self.running.iter().any(|job| !is_readable(job.process.pidfd.as_fd()))
        {
            thread::sleep(Duration::from_millis(5));
        }
        // Kill all attempts before waiting for any of them. Otherwise one process that is stuck in a system
        // call would keep the remaining attempts from being killed.
        self.running.iter().for_each(|job| job.process.stop(AttemptCommand::Force));
        while let Some(job) = self.running.pop() {
            self.finish(&job)?;
        }
        self.sandboxes.discard_spares();
        Ok(())
    }
}

/// Returns the current time on the lease clock, `CLOCK_BOOTTIME`, which keeps running while the machine is
/// suspended.
#[must_use]
pub fn now() -> Duration {
    // The conversion cannot fail, because the time since boot is never negative.
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

fn renew(timer: &OwnedFd, until: Option<Duration>) -> io::Result<()> {
    // A value of zero disarms the timer.
    let until = until.unwrap_or_default();
    let it_value = Timespec { tv_sec: until.as_secs().cast_signed(), tv_nsec: until.subsec_nanos().into() };
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval, it_value })?;
    Ok(())
}

/// Returns whether `fd` is readable now. A pidfd is readable once its process has exited.
pub(crate) fn is_readable(fd: BorrowedFd<'_>) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::from_borrowed_fd(fd, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
}

fn send_event(events: &mut impl Write, event: &LauncherEvent) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    events.write_all(&line)?;
    events.flush()
}
