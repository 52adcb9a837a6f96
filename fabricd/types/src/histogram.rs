//! How long things took, in buckets that double.

use std::time::Duration;

/// The bound of the first bucket, in microseconds.
const FIRST_US: u64 = 16;
/// The last one has all that took more than 16.8 s.
pub const BUCKETS: usize = 22;

/// Counts of times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Histogram {
    /// Of those above the bound before, up to each one's own.
    pub counts: [u64; BUCKETS],
    /// All of them together.
    pub sum_ns: u64,
}

impl Histogram {
    /// The bucket that a time belongs to.
    #[must_use]
    pub fn bucket(took: Duration) -> usize {
        let steps = took.as_nanos().div_ceil(u128::from(FIRST_US) * 1000);
        (steps.next_power_of_two().trailing_zeros() as usize).min(BUCKETS - 1)
    }

    /// The longest time in a bucket; the last one has none.
    #[must_use]
    pub fn bound(bucket: usize) -> Option<Duration> {
        (bucket < BUCKETS - 1).then(|| Duration::from_micros(FIRST_US << bucket))
    }

    /// Count one.
    pub fn note(&mut self, took: Duration) {
        self.counts[Self::bucket(took)] += 1;
        self.sum_ns = self.sum_ns.saturating_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Count those of another one, too.
    pub fn add(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count = count.saturating_add(more);
        }
        self.sum_ns = self.sum_ns.saturating_add(other.sum_ns);
    }

    /// How many there were.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, &count| sum.saturating_add(count))
    }

    /// The first bound that 99 of 100 stayed within, or else the highest one; none without any.
    #[must_use]
    pub fn p99(&self) -> Option<Duration> {
        let count = self.count();
        let mut left = count - count / 100;
        let is_reached = |&more: &u64| {
            left = left.saturating_sub(more);
            left == 0
        };
        let bucket = self.counts.iter().position(is_reached).filter(|_| count > 0)?;
        Self::bound(bucket.min(BUCKETS - 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_in_its_bucket_and_more_is_in_the_next() {
        for bucket in 0..BUCKETS - 1 {
            let bound = Histogram::bound(bucket).expect("a bound");
            let buckets = [bound, bound + Duration::from_nanos(1)].map(Histogram::bucket);
            assert_eq!(buckets, [bucket, bucket + 1]);
        }
        assert_eq!([Duration::ZERO, Duration::MAX].map(Histogram::bucket), [0, BUCKETS - 1]);
    }

    #[test]
    fn one_in_a_hundred_may_be_slower() {
        let mut times = Histogram::default();
        assert_eq!(times.p99(), None);
        (0..99).for_each(|_| times.note(Duration::from_micros(20)));
        times.note(Duration::from_mins(1));
        assert_eq!(times.p99(), Some(Duration::from_micros(32)));
        times.note(Duration::from_mins(1));
        assert_eq!(times.p99(), Histogram::bound(BUCKETS - 2));
        times.add(&times.clone());
        assert_eq!((times.count(), times.sum_ns), (202, 2 * (99 * 20_000 + 120_000_000_000)));
    }
}
