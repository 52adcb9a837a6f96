//! The checks that a cluster member runs before it starts replication. They detect a cloned machine, a disk
//! that was rolled back to an older state, and a damaged replica.
//!
//! This module also carries out `kos recover`. That command restarts the cluster from the newest reachable
//! metadata replica. The restarted cluster has a new ID, and this machine is its only Raft voter.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kos_core::cluster::ClusterState;
use kos_replication::{
    OfflineReplica, RECOVERY_TERMS, RaftPosition, ReplicaSummary, ReplicationTransport, is_learner, newest,
    read_cluster_state, reset_raft_state, set_aside,
};
use kos_rpc::{CertificateAuthority, Identity, ShardClient, cluster_files};
use kos_types::state_files::FORCE_TAKEOVER_MARKER;
use kos_types::{Error, Kind, NodeId, Result, atomic_file, ignore_not_found};
use serde_json::{Value, json};

use super::cluster::new_cluster_id;
use super::options::replica_options;

/// The timeout for detecting a clone of this machine. At startup, the node contacts its other known addresses
/// to see whether a machine with the same identity answers there.
const CLONE_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Lets this machine contact its peers before replication has started. The peers' addresses come from the
/// cluster state that is saved on disk.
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

/// Gives the `act` callback access to this machine's metadata replica while replication is not running. The
/// callback also receives the cluster state that is saved on disk. Returns `None` if no cluster state is
/// saved.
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
        &OfflineReplica { node_id: own, dir: &dir, options: &replica_options(state), network: &network },
        &cluster_state,
    )
    .map(Some)
}

/// Runs a cluster member's startup checks. `addr` is the address on which the machine will listen.
///
/// In two cases, also prepares to restart the cluster with this machine as the leader:
/// - `kos recover` has requested it.
/// - This machine's disk was rolled back to an older state, and no other machine can be elected.
pub(super) fn prepare(state: &Path, identity: &Identity, addr: SocketAddr) -> Result<()> {
    let dir = state.join(cluster_files::REPLICA_DIR);
    let prepared = with_replica(state, identity, |replica, cluster_state| {
        replica.absorb_returned()?;
        let peers = replica.survey(cluster_state)?;
        let records = peers.iter().map(|peer| &peer.cluster_state).chain([cluster_state]);
        let elsewhere = records
            .flat_map(|cluster_state| addresses(cluster_state, replica.node_id))
            .filter(|at| *at != addr);
        refuse_clone(replica.node_id, &elsewhere.collect(), identity)?;
        if dir.join(FORCE_TAKEOVER_MARKER).exists() {
            serve_request(replica, &replica.summary(cluster_state.clone())?, &peers)?;
        }
        if replica.dir.join(cluster_files::BOOTSTRAP).exists() {
            return Ok(());
        }
        let position = RaftPosition::read(replica.dir)?;
        if is_learner(replica.dir) {
            return prepare_learner(replica, cluster_state, &peers);
        }
        if let Some(peer) =
            peers.iter().find(|peer| peer.proves_rollback(replica.node_id, cluster_state, &position))
        {
            let name = peer.node.name();
            kos_types::log!(
                "fabricd: the state of this machine was rolled back; following {name}, which is newer"
            );
            // This machine's disk was rolled back to an older state, so check whether a peer can lead
            // instead. No peer can be elected if this machine is still the only Raft voter. In that case,
            // restart the cluster from the newest replica, as `kos recover` does.
            if peer.position.voters == position.voters {
                let own = replica.summary(cluster_state.clone())?;
                let source = newest([&own].into_iter().chain(&peers)).unwrap_or(&own);
                fetch(replica, &own, source)?;
                return commit(replica, &own, source, &peers);
            }
            return reset_raft_state(replica.dir).map_err(failed);
        }
        // Refuse to start if the current leader was rolled back to an older state, for example from a disk
        // image. This machine then has changes that the leader lacks, and the leader may have accepted new
        // writes since. Only the user can decide which changes to keep.
        if let Some(leader) = peers.iter().find(|peer| peer.was_rolled_back(cluster_state, &position)) {
            let name = leader.node.name();
            let why = format!(
                "{name} leads with an older state than this machine has, probably from a disk image, and would delete the \
                 newer files. To keep them: copy any files that you need from {name}, run `kos down --wipe` there and \
                 `kos recover` here, then join {name} again"
            );
            return Err(Error::new(Kind::Stale, why));
        }
        // Stop using this replica if its history conflicts with the cluster's history.
        //
        // The leader identifies a change only by its election term and sequence number. After a rollback, the
        // cluster may reuse both numbers for a different change. The leader would not notice that this
        // replica holds the old change, so the conflict must be detected here.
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
        replica.replace_if_damaged(cluster_state, &peers)
    })?;
    if prepared.is_none() && is_request_awaited(&dir)? {
        return Err(Error::new(Kind::Invalid, "recover: this machine has no saved cluster state"));
    }
    ignore_not_found(fs::remove_file(dir.join(FORCE_TAKEOVER_MARKER))).map_err(failed)
}

