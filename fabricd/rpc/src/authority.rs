//! The authority of a cluster: it signs what each member proves itself with. Its key never leaves its directory.

use std::fmt;
use std::io;
use std::path::Path;

use kos_types::NodeId;
use kos_types::whole_file::write;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::members::Member;
use crate::roster::Roster;
use crate::tls::{CERTIFICATE, DIR, Identity, KEY, ROOT, Who, key_in, names_of};

/// Its own key.
const ROOT_KEY: &str = "ca.key";
/// How a certificate begins, which may follow a key.
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
/// The number of the node that was signed for last.
const LAST_NODE: &str = "last-node";

/// Signs for the members of one cluster.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate, and those of earlier keys.
    pem: String,
    /// By earlier keys for the present one: whoever knows only one of those believes it, too.
    older: String,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

fn failed(error: rcgen::Error) -> io::Error {
    io::Error::other(error)
}

/// What a file says, if it is there.
fn read(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Authority {
    /// Whether this state directory has one.
    #[must_use]
    pub fn is_of(state: &Path) -> bool {
        state.join(DIR).join(ROOT_KEY).exists()
    }

    /// That of the cluster whose leader has this state directory, made where there is none.
    ///
    /// # Errors
    /// When it can be neither read nor made.
    pub fn of(state: &Path) -> io::Result<Self> {
        let dir = state.join(DIR);
        let (known, root) = (read(&dir.join(ROOT_KEY))?, read(&dir.join(ROOT))?);
        let key = known.as_deref().map_or_else(KeyPair::generate, KeyPair::from_pem).map_err(failed)?;
        let pem = match root {
            // The newest comes first, also where the power was lost just when it was made.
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
        let older = known.as_deref().and_then(|text| text.find(BEGIN).map(|at| text[at..].to_owned()));
        Ok(Self { issuer: Issuer::new(params()?, key), pem, older: older.unwrap_or_default() })
    }

    /// Have another key in the place of this one, which somebody knows who belongs to the cluster no more, and one for the first
    /// node itself. Members that know only the present one believe what either signs.
    ///
    /// # Errors
    /// When it cannot be written: then the present one stays, or [`Identity::of`](crate::Identity::of) makes the rest.
    pub(crate) fn renew(&self, state: &Path) -> io::Result<()> {
        let node = Identity::of(state).ok().and_then(|own| own.node()).unwrap_or(NodeId::FIRST);
        let (dir, key) = (state.join(DIR), KeyPair::generate().map_err(failed)?);
        let own = params()?.self_signed(&key).map_err(failed)?.pem();
        let by_this = params()?.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        // What either signs is believed from here on.
        write(&dir, ROOT, format!("{}{own}", self.pem))?;
        write(&dir, ROOT_KEY, format!("{}{by_this}{}", key.serialize_pem(), self.older))?;
        std::fs::remove_file(dir.join(CERTIFICATE))?;
        Self::of(state)?.admit(node, state)
    }

    /// A number for another node that none beside these members has had, nor one that was met.
    ///
    /// # Errors
    /// When it cannot be written down.
    pub fn next_node(state: &Path, members: &[Member]) -> io::Result<NodeId> {
        let dir = state.join(DIR);
        let last = read(&dir.join(LAST_NODE))?.and_then(|text| text.trim().parse().ok());
        let known = members.iter().map(|member| member.id).max();
        let met = Roster::of(state).map_err(io::Error::other)?.last_node();
        let next = last.max(known).max(met).unwrap_or(NodeId::FIRST.0).saturating_add(1);
        write(&dir, LAST_NODE, format!("{next}\n"))?;
        Ok(NodeId(next))
    }

    /// Give a node what it proves itself with, unless its state directory has it.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn admit(&self, node: NodeId, state: &Path) -> io::Result<()> {
        let dir = state.join(DIR);
        // The last one that is written.
        if dir.join(CERTIFICATE).exists() {
            return Ok(());
        }
        let key = KeyPair::generate().map_err(failed)?;
        keep(&dir, &self.pem, &key, &self.sign(Who::Node(node), &key)?)
    }

    /// Sign anew for the key that a node has: an earlier key of the authority may have signed for it.
    ///
    /// # Errors
    /// When its key cannot be read, or nothing written.
    pub fn admit_again(&self, node: NodeId, state: &Path) -> io::Result<()> {
        let dir = state.join(DIR);
        let key = KeyPair::from_pem(&std::fs::read_to_string(dir.join(KEY))?).map_err(failed)?;
        keep(&dir, &self.pem, &key, &self.sign(Who::Node(node), &key)?)
    }

    /// By what others believe it.
    pub(crate) fn certificate(&self) -> &str {
        &self.pem
    }

    /// The certificate of the present key alone.
    pub(crate) fn newest(&self) -> &str {
        certificates(&self.pem).next().unwrap_or_default()
    }

    /// A certificate for this key, and those that lead to it from earlier ones.
    pub(crate) fn sign(&self, who: Who, key: &impl PublicKeyData) -> io::Result<String> {
        let names = names_of(who);
        let mut params = CertificateParams::new(&names[..]).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, format!("kosfs {}", names[0]));
        Ok(params.signed_by(key, &self.issuer).map_err(failed)?.pem() + &self.older)
    }
}

