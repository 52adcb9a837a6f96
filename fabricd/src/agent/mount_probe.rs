//! Checks that the mount through which jobs access their files is responding.

use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kos_fuse::probe::{MountProbe, ProbeOutcome};
use kos_fuse::progress::{Progress, ProgressWatch};
use kos_types::mounts::{self, fstab};
use kos_types::{Error, Kind, Result};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// The interval between periodic probes of the mount.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A mount counts as hung if it answers neither a probe nor a query about its progress for this long, while the leader is
/// reachable. The probe alone proves nothing, because the kernel queues it behind the requests of programs.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// A mount that answers queries may be waiting for busy disks. It counts as hung only if it makes no progress for longer
/// than its requests wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// The number of consecutive failed probes after which the mount counts as broken. A single failure may be
/// caused by a failover.
const ERRORS_MAX: u32 = 2;
const POLL: Duration = Duration::from_millis(1);
/// How long a successful probe of the mount stays valid. A job that starts within this time needs no new
/// probe. This is safe because the mount is probed again when the job ends.
const FRESH: Duration = Duration::from_millis(100);
/// `STATX_MNT_ID_UNIQUE`, which requests a mount ID that is never reused (Linux 6.8 and later).
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// Identifies a mount by its device minor number and its mount ID. Comparing two identities shows whether the
/// path was remounted in between.
type MountIdentity = (u32, u64);

pub(super) struct MountMonitor {
    dir: PathBuf,
    pending: Option<(MountProbe, ProgressWatch)>,
    /// The time of the last successful probe.
    last_success: Option<Instant>,
    errors: u32,
    /// The identity of the mount at the time when the running jobs started.
    jobs_mount: Option<MountIdentity>,
}

