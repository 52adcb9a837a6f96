//! Caches stripe data that programs read repeatedly while bypassing the kernel's page cache.
//!
//! Entries never become stale, because stripes are immutable and their IDs are never reused. A range is
//! cached only on its second read, so a large scan costs no extra copy and evicts nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use kos_types::{Result, StripeId, lock};

use super::Read;

/// The cache capacity of one mount.
const BYTES_MAX: u64 = 256 << 20;
/// The bookkeeping overhead that is charged for each entry.
const PIECE_BYTES: u64 = 192;

/// A stripe and a byte offset within it.
type Place = (StripeId, u64);

struct Piece<T> {
    len: u64,
    /// The logical time of the entry's last use, for LRU eviction.
    turn: u64,
    value: T,
}

/// Non-overlapping ranges of stripes. The least recently used ranges are evicted when the capacity is
/// exceeded.
struct Pieces<T> {
    pieces: BTreeMap<Place, Piece<T>>,
    order: BTreeMap<u64, Place>,
    turns: u64,
    bytes: u64,
    bytes_max: u64,
}

impl<T: Clone> Pieces<T> {
    const fn new(bytes_max: u64) -> Self {
        Self { pieces: BTreeMap::new(), order: BTreeMap::new(), turns: 0, bytes: 0, bytes_max }
    }

    /// Returns the entries that cover a range, in order and with their start offsets, or `None` if there is a
    /// gap.
    fn cover(&mut self, (stripe, at): Place, len: u64) -> Option<Vec<(u64, T)>> {
        let (mut found, mut next) = (Vec::new(), at);
        while next < at + len {
            let (&place, piece) = self.pieces.range_mut((stripe, 0)..=(stripe, next)).next_back()?;
            next = Some(place.1 + piece.len).filter(|&end| end > next)?;
            self.turns += 1;
            self.order.remove(&std::mem::replace(&mut piece.turn, self.turns));
            self.order.insert(self.turns, place);
            found.push((place.1, piece.value.clone()));
        }
        Some(found)
    }

    /// Inserts an entry, and removes any entries that it overlaps.
    fn insert(&mut self, (stripe, at): Place, len: u64, value: T) {
        let before = self.pieces.range((stripe, 0)..(stripe, at + len)).rev();
        let overlapped =
            before.take_while(|(place, piece)| place.1 + piece.len > at).map(|(&place, _)| place);
        overlapped.collect::<Vec<_>>().into_iter().for_each(|place| self.remove(place));
        self.turns += 1;
        self.pieces.insert((stripe, at), Piece { len, turn: self.turns, value });
        self.order.insert(self.turns, (stripe, at));
        self.bytes += len + PIECE_BYTES;
        while let Some((_, &oldest)) = self.order.first_key_value().filter(|_| self.bytes > self.bytes_max) {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, place: Place) {
        if let Some(piece) = self.pieces.remove(&place) {
            self.order.remove(&piece.turn);
            self.bytes -= piece.len + PIECE_BYTES;
        }
    }
}

/// The stripe data cache of one mount.
pub(super) struct ReadCache {
    /// Recently read ranges, without their data. A range is admitted to the cache if it is found here.
    seen: Mutex<Pieces<()>>,
    kept: Mutex<Pieces<Arc<[u8]>>>,
}

impl Default for ReadCache {
    fn default() -> Self {
        Self::new(BYTES_MAX)
    }
}

impl ReadCache {
    const fn new(bytes_max: u64) -> Self {
        Self { seen: Mutex::new(Pieces::new(bytes_max)), kept: Mutex::new(Pieces::new(bytes_max)) }
    }

    /// Returns `len` bytes without copying them, if a single entry contains them all.
    pub(super) fn whole(&self, place: Place, len: usize) -> Option<Read> {
        let [(start, piece)] = <[_; 1]>::try_from(lock(&self.kept).cover(place, len as u64)?).ok()?;
        let from = (place.1 - start) as usize;
        Some(Read::Kept(piece, from..from + len))
    }

    /// Fills `out` from the cache, or calls `read` on a miss.
    pub(super) fn read(
        &self,
        place: Place,
        out: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let len = out.len() as u64;
        let found = lock(&self.kept).cover(place, len);
        if let Some(pieces) = found {
            let mut done = 0;
            for (start, bytes) in pieces {
                let bytes = &bytes[(place.1 + done as u64 - start) as usize..];
                let more = bytes.len().min(out.len() - done);
                out[done..done + more].copy_from_slice(&bytes[..more]);
                done += more;
            }
            return Ok(());
        }
        read(out)?;
        let mut seen = lock(&self.seen);
        if seen.cover(place, len).is_none() {
            seen.insert(place, len, ());
            return Ok(());
        }
        drop(seen);
        let bytes = Arc::from(&*out);
        lock(&self.kept).insert(place, len, bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn byte(stripe: u64, at: u64) -> u8 {
        ((stripe * 7 + at) % 251) as u8
    }

    /// Whether the bytes came from the cache.
    fn is_hit(cache: &ReadCache, stripe: u64, at: u64, len: u64) -> bool {
        let expected: Vec<u8> = (at..at + len).map(|at| byte(stripe, at)).collect();
        let (mut out, mut is_hit) = (vec![0; expected.len()], true);
        let read = |out: &mut [u8]| {
            is_hit = false;
            out.copy_from_slice(&expected);
            Ok(())
        };
        let whole = cache.whole((StripeId(stripe), at), expected.len());
        assert!(whole.is_none_or(|whole| whole.bytes(&[]) == expected), "{len} bytes at {at} in one piece");
        cache.read((StripeId(stripe), at), &mut out, read).expect("read");
        assert!(out == expected, "{len} bytes at {at} of stripe {stripe}");
        is_hit
    }

    #[test]
    fn what_was_read_twice_is_there_in_any_pieces() {
        let cache = ReadCache::new(10_000);
        for _ in 0..2 {
            assert!(!is_hit(&cache, 1, 0, 1000) && !is_hit(&cache, 1, 1000, 1000));
        }
        assert!(is_hit(&cache, 1, 0, 2000) && is_hit(&cache, 1, 999, 2));
        assert_eq!([998, 999].map(|at| cache.whole((StripeId(1), at), 2).is_some()), [true, false]);
        assert!(!is_hit(&cache, 1, 1999, 2) && !is_hit(&cache, 2, 0, 1));
        for _ in 0..3 {
            assert!((10..30).all(|stripe| !is_hit(&cache, stripe, 0, 1000)), "more than the budget");
        }
        assert!(is_hit(&cache, 1, 0, 2000), "a scan evicted the cached range");
    }

    #[test]
    fn any_reads_get_their_bytes_within_the_budget() {
        const BUDGET: u64 = 6000;
        let (cache, mut state, mut hits) = (ReadCache::new(BUDGET), 1_u64, 0);
        let mut below = |n: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % n
        };
        for _ in 0..20_000 {
            hits += u32::from(is_hit(&cache, below(3), 50 * below(40), 50 + 50 * below(4)));
            let kept = lock(&cache.kept);
            let bytes: u64 = kept.pieces.values().map(|piece| piece.value.len() as u64 + PIECE_BYTES).sum();
            assert!(bytes == kept.bytes && bytes <= BUDGET && kept.order.len() == kept.pieces.len());
        }
        assert!(hits > 1000, "{hits}");
    }
}
