//! The console's TLS certificate. It is stored in the node's data directory, where the operator can replace
//! it. Without a data directory, a new self-signed certificate is generated at each start.

use kos_types::atomic_file;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::error::Error;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

const DIR: &str = "web";
const CHAIN: &str = "cert.pem";
const KEY: &str = "key.pem";

type TlsResult<T> = Result<T, Box<dyn Error>>;

/// Creates the TLS acceptor. If a certificate must be generated, it covers the given host names, `ip` and
/// `localhost`.
pub(super) fn acceptor(
    state: Option<&Path>,
    host_names: &[String],
    ip: IpAddr,
) -> Result<TlsAcceptor, String> {
    let addr = Some(ip).filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
    let names = host_names.iter().cloned().chain(addr).chain(["localhost".to_owned()]).collect();
    match state.map(|state| state.join(DIR)) {
        None => generate(names)
            .and_then(|pair| acceptor_from_pem(&pair))
            .map_err(|e| format!("cannot create a TLS certificate: {e}")),
        Some(dir) => load_or_generate(&dir, names)
            .and_then(|pair| acceptor_from_pem(&pair))
            .map_err(|e| format!("cannot use {CHAIN} and {KEY} in {}: {e}", dir.display())),
    }
}

/// Generates a self-signed certificate and its private key, both in PEM format.
fn generate(names: Vec<String>) -> TlsResult<[String; 2]> {
    let generated = rcgen::generate_simple_self_signed(names)?;
    Ok([generated.cert.pem(), generated.signing_key.serialize_pem()])
}

fn load_or_generate(dir: &Path, names: Vec<String>) -> TlsResult<[String; 2]> {
    if !dir.try_exists()? {
        // Write to a temporary directory and rename it, so that a power failure leaves either both files or
        // neither.
        let temporary = dir.with_extension("new");
        for (name, text) in [CHAIN, KEY].into_iter().zip(generate(names)?) {
            atomic_file::write(&temporary, name, text)?;
        }
        fs::rename(temporary, dir)?;
    }
    Ok([fs::read_to_string(dir.join(CHAIN))?, fs::read_to_string(dir.join(KEY))?])
}

fn acceptor_from_pem([chain, key]: &[String; 2]) -> TlsResult<TlsAcceptor> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config).into())
}
