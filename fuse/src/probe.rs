//! Probes a mount that may hang. The probe runs in a child process, which is abandoned on timeout. A thread
//! would not work: it cannot be killed while it waits for a FUSE reply, and would keep this process from
//! exiting.

use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::progress::{Progress, ProgressWatch};

/// The value of `argv[1]` that marks a process as a probe's child process. A program that starts probes must
/// check for this value at startup, and then call [`outcome`].
pub const MODE: &str = "probe";
const FUSE_SUPER_MAGIC: u64 = 0x6573_5546;
const POLL: Duration = Duration::from_millis(5);

const FSYNC: &str = "--fsync";
const CLEAN: &str = "--clean";
/// The option with which a child process must call [`flush_outcome`].
pub const FLUSH: &str = "--flush";

/// The result of checking whether a mount point responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The path responded, and is on a FUSE filesystem.
    Fuse,
    /// The path responded, and is on a filesystem other than FUSE.
    Other,
    /// Accessing the path failed with this error.
    Error(Errno),
    /// The probe gave no result in time.
    TimedOut,
}

impl ProbeOutcome {
    /// Whether the mount's process is gone ("Transport endpoint is not connected").
    #[must_use]
    pub const fn is_dead(self) -> bool {
        matches!(self, Self::Error(Errno::NOTCONN | Errno::CONNABORTED))
    }

    fn parse(word: &str) -> Self {
        match word.trim() {
            "fuse" => Self::Fuse,
            "other" => Self::Other,
            number => {
                number.parse().map_or(Self::TimedOut, |errno| Self::Error(Errno::from_raw_os_error(errno)))
            }
        }
    }
}

/// The probe's child process prints its result to the parent in this format.
impl fmt::Display for ProbeOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fuse => f.write_str("fuse"),
            Self::Other => f.write_str("other"),
            Self::Error(errno) => errno.raw_os_error().fmt(f),
            Self::TimedOut => f.write_str("silence"),
        }
    }
}

/// A child process that is checking whether a mount responds.
#[derive(Debug)]
pub struct MountProbe(Child);

impl MountProbe {
    /// Starts a child that calls statfs(2) on `dir`.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn start(dir: &Path) -> io::Result<Self> {
        Self::spawn(dir, None)
    }

    fn spawn(dir: &Path, option: Option<&str>) -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.arg(MODE).args(option).arg("--").arg(dir);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).current_dir("/");
        command.spawn().map(Self)
    }

    /// Returns the result, or `None` while the child is still running.
    ///
    /// # Errors
    /// Fails if the child's status or output cannot be read.
    pub fn outcome(&mut self) -> io::Result<Option<ProbeOutcome>> {
        if self.0.try_wait()?.is_none() {
            return Ok(None);
        }
        let mut word = String::new();
        if let Some(stdout) = &mut self.0.stdout {
            stdout.read_to_string(&mut word)?;
        }
        Ok(Some(ProbeOutcome::parse(&word)))
    }
}

/// Checks whether the filesystem at `dir` responds within `limit`.
///
/// # Errors
/// Fails if the child cannot be started, read or killed.
pub fn statfs(dir: &Path, limit: Duration) -> io::Result<ProbeOutcome> {
    wait(MountProbe::start(dir)?, limit, |_waited| ())
}

/// Flushes the filesystem mounted at `dir`, waiting up to `limit`. `tick` is called periodically with the
/// elapsed time.
///
/// # Errors
/// Fails if the child cannot be started, read or killed.
pub fn fsync(dir: &Path, limit: Duration, tick: impl FnMut(Duration)) -> io::Result<ProbeOutcome> {
    wait(MountProbe::spawn(dir, Some(FSYNC))?, limit, tick)
}

/// Like [`fsync`], but leaves any error about lost writes for the next `kos sync` to report. `limit` counts from the
/// last stripe that the mount has written.
///
/// # Errors
/// Fails if the child cannot be started, read or killed.
pub fn flush(dir: &Path, limit: Duration) -> io::Result<ProbeOutcome> {
    let mut progress = ProgressWatch::new(dir, Progress::Flushing);
    wait_until(MountProbe::spawn(dir, Some(FLUSH))?, || progress.stalled_for() >= limit)
}

