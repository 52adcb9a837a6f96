//! Reads and inspects the cluster's certificates. The DNS names in a certificate give its holder's role: a
//! storage node, a mount-only machine or a guest.

use std::fmt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use kos_types::{Error, Kind, NodeId, Result};
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;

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

pub(super) fn invalid(what: &str, e: impl fmt::Display) -> Error {
    Error::new(Kind::Invalid, format!("{what}: {e}"))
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

pub(super) fn display_path(dir: &Path, name: &str) -> String {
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

/// Returns the number in the name of the job-only machine with this certificate.
pub(crate) fn worker_number(certificate: &CertificateDer<'_>) -> u32 {
    (u128::from_be_bytes(fingerprint(certificate)) >> 96) as u32
}
