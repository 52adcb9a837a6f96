//! Caches stripe data that programs read repeatedly while bypassing the kernel's page cache.
//!
//! Entries never become stale, because stripes are immutable and their IDs are never reused. A range is
//! cached only on its second read, so a large scan costs no extra copy and evicts nothing.

use std::sync::Arc;

use kos_types::Result;

use super::ReadData;
use super::range_lru::{RangeLru, StripeOffset};
use super::read_ahead::ReadAhead;

/// The cache capacity of one mount.
const BYTES_MAX: u64 = 256 << 20;

/// The stripe data cache of one mount.
pub(super) struct ReadCache {
    /// The ranges that were read recently, without their data. A range's data is cached only if the range is
    /// read again while it is listed here.
    seen: RangeLru<()>,
    cached: RangeLru<Arc<Vec<u8>>>,
    pub(super) ahead: Arc<ReadAhead>,
}

impl Default for ReadCache {
    fn default() -> Self {
        Self::new(BYTES_MAX)
    }
}

impl ReadCache {
    fn new(bytes_max: u64) -> Self {
        Self { ahead: Arc::default(), seen: RangeLru::new(bytes_max), cached: RangeLru::new(bytes_max) }
    }

    pub(super) fn contains(&self, position: StripeOffset, len: u64) -> bool {
        self.cached.cover(position, len).is_some()
    }

    /// Returns `len` bytes without copying them, if a single entry contains them all.
    pub(super) fn get_contiguous(&self, position: StripeOffset, len: usize) -> Option<ReadData> {
        let [(start, piece)] = <[_; 1]>::try_from(self.cached.cover(position, len as u64)?).ok()?;
        let from = (position.1 - start) as usize;
        Some(ReadData::Cached(piece, from..from + len))
    }

    /// Fills the buffer `out` from the cache. On a cache miss, the callback `read` fetches the data.
    pub(super) fn read(
        &self,
        position: StripeOffset,
        out: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let len = out.len() as u64;
        let found = self.cached.cover(position, len);
        if let Some(pieces) = found {
            let mut done = 0;
            for (start, bytes) in pieces {
                let bytes = &bytes[(position.1 + done as u64 - start) as usize..];
                let more = bytes.len().min(out.len() - done);
                out[done..done + more].copy_from_slice(&bytes[..more]);
                done += more;
            }
            return Ok(());
        }
        read(out).map(|()| self.record_miss(position, out))
    }

    /// Records that data was read from elsewhere, and caches it if it was also read recently.
    pub(super) fn record_miss(&self, position: StripeOffset, data: &[u8]) {
        let len = data.len() as u64;
        if self.seen.cover(position, len).is_none() {
            return self.seen.insert(position, len, ());
        }
        let bytes = Arc::new(data.to_vec());
        self.cached.insert(position, len, bytes);
    }
}

#[cfg(test)]
mod tests {
    use kos_types::StripeId;

    use super::*;

    fn byte(stripe: u64, at: u64) -> u8 {
        ((stripe * 7 + at) % 251) as u8
    }

    /// Reads a range and verifies its contents. Returns true if the data came from the cache.
    fn is_hit(cache: &ReadCache, stripe: u64, at: u64, len: u64) -> bool {
        let expected: Vec<u8> = (at..at + len).map(|at| byte(stripe, at)).collect();
        let (mut out, mut is_hit) = (vec![0; expected.len()], true);
        let read = |out: &mut [u8]| {
            is_hit = false;
            out.copy_from_slice(&expected);
            Ok(())
        };
        let whole = cache.get_contiguous((StripeId(stripe), at), expected.len());
        assert!(whole.is_none_or(|whole| whole.bytes(&[]) == expected), "{len} bytes at {at} in one piece");
        cache.read((StripeId(stripe), at), &mut out, read).expect("read");
        assert!(out == expected, "{len} bytes at {at} of stripe {stripe}");
        is_hit
    }

    #[test]
    fn range_read_twice_is_cached_and_survives_scan() {
        let cache = ReadCache::new(10_000);
        for _ in 0..2 {
            assert!(!is_hit(&cache, 1, 0, 1000) && !is_hit(&cache, 1, 1000, 1000));
        }
        assert!(is_hit(&cache, 1, 0, 2000) && is_hit(&cache, 1, 999, 2));
        assert_eq!([998, 999].map(|at| cache.get_contiguous((StripeId(1), at), 2).is_some()), [true, false]);
        assert!(!is_hit(&cache, 1, 1999, 2) && !is_hit(&cache, 2, 0, 1));
        for _ in 0..3 {
            assert!((10..30).all(|stripe| !is_hit(&cache, stripe, 0, 1000)), "more than the budget");
        }
        assert!(is_hit(&cache, 1, 0, 2000), "a scan evicted the cached range");
    }

    #[test]
    fn random_reads_are_correct_and_within_capacity() {
        const BUDGET: u64 = 6000;
        let (cache, mut state, mut hits) = (ReadCache::new(BUDGET), 1_u64, 0);
        let mut below = |n: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % n
        };
        for _ in 0..20_000 {
            hits += u32::from(is_hit(&cache, below(3), 50 * below(40), 50 + 50 * below(4)));
            assert!(cache.cached.checked_bytes(|data| data.len()) <= BUDGET);
        }
        assert!(hits > 1000, "{hits}");
    }
}
