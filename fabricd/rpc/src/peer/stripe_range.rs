//! Ranges of stripe IDs, and the digests by which a leader and a node compare their shards in a range. Both are part of
//! the shard protocol, and must not change.

use kos_types::StripeId;
use serde::{Deserialize, Serialize};

use super::message::ShardName;

/// A range has 16,384 IDs.
const RANGE_BITS: u32 = 14;

/// An aligned range of stripe IDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StripeRange(u64);

impl StripeRange {
    /// Returns the range that contains `id`.
    #[must_use]
    pub const fn of(id: StripeId) -> Self {
        Self(id.0 >> RANGE_BITS)
    }

    #[must_use]
    pub const fn first(self) -> StripeId {
        StripeId(self.0 << RANGE_BITS)
    }

    #[must_use]
    pub const fn last(self) -> StripeId {
        StripeId(self.first().0 | ((1 << RANGE_BITS) - 1))
    }

    /// Returns the following range, or `None` after the last one.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        self.last().0.checked_add(1).map(|id| Self::of(StripeId(id)))
    }

    /// Returns the name after which a listing of this range starts.
    #[must_use]
    pub fn listing_start(self) -> Option<ShardName> {
        self.first().0.checked_sub(1).map(|id| (StripeId(id), u8::MAX))
    }
}

/// A hash of a set of shard names, which does not depend on their order. The default is that of the empty set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDigest(u64);

impl ShardDigest {
    /// Adds the name's `SplitMix64` hash.
    pub const fn add(&mut self, (id, index): ShardName) {
        let mut bits = (id.0.rotate_left(8) ^ index as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = self.0.wrapping_add(bits ^ (bits >> 31));
    }
}

impl FromIterator<ShardName> for ShardDigest {
    fn from_iter<I: IntoIterator<Item = ShardName>>(names: I) -> Self {
        let mut digest = Self::default();
        names.into_iter().for_each(|name| digest.add(name));
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_all_ids_without_overlap() {
        let second = StripeRange::default().next().expect("there are more");
        assert_eq!((second.first(), second.last()), (StripeId(16_384), StripeId(32_767)));
        assert_eq!(second.listing_start(), Some((StripeId(16_383), u8::MAX)));
        assert_eq!(
            (StripeRange::default().listing_start(), StripeRange::of(StripeId(u64::MAX)).next()),
            (None, None)
        );
    }

    #[test]
    fn digest_depends_on_every_name_but_not_on_the_order() {
        let of = |names: &[(u64, u8)]| {
            names.iter().map(|&(id, index)| (StripeId(id), index)).collect::<ShardDigest>()
        };
        assert_eq!(of(&[(0, 0)]), ShardDigest(0xe220_a839_7b1d_cdaf), "other releases compute the same");
        assert_eq!(of(&[(1, 2), (2, 3)]), of(&[(2, 3), (1, 2)]));
        for other in [&[(1, 3), (2, 2)][..], &[(1, 2)], &[(0, 2), (3, 3)], &[]] {
            assert_ne!(of(&[(1, 2), (2, 3)]), of(other));
        }
    }
}
