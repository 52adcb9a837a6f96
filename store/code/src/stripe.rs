//! Erasure coding of a stripe: maps byte ranges to data shards, computes parity, and reconstructs missing
//! shards.

use std::borrow::Cow;
use std::sync::OnceLock;

use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Compress, Error, Geometry, Kind, Policy, Result, StripeId};
use reed_solomon_erasure::galois_8::ReedSolomon;

use crate::compress::{self, Layout};
use crate::hash::HashKind;
use crate::matrix::{self, Row};
use crate::shard::{HEADER_BYTES, PayloadChecksums};

/// The number of bytes per shard that the encoder processes in one step. A step fits in the CPU cache, so the
/// checksums need no second pass over memory.
const COLUMN_BYTES: usize = 32 << 10;

/// The largest numbers of data and parity shards that a [`Geometry`] allows.
const K_MAX: usize = 16;
const M_MAX: usize = 4;

/// A cache of Reed-Solomon codecs, one for each combination of data and parity shard counts. Each codec is
/// created on first use. Caching pays off because building a codec's matrix costs more than encoding a small
/// stripe.
static CODECS: [OnceLock<ReedSolomon>; K_MAX * M_MAX] = [const { OnceLock::new() }; K_MAX * M_MAX];

/// A byte range within one data shard. A byte range of a stripe maps to one or more of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardRange {
    /// Index of the shard.
    pub shard: usize,
    /// The offset within the shard's payload.
    pub at: usize,
    /// The length in bytes, at least 1.
    pub len: usize,
}

/// Returns the payload length of each shard in a stripe. This is the stripe's length (`user_len`) divided by
/// the number of data shards, and rounded up to whole checksum blocks.
#[must_use]
pub fn shard_len(geometry: Geometry, user_len: usize) -> usize {
    user_len.div_ceil(geometry.k()).next_multiple_of(BLOCK_BYTES)
}

/// Fills `out` with a stripe's user data from offset `at`, given the payloads of its shards by index.
///
/// # Errors
/// `Invalid` if the range is outside the stripe; `Io` if a needed payload is absent or cannot be decompressed.
pub fn read(
    geometry: Geometry,
    layout: &Layout,
    payloads: &[Option<Vec<u8>>],
    at: usize,
    out: &mut [u8],
) -> Result<()> {
    layout.read(at, out, |from, mut rest| {
        for piece in locate(geometry, layout.coded_len(), from, rest.len()) {
            let (part, after) = rest.split_at_mut(piece.len);
            let payload = payloads.get(piece.shard).and_then(Option::as_ref);
            let bytes = payload.and_then(|payload| payload.get(piece.at..piece.at + piece.len));
            part.copy_from_slice(bytes.ok_or_else(|| Error::new(Kind::Io, "decode: shards differ"))?);
            rest = after;
        }
        Ok(())
    })
}

/// Maps the stripe's range `at..at+len` to ranges of its data shards, in order. Bytes beyond `user_len` are
/// ignored.
pub fn locate(
    geometry: Geometry,
    user_len: usize,
    at: usize,
    len: usize,
) -> impl Iterator<Item = ShardRange> {
    let shard_len = shard_len(geometry, user_len);
    let end = at.saturating_add(len).min(user_len);
    let mut next = at;
    std::iter::from_fn(move || {
        if next >= end {
            return None;
        }
        let (shard, at) = (next / shard_len, next % shard_len);
        let len = (shard_len - at).min(end - next);
        next += len;
        Some(ShardRange { shard, at, len })
    })
}

/// Prepares a stripe's data for erasure coding. The data is compressed only if the policy allows compression,
/// and if compression makes the shards smaller.
#[must_use]
pub fn pack(policy: Policy, data: &[u8]) -> (Cow<'_, [u8]>, Layout) {
    let should_compress = match policy.compress {
        Compress::Auto => compress::probe(data),
        Compress::Lz4 => true,
        Compress::None => false,
    };
    let shard_len = |len| shard_len(policy.geometry, len);
    // Skip compression if each shard is only one block long, because a shard cannot be smaller than that.
    let packed =
        (should_compress && shard_len(data.len()) > BLOCK_BYTES).then(|| compress::compress(data)).flatten();
    match packed {
        Some((packed, layout)) if shard_len(packed.len()) < shard_len(data.len()) => (packed.into(), layout),
        _ => (data.into(), Layout::plain(data.len())),
    }
}

