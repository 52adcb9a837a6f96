//! Starts, upgrades and stops the agents of a cluster member. An agent is a process that runs jobs.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use kos_rpc::AgentCommand;
use kos_rpc::cluster_files::{NO_JOBS, next_agent_file};
use kos_types::NodeId;

use crate::cli::{Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use crate::process::{daemon, launch};

impl LocalMembership {
    /// Returns the name under which the machine runs jobs, or `None` if it only mounts.
    pub(crate) fn worker_name(&self) -> Option<String> {
        self.node.map(|id| NodeId(id).name()).or_else(|| self.worker.clone())
    }

    pub(super) fn agent_count(&self) -> u32 {
        self.agents.max(1)
    }

    /// Starts the job agents that are not running yet. An agent that already runs another version is not
    /// interrupted. It switches to this version once it has no jobs.
    pub(crate) fn start_agents(&self, state: &DataDir) -> Outcome<()> {
        let failed = |error| Failure::io("find the agents of", &state.path, &error);
        let Some(node) = self.worker_name() else { return Ok(()) };
        let (mut running, program) = (daemon::agents(state).map_err(failed)?, launch::daemon_binary()?);
        let has_number = |pid: i32, number: u32| {
            daemon::option_value(pid, AgentCommand::PART) == self.agent_share(number)
                && daemon::option_value(pid, AgentCommand::NEXT)
                    .is_some_and(|file| file.ends_with(&next_agent_file(number)))
        };
        if !running.iter().all(|&pid| (1..=self.agent_count()).any(|number| has_number(pid, number))) {
            self.stop_agents(state)?;
            running.clear();
        }
        for number in 1..=self.agent_count() {
            let (args, next) = (self.agent_args(state, &node, number), next_agent_file(number));
            match running.iter().find(|&&pid| has_number(pid, number)) {
                Some(&pid)
                    if daemon::runs_executable(pid, &program)
                        && daemon::option_value(pid, AgentCommand::CLUSTER).is_some() =>
                {
                    state.remove(&next).map_err(failed)?;
                }
                Some(_) => {
                    let mut line = vec![program.as_os_str().as_bytes()];
                    line.extend(args.iter().map(|arg| arg.as_bytes()));
                    state.write(&next, &line.join(&0)).map_err(failed)?;
                }
                None => {
                    state.remove(&next).map_err(failed)?;
                    let (log, _) =
                        state.open_log().map_err(|error| Failure::io("open", &state.log_file(), &error))?;
                    launch::spawn(&args, std::slice::from_ref(state), log)?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn stop_agents(&self, state: &DataDir) -> Outcome<()> {
        let failed = |error: io::Error| Failure::io("stop the agents of", &state.path, &error);
        // Cancel any pending upgrades before stopping the agents. Each upgrade request is a file, so delete
        // those files. An agent with a pending request would start the new version instead of exiting.
        (1..=self.agent_count())
            .try_for_each(|number| state.remove(&next_agent_file(number)))
            .map_err(failed)?;
        daemon::stop_agents(state).map(drop).map_err(failed)
    }

    /// Returns a message that explains why this machine runs no jobs, if a reason was recorded.
    pub(super) fn no_jobs_reason(&self, data_dir: &DataDir) -> Outcome<Option<String>> {
        if self.worker_name().is_none() {
            return Ok(None);
        }
        let path = data_dir.path.join(NO_JOBS);
        match std::fs::read_to_string(&path) {
            Ok(why) => Ok(Some(format!("this machine runs no jobs: {}", why.trim_end()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Failure::io("read", &path, &error)),
        }
    }

    fn agent_share(&self, number: u32) -> Option<String> {
        (self.agents > 0).then(|| format!("{number}/{}", self.agents))
    }

    fn agent_args(&self, state: &DataDir, node: &str, number: u32) -> Vec<OsString> {
        let name = if self.agents > 1 { format!("{node}-{number}") } else { node.to_owned() };
        AgentCommand {
            name: &name,
            number,
            share: self.agent_share(number),
            node: Some(node),
            cluster: Some(&self.host),
            state: &state.path,
            mount: &self.mount,
            hidden: std::slice::from_ref(&state.path),
        }
        .args()
    }
}
