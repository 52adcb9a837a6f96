//! The hash of a shard's whole payload. Background verification, repair and data recovery use it to find
//! damage that the per-block checksums miss.

use twox_hash::XxHash3_128;

/// The hash function that a shard uses. The version number in the shard's header selects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashKind {
    /// BLAKE3, used by shards with header version 2. Every release can read these shards.
    Blake3 = 2,
    /// XXH3-128, used by shards with header version 3, which release 0.1.0 cannot read. It takes a fraction
    /// of BLAKE3's CPU time. It need not be cryptographic, because an attacker who can modify a shard can
    /// also recompute any unkeyed hash.
    Xxh3 = 3,
}

pub(crate) enum PayloadHasher {
    Blake3(Box<blake3::Hasher>),
    Xxh3(Box<XxHash3_128>),
}

impl PayloadHasher {
    pub(crate) fn new(kind: HashKind) -> Self {
        match kind {
            HashKind::Blake3 => Self::Blake3(Box::default()),
            HashKind::Xxh3 => Self::Xxh3(Box::default()),
        }
    }

    pub(crate) fn update(&mut self, part: &[u8]) {
        match self {
            Self::Blake3(hasher) => _ = hasher.update(part),
            Self::Xxh3(hasher) => hasher.write(part),
        }
    }

    /// Returns the hash as the header stores it. A 128-bit hash is little-endian and padded with zeros.
    pub(crate) fn finish(&self) -> [u8; 32] {
        match self {
            Self::Blake3(hasher) => *hasher.finalize().as_bytes(),
            Self::Xxh3(hasher) => {
                let mut padded = [0; 32];
                padded[..16].copy_from_slice(&hasher.finish_128().to_le_bytes());
                padded
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Geometry, StripeId};

    use super::*;
    use crate::compress::Layout;
    use crate::{shard, stripe};

    #[test]
    fn xxh3_matches_the_reference_value_for_empty_input() {
        let expected = 0x99aa_06d3_0147_98d8_6001_c324_468d_497f_u128.to_le_bytes();
        assert_eq!(PayloadHasher::new(HashKind::Xxh3).finish()[..], [expected, [0; 16]].concat());
    }

    #[test]
    fn both_header_versions_detect_a_flipped_bit() {
        let data: Vec<u8> = (0..700_000_u32).map(|at| (at % 251) as u8).collect();
        for (kind, version) in [(HashKind::Blake3, 2), (HashKind::Xxh3, 3)] {
            let (layout, mut scratch) = (Layout::plain(data.len()), Vec::new());
            for framed in
                stripe::encode_hashed((StripeId(1), kind), Geometry::DEFAULT, &layout, &data, &mut scratch)
                    .expect("encodes")
            {
                let (header, mut payload) =
                    (shard::decode_header(&framed.header).expect("decodes"), framed.payload.to_vec());
                assert_eq!((framed.header[8], header.hash_kind), (version, kind));
                assert!(shard::verify_whole(&header, &payload));
                payload[100_000] ^= 1;
                assert!(!shard::verify_whole(&header, &payload));
            }
        }
    }
}
