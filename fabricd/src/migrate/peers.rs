//! The messages that machines exchange while their cluster migrates to Raft.

use std::fs;
use std::io::ErrorKind;
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use kos_rpc::{
    Identity, JoinSettings, LegacyReplicaState, MemberEntry, MemberList, PeerAnnouncement, ShardClient,
    cluster_files,
};
use kos_types::state_files::METADATA_DIR;
use kos_types::version::CLUSTER_VERSION_MIN;
use kos_types::{Error, Kind, NodeId, Result};

use super::verdict::{LegacyReplica, PeerReport};
use crate::metadata::epochs::Epochs;
use crate::metadata::inspect;

/// The file in which a pre-Raft follower stored the highest term that it had voted for.
const PROMISE: &str = "promise";
/// The timeout for asking a peer about its replica. It allows time for the peer to open its database.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
const ENLIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes this machine's pre-Raft metadata replica without changing it.
pub(crate) fn describe_replica(state: &Path) -> Result<LegacyReplicaState> {
    let dir = state.join(cluster_files::REPLICA_DIR);
    let missing = || Error::new(Kind::NotFound, "this node has no metadata replica");
    let found = inspect::inspect(dir.join(METADATA_DIR)).ok_or_else(missing)?;
    let promise = match fs::read_to_string(dir.join(PROMISE)) {
        Ok(text) => text.trim().parse().map_err(|e| Error::new(Kind::Io, format!("{PROMISE}: {e}")))?,
        Err(e) if e.kind() == ErrorKind::NotFound => 0,
        Err(e) => return Err(Error::io(PROMISE, &e)),
    };
    let last = found.candidate.position?.wrapping_add_signed(-found.candidate.epochs.offset);
    Ok(LegacyReplicaState { note: found.candidate.epochs.to_text()?, last, promise, is_stopping: false })
}

/// Calls `ask` for all other nodes in parallel.
fn ask_peers<T: Send>(
    state: &Path,
    members: &[MemberEntry],
    ask: impl Fn(&ShardClient) -> T + Sync,
) -> Result<Vec<(NodeId, T)>> {
    let identity = Identity::load(state)?;
    let peers = members.iter().filter(|member| identity.node() != Some(NodeId(member.id)));
    let clients = peers.map(|member| ShardClient::new(NodeId(member.id), member.addr, &identity));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    Ok(thread::scope(|scope| {
        let calls: Vec<_> =
            clients.iter().map(|client| scope.spawn(|| (client.node(), ask(client)))).collect();
        calls.into_iter().map(|call| call.join().expect("a request does not panic")).collect()
    }))
}

/// Fails if one of the members is running a release that is too old.
pub(super) fn refuse_old_peers(state: &Path, members: &[MemberEntry]) -> Result<()> {
    let answers = ask_peers(state, members, |client| client.version(ENLIST_TIMEOUT))?;
    let mut errors = answers.into_iter().filter_map(|(_, answer)| answer.err());
    errors.find(|e| e.kind() == Kind::Unsupported).map_or(Ok(()), Err)
}

/// Fails if this machine's cluster still admits a release that is too old, and another member is running one.
pub(crate) fn refuse_old_cluster(state: &Path) -> Result<()> {
    // The replica reports and repairs an unreadable Raft state when it starts.
    let stored = kos_replication::read_cluster_state(&state.join(cluster_files::REPLICA_DIR)).ok().flatten();
    let Some(cluster) = stored.filter(|cluster| cluster.version < CLUSTER_VERSION_MIN) else {
        return Ok(());
    };
    let members = cluster.current_machines().filter_map(|(node, machine)| {
        Some(MemberEntry { id: node.0, addr: *machine.about.addresses.first()?, state: None })
    });
    refuse_old_peers(state, &members.collect::<Vec<_>>())
}

pub(super) fn survey(state: &Path, members: &[MemberEntry]) -> Result<Vec<(NodeId, PeerReport)>> {
    ask_peers(state, members, |client| {
        let replica = client.legacy_replica(SURVEY_TIMEOUT).and_then(|found| {
            let epochs = Epochs::from_text(&found.note)?;
            Ok(LegacyReplica { position: epochs.position(found.last), epochs, promise: found.promise })
        });
        match replica.map_err(|e| e.kind()) {
            Ok(replica) => PeerReport::Replica(replica),
            Err(Kind::NotFound) => PeerReport::NoReplica,
            Err(Kind::Unsupported) => PeerReport::RaftMember,
            Err(_) => PeerReport::Unreachable,
        }
    })
}

/// Looks for another machine that has a complete metadata replica in the pre-Raft format, and returns its
/// node ID. If there is such a replica, recovering from it is better than restoring a backup.
pub(crate) fn node_with_replica(state: &Path, members: &[MemberEntry]) -> Result<Option<NodeId>> {
    if members.iter().all(|member| member.state.is_some()) {
        return Ok(None);
    }
    let is_complete =
        |report: &PeerReport| matches!(report, PeerReport::Replica(replica) if !replica.epochs.unfinished);
    Ok(survey(state, members)?.into_iter().find(|(_, report)| is_complete(report)).map(|(node, _)| node))
}

/// Reads the cluster's member list on a follower. A follower receives the list from the leader as part of an
/// archive file, which it stores in the replica directory `dir`.
pub(super) fn archived_cluster(dir: &Path) -> Result<MemberList> {
    cluster_files::member_list(
        &fs::read(dir.join(cluster_files::CLUSTER_FILES))
            .map_err(|e| Error::io(cluster_files::CLUSTER_FILES, &e))?,
    )
}

/// If a Raft cluster is about to start on this machine, tells the other nodes to join it.
///
/// # Errors
/// `Io` or `Invalid` if the cluster files cannot be read.
pub fn enlist_peers(state: &Path) -> Result<()> {
    let dir = state.join(cluster_files::REPLICA_DIR);
    if !dir.join(cluster_files::BOOTSTRAP).exists() || kos_replication::has_raft_state(&dir) {
        return Ok(());
    }
    // Send each peer an announcement, which tells it that the cluster now uses Raft. The announcement must
    // name a cluster ID, so use the placeholder 0, which no real cluster has.
    //
    // Ignore the responses. A node that is not yet a Raft member returns an error, but still acts on the
    // announcement. The leader will contact unreachable nodes again later.
    let greeting = PeerAnnouncement { clusters: vec![0], machines: Vec::new() };
    ask_peers(state, &archived_cluster(&dir)?.members, |client| {
        client.exchange_peers(greeting.clone(), ENLIST_TIMEOUT)
    })
    .map(drop)
}

/// Whether the data directory `state` belongs to a node that has never run, and whose cluster already uses
/// Raft. Returns false if no host of the cluster confirms that in time.
///
/// # Errors
/// `Io` or `Invalid`, if the node's certificate or its join settings cannot be read.
pub fn is_joining_raft_cluster(state: &Path) -> Result<bool> {
    if state.join(METADATA_DIR).exists() || state.join(cluster_files::REPLICA_DIR).exists() {
        return Ok(false);
    }
    let Some(joined) = JoinSettings::load(state)? else { return Ok(false) };
    let identity = Identity::load(state)?;
    let ask = |addr| {
        ShardClient::any_node(addr, &identity)?.exchange_peers(PeerAnnouncement::default(), SURVEY_TIMEOUT)
    };
    let mut hosts = joined.host.split(',').filter_map(|host| host.to_socket_addrs().ok()).flatten();
    Ok(hosts.any(|addr| ask(addr).is_ok_and(|peer| !peer.clusters.is_empty())))
}