/// Prepares a machine that has lost its first data directory. It normally waits for a leader. If it was the only voter,
/// no leader can be elected, so it restarts the cluster.
fn prepare_learner(
    replica: &OfflineReplica<'_>,
    stored: &ClusterState,
    peers: &[ReplicaSummary],
) -> Result<()> {
    let Some(source) = source_for_only_voter(replica.node_id, stored, peers) else {
        kos_types::log!(
            "fabricd: waiting for a leader to update this machine; if none can be elected, run `kos recover`"
        );
        return Ok(());
    };
    let own = replica.summary(stored.clone())?;
    fetch(replica, &own, source)?;
    commit(replica, &own, source, peers)
}

/// Returns the replica from which `own` may restart the cluster without the administrator's consent. The `stored` state
/// may be outdated, so every other machine must confirm that `own` is the only voter and that the replica is in sync.
fn source_for_only_voter<'a>(
    own: NodeId,
    stored: &ClusterState,
    peers: &'a [ReplicaSummary],
) -> Option<&'a ReplicaSummary> {
    let states = || peers.iter().map(|peer| &peer.cluster_state).chain([stored]);
    let confirms = |node: NodeId| {
        peers.iter().any(|peer| {
            peer.node == node && peer.cluster_state.id == stored.id && peer.position.voters == [own].into()
        })
    };
    let is_confirmed =
        states().flat_map(ClusterState::current_machines).all(|(node, _)| node == own || confirms(node));
    newest(
        peers.iter().filter(|peer| is_confirmed && states().all(|state| state.in_sync.contains(&peer.node))),
    )
}

/// Whether the last attempt to open the machine's replica found damage.
pub(super) fn is_damaged(state: &Path, identity: &Identity) -> Result<bool> {
    Ok(with_replica(state, identity, |replica, _| Ok(replica.is_damaged()))? == Some(true))
}

/// Fails if a clone of this machine is running at one of the given addresses. A clone is a machine that
/// authenticates with this machine's node ID (`own`).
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

/// Whether `kos recover` is still waiting for its request to be carried out. The command writes a request
/// file in `dir`, and keeps that file locked while it runs. The kernel releases the lock even if the command
/// is killed.
fn is_request_awaited(dir: &Path) -> Result<bool> {
    match File::open(dir.join(FORCE_TAKEOVER_MARKER)).map(|request| request.try_lock_shared()) {
        Ok(Ok(())) => Ok(false),
        Ok(Err(TryLockError::WouldBlock)) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) | Ok(Err(TryLockError::Error(e))) => Err(failed(e)),
    }
}

/// Carries out the request that `kos recover` has written. The request is normally dropped if that command is
/// no longer running.
fn serve_request(replica: &OfflineReplica<'_>, own: &ReplicaSummary, peers: &[ReplicaSummary]) -> Result<()> {
    let name = fs::read_to_string(replica.dir.join(FORCE_TAKEOVER_MARKER)).map_err(failed)?;
    if is_request_awaited(replica.dir)? {
        let source = if name.is_empty() { own } else { announced_source(&name, own, peers)? };
        fetch(replica, own, source)?;
        // Check again that `kos recover` is still running, because it may have given up during a long
        // download.
        if is_request_awaited(replica.dir)? {
            return commit(replica, own, source, peers);
        }
        return Err(Error::new(Kind::TimedOut, "`kos recover` was interrupted; run it again"));
    }
    // `kos recover` is no longer running, so its request would normally be dropped. Carry the request out
    // anyway if there is no other way to start the cluster. That is the case when both of these are true:
    //
    // - The command has already restored this replica from a backup. Such a replica has term 0.
    // - No peer has a usable replica.
    if own.is_usable() && own.last.term == 0 && newest(peers).is_none() {
        return commit(replica, own, own, peers);
    }
    kos_types::log!("fabricd: dropping the request of a `kos recover` that did not finish");
    Ok(())
}

/// Returns the metadata replica from which to recover the cluster.
///
/// `kos recover` has already chosen a node and shown it to the user. The `name` argument names that node.
/// This function fails if that node no longer has the newest reachable replica.
fn announced_source<'a>(
    name: &str,
    own: &'a ReplicaSummary,
    peers: &'a [ReplicaSummary],
) -> Result<&'a ReplicaSummary> {
    let all = || [own].into_iter().chain(peers);
    let is_announced = |one: &&ReplicaSummary| one.node.name() == name;
    newest(all().filter(is_announced).chain(all())).filter(is_announced).ok_or_else(|| {
        let why = format!("{name} no longer has the newest reachable replica; run `kos recover` again");
        Error::new(Kind::Stale, why)
    })
}

