//! Starts a cluster member's processes, and keeps its addresses and options up to date.

use super::{convert, leaderless};
use crate::cli::{Failure, Outcome, locations, print_line};
use crate::node::data_dir::DataDir;
use crate::node::machine::{Machine, Settings};
use crate::node::member::address;
use crate::node::member::membership::LocalMembership;
use crate::node::member::rejoin::NEW_ADDRESS_ADVICE;
use crate::node::memory_tier;
use crate::node::nodes;
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;
use kos_fuse::FuseBackendKind;
use kos_rpc::{Address, Identity, MemberEntry, announce, is_host_local, save_leader_addr};
use kos_types::{FailureTimeout, Kind, NodeId, detection_time};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// How long to keep trying to tell the leader this node's address.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to keep trying to tell the leader this node's address when the answer is "not permitted". After
/// any other error, the longer `ANNOUNCE_TIMEOUT` applies.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(2);

const POLL: Duration = Duration::from_millis(50);

/// Resolves each entry of `HOST:PORT,…` to one address. Fails only if no entry resolves.
pub(crate) fn resolve(hosts: &str) -> Outcome<Vec<SocketAddr>> {
    let (mut found, mut failed) = (Vec::new(), None);
    for host in hosts.split(',') {
        match host.to_socket_addrs().map(|mut addresses| addresses.next()) {
            Ok(Some(addr)) => found.push(addr),
            Ok(None) => {
                failed = Some(Failure::new(format!("{host}: the host name does not resolve to an address")))
            }
            Err(error) => failed = Some(Failure::new(format!("{host}: {error}"))),
        }
    }
    failed.filter(|_| found.is_empty()).map_or(Ok(found), Err)
}

/// Resolves the requested mount point, or the default if none was given.
pub(crate) fn mount_dir(requested: Option<&Path>) -> Outcome<PathBuf> {
    let wanted = requested.unwrap_or_else(|| Path::new(locations::MOUNT_DEFAULT));
    mounts::resolve(wanted).map_err(|error| Failure::io("find the mount directory", wanted, &error))
}

impl LocalMembership {
    /// Stores `--agents` and `--session` in the membership file, if they were given. If kosfs is already
    /// running on this machine, keeps the old values and tells the user to restart.
    pub(crate) fn with_options(
        self,
        data_dir: &DataDir,
        agents: u32,
        session: Option<FuseBackendKind>,
    ) -> Outcome<Self> {
        let agents = if agents == 0 { self.agents } else { agents };
        let session = session.map(|session| session.to_string()).or_else(|| self.session.clone());
        let changed = Self { agents, session, ..self.clone() };
        if changed == self {
            return Ok(self);
        }
        if DaemonProcess::find_store(data_dir)?.is_some() && self.is_mounted()? {
            print_line(
                "--agents and --session are unchanged; to change them, run kos down, then repeat this command",
            );
            return Ok(self);
        }
        changed.write(data_dir).map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
        Ok(changed)
    }

    /// Creates the membership settings for a machine that used to be the leader. The machine now rejoins the
    /// cluster as an ordinary storage node.
    pub(crate) fn after_lost_leadership(
        leader: SocketAddr,
        mount: PathBuf,
        node: NodeId,
        seen_as: SocketAddr,
    ) -> Outcome<Self> {
        let addr = address::find_free(None, seen_as.ip())?;
        Ok(Self { host: leader.to_string(), mount, node: Some(node.0), addr: Some(addr), ..Self::default() })
    }

    /// Implements `kos up` on a cluster member.
    pub(crate) fn up(self, data_dir: &DataDir, tier_ram: Option<u64>) -> Outcome {
        self.refresh_address(data_dir)?
            .start(data_dir, memory_tier::size(data_dir, &nodes::local_dirs(data_dir)?, tier_ram)?)
    }

    /// Records `host` (`HOST:PORT,…`) as the cluster's new address.
    pub(crate) fn set_cluster_address(self, data_dir: &DataDir, host: String) -> Outcome<Self> {
        let found = resolve(&host)?;
        let joined = Self { host, ..self };
        // Also save the first address as the leader's address. The kosfs processes that are already running
        // will then connect to it. The address may belong to any cluster member, because members redirect
        // clients to the real leader.
        let noted = joined.write(data_dir).and_then(|()| save_leader_addr(&data_dir.path, found[0]));
        noted.map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
        Ok(joined)
    }

