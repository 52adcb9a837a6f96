//! Mutual authentication between machines, using TLS 1.3 and certificates from the cluster's own CA.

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

use crate::auth::allowlist::Allowlist;
use crate::auth::authority::CertificateAuthority;
use crate::transport::tls_stream::TlsStream;

/// The subdirectory of a data directory that holds the TLS credentials.
pub(crate) const DIR: &str = "tls";
/// The file with the certificates of the cluster's CA.
pub(crate) const ROOT: &str = "ca.pem";
pub(crate) const CERTIFICATE: &str = "cert.pem";
pub(crate) const KEY: &str = "key.pem";
/// A DNS name that all node certificates share. Each certificate also contains a name that is unique to its
/// node.
const ANY_NODE: &str = "node.kosfs";
/// A wildcard node ID. A connection made with it accepts any node's certificate.
pub(crate) const ANY_NODE_ID: NodeId = NodeId(0);
/// The DNS name in the certificate of a mount-only machine.
const MOUNT: &str = "mount.kosfs";
/// The DNS name in a guest's certificate. The guest's permissions are stored separately, in the CA's
/// directory.
const GUEST: &str = "guest.kosfs";

/// The role that a certificate gives its holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRole {
    Node(NodeId),
    Mount,
    Guest,
}

impl PeerRole {
    /// Determines the role from the names in a certificate chain.
    pub(crate) fn from_chain(chain: &[CertificateDer<'_>]) -> Self {
        // For a node's certificate, find the node ID by trying each possible ID until one matches. Skip the
        // search for other certificates, where it would try every ID in vain.
        let mut nodes = (1..=u16::MAX).map(|node| Self::Node(NodeId(node)));
        match is_node(Some(chain)).then(|| nodes.find(|&node| has_role(Some(chain), node))).flatten() {
            Some(node) => node,
            None if has_role(Some(chain), Self::Guest) => Self::Guest,
            None => Self::Mount,
        }
    }
}

/// A server's TLS configuration, and the allowlist of peers that may connect.
#[derive(Debug)]
pub(crate) struct ServerConfig {
    state: PathBuf,
    protocols: Vec<Vec<u8>>,
    allow_anonymous: bool,
    /// The cached rustls configuration, with the mtime that the certificate file had when it was loaded. If
    /// the file's mtime changes, the certificate was renewed.
    current: Mutex<(Option<SystemTime>, Arc<rustls::ServerConfig>)>,
    pub(crate) allowlist: Arc<Allowlist>,
}

impl ServerConfig {
    /// Returns the rustls configuration, reloading it if the certificate file has changed.
    pub(crate) fn current(&self) -> Arc<rustls::ServerConfig> {
        let written = certificate_mtime(&self.state);
        let mut current = lock(&self.current);
        // The certificate file is briefly missing during a key rotation. Keep the old configuration in that
        // case.
        if written.is_some() && written != current.0 {
            match Identity::load(&self.state)
                .and_then(|own| own.rustls_server_config(&self.protocols, self.allow_anonymous))
            {
                Ok(next) => *current = (written, next),
                Err(e) => kos_types::log!("kos-rpc: cannot load the renewed certificate: {e}"),
            }
        }
        Arc::clone(&current.1)
    }
}

/// Returns the mtime of the machine's certificate file.
fn certificate_mtime(state: &Path) -> Option<SystemTime> {
    std::fs::metadata(state.join(DIR).join(CERTIFICATE)).and_then(|metadata| metadata.modified()).ok()
}

/// A machine's TLS credentials: its key, its certificate chain and the CA certificates that it trusts.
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
    /// Loads the TLS credentials from a data directory.
    ///
    /// # Errors
    /// `Invalid`, naming the file that is missing or corrupted.
    pub fn load(state: &Path) -> Result<Self> {
        let dir = &state.join(DIR);
        if CertificateAuthority::exists_in(state) && !dir.join(CERTIFICATE).exists() {
            // An interrupted key rotation removed the certificate, so issue a new one.
            CertificateAuthority::finish_rotation(state)
                .map_err(|e| invalid(&display_path(dir, CERTIFICATE), e))?;
        }
        let mut roots = RootCertStore::empty();
        let trusted = certificates(dir, ROOT)?;
        for root in &trusted {
            roots.add(root.clone()).map_err(|e| invalid(&display_path(dir, ROOT), e))?;
        }
        let key =
            PrivateKeyDer::from_pem_file(dir.join(KEY)).map_err(|e| invalid(&display_path(dir, KEY), e))?;
        let mut provider = default_provider();
        // Prefer AES-128. The default, AES-256, takes about 25% more CPU time per byte.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);
        let (roots, chain) = (Arc::new(roots), certificates(dir, CERTIFICATE)?);
        Ok(Self { provider, root: trusted[0].clone(), roots, chain, key, state: state.to_owned() })
    }

