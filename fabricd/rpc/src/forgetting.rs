//! Removes a machine from the cluster (`kos forget`). The leader revokes the machine's access, and rotates
//! the CA key if the machine could have known it.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kos_types::whole_file::write;
use kos_types::{Error, Kind, NodeId, Result};

use crate::joining::{Ask, PROTOCOL, Told, ask_leader, talk};
use crate::limits::FRAME_DEADLINE;
use crate::machine::CONNECT_LIMIT;
use crate::members::Cluster;
use crate::roster::{Leaver, Roster};
use crate::shards::client::ShardClient;
use crate::site::DRAINED;
use crate::tls::{ANYBODY, Caller, Identity, Who, is_a, is_node};
use crate::tls_stream::TlsStream;

/// The timeout for notifying a node that the allowlist has changed. A node that misses the notification
/// fetches the list when it reconnects.
const TOLD_LIMIT: Duration = Duration::from_secs(2);

/// Sends a membership request to the leader at the given address, authenticated with this machine's
/// certificate.
pub(crate) fn ask(state: &Path, first: SocketAddr, ask: &Ask) -> Result<Told> {
    let caller = Caller::new(&Identity::of(state)?, PROTOCOL, ANYBODY)?;
    let tls = caller.call(first, CONNECT_LIMIT, FRAME_DEADLINE).map_err(|e| Error::io("connect", &e))?;
    talk(&tls, ask)
}

/// Asks the leader, found through `host` (`HOST:PORT,…`), to revoke a machine's access. `state` must be the
/// data directory of a storage node.
///
/// # Errors
/// `NotFound` if the leader does not know the machine; `Io`.
pub fn forget(host: &str, state: &Path, leaver: Leaver) -> Result<()> {
    ask_leader(host, state, &Ask::Forget(leaver)).map(drop)
}

/// Fetches the allowlist from the leader.
///
/// # Errors
/// `Invalid` from an older leader that has no allowlist; `Io`.
pub(crate) fn ask_for_keys(state: &Path, first: SocketAddr) -> Result<String> {
    match ask(state, first, &Ask::Keys)? {
        Told::Keys(text) => Ok(text),
        _ => Err(Error::new(Kind::Io, "join: unexpected response from the cluster")),
    }
}

/// Handles a request for the allowlist. Guests and unauthenticated peers are refused.
pub(crate) fn tell(tls: &TlsStream, state: &Path) -> Result<Told> {
    if tls.peer().is_none() || is_a(tls.peer().as_deref(), Who::Guest) {
        return Err(Error::new(Kind::NotPermitted, "only members of the cluster may make this request"));
    }
    Ok(Told::Keys(Roster::of(state)?.text()))
}

/// Handles a removal request on the leader: revokes the machine's access, updates the membership and notifies
/// the nodes.
pub(crate) fn forget_here(
    tls: &TlsStream,
    state: &Path,
    mut cluster: Cluster,
    leaver: Leaver,
) -> Result<Told> {
    let failed = |e: io::Error| Error::io("forget", &e);
    if !is_node(tls.peer().as_deref()) {
        return Err(Error::new(
            Kind::NotPermitted,
            "only a machine that stores data can remove other machines from the cluster",
        ));
    }
    let roster = Roster::of(state)?;
    if let Leaver::Node(node) = leaver
        && !roster.has(node)
        && cluster.members.iter().all(|member| member.id != node.0)
    {
        return Err(Error::new(Kind::NotFound, "there is no such node; `kos status` lists the nodes"));
    }
    let is_here = |node: NodeId| cluster.members.iter().any(|one| one.id == node.0 && one.state.is_some());
    if matches!(leaver, Leaver::Node(node) if is_here(node)) {
        return Err(Error::new(Kind::InUse, "that node is the leader; run `kos down` on it first"));
    }
    roster.forget(leaver)?;
    if let Leaver::Node(node) = leaver {
        let name = node.name();
        if cluster.members.iter().any(|member| member.id != node.0) {
            cluster.members.retain(|member| member.id != node.0);
            cluster.write(state).map_err(failed)?;
        } else if !cluster.members.is_empty() {
            // An empty member list would look as if it had been lost, so keep the last member listed and mark
            // it as drained.
            let drained = fs::read_to_string(state.join(DRAINED)).unwrap_or_default();
            if drained.lines().all(|line| line != name) {
                write(state, DRAINED, format!("{drained}{name}\n")).map_err(failed)?;
            }
        }
        roster.renew()?;
    }
    tell_nodes(state, &cluster)?;
    Ok(Told::Known)
}

/// Notifies all nodes in the background, so that they fetch the new allowlist.
fn tell_nodes(state: &Path, cluster: &Cluster) -> Result<()> {
    let Some(listen) = cluster.listen else { return Ok(()) };
    let identity = Arc::new(Identity::of(state)?);
    for member in cluster.members.clone() {
        let identity = Arc::clone(&identity);
        let tell = move || {
            let node = ShardClient::new(NodeId(member.id), member.addr, &identity);
            // A node that misses this notification fetches the allowlist when it reconnects.
            _ = node.and_then(|node| node.lead(listen.port(), TOLD_LIMIT));
        };
        thread::Builder::new().name("keys".into()).spawn(tell).map_err(|e| Error::io("thread", &e))?;
    }
    Ok(())
}
