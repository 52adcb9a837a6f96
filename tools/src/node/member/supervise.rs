//! `kos up` on a cluster member. Under systemd, the command keeps running as the service's main process. It
//! watches the storage node, the mount process and the job agents, and restarts any of them that exits.

use crate::cli::{self, Exit, Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::node::encryption;
use crate::node::member::membership::LocalMembership;
use crate::node::mount_probe::PROBE_TIMEOUT;
use crate::node::nodes;
use crate::process::daemon;
use crate::process::notify;
use kos_fuse::probe::{self, ProbeOutcome};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::fs::File;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// How long the systemd service waits for the other machines, which may boot later than this one.
const CLUSTER_BOOT_TIMEOUT: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(5);
/// For each start attempt, `kos up` asks systemd to extend the startup timeout by this much. It is far more
/// than an attempt needs.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);

fn notify_systemd(message: &str) {
    if let Err(error) = notify::send(message) {
        cli::print_error(format_args!("cannot notify the service manager: {error}"));
    }
}

impl LocalMembership {
    /// Starts the node and the mount unless they are already running. Under systemd, retries after a failure.
    pub(crate) fn resume(data_dir: &DataDir, args: &cli::Up) -> Outcome {
        let started = Instant::now();
        loop {
            let lock = data_dir.lock()?;
            let Some(joined) = Self::load(data_dir)? else {
                return Err(Failure::new("this machine is no longer a member of a cluster; run: kos up"));
            };
            let joined = joined.with_local_options(data_dir, args)?;
            match joined.with_options(data_dir, args.agents, args.session)?.up(data_dir, args.tier_ram) {
                // Leave the node running between attempts, because the other machines may need it in order to
                // start.
                Err(failure) if notify::socket().is_some() && started.elapsed() < CLUSTER_BOOT_TIMEOUT => {
                    cli::print_error(format_args!("{}; retrying", failure.message));
                }
                done => return done,
            }
            drop(lock);
            notify_systemd(&format!("EXTEND_TIMEOUT_USEC={}", ATTEMPT_TIMEOUT.as_micros()));
            thread::sleep(PAUSE);
        }
    }

    /// Restarts this machine's processes whenever they exit, until the filesystem is unmounted.
    pub(crate) fn supervise(&self, data_dir: &DataDir) -> Outcome {
        // If Linux killed the main process, systemd would stop the whole service.
        kos_types::survival::protect_daemon();
        notify_systemd("READY=1");
        while self.is_mounted()? {
            let data_dir = &data_dir.current()?;
            if let Err(failure) = self.repair(data_dir) {
                if !self.is_mounted()? {
                    // `kos down` locks an encrypted directory, which makes a concurrent check fail.
                    return if encryption::is_locked(&data_dir.path)? {
                        Ok(Exit::Done)
                    } else {
                        Err(failure)
                    };
                }
                cli::print_error(failure.message);
            }
            self.await_next_check()?;
        }
        Ok(Exit::Done)
    }

    /// Sleeps until the next check is due or the filesystem is unmounted.
    fn await_next_check(&self) -> Outcome<()> {
        let failed = |error| Failure::io("watch", Path::new(kos_types::mounts::OWN_TABLE), &error);
        let (started, table) = (Instant::now(), File::open(kos_types::mounts::OWN_TABLE).map_err(failed)?);
        while let Some(left) = PAUSE.checked_sub(started.elapsed())
            && self.is_mounted()?
        {
            // The kernel signals `POLLPRI` when the mount table changes.
            let left = Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
            match poll(&mut [PollFd::new(&table, PollFlags::PRI)], Some(&left)) {
                Err(Errno::INTR) | Ok(_) => {}
                Err(errno) => return Err(failed(errno.into())),
            }
        }
        Ok(())
    }

    fn repair(&self, data_dir: &DataDir) -> Outcome<()> {
        if self.is_fully_running(data_dir)? {
            return Ok(());
        }
        // Take the data directory's lock, and then check again whether a restart is needed. A concurrent `kos
        // upgrade` or `kos down` may have stopped the processes on purpose. Those commands hold the lock
        // while they run.
        let _lock = data_dir.lock()?;
        if !self.is_mounted()? || self.is_fully_running(data_dir)? {
            return Ok(());
        }
        Self::load(data_dir)?.map_or(Ok(()), |joined| joined.up(data_dir, None).map(drop))
    }

    /// Returns whether this machine's mount, node and agent are all running. A mount that is waiting for the
    /// leader counts as running.
    fn is_fully_running(&self, data_dir: &DataDir) -> Outcome<bool> {
        let failed = |error| Failure::io("access", &self.mount, &error);
        if matches!(probe::statfs(&self.mount, PROBE_TIMEOUT).map_err(failed)?, ProbeOutcome::Error(_)) {
            return Ok(false);
        }
        let agents =
            daemon::agents(data_dir).map_err(|error| Failure::io("access", &data_dir.path, &error))?;
        Ok(self.worker_name().is_none()
            || (nodes::stopped(&self.nodes(data_dir)?)?.is_empty()
                && agents.len() >= self.agent_count() as usize))
    }
}
