//! The cluster has a new signing key: members have their certificates signed by that, while they run. They keep their own keys.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kos_types::whole_file::write;
use kos_types::{Error, Kind, Result};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::authority::Authority;
use crate::forgetting::ask;
use crate::joining::{Ask, Key, Told};
use crate::tls::{CERTIFICATE, DIR, KEY, ROOT, Who, certificates, is_a, key_in};
use crate::tls_stream::TlsStream;

/// See whether the leader at an address, which has shown this, signs by another key than when this machine was there last.
pub(crate) fn look(state: &Path, first: SocketAddr, shown: &[CertificateDer<'_>]) {
    /// One at a time.
    static RENEWS: AtomicBool = AtomicBool::new(false);
    let known = certificates(&state.join(DIR), ROOT).unwrap_or_default();
    // Behind its own certificate is that of the authority.
    let is_new = shown.len() > 1 && known.first() != shown.last();
    let is_guest = || is_a(certificates(&state.join(DIR), CERTIFICATE).ok().as_deref(), Who::Guest);
    if !is_new || Authority::is_of(state) || is_guest() || RENEWS.swap(true, Ordering::SeqCst) {
        return;
    }
    let state = state.to_owned();
    let renewing = thread::Builder::new().name("renew".into()).spawn(move || {
        // Who is let in no more hears that elsewhere.
        if let Err(e) = renew(&state, first)
            && e.kind() != Kind::NotPermitted
        {
            kos_types::log!("kos-rpc: cannot renew the certificate with the cluster's new key: {e}");
        }
        RENEWS.store(false, Ordering::SeqCst);
    });
    if let Err(e) = renewing {
        kos_types::log!("kos-rpc: cannot renew the certificate with the cluster's new key: {e}");
        RENEWS.store(false, Ordering::SeqCst);
    }
}

fn renew(state: &Path, first: SocketAddr) -> Result<()> {
    let failed = |e: io::Error| Error::io("renew", &e);
    let dir = state.join(DIR);
    let key = KeyPair::from_pem(&fs::read_to_string(dir.join(KEY)).map_err(failed)?);
    let key = key.map_err(|e| failed(io::Error::other(e)))?.der_bytes().to_vec();
    let Told::Certificate { root, certificate, .. } = ask(state, first, &Ask::Renew { key })? else {
        return Err(Error::new(Kind::Io, "join: unexpected response from the cluster"));
    };
    // Other processes of this machine may do the same.
    let own = dir.join(format!("renewed-{}", std::process::id()));
    for (name, text) in [(CERTIFICATE, certificate), (ROOT, root)] {
        write(&own, name, text).and_then(|()| fs::rename(own.join(name), dir.join(name))).map_err(failed)?;
    }
    fs::remove_dir(own).map_err(failed)
}

/// Sign anew for the machine at the other end, which has this key.
pub(crate) fn sign_again(tls: &TlsStream, state: &Path, key: Vec<u8>) -> Result<Told> {
    let failed = |e: io::Error| Error::io("renew", &e);
    let chain = tls.peer().unwrap_or_default();
    let (Some(own), who) = (chain.first(), Who::of(&chain)) else {
        return Err(Error::new(Kind::NotPermitted, "only members of the cluster may make this request"));
    };
    if who == Who::Guest {
        return Err(Error::new(
            Kind::Unsupported,
            "a guest's certificate cannot be renewed, because it identifies the guest",
        ));
    }
    let authority = Authority::of(state).map_err(failed)?;
    let certificate = authority.sign(who, &Key(key)).map_err(failed)?;
    let signed = CertificateDer::from_pem_slice(certificate.as_bytes());
    if signed.ok().and_then(|signed| key_in(&signed)) != key_in(own) {
        return Err(Error::new(Kind::NotPermitted, "the public key belongs to another machine"));
    }
    Ok(Told::Certificate { root: authority.certificate().to_owned(), certificate, node: None })
}
