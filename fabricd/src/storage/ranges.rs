//! Reads the stripe records range by range, and caches each range's summary until one of its records changes.
//!
//! The cache has one entry for each range that holds stripes. An entry takes about 60 bytes for each node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use kos_core::placement::Membership;
use kos_core::record::Stripe;
use kos_core::{Changes, MetadataRead as _, keys};
use kos_rpc::StripeRange;
use kos_types::{Result, StripeId, lock};

use super::range_summary::{RangeSummary, StripeKind};
use super::stripes::Stripes;

/// Identifies the state of a range's records. It changes with every write to them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RangeVersion(u64);

#[derive(Default)]
struct CachedRange {
    version: RangeVersion,
    /// The summary, and the members for which it was made.
    summary: Option<(Arc<RangeSummary>, Arc<Membership>)>,
}

#[derive(Default)]
struct CacheState {
    ranges: BTreeMap<StripeRange, CachedRange>,
    /// Whether `ranges` includes every range that holds stripes.
    is_complete: bool,
    writes: u64,
}

impl CacheState {
    fn invalidate(&mut self, range: StripeRange) {
        self.writes += 1;
        self.ranges.insert(range, CachedRange { version: RangeVersion(self.writes), summary: None });
    }
}

#[derive(Default)]
pub(crate) struct RangeCache {
    state: Mutex<CacheState>,
    /// Held while records are read to fill the cache, so that threads which need the same range share one read.
    filling: Mutex<()>,
}

impl RangeCache {
    /// Returns the ranges whose records a batch of changes writes.
    pub(crate) fn affected_by(changes: &Changes) -> Vec<StripeRange> {
        let stripes = changes.keys().filter(|key| key.starts_with(keys::STRIPES));
        let mut ranges: Vec<_> = stripes.map(|key| StripeRange::of(StripeId(keys::field(key, 1)))).collect();
        ranges.dedup();
        ranges
    }

    /// Call this after the records of these ranges were written.
    pub(crate) fn invalidate(&self, ranges: Vec<StripeRange>) {
        ranges.into_iter().for_each(|range| lock(&self.state).invalidate(range));
    }

    /// Call this if any record may have been written.
    pub(crate) fn invalidate_all(&self) {
        let mut state = lock(&self.state);
        state.is_complete = false;
        Vec::from_iter(state.ranges.keys().copied()).into_iter().for_each(|range| state.invalidate(range));
    }

    pub(super) fn version(&self, range: StripeRange) -> RangeVersion {
        lock(&self.state).ranges.get(&range).map(|cached| cached.version).unwrap_or_default()
    }

    /// Returns the first range from `from` on that has no summary.
    pub(crate) fn next_outdated(&self, from: StripeRange) -> Option<StripeRange> {
        lock(&self.state)
            .ranges
            .range(from..)
            .find(|(_, cached)| cached.summary.is_none())
            .map(|(range, _)| *range)
    }

    fn get(&self, range: StripeRange, members: &Membership) -> Option<Arc<RangeSummary>> {
        let state = lock(&self.state);
        let (summary, made_for) = state.ranges.get(&range)?.summary.as_ref()?;
        (**made_for == *members).then(|| Arc::clone(summary))
    }
}

impl Stripes {
    /// Returns the ranges that may hold stripes, in ascending order.
    pub(super) fn all_ranges(&self) -> Result<Vec<StripeRange>> {
        let (cache, _turn) = (&self.ranges.state, lock(&self.ranges.filling));
        let mut next = (!std::mem::replace(&mut lock(cache).is_complete, true)).then(StripeRange::default);
        while let Some(from) = next {
            let found = self.db.scan(&keys::stripe(from.first()), &keys::prefix_end(keys::STRIPES), 1);
            let Some((key, _)) = found.inspect_err(|_| lock(cache).is_complete = false)?.pop() else { break };
            let range = StripeRange::of(StripeId(keys::field(&key, 1)));
            lock(cache).ranges.entry(range).or_default();
            next = range.next();
        }
        Ok(lock(cache).ranges.keys().copied().collect())
    }

    pub(super) fn records_in(&self, range: StripeRange) -> Result<Vec<(StripeId, Stripe)>> {
        let end = [keys::stripe(range.last()).as_slice(), &[0]].concat();
        self.db.decode_all(keys::stripe(range.first()), end, |key, value| {
            Ok((StripeId(keys::field(key, 1)), Stripe::decode(value)?))
        })
    }

    /// Returns the summary of a range. It reads the records only if they or the members have changed.
    pub(crate) fn summary(&self, range: StripeRange, members: &Arc<Membership>) -> Result<Arc<RangeSummary>> {
        let cached = || self.ranges.get(range, members);
        if let Some(summary) = cached() {
            return Ok(summary);
        }
        let _turn = lock(&self.ranges.filling);
        if let Some(summary) = cached() {
            return Ok(summary);
        }
        let (version, records) = (self.ranges.version(range), self.records_in(range)?);
        let summary = Arc::new(RangeSummary::of(&records, members));
        let ranges = &mut lock(&self.ranges.state).ranges;
        match ranges.get_mut(&range).filter(|cached| cached.version == version) {
            Some(_) if records.is_empty() => drop(ranges.remove(&range)),
            Some(cached) => cached.summary = Some((Arc::clone(&summary), Arc::clone(members))),
            None => {}
        }
        Ok(summary)
    }

    /// Calls `visit` with the records of each range that has a stripe of a kind which `selects` accepts.
    pub(crate) fn for_each_range_with(
        &self,
        selects: impl Fn(StripeKind) -> bool,
        check_stop: impl Fn() -> Result<()>,
        mut visit: impl FnMut(&[(StripeId, Stripe)]) -> Result<()>,
    ) -> Result<()> {
        for range in self.all_ranges()? {
            check_stop()?;
            if self.summary(range, &self.pool.nodes().membership())?.kinds.iter().copied().any(&selects) {
                visit(&self.records_in(range)?)?;
            }
        }
        Ok(())
    }
}
