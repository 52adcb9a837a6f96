//! TLS 1.3 for the service traffic that agents forward to each other's *gateway* ports. Each agent has a
//! self-signed certificate whose key exists only in memory. Other agents learn its fingerprint from the
//! leader.

use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

use crate::auth::keys;
use crate::auth::pinning::{self, Pin};

/// An agent's TLS configurations, which all of its connections share.
#[derive(Debug, Clone)]
pub struct GatewayIdentity {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    /// The value that other agents pass to [`Self::connect`] to reach this agent.
    pub fingerprint: String,
}

impl GatewayIdentity {
    /// Creates a key and a certificate.
    ///
    /// # Errors
    /// Fails if the cryptographic library does.
    pub fn generate() -> Result<Self, Box<dyn std::error::Error>> {
        let key = keys::generate()?;
        let certificate = rcgen::CertificateParams::default().self_signed(&key)?;
        let mut client = pinning::client_config(Pin::ServerName)?;
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(Arc::clone(client.crypto_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::Pkcs8(key.serialize_der().into()),
            )?;
        server.send_tls13_tickets = 0;
        Ok(Self {
            client: Arc::new(client),
            server: Arc::new(server),
            fingerprint: pinning::pinned_name(certificate.der()),
        })
    }

    /// Starts a session for an incoming connection.
    ///
    /// # Errors
    /// Fails if the cryptographic library does.
    pub fn accept(&self) -> io::Result<Connection> {
        ServerConnection::new(Arc::clone(&self.server)).map(Connection::from).map_err(io::Error::other)
    }

    /// Starts a session that accepts only the certificate with this fingerprint.
    ///
    /// # Errors
    /// Fails if the fingerprint is malformed.
    pub fn connect(&self, fingerprint: &str) -> io::Result<Connection> {
        let name = ServerName::try_from(fingerprint.to_owned()).map_err(io::Error::other)?;
        ClientConnection::new(Arc::clone(&self.client), name).map(Connection::from).map_err(io::Error::other)
    }
}
