//! Samples the CPU and memory usage of running attempts from `/proc`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use kos_types::lock;
use rustix::param::{clock_ticks_per_second, page_size};
use serde::{Deserialize, Serialize};

use crate::Attempt;

/// How many levels to walk up the process tree when looking for the attempt that a process belongs to.
const DEPTH_MAX: usize = 256;
/// The minimum interval for computing CPU usage. Linux counts CPU time in 10 ms ticks, so a shorter interval
/// would exaggerate a single tick.
const SPAN_MS_MIN: u64 = 100;

/// The combined resource usage of a job's running attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LiveUsage {
    /// The average CPU usage since the previous sample, in thousandths of a core.
    pub cpu_milli: u64,
    /// The total CPU time since the attempts started, in milliseconds.
    pub cpu_ms: u64,
    /// The resident memory in bytes. Shared pages are counted once per process.
    pub mem_bytes: u64,
    /// `None` unless the job has GPUs, and all of them could be measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuSample>,
}

/// The sums of the readings of `count` GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GpuSample {
    pub count: u64,
    pub percent: u64,
    pub mem_bytes: u64,
    pub milliwatts: u64,
}

impl GpuSample {
    #[must_use]
    pub const fn combine(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            percent: self.percent + other.percent,
            mem_bytes: self.mem_bytes + other.mem_bytes,
            milliwatts: self.milliwatts + other.milliwatts,
        }
    }

    /// Returns the usage if the readings hold for `ms`.
    #[must_use]
    pub const fn over(self, ms: u64) -> kos_types::GpuUsage {
        kos_types::GpuUsage {
            measured_ms: self.count * ms,
            percent_ms: self.percent * ms,
            mem_bytes_max: self.mem_bytes,
            millijoules: self.milliwatts * ms / 1000,
        }
    }
}

/// The previous usage sample of an attempt: when it was taken, and the CPU time used until then. It also
/// holds the PID at the root of the attempt's process tree.
#[derive(Debug)]
struct AttemptSample {
    gpus: Vec<u32>,
    pid: u32,
    sampled_at: Instant,
    cpu_ms: u64,
}

/// The attempts that a launcher runs.
#[derive(Debug, Clone, Default)]
pub struct RunningAttempts(Arc<Mutex<BTreeMap<Attempt, AttemptSample>>>);

#[derive(Debug, PartialEq, Eq)]
struct ProcStat {
    parent: u32,
    session: u32,
    /// The CPU time of the process and of its reaped children, in clock ticks.
    ticks: u64,
    pages: u64,
}

impl ProcStat {
    /// Parses `/proc/PID/stat`; see proc_pid_stat(5).
    fn of(stat: &str) -> Option<Self> {
        // The second field is the command name in parentheses, which may contain any character.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        let pid = |field| u32::try_from(number(field)?).ok();
        let ticks = (14..=17).map(number).sum::<Option<_>>()?;
        Some(Self { parent: pid(4)?, session: pid(6)?, ticks, pages: number(24)? })
    }

    /// Reads all processes on the machine, skipping any that exit during the scan.
    fn all() -> HashMap<u32, Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let stat = |pid| kos_types::procfs::read(format!("/proc/{pid}/stat")).ok();
        pids.filter_map(|pid| Some((pid, Self::of(&stat(pid)?)?))).collect()
    }
}

/// Finds the attempt that a process belongs to, by its ancestors and then by its session ID. The session ID is needed for
/// orphans in a sandbox without a PID namespace: they leave the attempt's process tree, but keep the session.
fn attempt_of(
    pid: u32,
    all: &HashMap<u32, ProcStat>,
    attempts_by_pid: &HashMap<u32, Attempt>,
) -> Option<Attempt> {
    let ancestors = std::iter::successors(Some(pid), |pid| all.get(pid).map(|one| one.parent));
    let mut candidates = ancestors.take(DEPTH_MAX).chain(all.get(&pid).map(|process| process.session));
    candidates.find_map(|pid| attempts_by_pid.get(&pid).copied())
}

/// Whether any thread of a process sleeps uninterruptibly. Threads that exit during the scan are skipped.
fn has_blocked_thread(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| kos_types::procfs::read(thread.path().join("stat")).ok())
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D')))
}

impl RunningAttempts {
    fn by_pid(&self) -> HashMap<u32, Attempt> {
        lock(&self.0).iter().map(|(&attempt, one)| (one.pid, attempt)).collect()
    }

