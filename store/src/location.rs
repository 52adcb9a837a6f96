//! The position of a shard within a shard directory, and its encoding for the caller's index.

use kos_types::limits::BLOCK_BYTES;
use kos_types::{Error, Kind, Result};

/// A range of one segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    /// The number of the segment within its shard directory.
    pub segment: u64,
    /// The byte offset in the segment file.
    pub offset: u64,
    /// The length in bytes, at least 1.
    pub len: u64,
}

impl Location {
    /// Bytes of an encoded location.
    pub const BYTES: usize = 24;

    /// Encodes the segment, offset and length as little-endian integers.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        for (out, field) in bytes.as_chunks_mut().0.iter_mut().zip([self.segment, self.offset, self.len]) {
            *out = field.to_le_bytes();
        }
        bytes
    }

    /// Decodes the output of [`Self::to_bytes`].
    ///
    /// # Errors
    /// `Io` if the bytes are not a valid location.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let (fields, rest) = bytes.as_chunks::<8>();
        let &[segment, offset, len] = fields else { return Err(bad("length")) };
        if !rest.is_empty() {
            return Err(bad("length"));
        }
        let number = u64::from_le_bytes;
        let location = Self { segment: number(segment), offset: number(offset), len: number(len) };
        if location.is_valid() { Ok(location) } else { Err(bad("range")) }
    }

    /// Whether the location is well-formed. It must be non-empty, block-aligned and in range, like every
    /// location that an append returns.
    pub(crate) fn is_valid(&self) -> bool {
        let block = BLOCK_BYTES as u64;
        // Reject `u64::MAX`, so that computing the next segment number cannot overflow.
        self.segment < u64::MAX
            && self.len > 0
            && self.len.is_multiple_of(block)
            && self.offset.is_multiple_of(block)
            && self.offset.checked_add(self.len).is_some_and(|end| i64::try_from(end).is_ok())
    }
}

fn bad(what: &str) -> Error {
    Error::new(Kind::Io, format!("location: {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_round_trip_little_endian() {
        let location = Location { segment: 0x0102, offset: 4096, len: 8192 };
        let bytes = location.to_bytes();
        assert_eq!((bytes[0], bytes[1], bytes[9], bytes[17]), (2, 1, 0x10, 0x20));
        assert_eq!(Location::from_bytes(&bytes), Ok(location));
    }

    #[test]
    fn invalid_location_is_rejected() {
        let refused = |bytes: &[u8]| Location::from_bytes(bytes).expect_err("refused").kind();
        let good = Location { segment: 1, offset: 4096, len: 8192 };
        for len in [0, 8, 23, 25, 32] {
            assert_eq!(refused(&vec![0; len]), Kind::Io, "{len}");
        }
        for bad in [
            Location { len: 0, ..good },
            Location { len: 1, ..good },
            Location { offset: 1, ..good },
            Location { offset: !4095, ..good },
            Location { offset: (1 << 63) - 4096, ..good },
            Location { segment: u64::MAX, ..good },
        ] {
            assert_eq!(refused(&bad.to_bytes()), Kind::Io, "{bad:?}");
        }
    }
}
