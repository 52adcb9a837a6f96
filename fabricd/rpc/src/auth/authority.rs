//! The cluster's certificate authority (CA), which signs the TLS certificate of each machine.

use std::fmt;
use std::io;
use std::path::Path;

use kos_types::NodeId;
use kos_types::atomic_file::write;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::auth::certificate;
use crate::auth::certificate::{PeerRole, names_of, public_key_of};
use crate::auth::keys;
use crate::statedir::tls_files::{CERTIFICATE, DIR, KEY, ROOT};

/// The file with the CA's private key.
const ROOT_KEY: &str = "ca.key";
/// The file that holds the leader's old certificate during a key rotation. The new certificate takes its node
/// ID from this file.
const PREVIOUS_CERTIFICATE: &str = "previous-cert.pem";
/// The line that starts a certificate in PEM format. The CA's key file holds a private key followed by
/// certificates, and this line shows where each certificate begins.
const PEM_HEADER: &str = "-----BEGIN CERTIFICATE-----";
/// How many replaced CA keys stay valid. Each adds a certificate to the TLS handshake, in which rustls allows 64 KiB
/// for a chain and 100 signature checks.
pub(super) const REPLACED_KEYS_MAX: usize = 64;

/// The certificate authority that issues certificates to the machines of one cluster.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA certificates of the current key and of earlier keys, with the current certificate first.
    pem: String,
    /// Certificates that link the keys of this certificate authority (CA). Whenever the CA's key is replaced,
    /// the old key signs a certificate for the new key. A machine may still trust only an old key. These
    /// certificates let that machine trust the current key too.
    cross_signed: String,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority").finish_non_exhaustive()
    }
}

fn failed(error: rcgen::Error) -> io::Error {
    io::Error::other(error)
}

