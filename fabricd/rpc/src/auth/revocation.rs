//! Removes a machine from the cluster (`kos forget`). The leader revokes the machine's access. If the machine
//! could know the key of the certificate authority (CA), the leader also replaces that key.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kos_types::atomic_file::write;
use kos_types::{Error, Kind, NodeId, Result};

use crate::auth::allowlist::{Allowlist, RevocationTarget};
use crate::auth::certificate::{PeerRole, has_role, is_node};
use crate::auth::identity::Identity;
use crate::auth::join_messages::{JoinRequest, JoinResponse};
use crate::auth::joining::call_leader;
use crate::auth::token::{self, ActiveToken};
use crate::peer::client::ShardClient;
use crate::statedir::cluster_files::DRAINED;
use crate::statedir::members::MemberList;
use crate::transport::tls_stream::TlsStream;

/// The timeout for telling a node that the allowlist has changed. The allowlist says which machines may
/// connect. A node that misses the notification fetches the list when it reconnects.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the leader to revoke a machine's access. The `host` argument lists the hosts through which to find
/// the leader, as `HOST:PORT,…`. `state` must be the data directory of a storage node.
///
/// # Errors
/// `NotFound` if the leader does not know the machine; `Io`.
pub fn revoke_machine(host: &str, state: &Path, target: RevocationTarget) -> Result<()> {
    call_leader(host, state, &JoinRequest::Revoke(target)).map(drop)
}

/// Revokes the machines that only run jobs and have been absent for a day. The leader calls this periodically.
///
/// # Errors
/// `Io`.
pub fn revoke_absent_workers(state: &Path) -> Result<()> {
    if Allowlist::load(state)?.revoke_absent(std::time::Instant::now())? {
        notify_nodes(state, &MemberList::load(state)?)
    } else {
        Ok(())
    }
}

/// Handles a request for the allowlist. Guests and unauthenticated peers are refused.
pub(crate) fn serve_allowlist(tls: &TlsStream, state: &Path) -> Result<JoinResponse> {
    if tls.peer().is_none() || has_role(tls.peer().as_deref(), PeerRole::Guest) {
        return Err(Error::new(Kind::NotPermitted, "only members of the cluster may make this request"));
    }
    Ok(JoinResponse::Allowlist(Allowlist::load(state)?.text()))
}

/// Handles a removal request on the leader: revokes the machine's access, updates the membership and notifies
/// the nodes.
pub(crate) fn serve_revocation(
    tls: &TlsStream,
    state: &Path,
    mut cluster: MemberList,
    target: RevocationTarget,
) -> Result<JoinResponse> {
    let failed = |e: io::Error| Error::io("forget", &e);
    if !is_node(tls.peer().as_deref()) {
        return Err(Error::new(
            Kind::NotPermitted,
            "only a machine that stores data can remove other machines from the cluster",
        ));
    }
    let allowlist = Allowlist::load(state)?;
    if let RevocationTarget::Node(node) = target
        && !allowlist.contains_node(node)
        && cluster.members.iter().all(|member| member.id != node.0)
    {
        return Err(Error::new(Kind::NotFound, "there is no such node; `kos status` lists the nodes"));
    }
    let is_local = |node: NodeId| cluster.members.iter().any(|one| one.id == node.0 && one.state.is_some());
    if matches!(target, RevocationTarget::Node(node) if is_local(node)) {
        return Err(Error::new(Kind::InUse, "that node is the leader; run `kos down` on it first"));
    }
    // The machine could join again with its token. If that is unknown, it can be any token that has been used.
    let known = allowlist.tokens_of(target);
    let is_known = |token: &ActiveToken| {
        known.iter().any(|id| id.as_ref().map_or(token.left < token.joins, |id| *id == token.id))
    };
    token::withdraw(state, is_known).map_err(failed)?;
    allowlist.revoke(target)?;
    if let RevocationTarget::Node(node) = target {
        let name = node.name();
        if cluster.members.iter().any(|member| member.id != node.0) {
            cluster.members.retain(|member| member.id != node.0);
            cluster.write(state).map_err(failed)?;
        } else if !cluster.members.is_empty() {
            // The node to remove is the last entry in the member list. Keep the entry, because an empty list
            // would look as if the list had been lost. Mark the node as drained instead, so that it gets no
            // data or jobs.
            let drained = fs::read_to_string(state.join(DRAINED)).unwrap_or_default();
            if drained.lines().all(|line| line != name) {
                write(state, DRAINED, format!("{drained}{name}\n")).map_err(failed)?;
            }
        }
        allowlist.rotate_ca_key(&cluster)?;
    }
    notify_nodes(state, &cluster)?;
    Ok(JoinResponse::Acknowledged)
}

/// Notifies all nodes in the background, so that they fetch the new allowlist.
fn notify_nodes(state: &Path, cluster: &MemberList) -> Result<()> {
    let Some(listen) = cluster.listen else { return Ok(()) };
    let identity = Arc::new(Identity::load(state)?);
    for member in cluster.members.clone() {
        let identity = Arc::clone(&identity);
        let notify = move || {
            let node = ShardClient::new(NodeId(member.id), member.addr, &identity);
            // A node that misses this notification fetches the allowlist when it reconnects.
            _ = node.and_then(|node| node.announce_leader(listen.port(), NOTIFY_TIMEOUT));
        };
        thread::Builder::new().name("keys".into()).spawn(notify).map_err(|e| Error::io("thread", &e))?;
    }
    Ok(())
}
