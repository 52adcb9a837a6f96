//! Support for an agent on the same machine as its daemon.
//!
//! On a standalone node, no other machine can restart the agent's tasks, so they keep running without a
//! daemon for as long as the mount exists. In a cluster another machine may become the leader, so the agent
//! needs a lease like any other agent.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_fuse::probe::{MountProbe, ProbeOutcome};
use kos_rpc::{MemberList, cluster_files};
use kos_types::{Error, Kind, Result};
use rustix::io::Errno;

/// The interval between probes of the mount while the daemon is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct ColocatedDaemon {
    state: PathBuf,
    mount: PathBuf,
    probe: Option<MountProbe>,
    last_probe: Option<Instant>,
}

impl ColocatedDaemon {
    /// Describes the local daemon that listens on `socket` and serves `mount`.
    pub(super) fn new(socket: &Path, mount: PathBuf) -> Self {
        let state = socket.parent().map_or_else(PathBuf::new, Path::to_owned);
        // Delay the first probe, because the daemon may not have mounted yet.
        Self { state, mount, probe: None, last_probe: Some(Instant::now()) }
    }

    pub(super) fn state(&self) -> &Path {
        &self.state
    }

    /// Whether no other machine could become the leader. The cluster file is a safe test, because it lists a
    /// machine before that machine receives what it needs to lead.
    pub(super) fn is_standalone(&self) -> bool {
        let cluster = MemberList::load(&self.state);
        cluster.is_ok_and(|cluster| cluster.members.iter().all(|member| member.state.is_some()))
            && !self.state.join(cluster_files::JOINED).exists()
    }

    /// While the daemon is down, checks without blocking that the mount still exists. A mount that is waiting
    /// for the next daemon leaves the probe unanswered.
    ///
    /// # Errors
    /// `Stale` if the mount is gone, which means that running tasks have lost their files.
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
