//! Mutual authentication between machines, using TLS 1.3 and certificates from the cluster's own CA.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use kos_types::{NodeId, Result, lock};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use crate::auth::allowlist::Allowlist;
use crate::auth::certificate::name_of;
use crate::auth::identity::Identity;
use crate::statedir::tls_files::{CERTIFICATE, DIR};
use crate::transport::dialer::Dialer;
use crate::transport::tls_stream::TlsStream;

/// A server's TLS configuration, and the allowlist of peers that may connect.
#[derive(Debug)]
pub(crate) struct ServerConfig {
    pub(super) state: PathBuf,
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

impl Identity {
    /// Builds a server configuration that requires a client certificate from the cluster's CA.
    pub(crate) fn server_config(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        self.build_server_config(protocols, false)
    }

    /// Builds the leader's server configuration. Clients may connect without a certificate, because a joining
    /// machine has none yet. The leader sends them the CA certificate.
    pub(crate) fn leader_server_config(&self, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>> {
        Allowlist::load(self.state())?.become_leader()?;
        self.build_server_config(protocols, true)
    }

    fn build_server_config(&self, protocols: &[&[u8]], allow_anonymous: bool) -> Result<Arc<ServerConfig>> {
        let (state, allowlist) = (self.state().to_owned(), Allowlist::load(self.state())?);
        let protocols: Vec<_> = protocols.iter().map(|name| name.to_vec()).collect();
        let current =
            Mutex::new((certificate_mtime(&state), self.rustls_server_config(&protocols, allow_anonymous)?));
        Ok(Arc::new(ServerConfig { state, protocols, allow_anonymous, current, allowlist }))
    }
}

/// Opens TLS connections to one node, and verifies the node's identity.
pub(crate) struct TlsConnector {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    allowlist: Arc<Allowlist>,
    pub(crate) dialer: Dialer,
}

impl TlsConnector {
    pub(crate) fn new(own: &Identity, protocol: &[u8], node: NodeId) -> Result<Self> {
        let allowlist = Allowlist::load(own.state())?;
        let members = Arc::clone(&allowlist);
        Ok(Self {
            config: own.client_config(
                protocol,
                Box::new(move |server, replaced| members.confirms(server, node, replaced)),
            )?,
            name: name_of(node)?,
            allowlist,
            dialer: Dialer::default(),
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
        let socket = self.dialer.connect(addr, connect_timeout)?;
        let stream = TlsStream::connect(socket, &self.config, self.name.clone(), io_timeout)?;
        if stream.is_allowed(&self.allowlist, false) {
            return Ok(stream);
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "this machine was removed from the cluster"))
    }
}

#[cfg(test)]
mod tests;
