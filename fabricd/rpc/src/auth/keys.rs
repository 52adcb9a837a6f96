//! The algorithms of the cluster's TLS keys.
//!
//! New keys use ECDSA with the curve P-256. Release 0.1.0 used P-256 only for machines that joined, and P-384 for the
//! certificate authority and the machine that started the cluster. A machine keeps its key, so both curves must stay
//! supported.

use kos_types::{Error, Kind, Result};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PublicKeyData, SignatureAlgorithm};

/// The length of a public key on each curve: one tag byte and two coordinates.
const P256_KEY_BYTES: usize = 1 + 2 * 32;
const P384_KEY_BYTES: usize = 1 + 2 * 48;

pub(crate) fn generate() -> std::result::Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// A public key of another machine.
pub(crate) struct PeerPublicKey {
    bytes: Vec<u8>,
    algorithm: &'static SignatureAlgorithm,
}

impl PeerPublicKey {
    /// Reads the key of a join or renewal request. The request names no curve, so the key's length decides.
    pub(crate) fn parse(bytes: Vec<u8>) -> Result<Self> {
        let algorithm = match bytes.len() {
            P256_KEY_BYTES => &PKCS_ECDSA_P256_SHA256,
            P384_KEY_BYTES => &PKCS_ECDSA_P384_SHA384,
            _ => return Err(Error::new(Kind::Invalid, "join: the request has no valid public key")),
        };
        Ok(Self { bytes, algorithm })
    }
}

impl PublicKeyData for PeerPublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_another_length_is_refused() {
        for len in [0, 32, P256_KEY_BYTES - 1, P256_KEY_BYTES + 1, P384_KEY_BYTES + 1] {
            assert_eq!(
                PeerPublicKey::parse(vec![4; len]).err().map(|e| e.kind()),
                Some(Kind::Invalid),
                "{len}"
            );
        }
    }
}
