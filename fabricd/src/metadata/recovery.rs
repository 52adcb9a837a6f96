//! Checks that a cluster member runs before it starts replication: whether it is a clone, whether its state was rolled back,
//! whether its replica is damaged, and from which replica `kos recover` continues.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kos_core::cluster::ClusterState;
use kos_replication::{
    OfflineReplica, RECOVERY_TERMS, RaftPosition, ReplicaSummary, ReplicationTransport, newest,
    read_cluster_state, reset_raft_state, set_aside,
};
use kos_rpc::{Identity, ShardClient, cluster_files};
use kos_types::state_files::FORCE_TAKEOVER_MARKER;
use kos_types::{Error, Kind, NodeId, Result, atomic_file, ignore_not_found};
use serde_json::{Value, json};

use super::cluster::new_cluster_id;
use super::options::replica_options;

/// The timeout for probing whether a clone with this machine's identity runs at another address.
const CLONE_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A replication transport that uses the peer addresses in the stored cluster state, before replication has
/// started.
struct StoredPeers {
    cluster_state: ClusterState,
    identity: Identity,
}

fn addresses(cluster_state: &ClusterState, node: NodeId) -> impl Iterator<Item = SocketAddr> {
    cluster_state.machines.get(&node).into_iter().flat_map(|machine| machine.about.addresses.iter().copied())
}

impl ReplicationTransport for StoredPeers {
    fn call(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let unknown = || Error::new(Kind::TimedOut, format!("{} has no known address", node.name()));
        let addr = addresses(&self.cluster_state, node).next().ok_or_else(unknown)?;
        ShardClient::new(node, addr, &self.identity)?.call_replica(message, data, limit)
    }
}

fn failed(e: io::Error) -> Error {
    Error::io("recover", &e)
}

