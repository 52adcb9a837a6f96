//! `kos up` on a cluster member. Under systemd, the command keeps running as the service's main process and
//! restarts any part that exits.

use super::Joined;
use crate::cli::{self, Exit, Failure, Outcome};
use crate::daemon;
use crate::nodes;
use crate::notify;
use crate::state::State;
use crate::up::PROBE_LIMIT;
use kos_fuse::probe::{self, Answer};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::fs::File;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// How long the systemd service waits for the other machines, which may boot later than this one.
const OTHERS_LIMIT: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(5);
const MOUNTS: &str = "/proc/self/mountinfo";
/// The extra time requested from systemd for each start attempt, far more than an attempt needs.
const TRY_LIMIT: Duration = Duration::from_secs(300);

fn tell(news: &str) {
    if let Err(error) = notify::tell(news) {
        cli::complain(format_args!("cannot notify the service manager: {error}"));
    }
}

impl Joined {
    /// Starts the node and the mount unless they are already running. Under systemd, retries after a failure.
    pub(crate) fn resume(state: &State, args: &cli::Up) -> Outcome {
        if args.nodes as usize > 1 + nodes::local_dirs(state)?.len() {
            return Err(Failure::new(
                "--nodes cannot add nodes to a cluster member; add machines with `kos init` and `kos join`",
            ));
        }
        let begun = Instant::now();
        loop {
            let lock = state.lock()?;
            let Some(joined) = Self::of(state)? else {
                return Err(Failure::new("this machine is no longer a member of a cluster; run: kos up"));
            };
            match joined.with_options(state, args.agents, args.session)?.up(state, args.tier_ram) {
                // Leave the node running between attempts, because the other machines may need it in order to
                // start.
                Err(failure) if notify::socket().is_some() && begun.elapsed() < OTHERS_LIMIT => {
                    cli::complain(format_args!("{}; retrying", failure.line));
                }
                done => return done,
            }
            drop(lock);
            tell(&format!("EXTEND_TIMEOUT_USEC={}", TRY_LIMIT.as_micros()));
            thread::sleep(PAUSE);
        }
    }

    /// Restarts this machine's processes whenever they exit, until the filesystem is unmounted.
    pub(crate) fn keep(&self, state: &State) -> Outcome {
        tell("READY=1");
        while self.is_mounted()? {
            if let Err(failure) = self.repair(state) {
                if !self.is_mounted()? {
                    return Err(failure);
                }
                cli::complain(failure.line);
            }
            self.rest()?;
        }
        Ok(Exit::Done)
    }

    /// Sleeps until the next check is due or the filesystem is unmounted.
    fn rest(&self) -> Outcome<()> {
        let failed = |error| Failure::at("watch", Path::new(MOUNTS), &error);
        let (began, table) = (Instant::now(), File::open(MOUNTS).map_err(failed)?);
        while let Some(left) = PAUSE.checked_sub(began.elapsed())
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

    fn repair(&self, state: &State) -> Outcome<()> {
        if self.is_whole(state)? {
            return Ok(());
        }
        // Wait for a concurrent `kos upgrade` or `kos down`, which holds the lock, and then check again.
        let _lock = state.lock()?;
        if !self.is_mounted()? || self.is_whole(state)? {
            return Ok(());
        }
        Self::of(state)?.map_or(Ok(()), |joined| joined.up(state, None).map(drop))
    }

    /// Returns whether this machine's mount, node and agent are all running. A mount that is waiting for the
    /// leader counts as running.
    fn is_whole(&self, state: &State) -> Outcome<bool> {
        let failed = |error| Failure::at("access", &self.mount, &error);
        if matches!(probe::statfs(&self.mount, PROBE_LIMIT).map_err(failed)?, Answer::Error(_)) {
            return Ok(false);
        }
        let agents = daemon::agents(state).map_err(|error| Failure::at("access", &state.path, &error))?;
        Ok(self.node.is_none()
            || (nodes::run(&self.nodes(state)?)? && agents.len() >= self.agent_count() as usize))
    }
}
