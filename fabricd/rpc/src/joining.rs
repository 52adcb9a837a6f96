//! The protocol for joining a cluster. A machine exchanges a join token for a TLS certificate. A storage node
//! then uses the certificate to register its address with the leader.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, NodeId, Result, lock};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, aws_lc_rs::default_provider, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::authority::{Authority, keep};
use crate::client::Refused;
use crate::forgetting;
use crate::frame;
use crate::limits::{FRAME_DEADLINE, NODES_MAX};
use crate::machine::{CONNECT_LIMIT, Machine};
use crate::members::{Cluster, Member};
use crate::message::{decode, encode};
use crate::renewing;
use crate::rights::Rights;
use crate::roster::{Leaver, Roster};
use crate::shards::client::ShardClient;
use crate::signpost;
use crate::tls::{ANYBODY, CertificateClock, DIR, Identity, Who, fingerprint, is_named, is_node, name_of};
use crate::tls_stream::TlsStream;
use crate::token::{PART, Token, own_secret, redeem};

/// The ALPN name of the join protocol. Increment its version after an incompatible change.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-join/1";
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// Redeems a join token for a certificate for this public key, as either a storage node or a mount-only
    /// machine.
    Certificate { secret: [u8; PART], key: Vec<u8>, is_node: bool },
    /// Registers or updates the address at which a node serves shards.
    Node { id: u16, addr: SocketAddr },
    /// Requests the allowlist of machines.
    Keys,
    /// Revokes a machine's access to the cluster.
    Forget(Leaver),
    /// Requests a certificate for the caller's existing public key, signed with the current CA key.
    Renew { key: Vec<u8> },
    /// Requests a join token for up to `joins` machines. For a guest token, `guest` holds the permissions.
    Token { joins: u32, guest: Option<String> },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Told {
    Certificate {
        root: String,
        certificate: String,
        node: Option<u16>,
    },
    /// The node was added, or its address was updated.
    Done,
    Known,
    /// The allowlist, in the format of [`Roster::text`].
    Keys(String),
    Token(String),
}

type Outcome = std::result::Result<Told, (Kind, String)>;

/// The timeout for finding the leader through a list of hosts. It allows for slow DNS lookups.
const SEARCH_LIMIT: Duration = Duration::from_secs(30);

/// How long a request waits for a leader to be elected.
const ELECTION_LIMIT: Duration = Duration::from_secs(5);

/// The signature algorithm for the keys of joining machines.
const KIND: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;
const KEY_BYTES: usize = 65;

/// A public key of another machine.
pub(crate) struct Key(pub(crate) Vec<u8>);

impl PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        KIND
    }
}

/// Serves one request of the join protocol. Calls `has_new_node` if a node was added or changed its address.
pub(crate) fn serve(tls: &TlsStream, state: &Path, has_new_node: impl FnOnce()) -> io::Result<()> {
    let mut message = Vec::new();
    let Some(_) = frame::receive(tls, &mut message)? else { return Ok(()) };
    let answer = decode(&message).and_then(|ask| admit(tls, state, ask));
    let has_joined = answer == Ok(Told::Done);
    let answer: Outcome = answer.map_err(|e| (e.kind(), e.to_string()));
    let sent = frame::send(tls, &encode(&answer).map_err(io::Error::other)?, b"");
    if has_joined {
        has_new_node();
    }
    sent
}

