//! Reads and writes `joined.toml`, the file that records this machine's membership of a cluster.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kos_rpc::cluster_files::JOINED;
use kos_rpc::{MemberEntry, saved_leader_addr};
use serde::Deserialize;

use crate::cli::{Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::node::nodes;
use crate::process::{daemon, netns};

/// This machine's cluster membership, as stored in its data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct LocalMembership {
    /// The addresses (`HOST:PORT,…`) through which the leader is found.
    pub(crate) host: String,
    pub(crate) mount: PathBuf,
    /// The ID of this machine's storage node. The next field is the node's listen address. Both fields are
    /// `None` on a client-only machine, which stores no data.
    pub(crate) node: Option<u16>,
    pub(crate) addr: Option<SocketAddr>,
    /// Whether the node listens on all addresses of the machine.
    #[serde(default)]
    pub(crate) everywhere: bool,
    /// Whether `kos up --nodes` chose the address, and `kos init` has not replaced it yet.
    #[serde(default)]
    pub(crate) private: bool,
    /// The number of job agents to start, as last set with `--agents`.
    #[serde(default)]
    pub(crate) agents: u32,
    /// The FUSE backend to use, as last set with `--session`.
    pub(crate) session: Option<String>,
    /// The name of a machine that only runs jobs.
    pub(crate) worker: Option<String>,
}

/// Returns where an additional node listens if the machine's main node listens on `main`. The node keeps the port of
/// its previous address `own`, and keeps its network namespace if the main node is reachable from there.
pub(crate) fn beside(main: SocketAddr, own: SocketAddr) -> SocketAddr {
    if netns::reaches(own, main.ip()) { own } else { SocketAddr::new(main.ip(), own.port()) }
}

impl LocalMembership {
    /// Loads the membership from a data directory. Returns `None` if the machine has not joined a cluster.
    pub(crate) fn load(data_dir: &DataDir) -> Outcome<Option<Self>> {
        daemon::refuse_foreign(data_dir)
            .map_err(|error| Failure::io("examine the node in", &data_dir.path, &error))?;
        Self::read(&data_dir.path)
    }

    /// Reads the membership file in `dir`, if there is one.
    pub(crate) fn read(dir: &Path) -> Outcome<Option<Self>> {
        let path = dir.join(JOINED);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::io("read", &path, &error)),
        };
        toml::from_str(&text).map(Some).map_err(|error| Failure::new(format!("{}: {error}", path.display())))
    }

    pub(crate) fn write(&self, data_dir: &DataDir) -> io::Result<()> {
        data_dir.write(JOINED, self.to_toml().as_bytes())
    }

    /// Returns the ID of this machine's node, or 0 if the machine only mounts.
    pub(crate) fn node_id(&self) -> u16 {
        self.node.unwrap_or(0)
    }

    fn to_toml(&self) -> String {
        let Self { host, mount, node, addr, everywhere, private, agents, session, worker } = self;
        let mut text = format!(
            "# How this machine belongs to a cluster; kos join wrote it.\nhost = {host:?}\nmount = {mount:?}\n"
        );
        // Writing to a string does not fail.
        if let Some((node, addr)) = node.zip(*addr) {
            let _ = write!(text, "node = {node}\naddr = \"{addr}\"\n");
        }
        if *agents > 0 {
            let _ = writeln!(text, "agents = {agents}");
        }
        if let Some(session) = session {
            let _ = writeln!(text, "session = {session:?}");
        }
        if let Some(worker) = worker {
            let _ = writeln!(text, "worker = {worker:?}");
        }
        if *private {
            text.push_str("private = true\n");
        }
        if *everywhere {
            text.push_str("everywhere = true\n");
        }
        text
    }

    /// Returns this machine's storage nodes with their data directories. The main node comes first, then any
    /// additional nodes created with `kos up --nodes`.
    pub(crate) fn nodes(&self, data_dir: &DataDir) -> Outcome<Vec<(MemberEntry, DataDir)>> {
        let Some((id, addr)) = self.node.zip(self.addr) else { return Ok(Vec::new()) };
        let node = |id, own, dir: DataDir| {
            (MemberEntry { id, addr: beside(addr, own), state: Some(dir.path.clone()) }, dir)
        };
        let mut all = vec![node(id, addr, data_dir.clone())];
        for dir in nodes::local_dirs(data_dir)? {
            let local = Self::load(&dir)?.and_then(|local| local.node.zip(local.addr));
            // An interrupted `kos init` may have stored an address outside the node's namespace. The node stays
            // inside as long as the main node's address says so.
            let inside = |id, own: SocketAddr| {
                netns::network_of_host(addr)
                    .map_or(own, |net| (netns::node_address(net, id), own.port()).into())
            };
            all.extend(local.map(|(id, own)| node(id, inside(id, own), dir)));
        }
        Ok(all)
    }

    /// Returns the last known address of the leader.
    pub(crate) fn leader_address(&self, data_dir: &DataDir) -> String {
        saved_leader_addr(&data_dir.path).map_or_else(|| self.host.clone(), |leader| leader.to_string())
    }

    /// Refuses a command that works only on the leader. The error tells the user where the leader is.
    pub(crate) fn refuse_leader_only<T>(&self, data_dir: &DataDir, command: &str) -> Outcome<T> {
        let leader = self.leader_address(data_dir);
        Err(Failure::new(format!(
            "this machine belongs to the cluster of {leader}; run `kos {command}` on that machine"
        )))
    }

    /// Returns whether this machine runs a storage node, as opposed to only mounting.
    pub(crate) const fn stores_data(&self) -> bool {
        self.node.is_some()
    }

    pub(crate) fn mount(&self) -> &Path {
        &self.mount
    }

    /// Returns the address at which other machines reach this machine's node.
    pub(crate) const fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_round_trips_through_toml() {
        let whole = LocalMembership {
            worker: Some("worker-1".into()),
            host: "a.example:7660".into(),
            mount: "/k \"o\" s".into(),
            node: Some(3),
            addr: "10.0.0.3:7660".parse().ok(),
            everywhere: true,
            private: true,
            agents: 3,
            session: Some("uring".into()),
        };
        for joined in [LocalMembership { node: None, addr: None, ..whole.clone() }, whole] {
            assert_eq!(toml::from_str::<LocalMembership>(&joined.to_toml()).expect("parses"), joined);
        }
    }
}
