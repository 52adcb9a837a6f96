//! Reconciles the shards that a node stores with the metadata, for example after the node was down. Unneeded
//! shards are freed, and missing shards are queued for rebuilding.
//!
//! The node and the leader compare one digest for each range of stripe IDs. The node lists its shards only for the
//! ranges that differ.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kos_rpc::{ShardDigest, ShardName, StripeRange};
use kos_types::{Result, StripeId, map_unordered};

use super::StorageLog;
use super::nodes::RemoteNode;
use super::stripes::Stripes;
use super::surplus::SurplusAction;

/// Page size for listing a node's shards.
const SHARDS_MAX: usize = 8192;
/// The most unreferenced shards that are decided on and then freed together.
const EXTRA_SHARDS_MAX: usize = 1024;
/// Timeout for a request that lists or frees shards on a node.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that one call may spend on unreferenced shards. It leaves the rest for a later call, so that they delay
/// neither the search for missing shards nor the repair of their stripes.
const CLEANUP_TIME: Duration = Duration::from_secs(2);

/// The outcome of reconciling a node's shards with the metadata.
#[derive(Debug, Default)]
pub(crate) struct ReconcileOutcome {
    /// The number of unreferenced shards that were removed from use. Each was either freed, or set aside for
    /// the recovery tool `kos rescue`.
    pub(crate) freed: u64,
    /// The number of unreferenced shards that were put back into use.
    pub(crate) adopted: u64,
    /// The ranges with shards that the metadata does not reference, but that were not freed yet. A commit or repair in
    /// progress may be about to reference such a shard. Its stripe may also need it for redundancy.
    pub(crate) undecided: BTreeSet<StripeRange>,
    /// The number of shards that the node should store but does not.
    pub(crate) missing: u64,
}

impl ReconcileOutcome {
    pub(super) fn postpone<'a>(&mut self, shards: impl IntoIterator<Item = &'a ShardName>) {
        self.undecided.extend(shards.into_iter().map(|(id, _)| StripeRange::of(*id)));
    }
}

/// One comparison of a node's shards with the metadata.
pub(crate) struct Reconciliation<'a> {
    stripes: &'a Stripes,
    node: &'a RemoteNode,
    log: &'a dyn StorageLog,
    cleanup_time_left: Duration,
    outcome: ReconcileOutcome,
}

impl<'a> Reconciliation<'a> {
    pub(crate) fn new(stripes: &'a Stripes, node: &'a RemoteNode, log: &'a dyn StorageLog) -> Self {
        Self { stripes, node, log, cleanup_time_left: CLEANUP_TIME, outcome: ReconcileOutcome::default() }
    }

    /// Compares all shards. `newest` is the most recently allocated stripe ID. Stops early if the callback returns false.
    pub(crate) fn compare_all(
        mut self,
        newest: StripeId,
        should_continue: impl Fn() -> bool,
    ) -> Result<ReconcileOutcome> {
        // The shards of a stripe that is still being written may not have reached the node yet, so they must not count
        // as missing. They are checked when the stripe is committed.
        let in_flight = self.stripes.uncommitted.in_flight();
        let mut known = self.stripes.all_ranges()?.into_iter().peekable();
        let mut stored = self.next_stored(Some(StripeRange::default()))?;
        while let Some(range) = known.peek().copied().into_iter().chain(stored.map(|(range, _)| range)).min()
        {
            if !should_continue() {
                return Ok(self.outcome);
            }
            known.next_if_eq(&range);
            let own = stored.filter(|(other, _)| *other == range);
            let summary = self.stripes.summary(range, &self.stripes.pool.nodes().membership())?;
            if own.map(|(_, digest)| digest).unwrap_or_default() != summary.digest(self.node.client.node()) {
                let (extra, missing) = self.differences(range)?;
                for (id, index) in
                    missing.into_iter().filter(|(id, _)| *id <= newest && !in_flight.contains(id))
                {
                    self.stripes.reassess(id, |damaged| damaged | 1 << index)?;
                    self.outcome.missing += 1;
                }
                self.clean_up(&extra)?;
            }
            if own.is_some() {
                stored = self.next_stored(range.next())?;
            }
        }
        self.clean_up(&self.node.client.list_unreadable(LIST_TIMEOUT)?)?;
        Ok(self.outcome)
    }

