//! A stack buffer for encoding fixed-size replies.

use std::fmt;

/// The size of the largest fixed-size reply, which is that of STATX.
const CAPACITY: usize = 288;

/// The body of a fixed-size reply, without its [`OutHeader`](super::OutHeader).
#[derive(Clone, Copy)]
pub(crate) struct FixedReply {
    bytes: [u8; CAPACITY],
    len: usize,
}

impl FixedReply {
    pub(super) const fn new() -> Self {
        Self { bytes: [0; CAPACITY], len: 0 }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn put<const N: usize>(&mut self, bytes: [u8; N]) -> &mut Self {
        self.bytes[self.len..self.len + N].copy_from_slice(&bytes);
        self.len += N;
        self
    }

    pub(super) fn u16(&mut self, n: u16) -> &mut Self {
        self.put(n.to_ne_bytes())
    }

    pub(super) fn u32(&mut self, n: u32) -> &mut Self {
        self.put(n.to_ne_bytes())
    }

    pub(super) fn i32(&mut self, n: i32) -> &mut Self {
        self.put(n.to_ne_bytes())
    }

    pub(super) fn u64(&mut self, n: u64) -> &mut Self {
        self.put(n.to_ne_bytes())
    }

    pub(super) fn i64(&mut self, n: i64) -> &mut Self {
        self.put(n.to_ne_bytes())
    }

    pub(super) fn zeros<const N: usize>(&mut self) -> &mut Self {
        self.put([0; N])
    }
}

impl AsRef<[u8]> for FixedReply {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Debug for FixedReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Small").field(&self.as_bytes()).finish()
    }
}