/// Reads a text file, or returns `None` if it does not exist.
pub(super) fn read(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl CertificateAuthority {
    /// Whether this data directory contains the CA's private key.
    #[must_use]
    pub fn exists_in(state: &Path) -> bool {
        state.join(DIR).join(ROOT_KEY).exists()
    }

    /// Loads the CA from the leader's data directory, or creates a CA if there is none.
    ///
    /// # Errors
    /// If the CA's files cannot be read or written.
    pub fn open_or_create(state: &Path) -> io::Result<Self> {
        let dir = state.join(DIR);
        let (known, root) = (read(&dir.join(ROOT_KEY))?, read(&dir.join(ROOT))?);
        let key = known.as_deref().map_or_else(keys::generate, KeyPair::from_pem).map_err(failed)?;
        let pem = match root {
            // Put the current key's certificate first. The order in the file is not reliable, because a power
            // failure may have interrupted a key rotation.
            Some(pem) => {
                let mut known: Vec<_> = certificates(&pem).collect();
                known.sort_by_key(|known| !is_for(known, &key));
                known.concat()
            }
            None => {
                let pem = params()?.self_signed(&key).map_err(failed)?.pem();
                write(&dir, ROOT_KEY, key.serialize_pem())?;
                write(&dir, ROOT, &pem)?;
                pem
            }
        };
        let older = known.as_deref().and_then(|text| text.find(PEM_HEADER).map(|at| text[at..].to_owned()));
        Ok(Self { issuer: Issuer::new(params()?, key), pem, cross_signed: older.unwrap_or_default() })
    }

    /// Replaces the CA key, and issues a new key and certificate to the leader. This is needed when a removed
    /// machine knows the old CA key. The old CA key cross-signs the new CA key, so machines that trust only
    /// the old key also accept new certificates.
    ///
    /// # Errors
    /// If a file cannot be written. After an early failure, the old key stays in use. After a later failure,
    /// [`Identity::load`](crate::Identity::load) completes the rotation.
    pub(crate) fn rotate_key(&self, state: &Path) -> io::Result<()> {
        self.begin_rotation(state)?;
        Self::finish_rotation(state)
    }

    /// Replaces the key of the certificate authority (CA) in a Raft cluster, and reissues the leader's
    /// certificate under the new key. `node` and `own` are the ID and the data directory of the leader's
    /// node. That node keeps its private key, which other machines never receive.
    pub(crate) fn rotate_key_in_cluster(&self, state: &Path, node: NodeId, own: &Path) -> io::Result<()> {
        self.replace_key(state)?;
        let next = Self::open_or_create(state)?;
        [own, state].into_iter().try_for_each(|dir| next.reissue_certificate(node, dir))
    }

    fn begin_rotation(&self, state: &Path) -> io::Result<()> {
        self.replace_key(state)?;
        let dir = state.join(DIR);
        std::fs::rename(dir.join(CERTIFICATE), dir.join(PREVIOUS_CERTIFICATE))
    }

    fn replace_key(&self, state: &Path) -> io::Result<()> {
        let (dir, key) = (state.join(DIR), keys::generate().map_err(failed)?);
        let own = params()?.self_signed(&key).map_err(failed)?.pem();
        let by_this = params()?.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        let newest = |pem: &str| certificates(pem).take(REPLACED_KEYS_MAX).collect::<String>();
        // Trust both CA keys before switching to the new key.
        write(&dir, ROOT, newest(&self.pem) + &own)?;
        write(&dir, ROOT_KEY, key.serialize_pem() + &newest(&(by_this + &self.cross_signed)))
    }

    /// Issues a new key and certificate to the leader. The new certificate has the same node ID as the
    /// previous certificate.
    pub(crate) fn finish_rotation(state: &Path) -> io::Result<()> {
        let dir = state.join(DIR);
        let previous = dir.join(PREVIOUS_CERTIFICATE);
        // Read the leader's node ID from its previous certificate. If there is no such certificate, use
        // node 1. The certificate is missing if the certificate authority (CA) is new, or if release 0.1.0
        // began the key rotation.
        let chain = previous.exists().then(|| certificate::certificates(&dir, PREVIOUS_CERTIFICATE));
        let node =
            match chain.transpose().map_err(io::Error::other)?.map(|chain| PeerRole::from_chain(&chain)) {
                Some(PeerRole::Node(node)) => node,
                _ => NodeId::FIRST,
            };
        Self::open_or_create(state)?.issue_credentials(node, state)?;
        kos_types::ignore_not_found(std::fs::remove_file(previous))
    }

    /// Writes a new key and certificate to a node's data directory, unless it already has a certificate.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub fn issue_credentials(&self, node: NodeId, state: &Path) -> io::Result<()> {
        let dir = state.join(DIR);
        // The certificate is written last, so its presence means that the credentials are complete.
        if dir.join(CERTIFICATE).exists() {
            return Ok(());
        }
        let key = keys::generate().map_err(failed)?;
        save_credentials(&dir, &self.pem, &key, &self.sign(PeerRole::Node(node), &key)?)
    }

    /// Issues a new certificate for a node, which keeps its existing key. This is needed because the node's
    /// old certificate may be signed by an earlier CA key.
    ///
    /// # Errors
    /// If the node's key cannot be read, or the files cannot be written.
    pub fn reissue_certificate(&self, node: NodeId, state: &Path) -> io::Result<()> {
        let dir = state.join(DIR);
        let key = KeyPair::from_pem(&std::fs::read_to_string(dir.join(KEY))?).map_err(failed)?;
        save_credentials(&dir, &self.pem, &key, &self.sign(PeerRole::Node(node), &key)?)
    }

    /// Returns the CA certificates that machines must trust, in PEM format.
    pub(crate) fn certificate(&self) -> &str {
        &self.pem
    }

    /// Returns only the certificate of the current CA key.
    pub(crate) fn current_certificate(&self) -> &str {
        certificates(&self.pem).next().unwrap_or_default()
    }

    /// Issues a certificate for the given public key, and returns it as a chain in PEM format. The rest of
    /// the chain links the current CA key to the earlier CA keys.
    pub(crate) fn sign(&self, role: PeerRole, key: &impl PublicKeyData) -> io::Result<String> {
        let names = names_of(role);
        let mut params = CertificateParams::new(&names[..]).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, format!("kosfs {}", names[0]));
        Ok(params.signed_by(key, &self.issuer).map_err(failed)?.pem() + &self.cross_signed)
    }
}

