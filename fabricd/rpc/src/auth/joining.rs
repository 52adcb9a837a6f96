//! The protocol for joining a cluster. A machine exchanges a join token for a TLS certificate. A storage node
//! then uses the certificate to register its address with the leader.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use kos_types::{Error, Kind, NodeId, Result, lock};
use rcgen::PublicKeyData;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::auth::allowlist::Allowlist;
use crate::auth::allowlist::RevocationTarget;
use crate::auth::authority::{CertificateAuthority, save_credentials};
use crate::auth::certificate::{PeerRole, has_name, is_node, name_of};
use crate::auth::identity::Identity;
use crate::auth::join_client::round_trip;
use crate::auth::join_messages::{JoinOutcome, JoinRequest, JoinResponse, PROTOCOL};
use crate::auth::keys::{self, PeerPublicKey};
use crate::auth::leader_search::{ELECTION_TIMEOUT, connect_to_leader};
use crate::auth::pinning::{self, Pin};
use crate::auth::renewal;
use crate::auth::revocation;
use crate::auth::rights::GuestRights;
use crate::auth::token::{self, ActiveToken, JoinToken, redeem, rejoin_secret, remove_expired};
use crate::discovery::leader_locator::LeaderLocator;
use crate::limits::{FRAME_DEADLINE, NODES_MAX};
use crate::peer::client::ShardClient;
use crate::protocol::message::{decode, encode};
use crate::statedir::access_records;
use crate::statedir::members::{MemberEntry, MemberList};
use crate::statedir::tls_files::DIR;
use crate::transport::frame;
use crate::transport::tls_stream::TlsStream;

/// Serves one request of the join protocol. Calls `on_new_node` if a node was added or changed its address.
/// A request that changes the membership succeeds only after `commit` has replicated the change.
pub(crate) fn serve(
    tls: &TlsStream,
    state: &Path,
    commit: impl FnOnce(bool) -> Result<()>,
    on_new_node: impl FnOnce(),
) -> io::Result<()> {
    let mut message = Vec::new();
    let Some(_) = frame::receive(tls, &mut message)? else { return Ok(()) };
    let request = decode(&message);
    let is_change =
        !matches!(request, Ok(JoinRequest::Allowlist | JoinRequest::Tokens | JoinRequest::Renew { .. }));
    let has_new_key = matches!(request, Ok(JoinRequest::Revoke(RevocationTarget::Node(_))));
    let answer = request.and_then(|request| handle_request(tls, state, request));
    let has_joined = answer == Ok(JoinResponse::NodeUpdated);
    let answer =
        answer.and_then(|answer| if is_change { commit(has_new_key).map(|()| answer) } else { Ok(answer) });
    let answer: JoinOutcome = answer.map_err(|e| (e.kind(), e.to_string()));
    let sent = frame::send(tls, &encode(&answer).map_err(io::Error::other)?, b"");
    if has_joined {
        on_new_node();
    }
    sent
}

