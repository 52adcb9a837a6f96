//! Verifies the certificate of a server in the cluster.
//!
//! Removing a node replaces the key of the certificate authority (CA), so the two ends of a connection may know
//! different keys. A client accepts a certificate in three cases:
//! - A key that the client trusts has signed it.
//! - A newer key has signed it, and the server's chain links that key to the client's.
//! - An older key has signed it, and the allowlist confirms that the server is still a member. A removed machine may
//!   know the older key, so its signature is not enough.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};

/// Returns whether a certificate belongs to a current member. The second argument holds the CA keys that are known to
/// have been replaced.
pub(crate) type MemberCheck = Box<dyn Fn(&CertificateDer<'_>, &[TrustAnchor<'_>]) -> bool + Send + Sync>;

pub(super) struct ServerVerifier {
    /// The CA keys that this machine knows, newest first. There is at least one.
    pub(super) known: Arc<RootCertStore>,
    /// The keys in `known` whose signature is enough.
    pub(super) trusted: Arc<RootCertStore>,
    pub(super) is_member: MemberCheck,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerVerifier").finish_non_exhaustive()
    }
}

/// Returns the name and key of a certificate, or `None` if the certificate is malformed.
pub(super) fn anchor_of(certificate: &CertificateDer<'_>) -> Option<TrustAnchor<'static>> {
    let mut store = RootCertStore::empty();
    store.add(certificate.clone()).ok()?;
    store.roots.pop()
}

impl ServerVerifier {
    /// Follows a chain from this machine's newest CA key to its latest successor. In `links`, each CA key certifies
    /// the next one, and the newest link comes first. rustls itself follows at most six links.
    fn latest_successor(&self, links: &[CertificateDer<'_>]) -> RootCertStore {
        let latest = links.iter().rev().fold(self.known.roots[0].clone(), |current, link| {
            // The CA gives its own name only to CA keys, so a machine's certificate cannot serve as a link.
            let next = anchor_of(link).filter(|next| next.subject == current.subject);
            next.filter(|_| self.is_signed_by(link, &current) == Ok(true)).unwrap_or(current)
        });
        RootCertStore { roots: vec![latest] }
    }

    /// Checks only the signature of a certificate (RFC 5280, section 4.1).
    fn is_signed_by(
        &self,
        certificate: &CertificateDer<'_>,
        signer: &TrustAnchor<'_>,
    ) -> yasna::ASN1Result<bool> {
        let (signed, algorithm, (signature, _)) = yasna::parse_der(certificate, |reader| {
            reader.read_sequence(|fields| {
                Ok((
                    fields.next().read_der()?,
                    fields.next().read_tagged_der()?,
                    fields.next().read_bitvec_bytes()?,
                ))
            })
        })?;
        // A trust anchor stores the fields of its key without the enclosing sequence.
        let key_info = yasna::construct_der(|writer| {
            writer.write_sequence(|fields| fields.next().write_der(&signer.subject_public_key_info));
        });
        let (curve, (key, _)) = yasna::parse_der(&key_info, |reader| {
            reader.read_sequence(|fields| {
                Ok((fields.next().read_tagged_der()?, fields.next().read_bitvec_bytes()?))
            })
        })?;
        Ok(self.algorithms.all.iter().any(|candidate| {
            candidate.signature_alg_id().as_ref() == algorithm.value()
                && candidate.public_key_alg_id().as_ref() == curve.value()
                && candidate.verify_signature(&key, &signed, &signature).is_ok()
        }))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        links: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(server)?;
        let verify = |roots: &RootCertStore, links| {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, links, now, self.algorithms.all)
        };
        verify(&self.trusted, links).or_else(|_| verify(&self.latest_successor(links), &[])).or_else(
            |e| {
                if (self.is_member)(server, &self.known.roots[1..]) {
                    verify(&self.known, &[])
                } else {
                    Err(e)
                }
            },
        )?;
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