    /// Returns the attempts with a thread that sleeps uninterruptibly. A thread does so if it was frozen while it
    /// waited for a mount. Like [`Self::in_use`], this function can block.
    #[must_use]
    pub fn blocked(&self) -> BTreeSet<Attempt> {
        let attempts_by_pid = self.by_pid();
        let all = ProcStat::all();
        let blocked =
            |&pid: &u32| attempt_of(pid, &all, &attempts_by_pid).filter(|_| has_blocked_thread(pid));
        all.keys().filter_map(blocked).collect()
    }

    pub(crate) fn started(&self, attempt: Attempt, pid: u32, gpus: Vec<u32>) {
        lock(&self.0).insert(attempt, AttemptSample { gpus, pid, sampled_at: Instant::now(), cpu_ms: 0 });
    }

    pub(crate) fn ended(&self, attempt: Attempt) {
        lock(&self.0).remove(&attempt);
    }

    /// Returns the current usage of each running job, by job ID.
    ///
    /// If any attempt is running, this scans all processes on the machine, and can block on a process that is
    /// in `exec`. Call it from a background thread.
    #[must_use]
    pub fn in_use(&self, measure_gpus: impl FnOnce() -> BTreeMap<u32, GpuSample>) -> Vec<(u64, LiveUsage)> {
        let attempts_by_pid = self.by_pid();
        if attempts_by_pid.is_empty() {
            return Vec::new();
        }
        let (all, now) = (ProcStat::all(), Instant::now());
        let mut sums = BTreeMap::<Attempt, (u64, u64)>::new();
        for (&pid, process) in &all {
            if let Some(attempt) = attempt_of(pid, &all, &attempts_by_pid) {
                let (ticks, pages) = sums.entry(attempt).or_default();
                (*ticks, *pages) = (*ticks + process.ticks, *pages + process.pages);
            }
        }
        let (mut samples, mut jobs) = (lock(&self.0), BTreeMap::<u64, LiveUsage>::new());
        for (attempt, (ticks, pages)) in sums {
            let Some(before) = samples.get_mut(&attempt) else { continue };
            let (job, cpu_ms) =
                (jobs.entry(attempt.job).or_default(), ticks * 1000 / clock_ticks_per_second());
            let since_ms = now.duration_since(before.sampled_at).as_millis() as u64;
            job.cpu_milli += cpu_ms.saturating_sub(before.cpu_ms) * 1000 / since_ms.max(SPAN_MS_MIN);
            job.cpu_ms += cpu_ms;
            job.mem_bytes += pages * page_size() as u64;
            (before.sampled_at, before.cpu_ms) = (now, cpu_ms);
        }
        let mut gpus = BTreeMap::<u64, BTreeSet<u32>>::new();
        for (attempt, sample) in samples.iter().filter(|(_, sample)| !sample.gpus.is_empty()) {
            gpus.entry(attempt.job).or_default().extend(&sample.gpus);
        }
        drop(samples);
        let readings = std::cell::LazyCell::new(measure_gpus);
        for (job, minors) in gpus {
            jobs.entry(job).or_default().gpus = minors
                .iter()
                .try_fold(GpuSample::default(), |sum, minor| Some(sum.combine(*readings.get(minor)?)));
        }
        jobs.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_attempt_with_uninterruptible_thread_is_blocked() {
        // A process sleeps uninterruptibly in posix_spawn(3) while its child waits to open a FIFO.
        const SPAWN: &str = "import os, sys
os.mkfifo(sys.argv[1])
os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)])";
        let dir = tempfile::tempdir().expect("a directory");
        let fifo = dir.path().join("fifo");
        let mut sleeps = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
        let mut blocks = Command::new("python3").args(["-c", SPAWN]).arg(&fifo).spawn().expect("python3");
        let attempt = |job| Attempt { job, task: 0, number: 1 };
        let attempts = RunningAttempts::default();
        attempts.started(attempt(1), sleeps.id(), Vec::new());
        attempts.started(attempt(2), blocks.id(), Vec::new());
        let began = Instant::now();
        while !fifo.exists() || attempts.blocked() != BTreeSet::from([attempt(2)]) {
            assert!(began.elapsed() < Duration::from_mins(1), "{:?}", attempts.blocked());
            std::thread::sleep(Duration::from_millis(10));
        }
        fs::write(&fifo, "").expect("the FIFO");
        assert!(blocks.wait().expect("python3").success() && sleeps.wait().expect("cat").success());
    }

    #[test]
    fn stat_with_parentheses_in_name_is_parsed() {
        let stat = "9 (a) 1 (b) S 4 5 6 0 -1 0 0 0 0 0 1 20 300 4000 20 0 1 0 7 8 24 0\n";
        assert_eq!(ProcStat::of(stat), Some(ProcStat { parent: 4, session: 6, ticks: 4321, pages: 24 }));
        assert_eq!(ProcStat::of("9 (a) S 4"), None);
    }
}
