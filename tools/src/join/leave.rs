//! `kos down` and `kos upgrade` on a cluster member, and management of the agent that runs the member's jobs.

use super::{Joined, convert, staged_upgrade};
use crate::cli::{Exit, Failure, Outcome, say};
use crate::nodes;
use crate::state::State;
use crate::upgrade::not_running;
use kos_rpc::site::NO_JOBS;
use std::io;

impl Joined {
    /// Implements `kos down`: stops this machine's agent, mount and node. Returns whether the mount or the
    /// node was running.
    pub(crate) fn down(&self, state: &State) -> Outcome<bool> {
        // Stop the agent first, because its jobs keep the mount busy. They restart on other machines.
        self.stop_agents(state)?;
        // Check only the mount table. If the leader is down, a probe would block and keep the mount busy.
        let was_mounted = self.is_mounted()?;
        if was_mounted {
            self.detach(state)?;
            say(format_args!("unmounted {}", self.mount.display()));
        }
        let stopped = nodes::stop(self.nodes(state)?)? > 0;
        if stopped {
            say(format_args!("stopped the node; the data stays in {}", state.path.display()));
        }
        Ok(was_mounted || stopped)
    }

    /// Implements `kos upgrade`. If the leader no longer accepts the existing mount, the filesystem is
    /// mounted again.
    pub(crate) fn upgrade(&self, state: &State) -> Outcome {
        if staged_upgrade::is_needed(state)? {
            return staged_upgrade::stage(state);
        }
        let is_upgraded = nodes::upgrade(self.nodes(state)?)? > 0;
        if is_upgraded {
            convert::migrate_elected_leader(state)?;
        }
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
        self.start_agents(state)?;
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
