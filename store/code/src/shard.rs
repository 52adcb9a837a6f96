//! The stored format of a shard: a header block, the payload, and a table of the payload's block checksums.
//!
//! Each part consists of whole 4 KiB blocks, so that the payload can be read with direct I/O. All numbers are
//! little-endian. The module `field` has the offsets of the header's fields.

use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Error, Geometry, Kind, Result, StripeId};

use crate::compress::{CHUNK_BYTES, CHUNKS_MAX, Layout};
use crate::crc;
use crate::hash::{HashKind, PayloadHasher};
use crate::stripe::shard_len;

/// The size of the header, which is also the offset of the payload.
pub const HEADER_BYTES: usize = BLOCK_BYTES;

const MAGIC: [u8; 8] = *b"KOSSHRD1";

/// The byte offsets of the header's fields. The list of chunk lengths varies in size. The unused bytes
/// between that list and `HEADER_CRC` are zero.
mod field {
    pub(super) const MAGIC: usize = 0;
    pub(super) const VERSION: usize = 8;
    pub(super) const INDEX: usize = 12;
    pub(super) const K: usize = 13;
    pub(super) const M: usize = 14;
    pub(super) const STRIPE: usize = 16;
    pub(super) const USER_LEN: usize = 24;
    pub(super) const PAYLOAD_LEN: usize = 32;
    pub(super) const PAYLOAD_HASH: usize = 40;
    pub(super) const TABLE_CRC: usize = 72;
    /// The offset of a flag byte, which is 1 if the stripe's data is compressed. In that case, the stored
    /// length of each chunk is listed at offset `CHUNKS`.
    pub(super) const PACKED: usize = 76;
    pub(super) const CHUNKS: usize = 80;
    /// The CRC-32C of all preceding bytes of the header.
    pub(super) const HEADER_CRC: usize = super::HEADER_BYTES - 4;
}

const _: () = assert!(field::CHUNKS + CHUNKS_MAX * 4 <= field::HEADER_CRC);

/// The decoded header of a shard. The header alone is enough to identify the shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardHeader {
    /// The stripe to which the shard belongs.
    pub stripe: StripeId,
    /// The shard's position in its stripe. Data shards come before parity shards.
    pub index: u8,
    /// The stripe's erasure code.
    pub geometry: Geometry,
    /// The length and compression layout of the whole stripe's user data.
    pub layout: Layout,
    /// The length of the payload in bytes, a multiple of the block size.
    pub payload_len: u64,
    pub hash_kind: HashKind,
    pub payload_hash: [u8; 32],
    /// The CRC-32C of the table of block checksums, including the table's padding.
    pub table_crc: u32,
}

impl ShardHeader {
    /// Checks that the fields are consistent, so that callers can safely size buffers from a decoded header.
    fn check(&self) -> Result<()> {
        if !self.layout.is_valid() {
            return Err(bad("user length or chunks"));
        }
        if usize::from(self.index) >= self.geometry.n() {
            return Err(bad("index"));
        }
        if self.payload_len != shard_len(self.geometry, self.layout.coded_len()) as u64 {
            return Err(bad("payload length"));
        }
        Ok(())
    }
}

/// Returns the stored size of a shard, including its header and checksum table.
#[must_use]
pub const fn stored_len(payload_len: usize) -> usize {
    HEADER_BYTES + payload_len.next_multiple_of(BLOCK_BYTES) + table_len(payload_len)
}

/// Returns the size in bytes of a payload's checksum table, rounded up to whole blocks.
#[must_use]
pub const fn table_len(payload_len: usize) -> usize {
    (payload_len.div_ceil(BLOCK_BYTES) * size_of::<u32>()).next_multiple_of(BLOCK_BYTES)
}

/// Builds the header and the checksum table that are stored before and after `payload`.
///
/// # Errors
/// `Invalid` if the length of `payload` does not match `layout`, or if `index` is out of range for the
/// geometry.
pub fn frame(
    stripe: StripeId,
    index: u8,
    geometry: Geometry,
    layout: &Layout,
    payload: &[u8],
) -> Result<([u8; HEADER_BYTES], Vec<u8>)> {
    let mut sums = PayloadChecksums::new(payload.len(), HashKind::Blake3);
    sums.update(payload);
    sums.frame(stripe, index, geometry, layout)
}

/// Computes the block checksums and the hash of a shard's payload, one part at a time. The caller can thus
/// checksum each part while it is still in the CPU cache.
pub(crate) struct PayloadChecksums {
    payload_len: usize,
    table: Vec<u8>,
    hash_kind: HashKind,
    hasher: PayloadHasher,
}

impl PayloadChecksums {
    /// Starts the checksums for a payload that will have `payload_len` bytes.
    pub(crate) fn new(payload_len: usize, hash_kind: HashKind) -> Self {
        let table = Vec::with_capacity(table_len(payload_len));
        Self { payload_len, table, hash_kind, hasher: PayloadHasher::new(hash_kind) }
    }

