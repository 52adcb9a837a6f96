//! LZ4 compression of a stripe's user data, and the test for whether it is worthwhile.
//!
//! A stripe is split into chunks that are compressed independently, so that a read decompresses only the
//! chunks that it touches.

use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Error, Kind, Result};
use lz4_flex::block;

/// The size of the chunks in which data is compressed, measured before compression. A 4 KiB read fetches and
/// decompresses at most two chunks.
///
/// Smaller chunks would compress worse. Larger chunks would slow down small reads: with 64 KiB chunks, the
/// median latency of a 4 KiB read doubles.
pub const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of compression chunks in a stripe.
pub const CHUNKS_MAX: usize = STRIPE_BYTES_MAX / CHUNK_BYTES;
/// The number of blocks that `probe` compresses to estimate compressibility.
const SAMPLES: usize = 3;

/// Describes how a stripe's user data was compressed before erasure coding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The uncompressed length of the stripe's data.
    pub user_len: usize,
    /// The stored length of each chunk. If this equals the chunk's original length, the chunk is stored
    /// uncompressed. The list is empty if the whole stripe is uncompressed.
    pub chunks: Vec<u32>,
}

impl Layout {
    /// Returns the layout of an uncompressed stripe.
    #[must_use]
    pub const fn plain(user_len: usize) -> Self {
        Self { user_len, chunks: Vec::new() }
    }

    /// Returns the length of the data after compression and before erasure coding.
    #[must_use]
    pub fn coded_len(&self) -> usize {
        if self.chunks.is_empty() { self.user_len } else { self.chunks.iter().map(|&len| len as usize).sum() }
    }

    /// Whether `user_len` is in range, and the number and lengths of the chunks are consistent with it.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let chunk = |number: usize| self.user_len.saturating_sub(number * CHUNK_BYTES).min(CHUNK_BYTES);
        let fits = |(number, &len): (usize, &u32)| len > 0 && len as usize <= chunk(number);
        self.user_len > 0
            && self.user_len <= STRIPE_BYTES_MAX
            && (self.chunks.is_empty() || self.chunks.len() == self.user_len.div_ceil(CHUNK_BYTES))
            && self.chunks.iter().enumerate().all(fits)
    }

    /// Reads a range of the stripe's user data, and decompresses it if necessary. The range starts at offset
    /// `at`, and is as long as the output buffer.
    ///
    /// The callback `fetch(offset, buffer)` supplies the data in its stored form, which may be compressed.
    ///
    /// # Errors
    /// Any error of `fetch`; `Invalid` if the range is outside the stripe; `Io` if a chunk cannot be
    /// decompressed.
    pub fn read(
        &self,
        at: usize,
        out: &mut [u8],
        mut fetch: impl FnMut(usize, &mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let end = at.checked_add(out.len()).filter(|&end| end <= self.user_len);
        let end = end.ok_or_else(|| Error::new(Kind::Invalid, "read: outside the stripe"))?;
        if self.chunks.is_empty() || out.is_empty() {
            return fetch(at, out);
        }
        let (first, last) = (at / CHUNK_BYTES, end.div_ceil(CHUNK_BYTES));
        let len = |chunks: &[u32]| chunks.iter().map(|&len| len as usize).sum();
        let mut coded = vec![0; len(&self.chunks[first..last])];
        fetch(len(&self.chunks[..first]), &mut coded)?;
        let (mut coded, mut out) = (&*coded, out);
        for number in first..last {
            let (packed, rest) = coded.split_at(self.chunks[number] as usize);
            let start = number * CHUNK_BYTES;
            let plain_len = CHUNK_BYTES.min(self.user_len - start);
            let (from, to) = (at.max(start) - start, end.min(start + plain_len) - start);
            let (part, after) = out.split_at_mut(to - from);
            unpack(packed, plain_len, from, part)?;
            (coded, out) = (rest, after);
        }
        Ok(())
    }
}