    /// Returns this machine's certificate chain.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// Returns the node ID in this machine's certificate, or `None` if it is not a node certificate.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        // Find this machine's node ID by trying every possible ID. Each ID has its own DNS name, and the
        // certificate contains only one of those names.
        (1..=u16::MAX).map(NodeId).find(|&node| has_role(Some(&self.chain), PeerRole::Node(node)))
    }

    /// Returns the data directory from which the credentials were loaded.
    pub(crate) fn state(&self) -> &Path {
        &self.state
    }

    pub(crate) fn root_fingerprint(&self) -> [u8; 16] {
        fingerprint(&self.root)
    }

    /// Builds a server configuration that requires a client certificate from the cluster's CA.
    pub(crate) fn server_config(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        self.build_server_config(protocols, false)
    }

    /// Builds the leader's server configuration. Clients may connect without a certificate, because a joining
    /// machine has none yet. The leader sends them the CA certificate.
    pub(crate) fn leader_server_config(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        Allowlist::load(&self.state)?.become_leader()?;
        self.build_server_config(protocols, true)
    }

    fn build_server_config(&self, protocols: &[&[u8]], allow_anonymous: bool) -> Result<Arc<ServerConfig>> {
        let (state, allowlist) = (self.state.clone(), Allowlist::load(&self.state)?);
        let protocols: Vec<_> = protocols.iter().map(|name| name.to_vec()).collect();
        let current =
            Mutex::new((certificate_mtime(&state), self.rustls_server_config(&protocols, allow_anonymous)?));
        Ok(Arc::new(ServerConfig { state, protocols, allow_anonymous, current, allowlist }))
    }

    fn rustls_server_config(
        &self,
        protocols: &[Vec<u8>],
        allow_anonymous: bool,
    ) -> Result<Arc<rustls::ServerConfig>> {
        let failed = |e: &dyn fmt::Display| invalid("TLS", e);
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(&self.provider));
        let clients = if allow_anonymous { clients.allow_unauthenticated() } else { clients };
        let clients = clients.build().map_err(|e| failed(&e))?;
        let mut chain = self.chain.clone();
        chain.extend(allow_anonymous.then(|| self.root.clone()));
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
        // Connections are long-lived, so session resumption is not needed.
        config.send_tls13_tickets = 0;
        config.enable_secret_extraction = true;
        Ok(Arc::new(config))
    }

    /// Builds a client configuration for the given ALPN protocol.
    pub(crate) fn client_config(&self, protocol: &[u8]) -> Result<Arc<ClientConfig>> {
        let failed = |e: rustls::Error| invalid("TLS", e);
        let mut roots = Arc::clone(&self.roots);
        if !CertificateAuthority::exists_in(&self.state) {
            // This machine is not the leader, so trust only the newest CA key. A revoked machine may know an
            // older key, and could sign certificates with it.
            //
            // Only the leader can safely accept older keys. It checks each peer against the authoritative
            // list of machines that may connect.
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

/// The clock for checking certificate validity. It never reports a time before the year 2000, because a
/// machine that boots with its clock at 1970 would otherwise reject every certificate. This costs no
/// security: certificates are valid from 1975 to 4096, and access is revoked through the allowlist instead.
#[derive(Debug)]
pub(crate) struct CertificateClock;

impl CertificateClock {
    pub(crate) fn now() -> UnixTime {
        const YEAR_2000: Duration = Duration::from_hours(262_968);
        UnixTime::since_unix_epoch(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().max(YEAR_2000))
    }
}

impl rustls::time_provider::TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(Self::now())
    }
}

