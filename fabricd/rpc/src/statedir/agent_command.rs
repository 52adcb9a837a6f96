//! The command line of a job agent. The daemon starts the agents of a standalone node, and `kos` starts those
//! of a cluster member.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::cluster_files::next_agent_file;

/// The settings of one `fabricd --agent` process.
#[derive(Debug)]
pub struct AgentCommand<'a> {
    /// The name under which the agent registers with the leader.
    pub name: &'a str,
    /// The agent's number on its machine, from 1.
    pub number: u32,
    /// `K/N` if the agent uses the Kth of N equal parts of the machine, or `None` if it uses the whole
    /// machine.
    pub share: Option<String>,
    /// The name of the storage node that the agent belongs to. It becomes the agent's `node` label.
    pub node: Option<&'a str>,
    /// The cluster's address, or `None` to use the socket in the data directory.
    pub cluster: Option<&'a str>,
    /// The node's data directory.
    pub state: &'a Path,
    /// The mount point that jobs use.
    pub mount: &'a Path,
    /// The directories that jobs must not see.
    pub hidden: &'a [PathBuf],
}

impl AgentCommand<'_> {
    /// The option that gives the cluster's address.
    pub const CLUSTER: &'static str = "--cluster";
    /// The option that names the file through which `kos` requests an upgrade; see [`next_agent_file`].
    pub const NEXT: &'static str = "--next";
    /// The option that gives the agent's share of the machine's cores, memory and GPUs.
    pub const PART: &'static str = "--part";

    /// Returns the arguments for `fabricd`.
    #[must_use]
    pub fn args(&self) -> Vec<OsString> {
        let mut args = Vec::new();
        let mut add =
            |option: &str, value: &dyn AsRef<OsStr>| args.extend([option.into(), value.as_ref().to_owned()]);
        add("--agent", &self.name);
        if let Some(cluster) = self.cluster {
            add(Self::CLUSTER, &cluster);
            add("--state", &self.state);
        } else {
            add("--socket", &self.state.join("kos.sock"));
        }
        add("--mount", &self.mount);
        add(Self::NEXT, &self.state.join(next_agent_file(self.number)));
        self.share.iter().for_each(|share| add(Self::PART, share));
        self.node.iter().for_each(|node| add("--label", &format!("node={node}")));
        self.hidden.iter().for_each(|dir| add("--hidden", dir));
        args
    }
}
