//! `kos down` and `kos upgrade` on a cluster member, and management of the agent that runs the member's jobs.

use super::Joined;
use crate::cli::{Exit, Failure, Outcome, say};
use crate::daemon;
use crate::nodes;
use crate::state::State;
use crate::up;
use crate::upgrade::not_running;
use kos_rpc::site::{NEXT_AGENT, NO_JOBS};
use kos_types::NodeId;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;

/// The agent option that names the file from which the agent reads the command line of its upgrade.
const NEXT: &str = "--next";

fn end_agent(state: &State) -> Outcome<()> {
    let ended = state.remove(NEXT_AGENT).and_then(|()| daemon::end_agents(state));
    ended.map(drop).map_err(|error| Failure::at("stop the agent of", &state.path, &error))
}

impl Joined {
    /// Starts the agent if this machine has a storage node. A running agent of another version keeps its
    /// current jobs, and then switches to the installed binary.
    pub(crate) fn work(&self, state: &State) -> Outcome<()> {
        let failed = |error| Failure::at("find the agent of", &state.path, &error);
        let Some(node) = self.node else { return Ok(()) };
        let (agents, program) = (daemon::agents(state).map_err(failed)?, up::program()?);
        let name = NodeId(node).name();
        let label = format!("node={name}");
        let (dir, mount) = (state.path.as_os_str(), self.mount.as_os_str());
        let next = state.path.join(NEXT_AGENT);
        let words: [&OsStr; 14] = [
            "--agent".as_ref(),
            name.as_ref(),
            "--cluster".as_ref(),
            self.host.as_ref(),
            "--state".as_ref(),
            dir,
            "--mount".as_ref(),
            mount,
            "--hidden".as_ref(),
            dir,
            "--label".as_ref(),
            label.as_ref(),
            NEXT.as_ref(),
            next.as_ref(),
        ];
        match agents[..] {
            [agent] if daemon::is_of(agent, &program) && daemon::option(agent, "--cluster").is_some() => {
                return state.remove(NEXT_AGENT).map_err(failed);
            }
            [agent] if daemon::option(agent, NEXT).is_some() => {
                let line = std::iter::once(program.as_os_str()).chain(words).map(OsStr::as_bytes);
                return state.write(NEXT_AGENT, &line.collect::<Vec<_>>().join(&0)).map_err(failed);
            }
            _ => end_agent(state)?,
        }
        let (log, _) = state.open_log().map_err(|error| Failure::at("open", &state.log_file(), &error))?;
        up::spawn(&words.map(OsStr::to_owned), std::slice::from_ref(state), log).map(drop)
    }

    /// Implements `kos down`: stops this machine's agent, mount and node. Returns whether the mount or the
    /// node was running.
    pub(crate) fn down(&self, state: &State) -> Outcome<bool> {
        // Stop the agent first, because its jobs keep the mount busy. They restart on other machines.
        end_agent(state)?;
        // Check only the mount table. If the leader is down, a probe would block and keep the mount busy.
        let was_mounted = self.is_mounted()?;
        if was_mounted {
            self.detach(state)?;
            say(format_args!("unmounted {}", self.mount.display()));
        }
        let stopped = nodes::stop(self.node(state))? > 0;
        if stopped {
            say(format_args!("stopped the node; the data stays in {}", state.path.display()));
        }
        Ok(was_mounted || stopped)
    }

    /// Implements `kos upgrade`. If the leader no longer accepts the existing mount, the filesystem is
    /// mounted again.
    pub(crate) fn upgrade(&self, state: &State) -> Outcome {
        let is_upgraded = nodes::upgrade(self.node(state))? > 0;
        if self.is_mounted()? && self.usable()?.is_none() {
            self.attach(state)?;
            let node = if is_upgraded { "the node and " } else { "" };
            say(format_args!("upgraded {node}{}", self.mount.display()));
        } else {
            if is_upgraded {
                say(format_args!("upgraded the node"));
            }
            if !self.upgrade_mounts(state)? && !is_upgraded {
                return Err(not_running(state));
            }
        }
        self.work(state)?;
        Ok(Exit::Done)
    }

    /// Returns a message that explains why this machine runs no jobs, if a reason was recorded.
    pub(super) fn without_jobs(&self, state: &State) -> Outcome<Option<String>> {
        if self.node.is_none() {
            return Ok(None);
        }
        let path = state.path.join(NO_JOBS);
        match std::fs::read_to_string(&path) {
            Ok(why) => Ok(Some(format!("this machine runs no jobs: {}", why.trim_end()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::at("read", &path, &error)),
        }
    }
}