fn handle_request(tls: &TlsStream, state: &Path, request: JoinRequest) -> Result<JoinResponse> {
    /// Serializes requests, so that two machines never get the same node ID or update a file concurrently.
    static JOIN_LOCK: Mutex<()> = Mutex::new(());
    let _guard = lock(&JOIN_LOCK);
    let failed = |e: io::Error| Error::io("join", &e);
    if matches!(request, JoinRequest::Token { .. }) {
        remove_expired(state).map_err(failed)?;
    }
    if matches!(request, JoinRequest::Certificate { .. } | JoinRequest::Token { .. })
        && !access_records::has_room(state).map_err(failed)?
    {
        return Err(Error::new(Kind::Busy, "the cluster's list of join tokens, guests and keys is full"));
    }
    let mut cluster = MemberList::load(state)?;
    match request {
        JoinRequest::Certificate { secret, key, is_node } => {
            let key = PeerPublicKey::parse(key)?;
            if is_node && cluster.members.len() + 1 >= NODES_MAX {
                return Err(Error::new(
                    Kind::Busy,
                    format!("the cluster already has the maximum of {NODES_MAX} nodes"),
                ));
            }
            let guest = redeem(state, secret, is_node)?;
            let node =
                is_node.then(|| CertificateAuthority::allocate_node_id(state, &cluster.members)).transpose();
            let node = node.map_err(failed)?;
            let authority = CertificateAuthority::open_or_create(state).map_err(failed)?;
            let role = match node {
                Some(node) => PeerRole::Node(node),
                None if guest.is_some() => PeerRole::Guest,
                None => PeerRole::Mount,
            };
            let certificate = authority.sign(role, &key).map_err(failed)?;
            let own = CertificateDer::from_pem_slice(certificate.as_bytes());
            let own = own.map_err(|e| failed(io::Error::other(e)))?;
            if let Some(rights) = guest {
                rights.grant(state, &own).map_err(failed)?;
            }
            let from = tls.socket().peer_addr().map_err(failed)?;
            Allowlist::load(state)?.add(&[own], Some(from.ip()), token::id_of(secret))?;
            let (root, node) = (authority.certificate().to_owned(), node.map(|node| node.0));
            Ok(JoinResponse::Certificate { root, certificate, node })
        }
        JoinRequest::Node { id, addr } => {
            if !has_name(tls.peer().as_deref(), &name_of(NodeId(id))?) {
                return Err(Error::new(
                    Kind::NotPermitted,
                    format!("the caller does not have the certificate of node {id}"),
                ));
            }
            let before = cluster.members.iter().find(|member| member.id == id);
            if before.is_some_and(|before| before.addr == addr) {
                return Ok(JoinResponse::Acknowledged);
            }
            // Keep the data directory path from the node's previous entry. Only nodes on the leader's machine
            // have such a path.
            let member = MemberEntry { id, addr, state: before.and_then(|before| before.state.clone()) };
            cluster.members.retain(|member| member.id != id);
            cluster.members.push(member);
            cluster.write(state).map_err(failed)?;
            Ok(JoinResponse::NodeUpdated)
        }
        JoinRequest::Worker => Allowlist::load(state)?
            .mark_worker(&tls.peer().unwrap_or_default())
            .map(|()| JoinResponse::Acknowledged),
        JoinRequest::Allowlist => revocation::serve_allowlist(tls, state),
        JoinRequest::Revoke(target) => revocation::serve_revocation(tls, state, cluster, target),
        JoinRequest::Renew { key } => renewal::serve_renewal(tls, state, &PeerPublicKey::parse(key)?),
        _ if !is_node(tls.peer().as_deref()) => Err(Error::new(
            Kind::NotPermitted,
            "only a machine that stores data can create join tokens, or list and withdraw them",
        )),
        JoinRequest::Token { joins, guest } => {
            let guest = guest.as_deref().map(GuestRights::parse).transpose()?;
            JoinToken::issue(state, joins, guest).map(|token| JoinResponse::Token(token.to_string()))
        }
        JoinRequest::Tokens => token::list_active(state).map(JoinResponse::Tokens).map_err(failed),
        JoinRequest::WithdrawToken(id) => match token::withdraw(state, |token| token.id == id)
            .map_err(failed)?
        {
            0 => Err(Error::new(Kind::NotFound, "no valid token has this ID; `kos token` lists the tokens")),
            _ => Ok(JoinResponse::Acknowledged),
        },
    }
}

/// Joins a cluster through one of `hosts` (`HOST:PORT,…`), and stores the issued TLS credentials in the data
/// directory `state`.
///
/// Returns the new node ID and the local address of the connection to the leader. The ID is `None` if
/// `is_node` is false.
///
/// # Errors
/// `NotPermitted` if the token is not valid; `Io`.
pub fn join(
    hosts: &str,
    token: &JoinToken,
    state: &Path,
    is_node: bool,
) -> Result<(Option<NodeId>, SocketAddr)> {
    let invalid = |e: &dyn fmt::Display| Error::new(Kind::Invalid, format!("TLS: {e}"));
    let mut config = pinning::client_config(Pin::Authority(token.root)).map_err(|e| invalid(&e))?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let key = keys::generate().map_err(|e| invalid(&e))?;
    let request = JoinRequest::Certificate { secret: token.secret, key: key.der_bytes().to_vec(), is_node };
    let tls = connect_to_leader(hosts, &Arc::new(config))?;
    let own = tls.socket().local_addr().map_err(|e| Error::io(hosts, &e))?;
    let JoinResponse::Certificate { root, certificate, node } = round_trip(&tls, &request)? else {
        return Err(Error::new(Kind::Io, "join: unexpected response from the cluster"));
    };
    save_credentials(&state.join(DIR), &root, &key, &certificate).map_err(|e| Error::io("join", &e))?;
    Ok((node.map(NodeId), own))
}