/// Returns the payloads of a stripe's shards: k data shards that hold `data` padded with zeros, followed by m
/// parity shards.
///
/// # Errors
/// `Invalid` unless `data` is 1 to [`STRIPE_BYTES_MAX`] bytes.
pub fn encode(geometry: Geometry, data: &[u8]) -> Result<Vec<Vec<u8>>> {
    let mut scratch = Vec::new();
    let shards = encode_by_columns(geometry, data, &mut scratch, |_, _| ())?;
    Ok(shards.into_iter().map(<[u8]>::to_vec).collect())
}

/// Encodes a stripe into shards that are ready to store, each with its header and checksum table. `coded` is
/// the stripe's data after optional compression.
///
/// A data shard that needs no padding borrows directly from `coded`. All other shards are built in the
/// scratch buffer, whose contents are overwritten.
///
/// # Errors
/// `Invalid` unless `coded` is 1 to [`STRIPE_BYTES_MAX`] bytes and as long as `layout` says.
pub fn encode_framed<'a>(
    stripe: StripeId,
    geometry: Geometry,
    layout: &Layout,
    coded: &'a [u8],
    scratch: &'a mut Vec<u8>,
) -> Result<Vec<FramedShard<'a>>> {
    encode_hashed((stripe, HashKind::Blake3), geometry, layout, coded, scratch)
}

/// Does the same as [`encode_framed`], but with the given hash function in the shards' headers.
///
/// # Errors
/// `Invalid` if the data is empty or longer than a stripe.
pub fn encode_hashed<'a>(
    (stripe, hash_kind): (StripeId, HashKind),
    geometry: Geometry,
    layout: &Layout,
    coded: &'a [u8],
    scratch: &'a mut Vec<u8>,
) -> Result<Vec<FramedShard<'a>>> {
    let shard_len = shard_len(geometry, coded.len());
    let mut sums: Vec<PayloadChecksums> =
        (0..geometry.n()).map(|_| PayloadChecksums::new(shard_len, hash_kind)).collect();
    let shards = encode_by_columns(geometry, coded, scratch, |index, column| sums[index].update(column))?;
    let framed = (0..).zip(shards.into_iter().zip(sums)).map(|(index, (payload, sums))| {
        let (header, table) = sums.frame(stripe, index, geometry, layout)?;
        Ok(FramedShard { header, payload, table })
    });
    framed.collect()
}

/// One shard as it is stored: its header, its payload, its checksum table.
#[derive(Debug)]
pub struct FramedShard<'a> {
    /// The encoded header, which is stored before the payload.
    pub header: [u8; HEADER_BYTES],
    /// The shard's data or parity, borrowed from the stripe's data or from the scratch buffer.
    pub payload: &'a [u8],
    /// The encoded checksum table, which is stored after the payload.
    pub table: Vec<u8>,
}

/// Encodes a stripe and returns the payloads of all its shards. A data shard that needs no padding borrows
/// directly from `data`. All other shards are built in `scratch`.
///
/// Encoding proceeds in slices of `COLUMN_BYTES`. Every finished slice is passed to the callback `each`,
/// along with its shard's index.
fn encode_by_columns<'a>(
    geometry: Geometry,
    data: &'a [u8],
    scratch: &'a mut Vec<u8>,
    mut each: impl FnMut(usize, &[u8]),
) -> Result<Vec<&'a [u8]>> {
    if data.is_empty() || data.len() > STRIPE_BYTES_MAX {
        return Err(invalid("encode: a stripe holds 1 byte to 4 MiB"));
    }
    let shard_len = shard_len(geometry, data.len());
    let (whole, rest) = data.split_at(data.len() / shard_len * shard_len);
    let padded = geometry.k() - whole.len() / shard_len;
    scratch.resize((padded + geometry.m()) * shard_len, 0);
    let (padding, parity) = scratch.split_at_mut(padded * shard_len);
    // A small stripe may end before its last data shards begin. Those shards contain only zeros.
    let (own, zeros) = padding.split_at_mut(rest.len());
    own.copy_from_slice(rest);
    zeros.fill(0);
    let padding = &*padding;
    let mut shards: Vec<&[u8]> = whole.chunks(shard_len).chain(padding.chunks(shard_len)).collect();

    let rows = rows(geometry, 0..geometry.k(), geometry.k()..geometry.n())?;
    for start in (0..shard_len).step_by(COLUMN_BYTES) {
        let column = start..shard_len.min(start + COLUMN_BYTES);
        let from: Vec<&[u8]> = shards.iter().map(|s| &s[column.clone()]).collect();
        let mut to: Vec<&mut [u8]> = parity.chunks_mut(shard_len).map(|s| &mut s[column.clone()]).collect();
        matrix::multiply(&rows, &from, &mut to);
        let columns = from.into_iter().chain(to.into_iter().map(|column| &*column));
        columns.enumerate().for_each(|(index, column)| each(index, column));
    }
    shards.extend(parity.chunks(shard_len));
    Ok(shards)
}