/// The public key in a certificate.
pub(crate) fn public_key_of(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(parsed.subject_public_key_info().to_vec())
}

/// Returns the first 128 bits of the BLAKE3 hash of `bytes`.
pub(crate) fn fingerprint(bytes: &[u8]) -> [u8; 16] {
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
    name
}

/// Reads all certificates from a PEM file. Fails if the file contains none.
pub(crate) fn certificates(dir: &Path, name: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_file_iter(dir.join(name))
        .and_then(Iterator::collect::<std::result::Result<Vec<_>, _>>);
    match found {
        Ok(found) if found.is_empty() => Err(invalid(&display_path(dir, name), "no certificate was found")),
        found => found.map_err(|e| invalid(&display_path(dir, name), e)),
    }
}

fn display_path(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// Returns the DNS names for a certificate with this role. A node gets its own name, followed by the name
/// that all nodes share.
pub(crate) fn names_of(role: PeerRole) -> Vec<String> {
    match role {
        PeerRole::Node(node) => vec![own_name(node), ANY_NODE.to_owned()],
        PeerRole::Mount => vec![MOUNT.to_owned()],
        PeerRole::Guest => vec![GUEST.to_owned()],
    }
}

fn own_name(node: NodeId) -> String {
    format!("node-{}.kosfs", node.0)
}

/// Returns the DNS name that a node's certificate must contain.
pub(crate) fn name_of(node: NodeId) -> Result<ServerName<'static>> {
    let name = if node == ANY_NODE_ID { ANY_NODE.to_owned() } else { own_name(node) };
    ServerName::try_from(name).map_err(|e| invalid("TLS", e))
}

/// Opens TLS connections to one node, and verifies the node's identity.
pub(crate) struct TlsConnector {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    allowlist: Arc<Allowlist>,
}

impl TlsConnector {
    pub(crate) fn new(own: &Identity, protocol: &[u8], node: NodeId) -> Result<Self> {
        Ok(Self {
            config: own.client_config(protocol)?,
            name: name_of(node)?,
            allowlist: Allowlist::load(&own.state)?,
        })
    }

    /// Connects to `addr` and checks the peer against the allowlist. `connect_timeout` applies to the TCP
    /// connect. `io_timeout` applies to the TLS handshake and to each later read and write.
    pub(crate) fn connect(
        &self,
        addr: SocketAddr,
        connect_timeout: Duration,
        io_timeout: Duration,
    ) -> io::Result<TlsStream> {
        let socket = TcpStream::connect_timeout(&addr, connect_timeout)?;
        let stream = TlsStream::connect(socket, &self.config, self.name.clone(), io_timeout)?;
        if stream.is_allowed(&self.allowlist, false) {
            return Ok(stream);
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "this machine was removed from the cluster"))
    }
}

/// Whether the certificate chain belongs to a storage node, rather than to a mount-only machine or a guest.
pub(crate) fn is_node(chain: Option<&[CertificateDer<'_>]>) -> bool {
    ServerName::try_from(ANY_NODE).is_ok_and(|name| has_name(chain, &name))
}

/// Whether the certificate chain has the given role.
pub(crate) fn has_role(chain: Option<&[CertificateDer<'_>]>, role: PeerRole) -> bool {
    let name = names_of(role).swap_remove(0);
    ServerName::try_from(name).is_ok_and(|name| has_name(chain, &name))
}

/// Whether the chain's leaf certificate is valid for this DNS name.
pub(crate) fn has_name(chain: Option<&[CertificateDer<'_>]>, name: &ServerName<'_>) -> bool {
    let certificate = chain.and_then(<[_]>::first).and_then(|first| ParsedCertificate::try_from(first).ok());
    certificate.is_some_and(|certificate| verify_server_name(&certificate, name).is_ok())
}
