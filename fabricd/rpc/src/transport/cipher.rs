//! The cipher that protects TLS records, from whichever library is faster on this CPU.
//!
//! aws-lc uses the vector AES instructions (VAES) only together with AVX-512. On a CPU that has VAES but no
//! AVX-512, ring is faster, even though it needs an extra copy. Both libraries produce the same bytes.

use std::io::{self, ErrorKind};

use aws_lc_rs::aead as aws;
use ring::aead;
use rustls::ConnectionTrafficSecrets;
use rustls::crypto::cipher::Iv;

/// The size of the authentication tag at the end of each record.
pub(super) const TAG_BYTES: usize = 16;

/// A record's nonce, and its header, which the cipher authenticates without encrypting it.
pub(super) type RecordContext = ([u8; 12], [u8; 5]);

pub(super) enum Cipher {
    AwsLc(aws::LessSafeKey),
    Ring(Box<aead::LessSafeKey>),
}

#[cfg(target_arch = "x86_64")]
fn is_ring_faster() -> bool {
    is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512f")
}

#[cfg(not(target_arch = "x86_64"))]
const fn is_ring_faster() -> bool {
    false
}

impl Cipher {
    /// Returns the cipher for the negotiated secrets, and the initialization vector from which nonces are
    /// derived.
    pub(super) fn new(secrets: ConnectionTrafficSecrets) -> io::Result<(Self, Iv)> {
        Self::with_library(secrets, is_ring_faster())
    }

    fn with_library(secrets: ConnectionTrafficSecrets, uses_ring: bool) -> io::Result<(Self, Iv)> {
        let (in_aws, in_ring, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => {
                (&aws::AES_128_GCM, &aead::AES_128_GCM, key, iv)
            }
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => {
                (&aws::AES_256_GCM, &aead::AES_256_GCM, key, iv)
            }
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aws::CHACHA20_POLY1305, &aead::CHACHA20_POLY1305, key, iv)
            }
            _ => return Err(ErrorKind::Unsupported.into()),
        };
        let cipher = if uses_ring {
            aead::UnboundKey::new(in_ring, key.as_ref())
                .ok()
                .map(|key| Self::Ring(Box::new(aead::LessSafeKey::new(key))))
        } else {
            aws::UnboundKey::new(in_aws, key.as_ref()).ok().map(|key| Self::AwsLc(aws::LessSafeKey::new(key)))
        };
        Ok((cipher.ok_or_else(|| io::Error::other("the TLS key has the wrong length"))?, iv))
    }

    /// Encrypts a record's content followed by its type byte, and appends the result and the tag to `out`.
    /// Returns `None` if the library fails.
    pub(super) fn encrypt(
        &self,
        (nonce, header): RecordContext,
        content: &[u8],
        content_type: u8,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        match self {
            Self::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.seal_out_of_place_append(nonce, aws::Aad::from(header), content, &[content_type], out)
                    .ok()
            }
            Self::Ring(key) => {
                let (start, nonce) = (out.len(), aead::Nonce::assume_unique_for_key(nonce));
                out.extend_from_slice(content);
                out.push(content_type);
                let tag = key.seal_in_place_separate_tag(nonce, aead::Aad::from(header), &mut out[start..]);
                tag.inspect_err(|_| out.truncate(start)).ok().map(|tag| out.extend_from_slice(tag.as_ref()))
            }
        }
    }

    /// Whether the library works only in place, so that `encrypt` and `decrypt` have to copy the data.
    pub(super) const fn needs_copy(&self) -> bool {
        matches!(self, Self::Ring(_))
    }

    /// Encrypts a record where it is, and returns its tag. Returns `None` if the library fails.
    pub(super) fn encrypt_in_place(
        &self,
        (nonce, header): RecordContext,
        record: &mut [u8],
    ) -> Option<[u8; TAG_BYTES]> {
        match self {
            Self::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.seal_in_place_separate_tag(nonce, aws::Aad::from(header), record)
                    .ok()?
                    .as_ref()
                    .try_into()
                    .ok()
            }
            Self::Ring(key) => {
                let nonce = aead::Nonce::assume_unique_for_key(nonce);
                key.seal_in_place_separate_tag(nonce, aead::Aad::from(header), record)
                    .ok()?
                    .as_ref()
                    .try_into()
                    .ok()
            }
        }
    }

    /// Decrypts the record and tag in `bytes[start..]` to the beginning of `bytes`, and returns the plaintext.
    /// Returns `None` if the tag does not match.
    pub(super) fn decrypt_in_place<'a>(
        &self,
        (nonce, header): RecordContext,
        bytes: &'a mut [u8],
        start: usize,
    ) -> Option<&'a mut [u8]> {
        match self {
            Self::AwsLc(key) => key
                .open_within(aws::Nonce::assume_unique_for_key(nonce), aws::Aad::from(header), bytes, start..)
                .ok(),
            Self::Ring(key) => key
                .open_within(
                    aead::Nonce::assume_unique_for_key(nonce),
                    aead::Aad::from(header),
                    bytes,
                    start..,
                )
                .ok(),
        }
    }

    /// Decrypts a record into a buffer of the same length. Returns `None` if the tag does not match.
    pub(super) fn decrypt(
        &self,
        (nonce, header): RecordContext,
        ciphertext: &[u8],
        tag: [u8; TAG_BYTES],
        plain: &mut [u8],
    ) -> Option<()> {
        match self {
            Self::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.open_separate_gather(nonce, aws::Aad::from(header), ciphertext, &tag, plain).ok()
            }
            Self::Ring(key) => {
                plain.copy_from_slice(ciphertext);
                let nonce = aead::Nonce::assume_unique_for_key(nonce);
                key.open_in_place_separate_tag(nonce, aead::Aad::from(header), tag.into(), plain, 0..)
                    .ok()
                    .map(drop)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_library_reads_the_records_of_the_other_and_rejects_damage() {
        let cipher = |uses_ring| {
            let secrets = ConnectionTrafficSecrets::Aes256Gcm { key: [7; 32].into(), iv: [0; 12].into() };
            Cipher::with_library(secrets, uses_ring).expect("a valid key").0
        };
        for sender in [false, true] {
            let (context, mut record, mut plain) = (([1; 12], [2; 5]), Vec::new(), [0; 8]);
            cipher(sender).encrypt(context, b"content", b'!', &mut record).expect("encrypts");
            let (ciphertext, &mut tag) = record.split_last_chunk_mut().expect("a tag");
            cipher(!sender).decrypt(context, ciphertext, tag, &mut plain).expect("decrypts");
            assert_eq!(&plain, b"content!");
            ciphertext[3] ^= 1;
            assert_eq!(cipher(!sender).decrypt(context, ciphertext, tag, &mut plain), None);
        }
    }
}
