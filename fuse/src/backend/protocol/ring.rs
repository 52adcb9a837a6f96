//! The layout of FUSE over io_uring (protocol 7.42). Each queue entry has a header buffer, described here,
//! and a payload buffer. FORGET, BATCH_FORGET, INTERRUPT, INIT and notifications still use /dev/fuse.

use super::cursor::{Cursor, Malformed};

/// The size of an entry's header buffer.
pub(crate) const HEADERS_BYTES: usize = 288;
/// The offset of the request's [`InHeader`](super::InHeader) in the header buffer. The reply's
/// [`OutHeader`](super::OutHeader) is later written to the same place.
pub(crate) const IN_OUT_AT: usize = 0;
/// The offset of the request's fixed arguments in the header buffer. Replies do not use this area, because
/// their whole body goes into the payload buffer.
pub(crate) const OP_IN_AT: usize = 128;
/// The size of one area in the header buffer. The FUSE header (at `IN_OUT_AT`) and the fixed arguments (at
/// `OP_IN_AT`) each have such an area.
pub(crate) const PART_BYTES: usize = 128;
/// Offset of the [`RingEntryHeader`] in the header buffer.
pub(crate) const ENTRY_AT: usize = 256;
/// The encoded size of an [`RingEntryHeader`].
pub(crate) const ENTRY_BYTES: usize = 32;

/// The io_uring command that registers an entry's buffers. The SQE's `addr` points to two iovecs, and its
/// `len` is 2.
pub(crate) const REGISTER: u32 = 1;
/// The io_uring command that sends an entry's reply and fetches the next request.
pub(crate) const COMMIT_AND_FETCH: u32 = 2;
/// The encoded size of a [`command`]. It is stored at the start of the 80-byte command area of a 128-byte
/// SQE.
pub(crate) const COMMAND_BYTES: usize = 24;

/// Describes the request or reply that a queue entry holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RingEntryHeader {
    /// No flags are defined yet.
    pub(crate) flags: u64,
    /// The ID that [`COMMIT_AND_FETCH`] must pass with the reply.
    pub(crate) commit_id: u64,
    /// The payload length of the request, and later of the reply.
    pub(crate) payload_bytes: u32,
}

impl RingEntryHeader {
    /// Decodes the bytes at [`ENTRY_AT`] in a request's header buffer.
    ///
    /// # Errors
    /// Fails if there are fewer than [`ENTRY_BYTES`] bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut from = Cursor::new(bytes, "entry of the ring");
        let entry = Self { flags: from.u64()?, commit_id: from.u64()?, payload_bytes: from.u32()? };
        from.skip::<12>()?;
        Ok(entry)
    }

    pub(crate) fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..8].copy_from_slice(&self.flags.to_ne_bytes());
        bytes[8..16].copy_from_slice(&self.commit_id.to_ne_bytes());
        bytes[16..20].copy_from_slice(&self.payload_bytes.to_ne_bytes());
        bytes
    }
}

/// Encodes the command data of an io_uring submission (SQE). `commit_id` identifies the request that is being
/// answered. Pass 0 for a [`REGISTER`] command.
pub(crate) fn command(commit_id: u64, queue: u16) -> [u8; COMMAND_BYTES] {
    let mut bytes = [0; COMMAND_BYTES];
    bytes[8..16].copy_from_slice(&commit_id.to_ne_bytes());
    bytes[16..18].copy_from_slice(&queue.to_ne_bytes());
    bytes
}