/// Of its own certificate.
fn params() -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new([]).map_err(failed)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, "kosfs cluster");
    Ok(params)
}

/// Those in a text, each as it stands there.
fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    let begins: Vec<_> = pem.match_indices(BEGIN).map(|(at, _)| at).collect();
    let ends: Vec<_> = begins.iter().skip(1).copied().chain([pem.len()]).collect();
    begins.into_iter().zip(ends).map(|(begin, end)| &pem[begin..end])
}

/// Whether a certificate is for this key.
fn is_for(certificate: &str, key: &KeyPair) -> bool {
    let known = CertificateDer::from_pem_slice(certificate.as_bytes()).ok();
    known.and_then(|known| key_in(&known)).is_some_and(|known| known == key.subject_public_key_info())
}

/// What only the leader of a cluster has, for this purpose.
pub(crate) fn secret(state: &Path, purpose: &str) -> io::Result<[u8; 32]> {
    std::fs::read(state.join(DIR).join(ROOT_KEY)).map(|key| blake3::derive_key(purpose, &key))
}

/// Write down what a member proves itself with.
pub(crate) fn keep(dir: &Path, root: &str, key: &KeyPair, certificate: &str) -> io::Result<()> {
    write(dir, ROOT, root)?;
    write(dir, KEY, key.serialize_pem())?;
    write(dir, CERTIFICATE, certificate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Identity;

    #[test]
    fn a_node_can_read_what_it_is_given_and_the_authority_stays_the_same() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, second) = (dir.path().join("1"), dir.path().join("2"));
        for (node, state) in [(NodeId::FIRST, &first), (NodeId(2), &second)] {
            Authority::of(&first).and_then(|authority| authority.admit(node, state)).expect("signs");
            Identity::of(state).expect("an identity");
        }
        let read = |state: &Path| std::fs::read(state.join(DIR).join(ROOT)).expect("a certificate");
        assert_eq!(read(&first), read(&second));
        assert!(!second.join(DIR).join(ROOT_KEY).exists(), "only the first can sign");
        let before = Identity::of(&second).expect("an identity");
        Authority::of(&first).and_then(|authority| authority.renew(&first)).expect("another key");
        let own = Identity::of(&first).expect("an identity");
        assert_eq!(own.node(), Some(NodeId::FIRST));
        assert_ne!(own.root_fingerprint(), before.root_fingerprint());
        let next = || Authority::next_node(&first, &[]).expect("a number");
        assert_eq!([next(), next()], [NodeId(2), NodeId(3)], "also where the one before never came");
    }
}