/// Lets a former leader rejoin its cluster as a new node. No join token is needed, because the machine still
/// has the CA key.
/// - `old` is the previous data directory, which holds the CA key.
/// - `new` is the data directory of the new node.
/// - `known` lists possible addresses of the current leader. If it is empty, the other nodes are asked for
///   the address.
///
/// Returns the leader's address, the new node ID and the local address.
///
/// # Errors
/// As [`join`], or `TimedOut` if no node knows the leader.
pub fn rejoin(old: &Path, new: &Path, known: &[SocketAddr]) -> Result<(SocketAddr, NodeId, SocketAddr)> {
    let identity = Identity::load(old)?;
    let secret = rejoin_secret(old).map_err(|e| Error::io("join", &e))?;
    let token = JoinToken { root: identity.root_fingerprint(), secret };
    let mut failed = Error::new(Kind::TimedOut, "no machine reported the address of the current leader");
    let mut others = MemberList::load(old)?.members;
    others.retain(|member| member.state.is_none() && known.is_empty());
    let request = |member: MemberEntry| {
        let node = ShardClient::for_mount(NodeId(member.id), member.addr, &identity).ok()?;
        node.leader_addr(FRAME_DEADLINE)
    };
    for leader in known.iter().copied().chain(others.into_iter().filter_map(request)) {
        match join(&leader.to_string(), &token, new, true) {
            Ok((Some(node), own)) => return Ok((leader, node, own)),
            Ok(_) => {}
            Err(e) => failed = e,
        }
    }
    Err(failed)
}

/// Tells the leader where this node listens for shard requests.
///
/// # Errors
/// As [`join`].
pub fn announce(host: &str, state: &Path, node: NodeId, addr: SocketAddr) -> Result<()> {
    call_leader(host, state, &JoinRequest::Node { id: node.0, addr }).map(drop)
}

/// The start of the name of a machine that only runs jobs.
pub const WORKER_PREFIX: &str = "worker-";

/// Tells the leader that this machine only runs jobs, and returns a new name for it.
///
/// # Errors
/// As [`join`].
pub fn announce_worker(host: &str, state: &Path) -> Result<String> {
    call_leader(host, state, &JoinRequest::Worker)?;
    Ok(format!(
        "{WORKER_PREFIX}{:08x}",
        super::certificate::worker_number(&Identity::load(state)?.chain()[0])
    ))
}

/// Asks the leader for the tokens with which machines can still join. `state` must be the data directory of a storage
/// node.
///
/// # Errors
/// As [`join`].
pub fn list_tokens(host: &str, state: &Path) -> Result<Vec<ActiveToken>> {
    match call_leader(host, state, &JoinRequest::Tokens)? {
        JoinResponse::Tokens(tokens) => Ok(tokens),
        _ => Err(Error::new(Kind::Io, "join: unexpected response from the cluster")),
    }
}

/// Asks the leader to withdraw a token. The machines that have joined with it stay in the cluster.
///
/// # Errors
/// As [`list_tokens`], or `NotFound`.
pub fn withdraw_token(host: &str, state: &Path, id: &str) -> Result<()> {
    call_leader(host, state, &JoinRequest::WithdrawToken(id.to_owned())).map(drop)
}

/// Asks the leader to create a join token with [`JoinToken::issue`]. `state` must be the data directory of a
/// storage node.
///
/// # Errors
/// As [`join`].
pub fn request_token(host: &str, state: &Path, joins: u32, guest: Option<&GuestRights>) -> Result<JoinToken> {
    match call_leader(host, state, &JoinRequest::Token { joins, guest: guest.map(GuestRights::text) })? {
        JoinResponse::Token(token) => token.parse().map_err(|why: String| Error::new(Kind::Invalid, why)),
        _ => Err(Error::new(Kind::Io, "join: unexpected response from the cluster")),
    }
}

/// Sends a request to the leader, authenticated with this machine's certificate. The `host` argument lists
/// the hosts at which to start looking for the leader, as `HOST:PORT,…`.
pub(crate) fn call_leader(host: &str, state: &Path, request: &JoinRequest) -> Result<JoinResponse> {
    let leader = Arc::new(LeaderLocator::new(host, Identity::load(state)?, PROTOCOL)?);
    let until = Instant::now() + ELECTION_TIMEOUT;
    loop {
        match leader.connect() {
            Ok(tls) => return round_trip(&tls, request),
            // A node responded but is not the leader. Retry, because an election may be in progress.
            Err(e) if e.kind() == ErrorKind::NotConnected && Instant::now() < until => {}
            Err(e) => return Err(Error::io("connect", &e)),
        }
    }
}