    /// Picks and records a new listen address if this machine's IP address has changed.
    fn refresh_address(self, data_dir: &DataDir) -> Outcome<Self> {
        if self.addr.is_none_or(|addr| is_host_local(addr.ip()) || address::is_local(addr.ip())) {
            return Ok(self);
        }
        // If this machine has no usable IP address, keep the old one. The storage node will then report that
        // it cannot listen there.
        let Some(ip) = address::source_for(&self.host).or_else(address::external) else { return Ok(self) };
        // Stop the node, because it may still be listening on the old, unreachable address.
        nodes::stop(self.nodes(data_dir)?)?;
        let joined = Self { addr: Some(address::find_free(None, ip)?), ..self };
        joined.write(data_dir).map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
        print_line(format_args!("this machine's address is now {ip}"));
        Ok(joined)
    }

    /// Starts this machine's storage node and announces its address to the leader.
    pub(crate) fn start_and_announce_node(&self, data_dir: &DataDir, tier_ram: u64) -> Outcome<()> {
        convert::remove_standalone_files(data_dir)?;
        self.start_nodes(data_dir, tier_ram)?;
        convert::migrate_elected_leader(data_dir)?;
        // Elections and connections take longer in a cluster with a longer failure timeout.
        FailureTimeout::load(&data_dir.path).map_err(|error| Failure::new(error.to_string()))?;
        for (MemberEntry { id: node, addr, .. }, dir) in self.nodes(data_dir)? {
            let started = Instant::now();
            while let Err(error) = announce(&self.host, &dir.path, NodeId(node), addr) {
                // Retry until the timeout, even if the leader is unreachable. The leader may have moved to a
                // new address. In that case the leader sends its new address to this node, and a later
                // attempt succeeds.
                let limit = if error.kind() == Kind::NotPermitted {
                    REFUSED_TIMEOUT
                } else {
                    detection_time(ANNOUNCE_TIMEOUT)
                };
                if started.elapsed() > limit {
                    let (host, advice) = (&self.host, Self::unreachable_leader_advice(data_dir));
                    return Err(Failure::new(format!("{host}: {error}; try again: kos up{advice}")));
                }
                thread::sleep(POLL);
            }
        }
        Ok(())
    }

    pub(crate) fn start(&self, data_dir: &DataDir, tier_ram: u64) -> Outcome {
        // A member reads its disks, agents and FUSE backend from its data directory.
        let settings = Settings { data_dirs: &[], mount: &self.mount, tier_ram, agents: 0, session: None };
        self.stop_after_failure(data_dir, Machine::new(data_dir, Some(self)).start(&settings))
    }

    /// Checks whether the leader is reachable. If it is not, returns advice that the caller appends to an
    /// error message. Otherwise returns an empty string.
    pub(super) fn advice(&self, data_dir: &DataDir) -> String {
        let leader =
            Identity::load(&data_dir.path).and_then(|identity| Address::cluster(&self.host, identity));
        if leader.is_ok_and(|leader| leader.is_reachable()) {
            String::new()
        } else {
            Self::unreachable_leader_advice(data_dir)
        }
    }

    /// Explains why the leader may be unreachable, and what the user can do.
    fn unreachable_leader_advice(data_dir: &DataDir) -> String {
        leaderless::diagnose(data_dir).map_or_else(String::new, |why| format!("; {why}")) + NEW_ADDRESS_ADVICE
    }

    /// Starts this machine's storage node unless it is already running.
    pub(crate) fn start_node(&self, data_dir: &DataDir) -> Outcome<()> {
        self.start_nodes(data_dir, memory_tier::size(data_dir, &nodes::local_dirs(data_dir)?, None)?)
    }

    /// Starts the additional nodes before the main node. As the leader it needs them, and with `--netns` their
    /// network links give it its address.
    fn start_nodes(&self, data_dir: &DataDir, tier_ram: u64) -> Outcome<()> {
        let mut main = self.nodes(data_dir)?;
        nodes::start(main.split_off(main.len().min(1)), tier_ram)?;
        nodes::start(main, tier_ram)
    }

    /// Stops this machine's storage node and waits for it to exit.
    pub(crate) fn stop_node(&self, data_dir: &DataDir) -> Outcome<()> {
        nodes::stop(self.nodes(data_dir)?).map(drop)
    }
}