    /// Adds the next part of the payload. Every part except the last must consist of whole blocks.
    pub(crate) fn update(&mut self, part: &[u8]) {
        crc::each_block(part, |_, sum| {
            self.table.extend_from_slice(&sum.to_le_bytes());
            true
        });
        self.hasher.update(part);
    }

    /// Builds the shard's header and checksum table from the accumulated checksums.
    pub(crate) fn frame(
        self,
        stripe: StripeId,
        index: u8,
        geometry: Geometry,
        layout: &Layout,
    ) -> Result<([u8; HEADER_BYTES], Vec<u8>)> {
        let mut table = self.table;
        table.resize(table_len(self.payload_len), 0);
        let header = ShardHeader {
            stripe,
            index,
            geometry,
            layout: layout.clone(),
            payload_len: self.payload_len as u64,
            hash_kind: self.hash_kind,
            payload_hash: self.hasher.finish(),
            table_crc: crc_fast::crc32_iscsi(&table),
        };
        header.check().map_err(|e| Error::new(Kind::Invalid, format!("seal: {e}")))?;
        Ok((encode_header(&header), table))
    }
}

/// Encodes a header as the first block of a stored shard.
#[must_use]
pub fn encode_header(header: &ShardHeader) -> [u8; HEADER_BYTES] {
    let mut block = [0; HEADER_BYTES];
    let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);
    put(field::MAGIC, &MAGIC);
    put(field::VERSION, &(header.hash_kind as u32).to_le_bytes());
    put(field::INDEX, &[header.index]);
    // The casts are lossless, because `Geometry` stores k and m as one byte each.
    put(field::K, &[header.geometry.k() as u8]);
    put(field::M, &[header.geometry.m() as u8]);
    put(field::STRIPE, &header.stripe.0.to_le_bytes());
    put(field::USER_LEN, &(header.layout.user_len as u64).to_le_bytes());
    put(field::PAYLOAD_LEN, &header.payload_len.to_le_bytes());
    put(field::PAYLOAD_HASH, &header.payload_hash);
    put(field::TABLE_CRC, &header.table_crc.to_le_bytes());
    put(field::PACKED, &[u8::from(!header.layout.chunks.is_empty())]);
    for (at, len) in (field::CHUNKS..).step_by(4).zip(&header.layout.chunks).take(CHUNKS_MAX) {
        put(at, &len.to_le_bytes());
    }
    let crc = crc_fast::crc32_iscsi(&block[..field::HEADER_CRC]);
    block[field::HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
    block
}

/// Decodes and validates the header at the start of `bytes`.
///
/// # Errors
/// `Io` if the header is damaged; `Unsupported` if it has another format version.
pub fn decode_header(bytes: &[u8]) -> Result<ShardHeader> {
    let block: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or_else(|| bad("too short"))?;
    if take(block, field::MAGIC) != MAGIC {
        return Err(bad("magic"));
    }
    if u32::from_le_bytes(take(block, field::HEADER_CRC))
        != crc_fast::crc32_iscsi(&block[..field::HEADER_CRC])
    {
        return Err(bad("checksum"));
    }
    let version = u32::from_le_bytes(take(block, field::VERSION));
    let Some(hash_kind) = [HashKind::Blake3, HashKind::Xxh3].into_iter().find(|&kind| kind as u32 == version)
    else {
        return Err(Error::new(
            Kind::Unsupported,
            format!("shard header: version {version}, this kosfs reads 2 and 3"),
        ));
    };
    let user_len = usize::try_from(u64::from_le_bytes(take(block, field::USER_LEN))).unwrap_or(usize::MAX);
    let count = match block[field::PACKED] {
        0 => 0,
        1 if user_len <= STRIPE_BYTES_MAX => user_len.div_ceil(CHUNK_BYTES),
        _ => return Err(bad("compression")),
    };
    let chunk = |number| u32::from_le_bytes(take(block, field::CHUNKS + number * 4));
    let header = ShardHeader {
        stripe: StripeId(u64::from_le_bytes(take(block, field::STRIPE))),
        index: block[field::INDEX],
        geometry: Geometry::new(block[field::K], block[field::M]).map_err(|_| bad("geometry"))?,
        layout: Layout { user_len, chunks: (0..count).map(chunk).collect() },
        payload_len: u64::from_le_bytes(take(block, field::PAYLOAD_LEN)),
        hash_kind,
        payload_hash: take(block, field::PAYLOAD_HASH),
        table_crc: u32::from_le_bytes(take(block, field::TABLE_CRC)),
    };
    header.check()?;
    Ok(header)
}