/// Calls `act` with the machine's offline replica and its stored cluster state. Returns `None` if there is no
/// cluster state.
fn with_replica<T>(
    state: &Path,
    identity: &Identity,
    act: impl FnOnce(&OfflineReplica<'_>, &ClusterState) -> Result<T>,
) -> Result<Option<T>> {
    let own = identity
        .node()
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    let dir = state.join(cluster_files::REPLICA_DIR);
    let Some(cluster_state) = read_cluster_state(&dir)? else { return Ok(None) };
    let network = StoredPeers { cluster_state: cluster_state.clone(), identity: Identity::load(state)? };
    act(
        &OfflineReplica { node_id: own, dir: &dir, options: &replica_options(), network: &network },
        &cluster_state,
    )
    .map(Some)
}

/// Runs the startup checks for a machine that will listen at `addr`, and performs a recovery if one is
/// requested or needed.
pub(super) fn prepare(state: &Path, identity: &Identity, addr: SocketAddr) -> Result<()> {
    let is_wanted = state.join(cluster_files::REPLICA_DIR).join(FORCE_TAKEOVER_MARKER).exists();
    let prepared = with_replica(state, identity, |replica, cluster_state| {
        let peers = replica.survey(cluster_state);
        let records = peers.iter().map(|peer| &peer.cluster_state).chain([cluster_state]);
        let elsewhere = records
            .flat_map(|cluster_state| addresses(cluster_state, replica.node_id))
            .filter(|at| *at != addr);
        refuse_clone(replica.node_id, &elsewhere.collect(), identity)?;
        if is_wanted {
            return recover(replica, cluster_state, &peers);
        }
        if replica.dir.join(cluster_files::BOOTSTRAP).exists() {
            return Ok(());
        }
        let position = RaftPosition::read(replica.dir)?;
        if let Some(peer) =
            peers.iter().find(|peer| peer.proves_rollback(replica.node_id, cluster_state, &position))
        {
            let name = peer.node.name();
            kos_types::log!(
                "fabricd: the state of this machine was rolled back; following {name}, which is newer"
            );
            // If the peers still regard this machine as the only voter, none of them can be elected, so this
            // machine must perform a recovery.
            if peer.position.voters == position.voters {
                return recover(replica, cluster_state, &peers);
            }
            return reset_raft_state(replica.dir).map_err(failed);
        }
        // A rolled-back leader may have accepted new writes, so only the user can choose between its state
        // and this machine's.
        if let Some(leader) = peers.iter().find(|peer| peer.was_rolled_back(cluster_state, &position)) {
            let name = leader.node.name();
            let why = format!(
                "{name} leads with an older state than this machine has, probably from a disk image, and would delete the \
                 newer files. To keep them: copy any files that you need from {name}, run `kos down --wipe` there and \
                 `kos recover` here, then join {name} again"
            );
            return Err(Error::new(Kind::Stale, why));
        }
        // Detect a term that the cluster has reused after a rollback. Changes are identified by term and
        // sequence number, so the leader would mistake this replica for a prefix of its own.
        if peers.iter().any(ReplicaSummary::is_in_sync) {
            let own = replica.summary(cluster_state.clone())?;
            let conflicts = |peer: &ReplicaSummary| {
                peer.is_in_sync() && peer.lineage.reuses_term_of(own.last, own.lineage)
            };
            if own.is_usable() && peers.iter().any(conflicts) {
                kos_types::log!("fabricd: the cluster has continued from an older state; joining it again");
                replica.abandon()?;
                return reset_raft_state(replica.dir).map_err(failed);
            }
        }
        match replica.is_damaged() {
            true if peers.iter().any(ReplicaSummary::is_in_sync) => {
                replica.set_aside("a damaged metadata replica")
            }
            true => replica.keep_damaged(),
            false => Ok(()),
        }
    })?;
    if prepared.is_none() && is_wanted {
        return Err(Error::new(Kind::Invalid, "recover: this machine has no saved cluster state"));
    }
    Ok(())
}

/// Whether the last attempt to open the machine's replica found damage.
pub(super) fn is_damaged(state: &Path, identity: &Identity) -> Result<bool> {
    Ok(with_replica(state, identity, |replica, _| Ok(replica.is_damaged()))? == Some(true))
}

/// Fails if a process at one of these addresses proves that it is node `own`.
fn refuse_clone(own: NodeId, addresses: &BTreeSet<SocketAddr>, identity: &Identity) -> Result<()> {
    for &addr in addresses {
        if ShardClient::new(own, addr, identity)?.status(CLONE_PROBE_TIMEOUT).is_ok() {
            let why = format!(
                "{} already runs at {addr}, so one of the two machines is a clone of the other. To add the clone to the \
                 cluster, run `kos down --wipe` on it and join it with a new token. To replace the other machine, stop it first",
                own.name()
            );
            return Err(Error::new(Kind::Exists, why));
        }
    }
    Ok(())
}

/// Makes this machine the only voter of a successor cluster that continues from the newest replica.
fn recover(
    replica: &OfflineReplica<'_>,
    cluster_state: &ClusterState,
    peers: &[ReplicaSummary],
) -> Result<()> {
    let own = replica.summary(cluster_state.clone())?;
    // Metadata restored from a backup has term 0. The user chose it explicitly, so no peer's replica may
    // replace it.
    let is_backup = own.is_usable() && own.last.term == 0;
    let mut cluster_state = cluster_state.clone();
    let source = newest([&own].into_iter().chain(peers)).filter(|best| best.node != own.node && !is_backup);
    if let Some(source) = source {
        kos_types::log!("fabricd: continuing from the metadata replica of {}", source.node.name());
        replica.adopt(source.node, own.last)?;
        if !source.cluster_files.is_empty() {
            atomic_file::write(replica.dir, cluster_files::CLUSTER_FILES, &source.cluster_files)
                .map_err(failed)?;
        }
        cluster_state = source.cluster_state.clone();
    }
    let terms = peers
        .iter()
        .chain([&own])
        .map(|one| one.cluster_state.leader.map_or(0, |(term, _)| term).max(one.last.term));
    cluster_state.leader = Some((terms.fold(cluster_state.term(0), u64::max) + RECOVERY_TERMS, own.node));
    let next = cluster_state.successor_cluster(new_cluster_id()?, own.node).to_text()?;
    atomic_file::write(replica.dir, cluster_files::BOOTSTRAP, next).map_err(failed)?;
    ignore_not_found(fs::remove_file(replica.dir.join(FORCE_TAKEOVER_MARKER))).map_err(failed)
}

/// Describes the replicas of the cluster for `kos recover`, as a JSON array. Changes nothing.
///
/// # Errors
/// `Invalid` if the state belongs to no node; `Io`.
pub fn survey(state: &Path) -> Result<Value> {
    let described = with_replica(state, &Identity::load(state)?, |replica, cluster_state| {
        let mut found = vec![replica.summary(cluster_state.clone())?];
        found.extend(replica.survey(cluster_state));
        let best = newest(&found).map(|best| best.node);
        let latest = found
            .iter()
            .map(|one| &one.cluster_state)
            .max_by_key(|cluster_state| cluster_state.leader)
            .unwrap_or(cluster_state);
        let usable = found.iter().filter(|one| one.is_usable()).map(|one| one.node);
        let holders: BTreeSet<_> = usable.chain(latest.copies.iter().copied()).collect();
        let describe = |node: NodeId| {
            let summary = found.iter().find(|one| one.node == node);
            json!({
                "node": node.name(),
                "host": latest.machines.get(&node).map_or("", |machine| &machine.about.host),
                "is_own": node == replica.node_id,
                "answers": summary.is_some(),
                "is_usable": summary.is_some_and(ReplicaSummary::is_usable),
                "was_in_sync": latest.in_sync.contains(&node),
                "is_newest": best == Some(node),
                "age": summary.and_then(|one| one.changed).map(|changed| set_aside::now().saturating_sub(changed)),
            })
        };
        Ok(holders.into_iter().map(describe).collect())
    })?;
    Ok(Value::Array(described.unwrap_or_default()))
}
