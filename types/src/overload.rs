//! Detects CPU overload, so that a slow machine is not mistaken for a failed one.
//!
//! During an overload, this module also raises the priority of the daemon's threads, and of its Unix session (see
//! setsid(2)). With autogroup scheduling, Linux first divides the CPUs among sessions, so a thread's priority counts
//! only within its own session.
//!
//! The raise is only temporary, because it favours all of the daemon's work. Bulk transfers gain as much as
//! heartbeats.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use crate::priority::{NICENESS, adapt_all_threads, raise_thread_priority};

/// Sets how quickly timeouts grow with the CPU load. The number of runnable threads per CPU is divided by
/// this value. The result is `overload_factor`, the multiplier for failure timeouts.
const THREADS_PER_STEP: f64 = 8.0;
const FACTOR_MAX: u32 = 6;
const SAMPLE_PERIOD: Duration = Duration::from_millis(250);
/// The weight of the newest sample in the moving average of the load. This value smooths out a short burst of
/// wakeups, but detects a sustained overload within a second.
const SMOOTHING: f64 = 0.25;

static FACTOR: AtomicU32 = AtomicU32::new(1);

/// Returns the multiplier for this machine's failure-detection timeouts. It rises from 1 to 6 with the CPU
/// load. It is always 1 in a process that has not called [`start_overload_monitor`].
#[must_use]
pub fn overload_factor() -> u32 {
    FACTOR.load(Ordering::Relaxed)
}

/// Starts the thread that updates [`overload_factor`].
///
/// During an overload, the thread also raises the CPU priority of this process. The change applies to all
/// processes in the same Unix session (see setsid(2)). Jobs must therefore run in a different session.
pub fn start_overload_monitor() {
    let report = |e: io::Error| crate::log!("cannot monitor the load, so timeouts do not adapt to it: {e}");
    let monitor = move || {
        monitor().unwrap_or_else(report);
        FACTOR.store(1, Ordering::Relaxed);
    };
    thread::Builder::new().name("overload".into()).spawn(monitor).map(drop).unwrap_or_else(report);
}

fn monitor() -> io::Result<()> {
    raise_thread_priority();
    // Count all CPUs of the host, even in a container, because the number of runnable threads also covers the
    // whole host.
    let is_cpu = |line: &&str| line.starts_with("cpu") && !line.starts_with("cpu ");
    let cpus = fs::read_to_string("/proc/stat")?.lines().filter(is_cpu).count().max(1);
    let mut load = SmoothedLoad::default();
    // The parent may have started this process during an overload.
    adapt_all_threads(false)?;
    loop {
        let runnable =
            runnable_threads(&fs::read_to_string("/proc/loadavg")?).ok_or(io::ErrorKind::InvalidData)?;
        let factor = load.observe(f64::from(runnable) / cpus as f64);
        if (FACTOR.swap(factor, Ordering::Relaxed) > 1) != (factor > 1) {
            set_session_niceness(if factor > 1 { NICENESS } else { 0 });
            adapt_all_threads(factor > 1)?;
        }
        thread::sleep(SAMPLE_PERIOD);
    }
}

fn runnable_threads(loadavg: &str) -> Option<u32> {
    loadavg.split(' ').nth(3)?.split_once('/')?.0.parse().ok()
}

fn set_session_niceness(niceness: i32) {
    // Change the priority only if this process is the leader of its Unix session (see setsid(2)). A daemon
    // that was started by hand shares a session with the user's shell. The shell's priority must not change.
    if rustix::process::getsid(None) != Ok(rustix::process::getpid()) {
        return;
    }
    match fs::write("/proc/self/autogroup", niceness.to_string()) {
        // Ignore the expected failures: the kernel lacks autogroup scheduling, or the process lacks
        // `CAP_SYS_NICE`.
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
        Err(e) => crate::log!("cannot change the priority of the session: {e}"),
        Ok(()) => {}
    }
}

/// A moving average of the runnable threads per CPU.
#[derive(Debug, Default)]
struct SmoothedLoad(f64);

impl SmoothedLoad {
    /// Adds a load sample to the average. Returns the factor by which failure timeouts should be multiplied.
    fn observe(&mut self, threads_per_cpu: f64) -> u32 {
        self.0 += SMOOTHING * (threads_per_cpu - self.0);
        ((self.0 / THREADS_PER_STEP) as u32).clamp(1, FACTOR_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn factor_ignores_a_burst_follows_an_overload_and_is_bounded() {
        let mut load = SmoothedLoad::default();
        assert_eq!([2.0, 50.0, 2.0, 2.0].map(|sample| load.observe(sample)), [1; 4]);
        assert_eq!([50.0; 4].map(|sample| load.observe(sample)), [2, 3, 4, 4]);
        assert_eq!(load.observe(5000.0), FACTOR_MAX);
        assert_eq!([1.0; 20].map(|sample| load.observe(sample))[19], 1);
    }

    #[test]
    fn runnable_threads_are_read_from_loadavg() {
        assert_eq!(runnable_threads("0.52 0.58 0.59 107/1203 4242\n"), Some(107));
        assert_eq!(runnable_threads(""), None);
    }
}