/// Copies the replica and the cluster files (keys and member list) from `source` to this machine. Fails
/// without copying if neither machine has the cluster's keys, which a leader needs.
fn fetch(replica: &OfflineReplica<'_>, own: &ReplicaSummary, source: &ReplicaSummary) -> Result<()> {
    let has_keys = replica.dir.join(cluster_files::CLUSTER_FILES).exists()
        || CertificateAuthority::exists_in(replica.dir);
    if !has_keys && source.cluster_files.is_empty() {
        let why = "this machine has not received the cluster's keys; run `kos recover` on another machine";
        return Err(Error::new(Kind::NotFound, why));
    }
    if source.node == own.node {
        return Ok(());
    }
    kos_types::log!("fabricd: continuing from the metadata replica of {}", source.node.name());
    // Store the cluster files before the replica, so that an interruption cannot leave the new metadata with
    // an old member list.
    if !source.cluster_files.is_empty() {
        atomic_file::write(replica.dir, cluster_files::CLUSTER_FILES, &source.cluster_files)
            .map_err(failed)?;
    }
    replica.adopt(source.node, own)
}

/// Prepares the restart of the cluster by writing a new initial cluster state. The cluster gets a new ID, and
/// this machine becomes its only Raft voter. `source` describes the replica that supplies the metadata.
fn commit(
    replica: &OfflineReplica<'_>,
    own: &ReplicaSummary,
    source: &ReplicaSummary,
    peers: &[ReplicaSummary],
) -> Result<()> {
    // Base the new cluster state on the state of the machine that saw the most recent recovery. That may not
    // be the machine that supplies the metadata.
    //
    // Each recovery gives the cluster a new ID, so only this state lists all earlier IDs. The list must be
    // complete, because a peer rejoins only if it finds its own cluster ID there.
    let latest = peers.iter().chain([source]).max_by_key(|one| one.cluster_state.term(0)).unwrap_or(source);
    let mut cluster_state = latest.cluster_state.clone();
    let terms = peers
        .iter()
        .chain([own])
        .map(|one| one.cluster_state.leader.map_or(0, |(term, _)| term).max(one.last.term));
    cluster_state.leader = Some((terms.fold(cluster_state.term(0), u64::max) + RECOVERY_TERMS, own.node));
    let next = cluster_state.successor_cluster(new_cluster_id()?, own.node).to_text()?;
    atomic_file::write(replica.dir, cluster_files::BOOTSTRAP, next).map_err(failed)
}

/// Describes the replicas of the cluster for `kos recover`, as a JSON array. Changes nothing.
///
/// # Errors
/// `Invalid` if the data directory `state` has no node certificate; `Io`.
pub fn survey(state: &Path) -> Result<Value> {
    let described = with_replica(state, &Identity::load(state)?, |replica, cluster_state| {
        let mut found = vec![replica.summary(cluster_state.clone())?];
        found.extend(replica.survey(cluster_state)?);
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

#[cfg(test)]
mod tests {
    use kos_core::cluster::{LogPosition, MachineDetails};
    use kos_replication::Lineage;

    use super::*;

    fn summary(node: u16, number: u64) -> ReplicaSummary {
        ReplicaSummary {
            node: NodeId(node),
            cluster_state: ClusterState::new(7, NodeId(1), String::new(), MachineDetails::default()),
            position: RaftPosition { last: 1, applied: 1, voters: BTreeSet::new() },
            last: LogPosition { term: 1, number },
            lineage: Lineage::default(),
            changed: None,
            is_damaged: false,
            cluster_files: Vec::new(),
        }
    }

    #[test]
    fn only_voter_restarts_the_cluster_only_if_all_other_machines_confirm() {
        let mut stored = summary(1, 0).cluster_state;
        let machine = stored.machines[&NodeId(1)].clone();
        stored.machines.extend([2, 3].map(|node| (NodeId(node), machine.clone())));
        stored.in_sync = [1, 2].map(NodeId).into();
        let peer = |node: u16, voters: &[u16]| {
            let mut peer = ReplicaSummary { cluster_state: stored.clone(), ..summary(node, 9) };
            peer.position.voters = voters.iter().copied().map(NodeId).collect();
            peer
        };
        let source =
            |peers: &[ReplicaSummary]| source_for_only_voter(NodeId(1), &stored, peers).map(|one| one.node);
        assert_eq!(source(&[peer(3, &[1]), peer(2, &[1])]), Some(NodeId(2)));
        assert_eq!(source(&[peer(2, &[1])]), None, "the silent machine may have become a voter");
        assert_eq!(source(&[peer(2, &[1]), peer(3, &[1, 2, 3])]), None, "the others can elect a leader");
        let mut informed = peer(3, &[1]);
        informed.cluster_state.in_sync.remove(&NodeId(2));
        assert_eq!(source(&[peer(2, &[1]), informed]), None, "the replica has fallen behind");
    }

    #[test]
    fn recovery_uses_the_announced_replica_or_fails() {
        let own = summary(1, 5);
        let source =
            |peers: &[ReplicaSummary]| announced_source("node-3", &own, peers).ok().map(|one| one.node);
        assert_eq!(source(&[summary(2, 9), summary(3, 9)]), Some(NodeId(3)));
        assert_eq!(source(&[summary(2, 8)]), None, "it no longer answers");
        assert_eq!(source(&[summary(2, 10), summary(3, 9)]), None, "a newer one has appeared");
    }
}
