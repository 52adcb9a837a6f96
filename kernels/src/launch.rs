//! The launcher: a small process with one thread that forks, so that agents do not. It reads orders from
//! standard input, a JSON object a line, and writes starts and ends to standard output. When its input ends, so does
//! everything it started. When its lease lapses, that stands still.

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

use crate::confine::{Leader, Means};
use crate::program::{self, CANNOT_RUN};
use crate::{Attempt, Ended, Stop, Task, gpus, usage};

pub use crate::confine::Site;

/// Bytes read of the orders at once.
const READ_BYTES: usize = 64 << 10;
/// Time that jobs have to end when the agent does.
const GRACE: Duration = Duration::from_secs(1);
/// Without an end to its lease, so many seconds without an order say that the agent hangs. They are counted one by one: a
/// machine that stood still for long has only one more.
const SILENT_MAX: u32 = 3;
/// The same once its lease has lapsed: the agent looks for a leader, which takes up to 8 s each time.
const SILENT_LAPSED_MAX: u32 = 10;
const SECOND: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// Exit status of what SIGKILL ended.
const KILLED: i32 = 128 + 9;

/// An order to the launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    Start(Box<Task>),
    Stop(Attempt, Stop),
    /// Go on until then, by [`now`]; or for as long as orders come.
    Lease(Option<Duration>),
}

/// What the launcher tells.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum News {
    /// An attempt has this for its first process.
    Began(Attempt, u32),
    Ended(Ended),
    /// Its lease is over, and all stands still.
    Lapsed,
}

/// Why there are no more orders.
#[derive(Debug, PartialEq, Eq)]
enum Over {
    Input,
    /// The agent hangs, and others are to be given the same attempts.
    Silence,
}

/// For how long attempts may go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    /// Until the timer runs out, if it is set.
    Timed,
    /// For as long as orders come.
    Open,
    /// No more: others may have been given them.
    Lapsed,
}

impl Lease {
    /// Seconds without an order that say that the agent hangs.
    const fn silent_max(self) -> u32 {
        match self {
            Self::Timed => u32::MAX,
            Self::Open => SILENT_MAX,
            Self::Lapsed => SILENT_LAPSED_MAX,
        }
    }
}

struct Running {
    task: Box<Task>,
    leader: Leader,
    /// Nobody has said since the lease lapsed that it is still this worker's.
    is_in_doubt: bool,
}

/// Serve until standard input ends, or the agent hangs.
///
/// # Errors
/// Of the pipes to the agent.
pub fn run(site: Site) -> io::Result<()> {
    keep_from_jobs()?;
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    let mut launcher =
        Launcher { means: Means::find(site)?, running: Vec::new(), timer, lease: Lease::Timed };
    let served = launcher.serve();
    let grace = if matches!(served, Ok(Over::Silence)) { Duration::ZERO } else { GRACE };
    launcher.end(grace)?;
    served.map(drop)
}

/// Whatever this process was started with stays out of the programs it starts.
fn keep_from_jobs() -> io::Result<()> {
    #[expect(unsafe_code, reason = "no safe wrapper marks a range of descriptors")]
    // SAFETY: only close-on-exec flags change; every descriptor stays open and as it is.
    let marked = unsafe { libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC as libc::c_int) };
    if marked == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

struct Launcher {
    means: Means,
    running: Vec<Running>,
    /// Readable when the time is over for which others leave the attempts alone.
    timer: OwnedFd,
    lease: Lease,
}

impl Launcher {
    fn serve(&mut self) -> io::Result<Over> {
        let (orders, mut ends) = (io::stdin(), io::stdout().lock());
        let (mut input, mut silent) = (Vec::new(), 0);
        loop {
            let mut fds = vec![PollFd::new(&orders, PollFlags::IN), PollFd::new(&self.timer, PollFlags::IN)];
            fds.push(self.means.mounts());
            fds.extend(self.running.iter().map(|job| PollFd::new(&job.leader.ended, PollFlags::IN)));
            let full = self.running.iter().filter_map(|job| job.leader.is_full());
            fds.extend(full.map(|full| PollFd::from_borrowed_fd(full, PollFlags::IN)));
            match poll(&mut fds, Some(&SECOND)) {
                Err(rustix::io::Errno::INTR) => continue,
                Ok(0) if silent + 1 >= self.lease.silent_max() => return Ok(Over::Silence),
                Ok(0) => {
                    silent += 1;
                    continue;
                }
                other => other?,
            };
            let [has_orders, has_lapsed, has_other_mounts] =
                [0, 1, 2].map(|nth| !fds[nth].revents().is_empty());
            if has_lapsed {
                self.lapse(&mut ends)?;
            }
            if has_other_mounts {
                self.means.dismiss_spares();
            }
            for job in &self.running {
                if job.leader.is_full().is_some_and(is_readable) {
                    job.leader.stop(Stop::Force);
                }
            }
            while let Some(at) = self.running.iter().position(|job| is_readable(job.leader.ended.as_fd())) {
                let job = self.running.swap_remove(at);
                tell(&mut ends, &News::Ended(self.finish(&job)?))?;
                self.means.take_back(job.leader);
            }
            if has_orders {
                silent = 0;
                let had = input.len();
                input.resize(had + READ_BYTES, 0);
                let read = rustix::io::read(&orders, &mut input[had..])?;
                input.truncate(had + read);
                if read == 0 {
                    return Ok(Over::Input);
                }
                while let Some(end) = input.iter().position(|&byte| byte == b'\n') {
                    let line: Vec<u8> = input.drain(..=end).collect();
                    self.obey(serde_json::from_slice(&line)?, &mut ends)?;
                }
                // The next task is often like the last one. When this one ends it is on its way: too late to prepare for it.
                if let Some(job) = self.running.last() {
                    self.means.prepare(&job.task);
                }
            }
        }
    }

