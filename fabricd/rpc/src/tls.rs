//! Who may speak over the network: TLS 1.3 with certificates of the cluster's own authority at both ends.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use kos_types::{Error, Kind, NodeId, Result, lock};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, RootCertStore};

use crate::authority::Authority;
use crate::roster::Roster;
use crate::tls_stream::TlsStream;

/// Where a state directory has what its node proves itself with.
pub(crate) const DIR: &str = "tls";
/// The certificate of the cluster's authority.
pub(crate) const ROOT: &str = "ca.pem";
pub(crate) const CERTIFICATE: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";
/// The name in the certificate of each node.
const ANY_NODE: &str = "node.kosfs";
/// No node has this number: whoever is called by it may be any of them.
pub(crate) const ANYBODY: NodeId = NodeId(0);
/// The name in the certificate of a machine that only mounts.
const MOUNT: &str = "mount.kosfs";
/// The same of one that is let in to a part, as a file beside the authority says.
const GUEST: &str = "guest.kosfs";

/// For whom a certificate is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Who {
    Node(NodeId),
    Mount,
    Guest,
}

impl Who {
    /// Whoever proves himself with this.
    pub(crate) fn of(chain: &[CertificateDer<'_>]) -> Self {
        // A node's own number ends the search.
        let mut nodes = (1..=u16::MAX).map(|node| Self::Node(NodeId(node)));
        match is_node(Some(chain)).then(|| nodes.find(|&node| is_a(Some(chain), node))).flatten() {
            Some(node) => node,
            None if is_a(Some(chain), Self::Guest) => Self::Guest,
            None => Self::Mount,
        }
    }
}

/// How the end greets that is asked, and who may ask it.
#[derive(Debug)]
pub(crate) struct ServerConfig {
    state: PathBuf,
    protocols: Vec<Vec<u8>>,
    for_all: bool,
    /// When its certificate was written: it may get another one meanwhile.
    current: Mutex<(Option<SystemTime>, Arc<rustls::ServerConfig>)>,
    pub(crate) roster: Arc<Roster>,
}

impl ServerConfig {
    /// As its state directory has it now.
    pub(crate) fn current(&self) -> Arc<rustls::ServerConfig> {
        let written = written(&self.state);
        let mut current = lock(&self.current);
        // While another one is being made there is none.
        if written.is_some() && written != current.0 {
            match Identity::of(&self.state).and_then(|own| own.server_of(&self.protocols, self.for_all)) {
                Ok(next) => *current = (written, next),
                Err(e) => kos_types::log!("kos-rpc: cannot load the renewed certificate: {e}"),
            }
        }
        Arc::clone(&current.1)
    }
}

/// When a certificate was written.
fn written(state: &Path) -> Option<SystemTime> {
    std::fs::metadata(state.join(DIR).join(CERTIFICATE)).and_then(|about| about.modified()).ok()
}

/// Who this end is, and whom it believes.
pub struct Identity {
    provider: Arc<CryptoProvider>,
    root: CertificateDer<'static>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    state: PathBuf,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

fn invalid(what: &str, e: impl fmt::Display) -> Error {
    Error::new(Kind::Invalid, format!("{what}: {e}"))
}

impl Identity {
    /// What a state directory has for its node.
    ///
    /// # Errors
    /// `Invalid` with the file that is missing or damaged.
    pub fn of(state: &Path) -> Result<Self> {
        let dir = &state.join(DIR);
        if Authority::is_of(state) && !dir.join(CERTIFICATE).exists() {
            // It was to have another one.
            let made = Authority::of(state).and_then(|authority| authority.admit(NodeId::FIRST, state));
            made.map_err(|e| invalid(&at(dir, CERTIFICATE), e))?;
        }
        let mut roots = RootCertStore::empty();
        let trusted = certificates(dir, ROOT)?;
        for root in &trusted {
            roots.add(root.clone()).map_err(|e| invalid(&at(dir, ROOT), e))?;
        }
        let key = PrivateKeyDer::from_pem_file(dir.join(KEY)).map_err(|e| invalid(&at(dir, KEY), e))?;
        let mut provider = default_provider();
        // With a key of 256 bits, which would come first, each byte takes a quarter more of the processors' time.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);
        let (roots, chain) = (Arc::new(roots), certificates(dir, CERTIFICATE)?);
        Ok(Self { provider, root: trusted[0].clone(), roots, chain, key, state: state.to_owned() })
    }

    /// What it proves itself with.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Which node it is, if it is one.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        // A node's own name is the first.
        (1..=u16::MAX).map(NodeId).find(|&node| is_a(Some(&self.chain), Who::Node(node)))
    }

    /// The state directory it is of.
    pub(crate) fn state(&self) -> &Path {
        &self.state
    }

    pub(crate) fn root_fingerprint(&self) -> [u8; 16] {
        fingerprint(&self.root)
    }

    /// For who is asked: only members of the cluster get through.
    pub(crate) fn server(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        self.served_by(protocols, false)
    }

    /// The same of the leader, also for machines without a certificate, which want to join. They are shown who signs.
    pub(crate) fn server_for_all(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        Roster::of(&self.state)?.lead()?;
        self.served_by(protocols, true)
    }

    fn served_by(&self, protocols: &[&[u8]], for_all: bool) -> Result<Arc<ServerConfig>> {
        let (state, roster) = (self.state.clone(), Roster::of(&self.state)?);
        let protocols: Vec<_> = protocols.iter().map(|name| name.to_vec()).collect();
        let current = Mutex::new((written(&state), self.server_of(&protocols, for_all)?));
        Ok(Arc::new(ServerConfig { state, protocols, for_all, current, roster }))
    }