fn admit(tls: &TlsStream, state: &Path, ask: Ask) -> Result<Told> {
    /// Serializes requests, so that two machines never get the same node ID or update a file concurrently.
    static ONE: Mutex<()> = Mutex::new(());
    let _one = lock(&ONE);
    let failed = |e: io::Error| Error::io("join", &e);
    let mut cluster = Cluster::of(state)?;
    match ask {
        Ask::Certificate { secret, key, is_node } => {
            if key.len() != KEY_BYTES {
                return Err(Error::new(Kind::Invalid, "join: the request has no valid public key"));
            }
            if is_node && cluster.members.len() + 1 >= NODES_MAX {
                return Err(Error::new(
                    Kind::Busy,
                    format!("the cluster already has the maximum of {NODES_MAX} nodes"),
                ));
            }
            let guest = redeem(state, secret, is_node)?;
            let node = is_node.then(|| Authority::next_node(state, &cluster.members)).transpose();
            let node = node.map_err(failed)?;
            let authority = Authority::of(state).map_err(failed)?;
            let who = match node {
                Some(node) => Who::Node(node),
                None if guest.is_some() => Who::Guest,
                None => Who::Mount,
            };
            let certificate = authority.sign(who, &Key(key)).map_err(failed)?;
            let own = CertificateDer::from_pem_slice(certificate.as_bytes());
            let own = own.map_err(|e| failed(io::Error::other(e)))?;
            if let Some(rights) = guest {
                rights.grant(state, &own).map_err(failed)?;
            }
            let from = tls.socket().peer_addr().map_err(failed)?;
            Roster::of(state)?.admit(&[own], Some(from.ip()))?;
            let (root, node) = (authority.certificate().to_owned(), node.map(|node| node.0));
            Ok(Told::Certificate { root, certificate, node })
        }
        Ask::Node { id, addr } => {
            if !is_named(tls.peer().as_deref(), &name_of(NodeId(id))?) {
                return Err(Error::new(
                    Kind::NotPermitted,
                    format!("the caller does not have the certificate of node {id}"),
                ));
            }
            let before = cluster.members.iter().find(|member| member.id == id);
            if before.is_some_and(|before| before.addr == addr) {
                return Ok(Told::Known);
            }
            // Preserve the data directory path, which is recorded for nodes on the leader's machine.
            let member = Member { id, addr, state: before.and_then(|before| before.state.clone()) };
            cluster.members.retain(|member| member.id != id);
            cluster.members.push(member);
            cluster.write(state).map_err(failed)?;
            Ok(Told::Done)
        }
        Ask::Keys => forgetting::tell(tls, state),
        Ask::Forget(leaver) => forgetting::forget_here(tls, state, cluster, leaver),
        Ask::Renew { key } if key.len() == KEY_BYTES => renewing::sign_again(tls, state, key),
        Ask::Renew { .. } => Err(Error::new(Kind::Invalid, "join: the request has no valid public key")),
        Ask::Token { joins, guest } if is_node(tls.peer().as_deref()) => {
            let guest = guest.as_deref().map(Rights::parse).transpose()?;
            Token::issue(state, joins, guest).map(|token| Told::Token(token.to_string()))
        }
        Ask::Token { .. } => {
            Err(Error::new(Kind::NotPermitted, "only a machine that stores data can create join tokens"))
        }
    }
}