    /// What stands still does no harm beside another attempt, and nothing is lost where only the leader was away.
    fn lapse(&mut self, ends: &mut impl Write) -> io::Result<()> {
        for job in &mut self.running {
            job.leader.stop(Stop::Freeze);
            job.is_in_doubt = true;
        }
        self.lease = Lease::Lapsed;
        renew(&self.timer, None)?;
        tell(ends, &News::Lapsed)
    }

    fn obey(&mut self, order: Order, ends: &mut impl Write) -> io::Result<()> {
        let has_lapsed = self.lease == Lease::Lapsed;
        match order {
            Order::Lease(Some(until)) if has_lapsed && until <= now() => {}
            Order::Lease(until) => {
                self.lease = if until.is_some() { Lease::Timed } else { Lease::Open };
                renew(&self.timer, until)?;
            }
            // These may be from before others were given the attempts.
            Order::Stop(_, Stop::Thaw | Stop::Ask) if has_lapsed => tell(ends, &News::Lapsed)?,
            Order::Start(_) if has_lapsed => {
                return Err(io::Error::other("received an attempt after the agent's lease expired"));
            }
            Order::Start(mut task) => match self.start(&mut task) {
                Ok(leader) => {
                    let began = News::Began(task.attempt, leader.pid.as_raw_pid().cast_unsigned());
                    self.running.push(Running { task, leader, is_in_doubt: false });
                    tell(ends, &began)?;
                }
                Err(e) => {
                    let (exit, reason) = (CANNOT_RUN, format!("cannot start: {e}"));
                    let usage = Usage::default();
                    tell(ends, &News::Ended(Ended { attempt: task.attempt, exit, reason, usage }))?;
                }
            },
            Order::Stop(attempt, how) => {
                // It may have ended while the order was on its way.
                if let Some(job) = self.running.iter_mut().find(|job| job.task.attempt == attempt) {
                    job.is_in_doubt &= !matches!(how, Stop::Thaw | Stop::Ask);
                    job.leader.stop(how);
                }
            }
        }
        Ok(())
    }

    /// Returns before the program begins: what it needs may hang, and this process serves everybody.
    fn start(&mut self, task: &mut Task) -> io::Result<Leader> {
        let taken: Vec<_> = self.running.iter().flat_map(|job| &job.task.gpus).map(|gpu| gpu.minor).collect();
        gpus::give(task, &taken, self.means.site())?;
        self.means.start(task)
    }

    /// The leader ended, or is ended: so does what it left in the background.
    fn finish(&self, job: &Running) -> io::Result<Ended> {
        let Running { task, leader, .. } = job;
        leader.clear(self.running.len() + self.means.spares())?;
        let (status, mut usage) = usage::reap(leader.pid)?;
        let (mut exit, mut reason) = program::how_it_ended(status);
        if reason.is_empty() {
            (&leader.why).read_to_string(&mut reason)?;
        }
        let (mem_bytes, was_full) = leader.memory();
        usage.mem_bytes = mem_bytes.unwrap_or(usage.mem_bytes);
        if let Some(bytes) = task.mem_bytes.filter(|_| was_full) {
            (exit, reason) = (KILLED, format!("used more than its {} of memory", usage::in_words(bytes)));
        }
        Ok(Ended { attempt: task.attempt, exit, reason, usage })
    }

    /// The daemon's end is that of all jobs, after a moment for their own last words.
    fn end(mut self, grace: Duration) -> io::Result<()> {
        for job in &self.running {
            job.leader.stop(if job.is_in_doubt { Stop::Force } else { Stop::Ask });
        }
        let began = Instant::now();
        while began.elapsed() < grace && self.running.iter().any(|job| !is_readable(job.leader.ended.as_fd()))
        {
            thread::sleep(Duration::from_millis(5));
        }
        // One whose end hangs in the kernel keeps none of the others alive.
        self.running.iter().for_each(|job| job.leader.stop(Stop::Force));
        while let Some(job) = self.running.pop() {
            self.finish(&job)?;
        }
        self.means.dismiss_spares();
        Ok(())
    }
}

/// The clock by which leases are counted: it goes on while the machine sleeps.
#[must_use]
pub fn now() -> Duration {
    // Since the machine's start, so it is not negative.
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

fn renew(timer: &OwnedFd, until: Option<Duration>) -> io::Result<()> {
    // Zero is no time at all.
    let until = until.unwrap_or_default();
    let it_value = Timespec { tv_sec: until.as_secs().cast_signed(), tv_nsec: until.subsec_nanos().into() };
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval, it_value })?;
    Ok(())
}

fn is_readable(fd: BorrowedFd<'_>) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::from_borrowed_fd(fd, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
}

fn tell(ends: &mut impl Write, news: &News) -> io::Result<()> {
    let mut line = serde_json::to_vec(news)?;
    line.push(b'\n');
    ends.write_all(&line)?;
    ends.flush()
}