/// Returns the parameters of the CA's own certificate.
fn params() -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new([]).map_err(failed)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, "kosfs cluster");
    Ok(params)
}

/// Splits PEM text into its individual certificates.
fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    let begins: Vec<_> = pem.match_indices(PEM_HEADER).map(|(at, _)| at).collect();
    let ends: Vec<_> = begins.iter().skip(1).copied().chain([pem.len()]).collect();
    begins.into_iter().zip(ends).map(|(begin, end)| &pem[begin..end])
}

/// Whether a certificate is for this key.
fn is_for(certificate: &str, key: &KeyPair) -> bool {
    let known = CertificateDer::from_pem_slice(certificate.as_bytes()).ok();
    known.and_then(|known| public_key_of(&known)).is_some_and(|known| known == key.subject_public_key_info())
}

/// Derives a secret for `purpose` from the CA's private key.
pub(crate) fn derive_secret(state: &Path, purpose: &str) -> io::Result<[u8; 32]> {
    std::fs::read(state.join(DIR).join(ROOT_KEY)).map(|key| blake3::derive_key(purpose, &key))
}

/// Stores a machine's TLS credentials: the CA certificates, its private key and its own certificate.
pub(crate) fn save_credentials(dir: &Path, root: &str, key: &KeyPair, certificate: &str) -> io::Result<()> {
    write(dir, ROOT, root)?;
    write(dir, KEY, key.serialize_pem())?;
    write(dir, CERTIFICATE, certificate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::identity::Identity;

    #[test]
    fn issued_credentials_load_and_share_one_ca() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, second) = (dir.path().join("1"), dir.path().join("2"));
        for (node, state) in [(NodeId::FIRST, &first), (NodeId(2), &second)] {
            CertificateAuthority::open_or_create(&first)
                .and_then(|authority| authority.issue_credentials(node, state))
                .expect("signs");
            Identity::load(state).expect("an identity");
        }
        let read = |state: &Path| std::fs::read(state.join(DIR).join(ROOT)).expect("a certificate");
        assert_eq!(read(&first), read(&second));
        assert!(!second.join(DIR).join(ROOT_KEY).exists(), "only node 1 has the CA key");
        let before = Identity::load(&second).expect("an identity");
        CertificateAuthority::open_or_create(&first)
            .and_then(|authority| authority.rotate_key(&first))
            .expect("another key");
        let own = Identity::load(&first).expect("an identity");
        assert_eq!(own.node(), Some(NodeId::FIRST));
        assert_ne!(own.root_fingerprint(), before.root_fingerprint());
        let next = || CertificateAuthority::allocate_node_id(&first, &[]).expect("a number");
        assert_eq!([next(), next()], [NodeId(2), NodeId(3)], "IDs advance even if no node joins");
        std::fs::write(first.join(DIR).join("last-node"), u16::MAX.to_string()).expect("write");
        assert!(
            CertificateAuthority::allocate_node_id(&first, &[]).is_err(),
            "the last ID is not used twice"
        );
    }

    #[test]
    fn interrupted_rotation_keeps_the_node_id() {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = CertificateAuthority::open_or_create(dir.path()).expect("an authority");
        authority.issue_credentials(NodeId(3), dir.path()).expect("signs");
        authority.begin_rotation(dir.path()).expect("another key");
        assert_eq!(Identity::load(dir.path()).expect("an identity").node(), Some(NodeId(3)));
    }
}