/// Reconstructs the missing shards of a stripe in place. `shards` is ordered by shard index, with `None` for
/// a missing shard. The caller must verify the other shards first, because this function trusts them.
///
/// # Errors
/// - `Io` if fewer than k shards are present.
/// - `Invalid` if `shards` does not have k + m elements, or if the present shards are empty or differ in
///   length.
///
/// After an error, `shards` is unchanged.
pub fn reconstruct(geometry: Geometry, shards: &mut [Option<Vec<u8>>]) -> Result<()> {
    if shards.len() != geometry.n() {
        return Err(invalid("reconstruct: wrong number of shards"));
    }
    let present = shards.iter().flatten().count();
    if present < geometry.k() {
        return Err(Error::new(
            Kind::Io,
            format!("reconstruct: only {present} of {} shards are available", geometry.k()),
        ));
    }
    let shard_len = shards.iter().flatten().next().map_or(0, Vec::len);
    if shard_len == 0 || shards.iter().flatten().any(|s| s.len() != shard_len) {
        return Err(invalid("reconstruct: the shards are empty or differ in length"));
    }
    if present == geometry.n() {
        return Ok(());
    }
    let sources: Vec<_> = shards
        .iter()
        .enumerate()
        .filter_map(|(index, shard)| Some((index, shard.as_deref()?)))
        .take(geometry.k())
        .collect();
    let mut rebuilt = vec![vec![0; shard_len]; geometry.n() - present];
    let missing = (0..shards.len()).filter(|&index| shards[index].is_none());
    decode(geometry, &sources, missing.zip(rebuilt.iter_mut().map(Vec::as_mut_slice)))?;
    for (slot, shard) in shards.iter_mut().filter(|s| s.is_none()).zip(rebuilt) {
        *slot = Some(shard);
    }
    Ok(())
}

/// Computes a byte range of some shards from the same range of k other shards, which the caller has verified.
/// Each source and each wanted buffer is paired with its shard's index.
///
/// # Errors
/// `Invalid` unless there are exactly k different sources, and all buffers have the same length.
pub fn decode<'a>(
    geometry: Geometry,
    sources: &[(usize, &[u8])],
    wanted: impl IntoIterator<Item = (usize, &'a mut [u8])>,
) -> Result<()> {
    let (known, inputs): (Vec<_>, Vec<_>) = sources.iter().copied().unzip();
    let (missing, mut outputs): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
    let mut lens = inputs.iter().map(|input| input.len()).chain(outputs.iter().map(|output| output.len()));
    if known.len() != geometry.k()
        || known.iter().chain(&missing).any(|&index| index >= geometry.n())
        || lens.any(|len| len != inputs[0].len())
    {
        return Err(invalid("decode: the shards do not fit the erasure code"));
    }
    matrix::multiply(&rows(geometry, known, missing)?, &inputs, &mut outputs);
    Ok(())
}

/// Returns the matrix that computes the `wanted` shards from k `known` shards. The code is linear, so the
/// library reveals the coefficients when it completes a tiny stripe whose known shards are unit vectors.
fn rows(
    geometry: Geometry,
    known: impl IntoIterator<Item = usize>,
    wanted: impl IntoIterator<Item = usize>,
) -> Result<Vec<Row>> {
    let mut shards = vec![(vec![0; geometry.k()], false); geometry.n()];
    for (nth, index) in known.into_iter().enumerate() {
        (shards[index].0[nth], shards[index].1) = (1, true);
    }
    if let Some(codec) = codec(geometry)? {
        codec.reconstruct(&mut shards).map_err(|e| invalid(format!("erasure code: {e}")))?;
    }
    Ok(wanted.into_iter().map(|index| Row::new(&shards[index].0)).collect())
}

