//! Support for a colocated agent, which reaches the daemon on its own machine through a Unix socket.
//!
//! On a standalone node, tasks keep running while the daemon is down, as long as the mount exists. This is
//! safe because no other machine could start the same tasks again.
//!
//! In a cluster, a new leader could start the same tasks elsewhere. A colocated agent in a cluster therefore
//! needs a lease, like any other agent. The lease is the leader's time-limited permission to run tasks.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_fuse::probe::{MountProbe, ProbeOutcome};
use kos_rpc::{MemberList, cluster_files, first_dir};
use kos_types::{Error, Kind, Result};
use rustix::io::Errno;

use crate::agent_lock;

/// The interval between probes of the mount while the daemon is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct ColocatedDaemon {
    state: PathBuf,
    /// The agent's lock file in `state`, if the agent was started in another directory.
    lock: Option<File>,
    mount: PathBuf,
    probe: Option<MountProbe>,
    last_probe: Option<Instant>,
}

impl ColocatedDaemon {
    /// Describes the local daemon that listens on `socket` and serves `mount`.
    pub(super) fn new(socket: &Path, mount: PathBuf) -> Self {
        let state = socket.parent().map_or_else(PathBuf::new, first_dir::current);
        // Delay the first probe, because the daemon may not have mounted yet.
        Self { state, lock: None, mount, probe: None, last_probe: Some(Instant::now()) }
    }

    pub(super) fn state(&self) -> &Path {
        &self.state
    }

    /// Follows the daemon to another first data directory. `name` is the agent's name.
    ///
    /// # Errors
    /// `Stale` if the daemon has already started another agent there.
    pub(super) fn follow_move(&mut self, name: &str) -> Result<()> {
        let first = first_dir::current(&self.state);
        if first != self.state {
            let replaced = || Error::new(Kind::Stale, "another agent has replaced this one");
            self.lock = Some(agent_lock::acquire(&first, name)?.ok_or_else(replaced)?);
            self.state = first;
        }
        Ok(())
    }

    /// Whether this machine is standalone, which means that no other machine could become the leader. Only
    /// machines on the stored member list can become the leader, so checking that list is enough.
    pub(super) fn is_standalone(&self) -> bool {
        let cluster = MemberList::load(&self.state);
        cluster.is_ok_and(|cluster| cluster.members.iter().all(|member| member.state.is_some()))
            && !self.state.join(cluster_files::JOINED).exists()
    }

    /// Checks that the mount still exists while the daemon is down. Does not block.
    ///
    /// The check sends the mount a test request, called a probe. An unanswered probe is not an error, because
    /// even a healthy mount cannot answer until the next daemon starts.
    ///
    /// # Errors
    /// `Stale` if the mount is gone, which means that running tasks have lost access to their files.
    pub(super) fn check_mount(&mut self, is_daemon_down: bool) -> Result<()> {
        let failed = |e| Error::io("agent: cannot check the mount", &e);
        if !is_daemon_down {
            self.last_probe = None;
        }
        let is_due = is_daemon_down && self.last_probe.is_none_or(|asked| asked.elapsed() > PROBE_INTERVAL);
        if self.probe.is_none() && is_due {
            self.probe = Some(MountProbe::start(&self.mount).map_err(failed)?);
            self.last_probe = Some(Instant::now());
        }
        let answer = self.probe.as_mut().map_or(Ok(None), MountProbe::outcome).map_err(failed)?;
        let Some(answer) = answer else { return Ok(()) };
        self.probe = None;
        if is_daemon_down
            && (answer.is_dead() || matches!(answer, ProbeOutcome::Other | ProbeOutcome::Error(Errno::NOENT)))
        {
            return Err(Error::new(Kind::Stale, "the mount is gone, and no daemon has taken it over"));
        }
        Ok(())
    }
}
