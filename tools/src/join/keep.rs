//! `kos up` on a machine that joined a cluster, by hand and as the main process of a service: there it starts again what has ended.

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

/// How long a service waits for the others, which may boot later than this machine.
const OTHERS_LIMIT: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(5);
const MOUNTS: &str = "/proc/self/mountinfo";
/// Far more than one try takes.
const TRY_LIMIT: Duration = Duration::from_secs(300);

fn tell(news: &str) {
    if let Err(error) = notify::tell(news) {
        cli::complain(format_args!("cannot notify the service manager: {error}"));
    }
}

impl Joined {
    /// Start the node and the mount, whichever is not there.
    pub(crate) fn resume(state: &State, tier_ram: Option<u64>) -> Outcome {
        let begun = Instant::now();
        loop {
            let lock = state.lock()?;
            let Some(joined) = Self::of(state)? else {
                return Err(Failure::new("this machine is no longer a member of a cluster; run: kos up"));
            };
            match joined.up(state, tier_ram) {
                // Its node runs meanwhile: the others may need it to begin.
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

    /// Stay until somebody unmounts it.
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

    /// Wait a while, or until it is unmounted.
    fn rest(&self) -> Outcome<()> {
        let failed = |error| Failure::at("watch", Path::new(MOUNTS), &error);
        let (began, table) = (Instant::now(), File::open(MOUNTS).map_err(failed)?);
        while let Some(left) = PAUSE.checked_sub(began.elapsed())
            && self.is_mounted()?
        {
            // The kernel says when the table changes.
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
        // Whoever upgrades or ends it has the lock.
        let _lock = state.lock()?;
        if !self.is_mounted()? || self.is_whole(state)? {
            return Ok(());
        }
        Self::of(state)?.map_or(Ok(()), |joined| joined.up(state, None).map(drop))
    }

    /// Whether all runs that belongs to this machine. A mount whose first machine is away only waits.
    fn is_whole(&self, state: &State) -> Outcome<bool> {
        let failed = |error| Failure::at("access", &self.mount, &error);
        if matches!(probe::statfs(&self.mount, PROBE_LIMIT).map_err(failed)?, Answer::Error(_)) {
            return Ok(false);
        }
        let agents = daemon::agents(state).map_err(|error| Failure::at("access", &state.path, &error))?;
        Ok(self.node.is_none() || (nodes::run(&self.node(state))? && !agents.is_empty()))
    }
}
