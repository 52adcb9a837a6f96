//! Says which failures a stripe survives.

use alloc::vec::Vec;

/// Returns how many failure domains can be lost in any combination before fewer than `needed` shards are left, or
/// `None` if there are already too few. `u8::MAX` means any number.
///
/// `shards` has one item for each shard that exists: its machine or disk, or `None` if it depends on neither.
#[must_use]
pub fn tolerated_losses<D: Ord>(needed: usize, shards: impl IntoIterator<Item = Option<D>>) -> Option<u8> {
    let mut shards = Vec::from_iter(shards);
    let mut spare = shards.len().checked_sub(needed)?;
    shards.retain(Option::is_some);
    shards.sort_unstable();
    // The worst case loses the domains with the most shards first.
    let mut held: Vec<_> = shards.chunk_by(PartialEq::eq).map(<[_]>::len).collect();
    held.sort_unstable();
    for (lost, count) in (0..).zip(held.into_iter().rev()) {
        let Some(left) = spare.checked_sub(count) else { return Some(lost) };
        spare = left;
    }
    Some(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fullest_domains_fail_first() {
        let of = |holders: &[u8]| {
            tolerated_losses(4, holders.iter().map(|&holder| (holder > 0).then_some(holder)))
        };
        assert_eq!(
            [of(&[1, 2, 3, 4, 5, 6]), of(&[1, 2, 3, 4, 5, 1]), of(&[1, 2, 3, 4, 5])],
            [Some(2), Some(1), Some(1)]
        );
        assert_eq!([of(&[1, 2, 3, 1, 2]), of(&[1, 2, 3, 4]), of(&[1, 2, 3])], [Some(0), Some(0), None]);
        assert_eq!(of(&[0, 0, 0, 0, 1, 2]), Some(u8::MAX));
    }
}