    /// Handles the unreferenced shards in the first of these ranges, for as long as time allows. Removes the ranges that
    /// it has examined. The outcome lists those of them that are not settled.
    pub(crate) fn clean_up_ranges(mut self, ranges: &mut BTreeSet<StripeRange>) -> Result<ReconcileOutcome> {
        let (began, unreadable) = (Instant::now(), self.node.client.list_unreadable(LIST_TIMEOUT)?);
        while let Some(&range) = ranges.first().filter(|_| began.elapsed() < CLEANUP_TIME) {
            let (mut extra, _) = self.differences(range)?;
            extra.extend(unreadable.iter().filter(|(id, _)| StripeRange::of(*id) == range));
            extra.sort_unstable();
            extra.dedup();
            self.clean_up(&extra)?;
            ranges.remove(&range);
        }
        Ok(self.outcome)
    }

    /// Returns the first range from `from` on in which the node has shards, with their digest.
    fn next_stored(&self, from: Option<StripeRange>) -> Result<Option<(StripeRange, ShardDigest)>> {
        from.map_or(Ok(None), |from| self.node.client.digest(from, LIST_TIMEOUT))
    }

    /// Returns the shards in a range that only the node has, and those that only the metadata expects there.
    fn differences(&self, range: StripeRange) -> Result<(Vec<ShardName>, Vec<ShardName>)> {
        let (mut stored, mut after, holder) =
            (BTreeSet::new(), range.listing_start(), self.node.client.node());
        loop {
            let page = self.node.client.list(after, SHARDS_MAX, LIST_TIMEOUT)?;
            after = page.get(SHARDS_MAX - 1).copied().filter(|(id, _)| *id <= range.last());
            stored.extend(page.into_iter().filter(|(id, _)| *id <= range.last()));
            if after.is_none() {
                break;
            }
        }
        let mut expected = BTreeSet::new();
        for (id, stripe) in self.stripes.records_in(range)? {
            let own = (0..)
                .take(stripe.policy.geometry.n())
                .filter(|&index| stripe.placement.node(index) == holder);
            expected.extend(own.map(|index| (id, index)));
        }
        Ok((stored.difference(&expected).copied().collect(), expected.difference(&stored).copied().collect()))
    }

    /// Handles each of these unreferenced shards, which must be sorted: frees it, puts it back into use, or postpones the
    /// decision.
    fn clean_up(&mut self, extra: &[ShardName]) -> Result<()> {
        for batch in extra.chunks(EXTRA_SHARDS_MAX) {
            let deadline = Instant::now() + self.cleanup_time_left;
            // Read the set of uncommitted stripes before reading the stripe records. This order cannot miss a
            // stripe that is being committed right now. A commit first writes the stripe's record, and only then
            // removes the stripe from the set.
            let in_flight = self.stripes.uncommitted.in_flight();
            // Leave a stripe alone while it is being written or repaired. The metadata may be about to reference its shard.
            let (locked, busy): (Vec<_>, Vec<_>) =
                batch.chunk_by(|one, other| one.0 == other.0).partition(|shards| {
                    let id = shards[0].0;
                    !self.cleanup_time_left.is_zero()
                        && !in_flight.contains(&id)
                        && self.stripes.repairing().insert(id)
                });
            self.outcome.postpone(busy.into_iter().flatten());
            let resolved = self.resolve(&locked, deadline);
            let mut repairing = self.stripes.repairing();
            locked.iter().for_each(|shards| _ = repairing.remove(&shards[0].0));
            drop(repairing);
            self.cleanup_time_left = deadline.saturating_duration_since(Instant::now());
            resolved?;
        }
        Ok(())
    }

    /// Decides on the unreferenced shards of each of these locked stripes, and carries out the decisions.
    fn resolve(&mut self, stripes: &[&[ShardName]], deadline: Instant) -> Result<()> {
        let (holder, own) = (self.node.client.node(), self.stripes);
        let (mut free, mut adopted) = (Vec::new(), Vec::new());
        for actions in
            map_unordered(stripes, own.repair_threads(), |shards| own.plan_surplus(holder, shards, deadline))
        {
            for (name, action) in actions? {
                match action {
                    SurplusAction::Free => free.push(name),
                    SurplusAction::Adopt(adoption) => adopted.push(adoption),
                    SurplusAction::Postpone => self.outcome.postpone([&name]),
                }
            }
        }
        self.outcome.adopted += adopted.len() as u64;
        own.adopt(adopted, self.log)?;
        if !free.is_empty() {
            // Two steps make it safe to free these shards:
            // - Sync the metadata, so that a power failure cannot bring back references to the shards.
            // - Confirm that this node is still the leader. Otherwise a newer leader could have written the
            //   shards, and they would only appear to be unreferenced.
            self.log.sync().and_then(|()| self.log.confirm_leadership())?;
            free.sort_unstable();
            own.release(self.node, &free, LIST_TIMEOUT, &mut self.outcome)?;
        }
        Ok(())
    }
}