/// Returns the Reed-Solomon codec for a geometry, or `None` if the geometry has no parity shards.
fn codec(geometry: Geometry) -> Result<Option<&'static ReedSolomon>> {
    let (k, m) = (geometry.k(), geometry.m());
    if m == 0 {
        return Ok(None);
    }
    let slot = CODECS.get((k - 1) * M_MAX + m - 1).ok_or_else(|| invalid("codec: geometry out of bounds"))?;
    if let Some(codec) = slot.get() {
        return Ok(Some(codec));
    }
    let made = ReedSolomon::new(k, m).map_err(|e| invalid(format!("codec: {e}")))?;
    Ok(Some(slot.get_or_init(|| made)))
}

fn invalid(step: impl Into<String>) -> Error {
    Error::new(Kind::Invalid, step)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noise;

    const GEOMETRIES: [(u8, u8); 7] = [(1, 0), (1, 1), (4, 2), (8, 4), (16, 4), (3, 1), (4, 0)];
    const LENS: [usize; 6] = [1, 4095, 4096, 4097, 65_537 * 4 + 3, STRIPE_BYTES_MAX];

    fn cases() -> impl Iterator<Item = (Geometry, Vec<u8>)> {
        let geometry = |(k, m)| Geometry::new(k, m).expect("in bounds");
        GEOMETRIES.into_iter().flat_map(move |g| LENS.map(|len| (geometry(g), noise(len as u64, len))))
    }

    /// Returns a copy of the shards in which some are replaced by `None`. The bit mask `lost` selects those
    /// shards.
    fn without(shards: &[Vec<u8>], lost: u32) -> Vec<Option<Vec<u8>>> {
        shards.iter().enumerate().map(|(i, s)| (lost >> i & 1 == 0).then(|| s.clone())).collect()
    }

    #[test]
    fn data_shards_are_the_data_and_zeros() {
        for (geometry, data) in cases() {
            let shards = encode(geometry, &data).expect("encodes");
            assert_eq!(shards.len(), geometry.n());
            let len = shard_len(geometry, data.len());
            assert!(len.is_multiple_of(BLOCK_BYTES) && shards.iter().all(|s| s.len() == len));
            let joined = shards[..geometry.k()].concat();
            assert_eq!(joined[..data.len()], data);
            assert!(joined[data.len()..].iter().all(|&byte| byte == 0));
        }
    }

    #[test]
    fn up_to_m_lost_shards_are_reconstructed() {
        for (geometry, data) in cases() {
            let shards = encode(geometry, &data).expect("encodes");
            for first in [0, geometry.k() / 2, geometry.k()] {
                let lost = ((1 << geometry.m()) - 1) << first;
                let mut left = without(&shards, lost);
                reconstruct(geometry, &mut left).expect("m losses");
                assert!(left.iter().flatten().eq(&shards), "{geometry:?} {} {first}", data.len());
            }
        }
    }

    #[test]
    fn every_erasure_pattern_of_4_and_2() {
        // This size makes each shard longer than one encoding step (`COLUMN_BYTES`), with a partial last
        // step.
        let shards = encode(Geometry::DEFAULT, &noise(5, 300_000)).expect("encodes");
        assert!(shards[0].len() > COLUMN_BYTES && !shards[0].len().is_multiple_of(COLUMN_BYTES));
        for lost in 0_u32..1 << 6 {
            let mut left = without(&shards, lost);
            let result = reconstruct(Geometry::DEFAULT, &mut left);
            if lost.count_ones() <= 2 {
                result.expect("up to m losses");
                assert!(left.iter().flatten().eq(&shards), "{lost:b}");
            } else {
                assert_eq!(result.map_err(|e| e.kind()), Err(Kind::Io), "{lost:b}");
                assert_eq!(left, without(&shards, lost), "untouched");
            }
        }
    }

    #[test]
    fn without_parity_any_loss_is_final() {
        let geometry = Geometry::new(1, 0).expect("in bounds");
        let mut left = [None];
        assert_eq!(reconstruct(geometry, &mut left).map_err(|e| e.kind()), Err(Kind::Io));
    }

    #[test]
    fn wrong_lengths_and_counts_are_refused() {
        let shards = encode(Geometry::DEFAULT, &noise(5, 9000)).expect("encodes");
        let kind = |mut s: Vec<Option<Vec<u8>>>| reconstruct(Geometry::DEFAULT, &mut s).map_err(|e| e.kind());
        for lost in [0, 0b10] {
            let mut bad = without(&shards, lost);
            bad[3].as_mut().expect("present").pop();
            assert_eq!(kind(bad), Err(Kind::Invalid));
        }
        assert_eq!(kind(without(&shards[..5], 0)), Err(Kind::Invalid));
        assert_eq!(kind(vec![Some(Vec::new()); 6]), Err(Kind::Invalid));
        for data in [Vec::new(), vec![0; STRIPE_BYTES_MAX + 1]] {
            let encoded = encode(Geometry::DEFAULT, &data);
            assert_eq!(encoded.map_err(|e| e.kind()), Err(Kind::Invalid));
        }
    }

    #[test]
    fn located_ranges_cover_requested_bytes() {
        for (geometry, data) in cases() {
            let shards = encode(geometry, &data).expect("encodes");
            let n = data.len();
            for (at, len) in [(0, n), (0, 1), (n - 1, 1), (n / 3, n / 2), (n / 2, usize::MAX), (n, 9)] {
                let read: Vec<u8> = locate(geometry, n, at, len)
                    .flat_map(|p| shards[p.shard][p.at..p.at + p.len].to_vec())
                    .collect();
                assert_eq!(read, data[at..at.saturating_add(len).min(n)], "{geometry:?} {n} {at} {len}");
            }
        }
        assert_eq!(locate(Geometry::DEFAULT, 0, 0, 5).count(), 0);
    }

    /// Multiplies two elements of GF(2^8), one bit at a time. The field's polynomial is x^8+x^4+x^3+x^2+1.
    fn mul(mut a: u8, mut b: u8) -> u8 {
        let mut product = 0;
        while b != 0 {
            if b & 1 != 0 {
                product ^= a;
            }
            a = a << 1 ^ if a & 0x80 == 0 { 0 } else { 0x1d };
            b >>= 1;
        }
        product
    }

    /// Computes the 4+2 coding matrix without using the Reed-Solomon library. Tests use it to detect if a new
    /// version of the library produces different parity.
    ///
    /// The result is the Vandermonde matrix `V[r][c] = r^c`, multiplied by the inverse of the top four rows
    /// of `V`.
    fn matrix() -> [[u8; 4]; 6] {
        let vandermonde: [[u8; 4]; 6] =
            std::array::from_fn(|r| std::array::from_fn(|c| (0..c).fold(1, |power, _| mul(power, r as u8))));
        // Invert the top four rows of the Vandermonde matrix by Gauss-Jordan elimination. Start with the
        // identity matrix appended on their right.
        let mut rows: [[u8; 8]; 4] = std::array::from_fn(|r| {
            std::array::from_fn(|c| if c < 4 { vandermonde[r][c] } else { u8::from(c - 4 == r) })
        });
        for c in 0..4 {
            let pivot = (c..4).find(|&r| rows[r][c] != 0).expect("invertible");
            rows.swap(c, pivot);
            let inverse = (1..=255).find(|&x| mul(x, rows[c][c]) == 1).expect("a field");
            rows[c] = rows[c].map(|x| mul(x, inverse));
            let pivot = rows[c];
            for (_, row) in rows.iter_mut().enumerate().filter(|(r, _)| *r != c) {
                let factor = row[c];
                row.iter_mut().zip(pivot).for_each(|(x, p)| *x ^= mul(factor, p));
            }
        }
        vandermonde
            .map(|row| std::array::from_fn(|c| (0..4).fold(0, |sum, i| sum ^ mul(row[i], rows[i][4 + c]))))
    }

    #[test]
    fn parity_of_4_and_2_is_the_known_answer() {
        let matrix = matrix();
        for (r, row) in matrix[..4].iter().enumerate() {
            assert!((0..4).all(|c| row[c] == u8::from(r == c)), "systematic");
        }
        let shards = encode(Geometry::DEFAULT, &noise(11, 300_001)).expect("encodes");
        for (row, parity) in matrix[4..].iter().zip(&shards[4..]) {
            for (at, &byte) in parity.iter().enumerate() {
                let want = (0..4).fold(0, |sum, c| sum ^ mul(row[c], shards[c][at]));
                assert_eq!(byte, want, "{at}");
            }
        }
    }

    #[test]
    fn parity_equals_that_of_the_library_for_every_code() {
        let mut data = vec![0; 100_000];
        blake3::Hasher::new().finalize_xof().fill(&mut data);
        for (k, m) in (1..=K_MAX).flat_map(|k| (1..=M_MAX).map(move |m| (k, m))) {
            let shards = encode(Geometry::new(k as u8, m as u8).expect("a code"), &data).expect("encodes");
            assert_eq!(
                ReedSolomon::new(k, m).and_then(|library| library.verify(&shards)),
                Ok(true),
                "{k}+{m}"
            );
        }
    }
}