/// Decompresses a chunk and copies part of the result to `out`. `plain_len` is the chunk's uncompressed
/// length. `from` is the offset in the uncompressed data at which the copy starts.
fn unpack(packed: &[u8], plain_len: usize, from: usize, out: &mut [u8]) -> Result<()> {
    let mut whole = Vec::new();
    if packed.len() == plain_len {
        out.copy_from_slice(&packed[from..from + out.len()]);
        return Ok(());
    }
    let plain = if out.len() == plain_len {
        &mut *out
    } else {
        whole.resize(plain_len, 0);
        &mut whole
    };
    match block::decompress_into(packed, plain) {
        Ok(len) if len == plain_len => {}
        Ok(len) => return Err(Error::new(Kind::Io, format!("decompress: {len} bytes, not {plain_len}"))),
        Err(source) => return Err(Error::new(Kind::Io, format!("decompress: {source}"))),
    }
    if !whole.is_empty() {
        out.copy_from_slice(&whole[from..from + out.len()]);
    }
    Ok(())
}

/// Whether compression saves at least 1/16 of the size. A smaller saving is not worth decompressing on every
/// read. `packed` is the compressed length, and `plain` is the original length.
const fn is_worthwhile(packed: usize, plain: usize) -> bool {
    plain > 0 && packed <= plain - plain.div_ceil(16)
}

/// Estimates whether `data` is compressible by compressing one block each from its start, middle and end.
#[must_use]
pub fn probe(data: &[u8]) -> bool {
    if data.len() <= SAMPLES * BLOCK_BYTES {
        return is_worthwhile(block::compress(data).len(), data.len());
    }
    let last = data.len() - BLOCK_BYTES;
    let packed: usize =
        [0, last / 2, last].iter().map(|&at| block::compress(&data[at..at + BLOCK_BYTES]).len()).sum();
    is_worthwhile(packed, SAMPLES * BLOCK_BYTES)
}