/// Returns whether the mount at `dir` confirms within `limit` that it has nothing to flush.
///
/// # Errors
/// Fails if the child cannot be started, read or killed.
pub fn is_clean(dir: &Path, limit: Duration) -> io::Result<bool> {
    Ok(wait(MountProbe::spawn(dir, Some(CLEAN))?, limit, |_waited| ())? == ProbeOutcome::Fuse)
}

fn wait(probe: MountProbe, limit: Duration, mut tick: impl FnMut(Duration)) -> io::Result<ProbeOutcome> {
    let start = Instant::now();
    wait_until(probe, || {
        let is_overdue = start.elapsed() >= limit;
        if !is_overdue {
            tick(start.elapsed());
        }
        is_overdue
    })
}

fn wait_until(mut probe: MountProbe, mut is_overdue: impl FnMut() -> bool) -> io::Result<ProbeOutcome> {
    loop {
        if let Some(answer) = probe.outcome()? {
            return Ok(answer);
        }
        if is_overdue() {
            // Do not wait for the killed child, which cannot exit while the mount hangs.
            probe.0.kill()?;
            return Ok(ProbeOutcome::TimedOut);
        }
        std::thread::sleep(POLL);
    }
}

/// Performs the probe. This runs in the child process, and the caller must print the result to standard
/// output.
#[must_use]
pub fn outcome(dir: &Path, fsync: bool) -> ProbeOutcome {
    conclude(dir, if fsync { sync_mount(dir) } else { Ok(()) })
}

fn sync_mount(dir: &Path) -> rustix::io::Result<()> {
    match open_root(dir) {
        Err(Errno::PERM | Errno::ACCESS) => {
            match rustix::fs::setxattr(dir, kos_types::xattr::SYNC, b"", rustix::fs::XattrFlags::empty()) {
                // A read-only mount has nothing to sync.
                Err(Errno::ROFS) => Ok(()),
                synced => synced,
            }
        }
        root => rustix::fs::fsync(root?),
    }
}

/// Performs the probe of [`flush`], like [`outcome`]. An fsync of `sys` flushes the mount as one of its root does.
#[must_use]
pub fn flush_outcome(dir: &Path) -> ProbeOutcome {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let sys = open_root(dir).and_then(|root| rustix::fs::openat(root, "sys", flags, Mode::empty()));
    conclude(dir, sys.and_then(rustix::fs::fsync))
}

fn conclude(dir: &Path, asked: rustix::io::Result<()>) -> ProbeOutcome {
    match asked.and_then(|()| rustix::fs::statfs(dir)) {
        Ok(found) if u64::try_from(found.f_type) == Ok(FUSE_SUPER_MAGIC) => ProbeOutcome::Fuse,
        Ok(_) => ProbeOutcome::Other,
        Err(errno) => ProbeOutcome::Error(errno),
    }
}

/// Performs the probe of [`is_clean`], like [`outcome`]. A mount with unflushed writes gives `EBUSY`.
#[must_use]
pub fn clean_outcome(dir: &Path) -> ProbeOutcome {
    let mut value = [0];
    match rustix::fs::getxattr(dir, kos_types::xattr::DIRTY, &mut value[..]) {
        Ok(_) if value == *b"0" => ProbeOutcome::Fuse,
        Ok(_) => ProbeOutcome::Error(Errno::BUSY),
        Err(errno) => ProbeOutcome::Error(errno),
    }
}

fn open_root(dir: &Path) -> rustix::io::Result<std::fs::File> {
    kos_types::mounts::open_root(dir).map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::IO))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_round_trip_as_text() {
        for answer in [
            ProbeOutcome::Fuse,
            ProbeOutcome::Other,
            ProbeOutcome::Error(Errno::NOTCONN),
            ProbeOutcome::TimedOut,
        ] {
            assert_eq!(ProbeOutcome::parse(&format!("{answer}\n")), answer);
        }
        assert_eq!(ProbeOutcome::parse(""), ProbeOutcome::TimedOut);
    }

    #[test]
    fn only_a_lost_connection_is_dead() {
        assert!(ProbeOutcome::Error(Errno::NOTCONN).is_dead());
        assert!(!ProbeOutcome::Error(Errno::ACCESS).is_dead());
        assert!(!ProbeOutcome::TimedOut.is_dead());
    }

    #[test]
    fn non_fuse_directory_is_reported_as_other() {
        assert_eq!(outcome(Path::new("/proc"), false), ProbeOutcome::Other);
        assert_eq!(outcome(Path::new("/proc/none"), false), ProbeOutcome::Error(Errno::NOENT));
    }
}
