//! Lists the freed ranges of a shard directory in memory that still have their pages.
//!
//! Overwriting such a *spare* range is cheaper than appending, because the kernel need not allocate and clear new
//! pages. The shards of full stripes all have the same length, so ranges are never split or merged.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::Location;

/// The spare ranges by length, each with the time at which it was freed, oldest first. Every range has at least
/// `SPARE_BYTES_MIN` bytes, so the size of the tmpfs bounds the list.
#[derive(Debug, Default)]
pub(crate) struct SpareRanges(BTreeMap<u64, VecDeque<(Location, Instant)>>);

impl SpareRanges {
    pub(crate) fn add(&mut self, range: Location, now: Instant) {
        self.0.entry(range.len).or_default().push_back((range, now));
    }

    /// Takes the most recently freed range of exactly this length.
    pub(crate) fn take(&mut self, len: u64) -> Option<Location> {
        self.0.get_mut(&len)?.pop_back().map(|(range, _)| range)
    }

    /// Takes a range that has been spare for at least `age`.
    pub(crate) fn take_older(&mut self, age: Duration, now: Instant) -> Option<Location> {
        self.0.retain(|_, ranges| !ranges.is_empty());
        self.0
            .values_mut()
            .find_map(|ranges| ranges.pop_front_if(|(_, freed)| now.duration_since(*freed) >= age))
            .map(|(range, _)| range)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.iter().map(|(len, ranges)| len * ranges.len() as u64).sum()
    }
}