/// CRC32C of each block of `payload`.
#[must_use]
pub fn crc_table(payload: &[u8]) -> Vec<u32> {
    let mut table = Vec::with_capacity(payload.len().div_ceil(BLOCK_BYTES));
    crc::each_block(payload, |_, sum| {
        table.push(sum);
        true
    });
    table
}

/// Decodes the checksum table that is stored after a shard's payload.
///
/// # Errors
/// `Io` if the table's length or CRC does not match `header`.
pub fn decode_table(header: &ShardHeader, bytes: &[u8]) -> Result<Vec<u32>> {
    header.check()?;
    let payload_len = header.payload_len as usize;
    if bytes.len() != table_len(payload_len) || crc_fast::crc32_iscsi(bytes) != header.table_crc {
        return Err(Error::new(Kind::Io, "shard table: checksum mismatch"));
    }
    let (entries, _) = bytes.as_chunks();
    Ok(entries[..payload_len / BLOCK_BYTES].iter().map(|&e| u32::from_le_bytes(e)).collect())
}

/// Whether a part of a shard's payload matches its block checksums. `table` holds the checksums of the whole
/// payload, and `first_block` is the index of the part's first block. Returns false if the part is empty or
/// does not consist of whole blocks.
#[must_use]
pub fn verify_blocks(payload_part: &[u8], first_block: usize, table: &[u32]) -> bool {
    let blocks = payload_part.len() / BLOCK_BYTES;
    if blocks == 0 || !payload_part.len().is_multiple_of(BLOCK_BYTES) {
        return false;
    }
    table
        .get(first_block..)
        .and_then(|table| table.get(..blocks))
        .is_some_and(|table| crc::each_block(payload_part, |number, sum| table[number] == sum))
}

/// Whether `payload` matches the length and the hash in `header`.
#[must_use]
pub fn verify_whole(header: &ShardHeader, payload: &[u8]) -> bool {
    let mut hasher = PayloadHasher::new(header.hash_kind);
    hasher.update(payload);
    payload.len() as u64 == header.payload_len && hasher.finish() == header.payload_hash
}

/// Returns the header field of `N` bytes that starts at the given offset.
fn take<const N: usize>(block: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&block[at..at + N]);
    bytes
}

