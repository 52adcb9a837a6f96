//! Checks that a cluster member runs before it starts replication: whether it is a clone, whether its state was rolled back,
//! whether its replica is damaged, and from which replica `kos recover` continues.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kos_copies::{
    Network, Offline, Position, RECOVERY_TERMS, Summary, forget_record, kept_record, newest, set_aside,
};
use kos_core::cluster::Record;
use kos_rpc::{Identity, ShardClient, site};
use kos_types::state_files::WANTED;
use kos_types::{Error, Kind, NodeId, Result, gone, whole_file};
use serde_json::{Value, json};

use super::leading::cluster_id;
use super::options::options_with_log;

/// The timeout for probing whether a clone with this machine's identity runs at another address.
const CLONE_LIMIT: Duration = Duration::from_secs(1);

/// A replication transport that uses the peer addresses in the stored cluster state, before replication has
/// started.
struct Recorded {
    record: Record,
    identity: Identity,
}

fn addresses(record: &Record, node: NodeId) -> impl Iterator<Item = SocketAddr> {
    record.machines.get(&node).into_iter().flat_map(|machine| machine.about.addresses.iter().copied())
}

impl Network for Recorded {
    fn ask(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let unknown = || Error::new(Kind::TimedOut, format!("{} has no known address", node.name()));
        let addr = addresses(&self.record, node).next().ok_or_else(unknown)?;
        ShardClient::new(node, addr, &self.identity)?.member(message, data, limit)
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
    act: impl FnOnce(&Offline<'_>, &Record) -> Result<T>,
) -> Result<Option<T>> {
    let own = identity
        .node()
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    let dir = state.join(site::COPY);
    let Some(record) = kept_record(&dir)? else { return Ok(None) };
    let network = Recorded { record: record.clone(), identity: Identity::of(state)? };
    act(&Offline { own, dir: &dir, options: &options_with_log(), network: &network }, &record).map(Some)
}

/// Runs the startup checks for a machine that will listen at `addr`, and performs a recovery if one is
/// requested or needed.
pub(super) fn prepare(state: &Path, identity: &Identity, addr: SocketAddr) -> Result<()> {
    let is_wanted = state.join(site::COPY).join(WANTED).exists();
    let prepared = with_replica(state, identity, |replica, record| {
        let peers = replica.survey(record);
        let records = peers.iter().map(|peer| &peer.record).chain([record]);
        let elsewhere = records.flat_map(|record| addresses(record, replica.own)).filter(|at| *at != addr);
        refuse_clone(replica.own, &elsewhere.collect(), identity)?;
        if is_wanted {
            return recover(replica, record, &peers);
        }
        if replica.dir.join(site::BEGINS).exists() {
            return Ok(());
        }
        let position = Position::read(replica.dir)?;
        if let Some(peer) = peers.iter().find(|peer| peer.proves_rollback(replica.own, record, &position)) {
            let name = peer.node.name();
            kos_types::log!(
                "fabricd: the state of this machine was rolled back; following {name}, which is newer"
            );
            // If the peers still regard this machine as the only voter, none of them can be elected, so this
            // machine must perform a recovery.
            if peer.position.voters == position.voters {
                return recover(replica, record, &peers);
            }
            return forget_record(replica.dir).map_err(failed);
        }
        // A rolled-back leader may have accepted new writes, so only the user can choose between its state
        // and this machine's.
        if let Some(leader) = peers.iter().find(|peer| peer.was_rolled_back(record, &position)) {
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
        if peers.iter().any(Summary::is_in_sync) {
            let own = replica.summary(record.clone())?;
            let conflicts =
                |peer: &Summary| peer.is_in_sync() && peer.lineage.reuses_term_of(own.last, own.lineage);
            if own.is_usable() && peers.iter().any(conflicts) {
                kos_types::log!("fabricd: the cluster has continued from an older state; joining it again");
                replica.abandon()?;
                return forget_record(replica.dir).map_err(failed);
            }
        }
        match replica.is_damaged() {
            true if peers.iter().any(Summary::is_in_sync) => replica.set_aside("a damaged metadata replica"),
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
        if ShardClient::new(own, addr, identity)?.status(CLONE_LIMIT).is_ok() {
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
fn recover(replica: &Offline<'_>, record: &Record, peers: &[Summary]) -> Result<()> {
    let own = replica.summary(record.clone())?;
    // Metadata restored from a backup has term 0. The user chose it explicitly, so no peer's replica may
    // replace it.
    let is_backup = own.is_usable() && own.last.term == 0;
    let mut record = record.clone();
    let source = newest([&own].into_iter().chain(peers)).filter(|best| best.node != own.node && !is_backup);
    if let Some(source) = source {
        kos_types::log!("fabricd: continuing from the metadata replica of {}", source.node.name());
        replica.adopt(source.node, own.last)?;
        if !source.site.is_empty() {
            whole_file::write(replica.dir, site::SITE, &source.site).map_err(failed)?;
        }
        record = source.record.clone();
    }
    let terms = peers
        .iter()
        .chain([&own])
        .map(|one| one.record.leader.map_or(0, |(term, _)| term).max(one.last.term));
    record.leader = Some((terms.fold(record.term(0), u64::max) + RECOVERY_TERMS, own.node));
    let next = record.without_others(cluster_id()?, own.node).to_text()?;
    whole_file::write(replica.dir, site::BEGINS, next).map_err(failed)?;
    gone(fs::remove_file(replica.dir.join(WANTED))).map_err(failed)
}

/// Describes the replicas of the cluster for `kos recover`, as a JSON array. Changes nothing.
///
/// # Errors
/// `Invalid` if the state belongs to no node; `Io`.
pub fn survey(state: &Path) -> Result<Value> {
    let described = with_replica(state, &Identity::of(state)?, |replica, record| {
        let mut found = vec![replica.summary(record.clone())?];
        found.extend(replica.survey(record));
        let best = newest(&found).map(|best| best.node);
        let latest = found.iter().map(|one| &one.record).max_by_key(|record| record.leader).unwrap_or(record);
        let usable = found.iter().filter(|one| one.is_usable()).map(|one| one.node);
        let holders: BTreeSet<_> = usable.chain(latest.copies.iter().copied()).collect();
        let describe = |node: NodeId| {
            let summary = found.iter().find(|one| one.node == node);
            json!({
                "node": node.name(),
                "host": latest.machines.get(&node).map_or("", |machine| &machine.about.host),
                "is_own": node == replica.own,
                "answers": summary.is_some(),
                "is_usable": summary.is_some_and(Summary::is_usable),
                "was_in_sync": latest.in_sync.contains(&node),
                "is_newest": best == Some(node),
                "age": summary.and_then(|one| one.changed).map(|changed| set_aside::now().saturating_sub(changed)),
            })
        };
        Ok(holders.into_iter().map(describe).collect())
    })?;
    Ok(Value::Array(described.unwrap_or_default()))
}
