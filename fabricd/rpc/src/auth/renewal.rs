//! Renews a member's certificate after the CA key was rotated. The member keeps its private key and needs no
//! restart.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kos_types::atomic_file::write;
use kos_types::{Error, Kind, Result};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::auth::authority::CertificateAuthority;
use crate::auth::certificate::{PeerRole, certificates, has_role, public_key_of};
use crate::auth::join_client::call_leader_at;
use crate::auth::join_messages::{JoinRequest, JoinResponse};
use crate::auth::keys::PeerPublicKey;
use crate::statedir::tls_files::{CERTIFICATE, DIR, KEY, ROOT};
use crate::transport::tls_stream::TlsStream;

/// Renews this machine's certificate in the background if the CA key has changed. It detects a change by
/// comparing the CA certificate in `leader_chain` with the locally stored CA certificate.
pub(crate) fn renew_if_ca_changed(state: &Path, leader: SocketAddr, leader_chain: &[CertificateDer<'_>]) {
    /// Set while a renewal is running, so that only one runs at a time.
    static IS_RENEWING: AtomicBool = AtomicBool::new(false);
    let known = certificates(&state.join(DIR), ROOT).unwrap_or_default();
    // The leader's chain ends with the current CA certificate.
    let is_new = leader_chain.len() > 1 && known.first() != leader_chain.last();
    let is_guest = || has_role(certificates(&state.join(DIR), CERTIFICATE).ok().as_deref(), PeerRole::Guest);
    if !is_new
        || CertificateAuthority::exists_in(state)
        || is_guest()
        || IS_RENEWING.swap(true, Ordering::SeqCst)
    {
        return;
    }
    let state = state.to_owned();
    let renewing = thread::Builder::new().name("renew".into()).spawn(move || {
        // Log any failure except `NotPermitted`. That error means that this machine's access was revoked. The
        // machine's other requests already report the revocation.
        if let Err(e) = renew(&state, leader)
            && e.kind() != Kind::NotPermitted
        {
            kos_types::log!("kos-rpc: cannot renew the certificate with the cluster's new key: {e}");
        }
        IS_RENEWING.store(false, Ordering::SeqCst);
    });
    if let Err(e) = renewing {
        kos_types::log!("kos-rpc: cannot renew the certificate with the cluster's new key: {e}");
        IS_RENEWING.store(false, Ordering::SeqCst);
    }
}

fn renew(state: &Path, leader: SocketAddr) -> Result<()> {
    let failed = |e: io::Error| Error::io("renew", &e);
    let dir = state.join(DIR);
    let key = KeyPair::from_pem(&fs::read_to_string(dir.join(KEY)).map_err(failed)?);
    let key = key.map_err(|e| failed(io::Error::other(e)))?.der_bytes().to_vec();
    let JoinResponse::Certificate { root, certificate, .. } =
        call_leader_at(state, leader, &JoinRequest::Renew { key })?
    else {
        return Err(Error::new(Kind::Io, "join: unexpected response from the cluster"));
    };
    // Use a per-process temporary directory, because other processes on this machine may renew concurrently.
    let own = dir.join(format!("renewed-{}", std::process::id()));
    for (name, text) in [(CERTIFICATE, certificate), (ROOT, root)] {
        write(&own, name, text).and_then(|()| fs::rename(own.join(name), dir.join(name))).map_err(failed)?;
    }
    fs::remove_dir(own).map_err(failed)
}

/// Handles a peer's request to renew its certificate. The public key in the request must match the key with
/// which the peer authenticated this connection.
pub(crate) fn serve_renewal(tls: &TlsStream, state: &Path, key: &PeerPublicKey) -> Result<JoinResponse> {
    let failed = |e: io::Error| Error::io("renew", &e);
    let chain = tls.peer().unwrap_or_default();
    let (Some(own), role) = (chain.first(), PeerRole::from_chain(&chain)) else {
        return Err(Error::new(Kind::NotPermitted, "only members of the cluster may make this request"));
    };
    if role == PeerRole::Guest {
        return Err(Error::new(
            Kind::Unsupported,
            "a guest's certificate cannot be renewed, because it identifies the guest",
        ));
    }
    let authority = CertificateAuthority::open_or_create(state).map_err(failed)?;
    let certificate = authority.sign(role, key).map_err(failed)?;
    let signed = CertificateDer::from_pem_slice(certificate.as_bytes());
    if signed.ok().and_then(|signed| public_key_of(&signed)) != public_key_of(own) {
        return Err(Error::new(Kind::NotPermitted, "the public key belongs to another machine"));
    }
    Ok(JoinResponse::Certificate { root: authority.certificate().to_owned(), certificate, node: None })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use kos_types::NodeId;

    use super::*;
    use crate::auth::authority::save_credentials;
    use crate::auth::identity::Identity;
    use crate::auth::{join_messages, joining, keys};

    #[test]
    fn certificate_is_renewed_with_new_keys_and_with_the_keys_of_release_0_1_0() {
        for generate in [keys::generate, || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)] {
            let (key, dir) = (generate().expect("a key"), tempfile::tempdir().expect("a directory"));
            let [leader, follower] = ["leader", "follower"].map(|name| dir.path().join(name));
            write(&leader.join(DIR), "ca.key", generate().expect("a key").serialize_pem()).expect("a CA key");
            let authority = CertificateAuthority::open_or_create(&leader).expect("an authority");
            authority.issue_credentials(NodeId(2), &leader).expect("credentials");
            let old = authority.sign(PeerRole::Node(NodeId::FIRST), &key).expect("a certificate");
            save_credentials(&follower.join(DIR), authority.certificate(), &key, &old).expect("credentials");
            authority.rotate_key(&leader).expect("a new CA key");

            let config =
                Identity::load(&leader).and_then(|own| own.server_config(&[join_messages::PROTOCOL]));
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let (addr, state) = (listener.local_addr().expect("an address"), leader.clone());
            let server = thread::spawn(move || {
                let config = config.expect("a configuration");
                let tls = TlsStream::accept(listener.accept()?.0, &config, Duration::from_mins(1))?;
                joining::serve(&tls, &state, |_| Ok(()), || {})
            });
            assert_eq!(renew(&follower, addr), Ok(()), "{key:?}");
            server.join().expect("no panic").expect("the leader responds");

            let [leader, follower] =
                [leader, follower].map(|state| Identity::load(&state).expect("an identity"));
            assert_eq!(follower.root_fingerprint(), leader.root_fingerprint());
            assert_eq!(follower.node(), Some(NodeId::FIRST));
            assert_eq!(public_key_of(&follower.chain()[0]), Some(key.subject_public_key_info()));
        }
    }
}
