//! Loads this machine's TLS credentials, and builds the rustls configurations that present them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kos_types::{NodeId, Result};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, RootCertStore};

use crate::auth::authority::CertificateAuthority;
use crate::auth::certificate::{
    CertificateClock, PeerRole, certificates, display_path, fingerprint, has_role, invalid,
};
use crate::auth::verifier::{MemberCheck, ServerVerifier};
use crate::statedir::tls_files::{CERTIFICATE, DIR, KEY, ROOT};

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

    pub(super) fn rustls_server_config(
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
    pub(crate) fn client_config(&self, protocol: &[u8], is_member: MemberCheck) -> Result<Arc<ClientConfig>> {
        let failed = |e: rustls::Error| invalid("TLS", e);
        let mut roots = Arc::clone(&self.roots);
        if !CertificateAuthority::exists_in(&self.state) {
            // This machine is not the leader, so trust only the newest CA key. A revoked machine may know an
            // older key, and could sign certificates with it.
            //
            // Only the leader can always accept older keys. It checks each peer against the authoritative
            // list of machines that may connect.
            let mut newest = RootCertStore::empty();
            newest.add(self.root.clone()).map_err(failed)?;
            roots = Arc::new(newest);
        }
        let algorithms = self.provider.signature_verification_algorithms;
        let verifier =
            ServerVerifier { known: Arc::clone(&self.roots), trusted: roots, is_member, algorithms };
        let mut config =
            ClientConfig::builder_with_details(Arc::clone(&self.provider), Arc::new(CertificateClock))
                .with_protocol_versions(&[&TLS13])
                .map_err(failed)?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier))
                .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
                .map_err(failed)?;
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}