fn bad(what: &str) -> Error {
    Error::new(Kind::Io, format!("shard header: {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{noise, stripe};

    const ID: StripeId = StripeId(0x0123_4567_89ab_cdef);

    fn sample_shard() -> ([u8; HEADER_BYTES], Vec<u8>, Vec<u8>) {
        let payload = noise(1, 3 * BLOCK_BYTES);
        let (header, table) =
            frame(ID, 5, Geometry::DEFAULT, &Layout::plain(40_000), &payload).expect("seals");
        (header, payload, table)
    }

    /// Modifies a valid header with `change`, corrects its checksum, and decodes it.
    fn forged(change: impl FnOnce(&mut [u8; HEADER_BYTES])) -> Result<ShardHeader> {
        let (mut block, ..) = sample_shard();
        change(&mut block);
        let crc = crc_fast::crc32_iscsi(&block[..field::HEADER_CRC]);
        block[field::HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
        decode_header(&block)
    }

    #[test]
    fn framed_shards_of_every_geometry_verify() {
        for (k, m) in [(1, 0), (1, 1), (4, 2), (8, 4), (16, 4), (3, 1)] {
            let geometry = Geometry::new(k, m).expect("in bounds");
            for len in [1, 4095, 4096, 4097, 65_537 * 4 + 3, STRIPE_BYTES_MAX] {
                let shards = stripe::encode(geometry, &noise(2, len)).expect("encodes");
                for (index, payload) in (0..).zip(&shards) {
                    let (block, bytes) =
                        frame(ID, index, geometry, &Layout::plain(len), payload).expect("seals");
                    assert_eq!(stored_len(payload.len()), block.len() + payload.len() + bytes.len());
                    let header = decode_header(&block).expect("own header");
                    assert_eq!((header.stripe, header.index, header.geometry), (ID, index, geometry));
                    assert_eq!((header.layout.user_len, header.payload_len), (len, payload.len() as u64));
                    assert_eq!(encode_header(&header), block);
                    let table = decode_table(&header, &bytes).expect("own table");
                    assert_eq!(table, crc_table(payload));
                    assert!(verify_blocks(payload, 0, &table) && verify_whole(&header, payload));
                }
            }
        }
    }

    #[test]
    fn compressed_stripes_keep_their_chunks() {
        let layout = Layout {
            user_len: STRIPE_BYTES_MAX,
            chunks: (0..CHUNKS_MAX as u32).map(|n| 1 + n % 50).collect(),
        };
        let payload = noise(3, BLOCK_BYTES);
        let (block, _) = frame(ID, 2, Geometry::DEFAULT, &layout, &payload).expect("seals");
        assert_eq!(decode_header(&block).expect("own header").layout, layout);
        let short = frame(ID, 2, Geometry::DEFAULT, &Layout { chunks: vec![1], ..layout }, &payload);
        assert_eq!(short.map_err(|e| e.kind()), Err(Kind::Invalid));
    }

    #[test]
    fn the_checksum_is_castagnoli() {
        assert_eq!(crc_fast::crc32_iscsi(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn any_changed_header_byte_is_refused() {
        let (block, ..) = sample_shard();
        let flips = noise(9, HEADER_BYTES);
        for at in 0..HEADER_BYTES {
            for flip in [0x01, 0x80, 0xff, flips[at] | 2] {
                let mut bad = block;
                bad[at] ^= flip;
                assert_eq!(decode_header(&bad).map_err(|e| e.kind()), Err(Kind::Io), "{at} {flip}");
            }
        }
    }

    #[test]
    fn no_input_panics() {
        let (block, ..) = sample_shard();
        for len in [0, 1, 8, 4095] {
            assert!(decode_header(&block[..len]).is_err());
        }
        for seed in 0..500 {
            // Decoding must not panic on a header that has a valid magic number and checksum but random
            // fields.
            let random = noise(seed, field::HEADER_CRC);
            let _ = forged(|b| b[field::VERSION + 4..field::HEADER_CRC].copy_from_slice(&random[12..]));
            assert!(decode_header(&noise(seed, HEADER_BYTES)).is_err());
        }
    }

    #[test]
    fn inconsistent_fields_are_rejected() {
        let refused = |at: usize, value: &[u8]| {
            forged(|b| b[at..at + value.len()].copy_from_slice(value)).expect_err("refused").kind()
        };
        for version in [0, 1, 4] {
            assert_eq!(refused(field::VERSION, &u32::to_le_bytes(version)), Kind::Unsupported);
        }
        assert_eq!(refused(field::PACKED, &[2]), Kind::Io);
        assert_eq!(refused(field::PACKED, &[1]), Kind::Io, "a chunk of no bytes");
        assert_eq!(refused(field::INDEX, &[6]), Kind::Io);
        assert_eq!(refused(field::K, &[0]), Kind::Io);
        assert_eq!(refused(field::M, &[5]), Kind::Io);
        for user_len in [0, STRIPE_BYTES_MAX as u64 + 1, u64::MAX] {
            assert_eq!(refused(field::USER_LEN, &user_len.to_le_bytes()), Kind::Io);
        }
        for payload_len in [0, 4095, 4 * 4096, u64::MAX, u64::MAX - 4095] {
            assert_eq!(refused(field::PAYLOAD_LEN, &payload_len.to_le_bytes()), Kind::Io);
        }
        assert!(forged(|_| ()).is_ok());
    }

    #[test]
    fn framing_rejects_inconsistent_arguments() {
        for (index, user_len, len) in
            [(6, 40_000, 4096), (0, 0, 4096), (0, 40_000, 100), (0, 1, 8192), (0, 9, 0)]
        {
            let layout = Layout::plain(user_len);
            let sealed = frame(ID, index, Geometry::DEFAULT, &layout, &vec![0; len]);
            assert_eq!(sealed.map_err(|e| e.kind()), Err(Kind::Invalid), "{index} {user_len} {len}");
        }
    }

    #[test]
    fn damage_to_payload_and_table_is_found() {
        let (block, mut payload, mut bytes) = sample_shard();
        let header = decode_header(&block).expect("own header");
        let table = decode_table(&header, &bytes).expect("own table");
        for at in [0, 4095, 4096, 9000, 3 * 4096 - 1] {
            payload[at] ^= 4;
            assert!(!verify_whole(&header, &payload));
            for (i, part) in payload.chunks(BLOCK_BYTES).enumerate() {
                assert_eq!(verify_blocks(part, i, &table), i != at / BLOCK_BYTES);
            }
            payload[at] ^= 4;
        }
        assert!(!verify_whole(&header, &payload[..2 * BLOCK_BYTES]));
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert_eq!(decode_table(&header, &bytes).map_err(|e| e.kind()), Err(Kind::Io));
            bytes[at] ^= 1;
        }
        assert!(decode_table(&header, &bytes[..12]).is_err());
    }

    #[test]
    fn blocks_outside_the_table_do_not_verify() {
        let (_, payload, _) = sample_shard();
        let table = crc_table(&payload);
        assert!(verify_blocks(&payload[4096..], 1, &table));
        for (part, first) in [(4096..12_288, 0), (4096..12_288, 2), (0..4096, 3), (0..4096, usize::MAX)] {
            assert!(!verify_blocks(&payload[part], first, &table), "{first}");
        }
        assert!(!verify_blocks(&payload[..100], 0, &table));
        assert!(!verify_blocks(&[], 0, &table));
    }
}