/// A certificate verifier that trusts only the CA whose fingerprint is in the join token.
#[derive(Debug)]
struct Named {
    root: [u8; PART],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Named {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        let root = others.iter().find(|other| fingerprint(other) == self.root);
        let root = root.ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider));
        let verifier = verifier.build().map_err(|e| rustls::Error::General(e.to_string()))?;
        verifier.verify_server_cert(server, &[], name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Joins a cluster through one of `hosts` (`HOST:PORT,…`), and stores the issued TLS credentials in the data
/// directory `state`. Returns the new node ID if `is_node` is set, and the local address of the connection to
/// the leader.
///
/// # Errors
/// `NotPermitted` if the token is not valid; `Io`.
pub fn join(hosts: &str, token: &Token, state: &Path, is_node: bool) -> Result<(Option<NodeId>, SocketAddr)> {
    let invalid = |e: &dyn fmt::Display| Error::new(Kind::Invalid, format!("TLS: {e}"));
    let provider = Arc::new(default_provider());
    let named = Named { root: token.root, provider: Arc::clone(&provider) };
    let mut config = ClientConfig::builder_with_details(provider, Arc::new(CertificateClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| invalid(&e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(named))
        .with_no_client_auth();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let key = KeyPair::generate_for(KIND).map_err(|e| invalid(&e))?;
    let ask = Ask::Certificate { secret: token.secret, key: key.der_bytes().to_vec(), is_node };
    let tls = greet(hosts, &Arc::new(config))?;
    let own = tls.socket().local_addr().map_err(|e| Error::io(hosts, &e))?;
    let Told::Certificate { root, certificate, node } = talk(&tls, &ask)? else {
        return Err(Error::new(Kind::Io, "join: unexpected response from the cluster"));
    };
    keep(&state.join(DIR), &root, &key, &certificate).map_err(|e| Error::io("join", &e))?;
    Ok((node.map(NodeId), own))
}

/// Rejoins a replaced leader to its cluster as a new node with the data directory `new`. The CA key in its
/// previous data directory `old` substitutes for a token. Tries the leader addresses in `known`, or asks the
/// other nodes if that is empty. Returns the leader's address, the new node ID and the local address.
///
/// # Errors
/// As [`join`], or `TimedOut` if no node knows the leader.
pub fn join_again(old: &Path, new: &Path, known: &[SocketAddr]) -> Result<(SocketAddr, NodeId, SocketAddr)> {
    let identity = Identity::of(old)?;
    let secret = own_secret(old).map_err(|e| Error::io("join", &e))?;
    let token = Token { root: identity.root_fingerprint(), secret };
    let mut failed = Error::new(Kind::TimedOut, "no machine reported the address of the current leader");
    let mut others = Cluster::of(old)?.members;
    others.retain(|member| member.state.is_none() && known.is_empty());
    let ask = |member: Member| {
        let node = ShardClient::for_mount(NodeId(member.id), member.addr, &identity).ok()?;
        node.first(FRAME_DEADLINE)
    };
    for first in known.iter().copied().chain(others.into_iter().filter_map(ask)) {
        match join(&first.to_string(), &token, new, true) {
            Ok((Some(node), own)) => return Ok((first, node, own)),
            Ok(_) => {}
            Err(e) => failed = e,
        }
    }
    Err(failed)
}

/// Registers with the leader the address at which this node serves shards.
///
/// # Errors
/// As [`join`].
pub fn announce(host: &str, state: &Path, node: NodeId, addr: SocketAddr) -> Result<()> {
    ask_leader(host, state, &Ask::Node { id: node.0, addr }).map(drop)
}

/// Asks the leader to create a join token with [`Token::issue`]. `state` must be the data directory of a
/// storage node.
///
/// # Errors
/// As [`join`].
pub fn ask_for_token(host: &str, state: &Path, joins: u32, guest: Option<&Rights>) -> Result<Token> {
    match ask_leader(host, state, &Ask::Token { joins, guest: guest.map(Rights::text) })? {
        Told::Token(token) => token.parse().map_err(|why: String| Error::new(Kind::Invalid, why)),
        _ => Err(Error::new(Kind::Io, "join: unexpected response from the cluster")),
    }
}

/// Finds the leader through `host` (`HOST:PORT,…`) and sends it a request, authenticated with this machine's
/// certificate.
pub(crate) fn ask_leader(host: &str, state: &Path, ask: &Ask) -> Result<Told> {
    let leader = Arc::new(Machine::new(host, Identity::of(state)?, PROTOCOL)?);
    let until = Instant::now() + ELECTION_LIMIT;
    loop {
        match leader.connect() {
            Ok(tls) => return talk(&tls, ask),
            // A node responded but is not the leader. Retry, because an election may be in progress.
            Err(e) if e.kind() == ErrorKind::NotConnected && Instant::now() < until => {}
            Err(e) => return Err(Error::io("connect", &e)),
        }
    }
}

/// Contacts all `hosts` in parallel, following redirects, and returns the first TLS connection to the leader.
fn greet(hosts: &str, config: &Arc<ClientConfig>) -> Result<TlsStream> {
    let (meets, met) = mpsc::channel();
    let mut left: Vec<_> = hosts.split(',').collect();
    for host in left.clone() {
        let (host, config, meets) = (host.to_owned(), Arc::clone(config), meets.clone());
        let name = name_of(ANYBODY)?;
        let visit = move || {
            let greet =
                |host: &str| TlsStream::connect(connect(host)?, &config, name.clone(), FRAME_DEADLINE);
            let tls = match greet(&host) {
                Err(e) if e.kind() == ErrorKind::NotConnected => {
                    connect(&host).and_then(signpost::ask).and_then(|leader| greet(&leader.to_string()))
                }
                tls => tls,
            };
            // The receiver is gone if another thread reached the leader first.
            drop(meets.send((host, tls)));
        };
        thread::Builder::new().name("join".into()).spawn(visit).map_err(|e| Error::io("thread", &e))?;
    }
    let until = Instant::now() + SEARCH_LIMIT;
    let mut failed = Vec::new();
    while !left.is_empty() {
        match met.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok((_, Ok(tls))) => return Ok(tls),
            Ok((host, Err(e))) => {
                left.retain(|other| *other != host);
                failed.push(Error::io(&host, &e));
            }
            Err(_) => failed.extend(left.drain(..).map(|host| Error::io(host, &ErrorKind::TimedOut.into()))),
        }
    }
    match &failed[..] {
        [one] => Err(one.clone()),
        several => {
            let why: Vec<_> = several.iter().map(ToString::to_string).collect();
            Err(Error::new(Kind::Io, why.join("; ")))
        }
    }
}

/// Connect to the first address of `HOST:PORT` that answers.
fn connect(host: &str) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(ErrorKind::NotFound, "the host name does not resolve to an address");
    for addr in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&addr, CONNECT_LIMIT) {
            Ok(socket) => return Ok(socket),
            Err(e) => failed = e,
        }
    }
    Err(failed)
}

pub(crate) fn talk(tls: &TlsStream, ask: &Ask) -> Result<Told> {
    let exchange = || {
        frame::send(tls, &encode(ask).map_err(io::Error::other)?, b"")?;
        let mut message = Vec::new();
        frame::receive(tls, &mut message)?.ok_or(ErrorKind::UnexpectedEof)?;
        decode::<Outcome>(&message).map_err(io::Error::other)
    };
    let outcome = exchange().map_err(|e| match Refused::by_network(&e) {
        Refused::ForGood(why) => why,
        _ => Error::io("answer", &e),
    })?;
    outcome.map_err(|(kind, why)| Error::new(kind, why))
}