/// Compresses `data`. Returns `None` if that saves less than 1/16, or if `data` is larger than a stripe.
#[must_use]
pub fn compress(data: &[u8]) -> Option<(Vec<u8>, Layout)> {
    if data.len() > STRIPE_BYTES_MAX {
        return None;
    }
    let mut layout = Layout::plain(data.len());
    let mut coded = Vec::new();
    let mut scratch = vec![0; block::get_maximum_output_size(CHUNK_BYTES)];
    for chunk in data.chunks(CHUNK_BYTES) {
        // Compression cannot fail, because the buffer is sized for the worst case.
        let packed =
            block::compress_into(chunk, &mut scratch).ok().filter(|&len| is_worthwhile(len, chunk.len()));
        let packed = packed.map_or(chunk, |len| &scratch[..len]);
        layout.chunks.push(u32::try_from(packed.len()).ok()?);
        coded.extend_from_slice(packed);
    }
    is_worthwhile(coded.len(), data.len()).then_some((coded, layout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noise;

    fn text(len: usize) -> Vec<u8> {
        b"the quick brown fox; ".iter().copied().cycle().take(len).collect()
    }

    /// Reads a range of user data. Also returns how many stored bytes were fetched for it.
    fn read(coded: &[u8], layout: &Layout, at: usize, len: usize) -> Result<(Vec<u8>, usize)> {
        let (mut out, mut fetched) = (vec![0; len], 0);
        layout.read(at, &mut out, |from, part| {
            fetched += part.len();
            part.copy_from_slice(&coded[from..from + part.len()]);
            Ok(())
        })?;
        Ok((out, fetched))
    }

    #[test]
    fn compressible_bytes_round_trip() {
        for len in [200, 4095, 4096, 65_535, 65_536, 65_537, 65_537 * 4 + 3, STRIPE_BYTES_MAX] {
            let data = text(len);
            let (coded, layout) = compress(&data).expect("compressible");
            assert!(coded.len() <= len - len / 16 && layout.coded_len() == coded.len(), "{len}");
            assert!(layout.is_valid() && layout.chunks.len() <= CHUNKS_MAX);
            assert_eq!(read(&coded, &layout, 0, len).expect("own output").0, data, "{len}");
        }
    }

    #[test]
    fn partial_read_fetches_only_its_chunks() {
        // Alternate compressible and incompressible chunks.
        let data: Vec<u8> = (0..20)
            .flat_map(|n| if n % 2 == 0 { text(CHUNK_BYTES) } else { noise(n, CHUNK_BYTES) })
            .take(19 * CHUNK_BYTES + 777)
            .collect();
        let (coded, layout) = compress(&data).expect("half of it is compressible");
        assert!(layout.chunks.contains(&(CHUNK_BYTES as u32)), "noise is kept as it is");
        let edge = CHUNK_BYTES - 5;
        for (at, len) in [(0, 1), (edge, 10), (edge, CHUNK_BYTES + 10), (data.len() - 3, 3), (0, 0)] {
            let (out, fetched) = read(&coded, &layout, at, len).expect("reads");
            assert_eq!(out, data[at..at + len], "{at} {len}");
            assert!(
                fetched <= len.div_ceil(CHUNK_BYTES) * CHUNK_BYTES + CHUNK_BYTES,
                "{at} {len}: {fetched}"
            );
        }
        for (at, len) in [(data.len(), 1), (0, data.len() + 1), (usize::MAX, 2)] {
            assert_eq!(read(&coded, &layout, at, len).map_err(|e| e.kind()), Err(Kind::Invalid));
        }
    }

    #[test]
    fn incompressible_data_is_not_compressed() {
        assert!(!probe(&[]));
        for len in [0, 1, 4096, 1 << 20] {
            assert!(!probe(&noise(7, len)));
            assert_eq!(compress(&noise(7, len)), None, "{len}");
        }
        assert_eq!(compress(&vec![0; STRIPE_BYTES_MAX + 1]), None);
    }

    #[test]
    fn false_positive_probe_does_not_force_compression() {
        let mut data = noise(3, 1 << 20);
        let last = data.len() - BLOCK_BYTES;
        for at in [0, last / 2, last] {
            data[at..at + BLOCK_BYTES].fill(0);
        }
        assert!(probe(&data));
        assert_eq!(compress(&data), None);
    }

    #[test]
    fn the_boundary_is_one_sixteenth() {
        assert!(is_worthwhile(15, 16) && !is_worthwhile(16, 16) && !is_worthwhile(0, 0));
        assert!(!is_worthwhile(16, 17) && is_worthwhile(15, 17));
    }

    #[test]
    fn invalid_layouts_are_detected() {
        let chunk = CHUNK_BYTES as u32;
        for (user_len, chunks, possible) in [
            (10, vec![], true),
            (10, vec![10], true),
            (10, vec![11], false),
            (10, vec![0], false),
            (10, vec![5, 5], false),
            (0, vec![], false),
            (CHUNK_BYTES + 10, vec![chunk, 10], true),
            (CHUNK_BYTES + 10, vec![chunk, 11], false),
            (CHUNK_BYTES + 10, vec![chunk], false),
            (STRIPE_BYTES_MAX + 1, vec![], false),
        ] {
            assert_eq!(
                Layout { user_len, chunks: chunks.clone() }.is_valid(),
                possible,
                "{user_len} {chunks:?}"
            );
        }
    }

    #[test]
    fn damaged_and_random_input_never_panics() {
        let data: Vec<u8> = [text(3000), noise(1, 500), text(3000)].concat();
        let (coded, layout) = compress(&data).expect("compressible");
        for at in 0..coded.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut bad = coded.clone();
                bad[at] ^= flip;
                let _ = read(&bad, &layout, 0, data.len());
            }
        }
        for seed in 0..2000 {
            let noise = noise(seed, 1 + seed as usize % 300);
            let layout = Layout { user_len: 5000, chunks: vec![noise.len() as u32] };
            assert!(layout.is_valid());
            let _ = read(&noise, &layout, 0, 5000);
        }
    }
}
