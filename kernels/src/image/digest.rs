//! Verifies the content digests by which an image refers to its manifests, configuration and layers.

use std::io::{self, Read};

use serde::Deserialize;
use sha2::{Sha256, Sha512};

/// A digest in one of the two algorithms that the OCI image specification registers.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Digest {
    Sha256(String),
    Sha512(String),
}

impl TryFrom<String> for Digest {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_hex = |hex: &str| hex.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        match text.split_once(':').filter(|(_, hex)| is_hex(hex)) {
            Some(("sha256", hex)) if hex.len() == 64 => Ok(Self::Sha256(hex.to_owned())),
            Some(("sha512", hex)) if hex.len() == 128 => Ok(Self::Sha512(hex.to_owned())),
            _ => Err(format!("{text:?} is not a SHA-256 or SHA-512 digest")),
        }
    }
}

impl Digest {
    /// Returns the digest in a file name such as `HEX.json`, `sha256:HEX` or `blobs/sha256/HEX`.
    pub(super) fn from_file_name(name: &str) -> Option<Self> {
        let hex = name.trim_end_matches(".json").rsplit(['/', ':']).next()?;
        format!("sha256:{hex}").try_into().ok()
    }

    /// Returns the path of the blob with this digest in an OCI layout.
    pub(super) fn blob_path(&self) -> String {
        match self {
            Self::Sha256(hex) => format!("blobs/sha256/{hex}"),
            Self::Sha512(hex) => format!("blobs/sha512/{hex}"),
        }
    }
}

/// Wraps a reader so that its data is checked against `digest`. A mismatch is reported as a read error at the
/// end of the stream, so the caller must read to the end.
pub(super) fn verified<'a>(from: impl Read + 'a, digest: Option<&'a Digest>) -> Box<dyn Read + 'a> {
    match digest {
        Some(Digest::Sha256(expected)) => Box::new(Verifier { from, hasher: Sha256::default(), expected }),
        Some(Digest::Sha512(expected)) => Box::new(Verifier { from, hasher: Sha512::default(), expected }),
        None => Box::new(from),
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

struct Verifier<'a, R, H> {
    from: R,
    hasher: H,
    expected: &'a str,
}

impl<R: Read, H: sha2::Digest + Clone> Read for Verifier<'_, R, H> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(into)?;
        self.hasher.update(&into[..read]);
        if read == 0 && !into.is_empty() && hex(&self.hasher.clone().finalize()) != self.expected {
            return Err(io::Error::other("the data does not match its digest: save the image again"));
        }
        Ok(read)
    }
}
