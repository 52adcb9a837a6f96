//! TLS clients that trust a certificate because they already know its fingerprint.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, aws_lc_rs::default_provider, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::auth::certificate::{CertificateClock, fingerprint};
use crate::auth::token::TOKEN_PART_BYTES;

/// The certificate that a client trusts.
#[derive(Debug)]
pub(super) enum Pin {
    /// Trusts a server whose certificate was signed by the certificate authority with this fingerprint.
    Authority([u8; TOKEN_PART_BYTES]),
    /// Trusts only the certificate whose fingerprint is encoded in the server name that the client connects
    /// to; see [`pinned_name`].
    ServerName,
}

/// Returns a certificate's fingerprint in the form of a host name.
pub(super) fn pinned_name(certificate: &CertificateDer<'_>) -> String {
    format!("{:032x}.kosfs", u128::from_be_bytes(fingerprint(certificate)))
}

pub(super) fn client_config(pin: Pin) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(default_provider());
    let verifier = PinnedVerifier { pin, provider: Arc::clone(&provider) };
    Ok(ClientConfig::builder_with_details(provider, Arc::new(CertificateClock))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

#[derive(Debug)]
struct PinnedVerifier {
    pin: Pin,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let root = match self.pin {
            Pin::Authority(root) => others.iter().find(|other| fingerprint(other) == root),
            Pin::ServerName if name.to_str() == pinned_name(server) => {
                return Ok(ServerCertVerified::assertion());
            }
            Pin::ServerName => None,
        };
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
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