impl MountMonitor {
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self { dir, pending: None, last_success: None, errors: 0, jobs_mount: None }
    }

    /// Probes the mount without blocking. Skips the probe if the mount has responded within the last
    /// `PROBE_INTERVAL`.
    ///
    /// # Errors
    /// `Io` if the mount is broken or hung, so that no job can run.
    pub(super) fn check(&mut self) -> Result<()> {
        if self.last_success.is_some_and(|answered| answered.elapsed() < PROBE_INTERVAL) {
            return Ok(());
        }
        self.probe(Duration::ZERO)
    }

    /// Probes the mount now, and waits up to `limit` for the result. Reaching that timeout is not an error by
    /// itself.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) fn probe(&mut self, limit: Duration) -> Result<()> {
        let began = Instant::now();
        loop {
            let answer = self.poll().map_err(|e| Error::io("agent: cannot check the mount", &e))?;
            if self.record_result(answer)? || (answer.is_none() && began.elapsed() >= limit) {
                return Ok(());
            }
            if answer.is_none() {
                thread::sleep(POLL);
            }
        }
    }

    /// Checks the mount before a job starts. If no other job is running, also records the mount's identity,
    /// which lets [`Self::after_job`] detect a remount.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) fn before_job(&mut self, has_running_jobs: bool, limit: Duration) -> Result<()> {
        if !has_running_jobs {
            self.jobs_mount = self.identity();
        }
        if self.last_success.is_some_and(|answered| answered.elapsed() < FRESH) {
            Ok(())
        } else {
            self.probe_anew(limit)
        }
    }

    /// Checks the mount after a job has ended, because the job may not have noticed that its writes failed.
    ///
    /// # Errors
    /// If the mount on which the job started is dead or has been replaced.
    pub(super) fn after_job(&mut self, limit: Duration) -> Result<()> {
        self.probe_anew(limit)?;
        let other =
            || Error::new(Kind::Io, format!("{} was remounted while jobs were using it", self.dir.display()));
        (self.identity() == self.jobs_mount).then_some(()).ok_or_else(other)
    }

    /// Like [`Self::probe`], but waits only for a new probe. Waiting for the same probe once for each job would delay
    /// the renewal of the agent's lease.
    fn probe_anew(&mut self, limit: Duration) -> Result<()> {
        if self.pending.is_some() {
            // An earlier probe is still pending, so check it without waiting.
            //
            // - If that probe has finished, its result may be outdated. The code below then
            //   starts a new probe.
            // - If that probe is still blocked, no new probe is needed. The mount must be alive, because a
            //   dead mount fails all requests at once.
            self.probe(Duration::ZERO)?;
        }
        if self.pending.is_none() {
            self.probe(limit)?;
        }
        Ok(())
    }

    /// Reads the mount's identity from the kernel, without sending a FUSE request.
    fn identity(&self) -> Option<MountIdentity> {
        let found = statx(CWD, &self.dir, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID | MNT_ID_UNIQUE);
        found.ok().map(|found| (found.stx_dev_minor, found.stx_mnt_id))
    }

    /// Whether any probe has ever succeeded.
    pub(super) const fn has_responded(&self) -> bool {
        self.last_success.is_some()
    }

    /// Resets the count of failed probes, and restarts the timeout of the pending probe. Called while the
    /// leader is unreachable, because even a healthy mount blocks during that time.
    pub(super) fn reset_failures(&mut self) {
        self.errors = 0;
        self.pending.iter_mut().for_each(|(_, progress)| progress.reset());
    }

    /// Starts a probe if none is pending, and returns its result if that is ready.
    fn poll(&mut self) -> io::Result<Option<ProbeOutcome>> {
        let (mut question, progress) = match self.pending.take() {
            Some(asked) => asked,
            None => (MountProbe::start(&self.dir)?, ProgressWatch::new(&self.dir, Progress::Any)),
        };
        let answer = question.outcome()?;
        self.pending = answer.is_none().then_some((question, progress));
        Ok(answer)
    }

    /// Records the result of a probe (a test request to the mount). An argument of `None` means that the
    /// probe is still pending. Returns whether the mount responded. Fails after repeated errors, or if the
    /// mount is hung.
    fn record_result(&mut self, answer: Option<ProbeOutcome>) -> Result<bool> {
        match answer {
            Some(ProbeOutcome::Fuse) => {
                (self.last_success, self.errors) = (Some(Instant::now()), 0);
                return Ok(true);
            }
            Some(_) => self.errors += 1,
            None => {}
        }
        let is_hung = self.pending.as_mut().is_some_and(|(_, progress)| {
            progress.stalled_for() > STALL_TIMEOUT || progress.silent_for() > SILENCE_TIMEOUT
        });
        if self.errors < ERRORS_MAX && !is_hung {
            return Ok(false);
        }
        let what = format!("{} is not responding; start kosfs with `kos up`", self.dir.display());
        Err(Error::new(Kind::Io, what))
    }
}

/// Describes a kosfs mount of `/etc/fstab`, such as `/home`, that is not mounted. A job would write to the local directory
/// below the mount point.
pub(super) fn missing_fstab_mount() -> Option<String> {
    let find = || -> io::Result<Option<PathBuf>> {
        for entry in fstab::read()?.into_iter().filter(|entry| entry.is_kosfs_at_boot) {
            let table = mounts::table()?;
            let is_mounted = |point: &Path| table.iter().any(|mount| mount.point == point);
            // The table shows where a symbolic link leads.
            if !is_mounted(&entry.point) && !entry.point.canonicalize().is_ok_and(|real| is_mounted(&real)) {
                return Ok(Some(entry.point));
            }
        }
        Ok(None)
    };
    match find() {
        Ok(point) => {
            point.map(|point| format!("{} is in {} but is not mounted", point.display(), fstab::PATH))
        }
        // An agent that does not run as root may not be allowed to read the file.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => None,
        Err(e) => Some(format!("{} cannot be compared with the mounts: {e}", fstab::PATH)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_of_unmounted_directory_fails_after_repeated_errors() {
        let mut probe = MountMonitor::new("/kos".into());
        assert_eq!(probe.record_result(None), Ok(false));
        assert_eq!(
            [ProbeOutcome::Other, ProbeOutcome::Fuse, ProbeOutcome::Other]
                .map(|result| probe.record_result(Some(result))),
            [Ok(false), Ok(true), Ok(false)]
        );
        let why = probe.record_result(Some(ProbeOutcome::Other)).expect_err("nothing is mounted");
        assert!(why.to_string().contains("/kos is not responding"), "{why}");
    }
}
