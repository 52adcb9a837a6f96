//! Tests of the FUSE codec against bytes that are assembled field by field. The submodules are:
//! - `samples`, which builds one request of each kind. The codec itself cannot encode requests.
//! - `requests`, which tests the decoding of requests.
//! - `replies`, which tests the encoding of replies.
//! - `negotiation`, which tests INIT, notifications and the io_uring layout.

mod negotiation;
mod replies;
mod requests;
mod samples;

use super::{InHeader, Negotiated, flag};

/// Builds the bytes of a structure field by field.
#[derive(Clone, Default)]
pub(super) struct Bytes(pub(super) Vec<u8>);

impl Bytes {
    pub(super) fn u16(mut self, n: u16) -> Self {
        self.0.extend(n.to_ne_bytes());
        self
    }

    pub(super) fn u32(mut self, n: u32) -> Self {
        self.0.extend(n.to_ne_bytes());
        self
    }

    pub(super) fn u64(mut self, n: u64) -> Self {
        self.0.extend(n.to_ne_bytes());
        self
    }

    pub(super) fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }
}

/// Connection parameters for the newest supported protocol version.
pub(super) const NEWEST: Negotiated = Negotiated {
    minor: 45,
    flags: flag::SETXATTR_EXT,
    max_write: 1 << 20,
    max_readahead: 1 << 20,
    max_pages: 256,
};
/// Connection parameters for the oldest supported protocol version.
pub(super) const OLDEST: Negotiated = Negotiated { minor: 31, flags: 0, ..NEWEST };

pub(super) fn header(opcode: u32, extensions: u32) -> InHeader {
    InHeader { len: 40, opcode, unique: 6, node: 1, uid: 1000, gid: 100, pid: 77, extensions }
}

/// Reads a native-endian `u32` at byte offset `at`.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(*bytes[at..].first_chunk().expect("within"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(*bytes[at..].first_chunk().expect("within"))
}
