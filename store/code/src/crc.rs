//! Computes the CRC-32C of each 4 KiB block.
//!
//! The CPU can start one CRC instruction per cycle, but each result takes three cycles. To keep the CPU busy,
//! the code works on several blocks at once. Each block has its own checksum, so the results need not be
//! combined.

use kos_types::limits::BLOCK_BYTES;

/// The number of blocks that are checksummed at once. A CRC instruction takes three cycles, so at least three
/// blocks are needed to keep the CPU busy.
#[cfg(target_arch = "x86_64")]
const LANES: usize = 4;

type Block = [u8; BLOCK_BYTES];

/// Returns a single CRC-32C over all of `bytes`.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Computes the CRC of every block, and passes the block's index and CRC to the callback. The last block may
/// be short. If the callback returns false, this function stops and returns false too.
pub(crate) fn each_block(bytes: &[u8], mut each: impl FnMut(usize, u32) -> bool) -> bool {
    let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
    let done = each_block_interleaved(blocks, &mut each);
    let all = done.is_some_and(|done| {
        (done..).zip(&blocks[done..]).all(|(number, block)| each(number, crc_fast::crc32_iscsi(block)))
    });
    all && (rest.is_empty() || each(blocks.len(), crc_fast::crc32_iscsi(rest)))
}

/// Checksums `LANES` blocks at a time, if the CPU has SSE 4.2. Returns the number of blocks that it
/// processed. The caller must checksum the remaining blocks.
///
/// Returns `None` if the callback stopped the loop by returning false.
#[cfg(target_arch = "x86_64")]
fn each_block_interleaved(blocks: &[Block], each: &mut impl FnMut(usize, u32) -> bool) -> Option<usize> {
    if !std::arch::is_x86_feature_detected!("sse4.2") {
        return Some(0);
    }
    let (groups, _) = blocks.as_chunks::<LANES>();
    for (first, group) in (0..).step_by(LANES).zip(groups) {
        #[expect(unsafe_code, reason = "SSE 4.2 support is detected at run time")]
        // SAFETY: SSE 4.2 support was checked at the start of this function.
        let sums = unsafe { crc_lanes(group) };
        if !(first..).zip(sums).all(|(number, sum)| each(number, sum)) {
            return None;
        }
    }
    Some(groups.len() * LANES)
}

#[cfg(not(target_arch = "x86_64"))]
fn each_block_interleaved(_blocks: &[Block], _each: &mut impl FnMut(usize, u32) -> bool) -> Option<usize> {
    Some(0)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn crc_lanes(blocks: &[Block; LANES]) -> [u32; LANES] {
    use std::arch::x86_64::_mm_crc32_u64;
    const WORD: usize = size_of::<u64>();
    let words: [&[[u8; WORD]]; LANES] = std::array::from_fn(|lane| blocks[lane].as_chunks().0);
    let mut sums = [u64::from(u32::MAX); LANES];
    for at in 0..BLOCK_BYTES / WORD {
        for (sum, words) in sums.iter_mut().zip(words) {
            *sum = _mm_crc32_u64(*sum, u64::from_le_bytes(words[at]));
        }
    }
    // The cast is lossless, because the CRC instruction zeroes the upper 32 bits.
    sums.map(|sum| !(sum as u32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noise;

    #[test]
    fn interleaved_crcs_match_individual_crcs() {
        for len in [0, 1, 4095, 4096, 4 * 4096, 4 * 4096 + 1, 7 * 4096, 9 * 4096 + 100] {
            let bytes = noise(len as u64, len);
            let mut sums = Vec::new();
            assert!(each_block(&bytes, |number, sum| {
                sums.push((number, sum));
                true
            }));
            let expected: Vec<_> = bytes.chunks(BLOCK_BYTES).map(crc_fast::crc32_iscsi).enumerate().collect();
            assert_eq!(sums, expected, "{len}");
        }
    }

    #[test]
    fn iteration_stops_when_callback_returns_false() {
        let bytes = noise(1, 9 * BLOCK_BYTES + 5);
        for stop in 0..=9 {
            let mut last = None;
            let done = each_block(&bytes, |number, _| {
                last = Some(number);
                number != stop
            });
            assert!(!done);
            assert_eq!(last, Some(stop));
        }
    }
}