    fn server_of(&self, protocols: &[Vec<u8>], for_all: bool) -> Result<Arc<rustls::ServerConfig>> {
        let failed = |e: &dyn fmt::Display| invalid("TLS", e);
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(&self.provider));
        let clients = if for_all { clients.allow_unauthenticated() } else { clients };
        let clients = clients.build().map_err(|e| failed(&e))?;
        let mut chain = self.chain.clone();
        chain.extend(for_all.then(|| self.root.clone()));
        let mut config = rustls::ServerConfig::builder_with_details(
            Arc::clone(&self.provider),
            Arc::new(CertificateClock),
        )
        .with_protocol_versions(&[&TLS13])
        .map_err(|e| failed(&e))?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, self.key.clone_key())
        .map_err(|e| failed(&e))?;
        config.alpn_protocols = protocols.to_vec();
        // Connections are kept: there is nothing to resume.
        config.send_tls13_tickets = 0;
        config.enable_secret_extraction = true;
        Ok(Arc::new(config))
    }

    /// For who asks.
    pub(crate) fn client(&self, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
        let failed = |e: rustls::Error| invalid("TLS", e);
        let mut roots = Arc::clone(&self.roots);
        if !Authority::is_of(&self.state) {
            // Who belongs to the cluster no more may have an earlier key of it. Only the leader knows whom it calls.
            let mut newest = RootCertStore::empty();
            newest.add(self.root.clone()).map_err(failed)?;
            roots = Arc::new(newest);
        }
        let mut config =
            ClientConfig::builder_with_details(Arc::clone(&self.provider), Arc::new(CertificateClock))
                .with_protocol_versions(&[&TLS13])
                .map_err(failed)?
                .with_root_certificates(roots)
                .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
                .map_err(failed)?;
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// The time at which certificates are checked. They are valid from 1975 to 4096 and are revoked by the allowlist, so the machine's
/// clock adds nothing, and a machine that boots with its clock at 1970 would reject them all.
#[derive(Debug)]
pub(crate) struct CertificateClock;

impl rustls::time_provider::TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        const YEAR_2000: Duration = Duration::from_hours(262_968);
        Some(UnixTime::since_unix_epoch(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().max(YEAR_2000)))
    }
}

/// The public key in a certificate.
pub(crate) fn key_in(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(parsed.subject_public_key_info().to_vec())
}

/// A short name of bytes that nobody finds others for.
pub(crate) fn fingerprint(bytes: &[u8]) -> [u8; 16] {
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
    name
}

/// Those in a file, one at least.
pub(crate) fn certificates(dir: &Path, name: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_file_iter(dir.join(name))
        .and_then(Iterator::collect::<std::result::Result<Vec<_>, _>>);
    match found {
        Ok(found) if found.is_empty() => Err(invalid(&at(dir, name), "no certificate was found")),
        found => found.map_err(|e| invalid(&at(dir, name), e)),
    }
}

fn at(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// The names in a certificate; a node has its own and that of any.
pub(crate) fn names_of(who: Who) -> Vec<String> {
    match who {
        Who::Node(node) => vec![own_name(node), ANY_NODE.to_owned()],
        Who::Mount => vec![MOUNT.to_owned()],
        Who::Guest => vec![GUEST.to_owned()],
    }
}

fn own_name(node: NodeId) -> String {
    format!("node-{}.kosfs", node.0)
}

/// The name by which a node is believed to be that one.
pub(crate) fn name_of(node: NodeId) -> Result<ServerName<'static>> {
    let name = if node == ANYBODY { ANY_NODE.to_owned() } else { own_name(node) };
    ServerName::try_from(name).map_err(|e| invalid("TLS", e))
}

/// What it takes to call a node, which must prove that it is that one.
pub(crate) struct Caller {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    roster: Arc<Roster>,
}

impl Caller {
    pub(crate) fn new(own: &Identity, protocol: &[u8], node: NodeId) -> Result<Self> {
        Ok(Self { config: own.client(protocol)?, name: name_of(node)?, roster: Roster::of(&own.state)? })
    }

    /// Call it at an address, which takes the connection within `limit`; for `patience` see [`TlsStream::connect`].
    pub(crate) fn call(
        &self,
        addr: SocketAddr,
        limit: Duration,
        patience: Duration,
    ) -> io::Result<TlsStream> {
        let socket = TcpStream::connect_timeout(&addr, limit)?;
        let stream = TlsStream::connect(socket, &self.config, self.name.clone(), patience)?;
        if stream.is_known(&self.roster, false) {
            return Ok(stream);
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "this machine was removed from the cluster"))
    }
}

/// Whether the other end is a node: other certificates of the authority are for mounts.
pub(crate) fn is_node(chain: Option<&[CertificateDer<'_>]>) -> bool {
    ServerName::try_from(ANY_NODE).is_ok_and(|name| is_named(chain, &name))
}

/// Whether the other end is this.
pub(crate) fn is_a(chain: Option<&[CertificateDer<'_>]>, who: Who) -> bool {
    let name = names_of(who).swap_remove(0);
    ServerName::try_from(name).is_ok_and(|name| is_named(chain, &name))
}

/// Whether a certificate has this name.
pub(crate) fn is_named(chain: Option<&[CertificateDer<'_>]>, name: &ServerName<'_>) -> bool {
    let certificate = chain.and_then(<[_]>::first).and_then(|first| ParsedCertificate::try_from(first).ok());
    certificate.is_some_and(|certificate| verify_server_name(&certificate, name).is_ok())
}
