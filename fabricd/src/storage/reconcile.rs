//! Reconciles the shards that a node stores with the metadata, for example after the node was down. Unneeded
//! shards are freed, and missing shards are queued for rebuilding.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kos_core::{MetadataRead, keys, record};
use kos_rpc::ShardName;
use kos_types::{Result, StripeId};

use super::StorageLog;
use super::nodes::{RemoteNode, RemoteNodes};
use super::redundancy;
use super::safety::SurplusDecision;
use super::stripes::Stripes;
use crate::local::location::ShardLocation;
use crate::local::mover::ShardMove;
use crate::metadata::db::MetadataStore;
use crate::storage::placement_view::PlacementView;

/// Page size for listing a node's shards and for scanning stripe records.
const SHARDS_MAX: usize = 8192;
/// Timeout for a request that lists or frees shards on a node.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for checking one batch of surplus shards (extra copies that the metadata does not reference).
/// Shards that are still unchecked at the limit are left for a later batch.
const VERIFY_LIMIT: Duration = Duration::from_secs(1);
/// The maximum number of stripes that a new leader checks before it serves requests.
const STARTUP_STRIPES_MAX: usize = 1024;

/// Decides when a new leader checks the redundancy of its stripes. Returns true if a background thread will do it,
/// and false if the caller must call [`Stripes::assess_all`].
pub(crate) fn begin_startup_check(db: &MetadataStore, nodes: &RemoteNodes) -> Result<bool> {
    let is_deferred =
        db.scan(keys::STRIPES, &keys::prefix_end(keys::STRIPES), STARTUP_STRIPES_MAX + 1)?.len()
            > STARTUP_STRIPES_MAX;
    if !is_deferred {
        nodes.write_off(&crate::storage::remote_shards::unreferenced_nodes(db, nodes.unreachable(), |_| {
            false
        })?);
    }
    Ok(is_deferred)
}

/// The outcome of reconciling a node's shards with the metadata.
#[derive(Debug, Default)]
pub(crate) struct ReconcileOutcome {
    /// The number of unreferenced shards that were removed from use. Each was either freed, or set aside for
    /// the recovery tool `kos rescue`.
    pub(crate) freed: u64,
    /// Shards that the metadata does not reference, but that cannot be freed yet. A commit or repair in
    /// progress may be about to reference such a shard. Its stripe may also need it for redundancy.
    pub(crate) undecided: Vec<ShardName>,
    /// The number of shards that the node should store but does not.
    pub(crate) missing: u64,
}

impl Stripes {
    /// Reconciles all shards of a node with the metadata. `newest` is the most recently allocated stripe id.
    /// Stops early if the callback returns false.
    pub(crate) fn reconcile(
        &self,
        node: &RemoteNode,
        newest: StripeId,
        log: &dyn StorageLog,
        should_continue: impl Fn() -> bool,
    ) -> Result<ReconcileOutcome> {
        let mut outcome = ReconcileOutcome::default();
        // Get the stripes that are still being written. Their shards may not have reached the node yet, so
        // they must not count as missing. Those shards are checked when the stripe is committed.
        let in_flight = self.uncommitted.in_flight();
        let mut after: Option<ShardName> = None;
        while should_continue() {
            let page = node.client.list(after, SHARDS_MAX, LIST_TIMEOUT)?;
            let from = after.map_or(StripeId(0), |(id, _)| id);
            let last = page.last().filter(|_| page.len() == SHARDS_MAX).copied();
            let stored: BTreeSet<ShardName> = page.into_iter().collect();
            let expected = self.expected_shards(node, from, last.map_or(newest, |(id, _)| id))?;
            let in_page = |name: &&ShardName| after < Some(**name) && last.is_none_or(|last| **name <= last);
            let extra: Vec<ShardName> = stored.difference(&expected).copied().collect();
            self.free_extra(node, &extra, log, &mut outcome)?;
            for &(id, index) in expected.difference(&stored).filter(in_page) {
                if id <= newest && !in_flight.contains(&id) {
                    self.reassess(id, |damaged| damaged | 1 << index)?;
                    outcome.missing += 1;
                }
            }
            after = last;
            if after.is_none() {
                break;
            }
        }
        if should_continue() {
            self.free_extra(node, &node.client.list_unreadable(LIST_TIMEOUT)?, log, &mut outcome)?;
        }
        Ok(outcome)
    }

    /// Tries again to free unreferenced shards on a node. An earlier check kept these shards, because it
    /// could not yet tell whether they were needed.
    pub(crate) fn reconcile_undecided(
        &self,
        node: &RemoteNode,
        undecided: &[ShardName],
        log: &dyn StorageLog,
    ) -> Result<ReconcileOutcome> {
        let mut outcome = ReconcileOutcome::default();
        self.free_extra(node, undecided, log, &mut outcome)?;
        Ok(outcome)
    }

    /// Returns the shards that `node` should be storing according to the metadata. Only stripes with ids in
    /// `from..=last` are included.
    fn expected_shards(
        &self,
        node: &RemoteNode,
        from: StripeId,
        last: StripeId,
    ) -> Result<BTreeSet<ShardName>> {
        let mut expected = BTreeSet::new();
        let mut next = keys::stripe(from);
        let end = keys::stripe(StripeId(last.0.saturating_add(1)));
        loop {
            let stripes = self.db.scan(&next, &end, SHARDS_MAX)?;
            for (key, value) in &stripes {
                let (id, stripe) = (StripeId(keys::field(key, 1)), record::Stripe::decode(value)?);
                let own = (0..).take(stripe.policy.geometry.n());
                let own = own.filter(|&index| stripe.placement.node(index) == node.client.node());
                expected.extend(own.map(|index| (id, index)));
            }
            match stripes.last() {
                Some((key, _)) if stripes.len() == SHARDS_MAX => next = [key.as_slice(), &[0]].concat(),
                _ => return Ok(expected),
            }
        }
    }

    /// Frees a node's surplus shards, which are listed in `extra`. A shard is surplus if the metadata does
    /// not expect it on that node. It is kept, however, if its stripe still exists and may need this copy.
    fn free_extra(
        &self,
        node: &RemoteNode,
        extra: &[ShardName],
        log: &dyn StorageLog,
        outcome: &mut ReconcileOutcome,
    ) -> Result<()> {
        if extra.is_empty() {
            return Ok(());
        }
        let mut locked = BTreeSet::new();
        let settled = self.resolve_extra(node, extra, log, (&mut locked, outcome));
        self.repairing().retain(|id| !locked.contains(id));
        settled
    }

    /// Handles each unreferenced shard in `extra`: frees it, puts it back into use, or postpones the
    /// decision.
    ///
    /// Locks the affected stripes against concurrent repairs, and adds them to `locked`. The caller must
    /// unlock them.
    fn resolve_extra(
        &self,
        node: &RemoteNode,
        extra: &[ShardName],
        log: &dyn StorageLog,
        (locked, outcome): (&mut BTreeSet<StripeId>, &mut ReconcileOutcome),
    ) -> Result<()> {
        // Read the set of uncommitted stripes before reading the stripe records. This order cannot miss a
        // stripe that is being committed right now. A commit first writes the stripe's record, and only then
        // removes the stripe from the set.
        let in_flight = self.uncommitted.in_flight();
        let (began, holder) = (Instant::now(), node.client.node());
        let (mut free, mut adopted) = (Vec::new(), Vec::<ShardMove>::new());
        for &(id, index) in extra {
            let name = (id, index);
            // Postpone the decision about this shard if its stripe is being written or repaired. The metadata
            // may be about to reference the shard.
            if in_flight.contains(&id) || !locked.contains(&id) && !self.repairing().insert(id) {
                outcome.undecided.push(name);
                continue;
            }
            let was_unlocked = locked.insert(id);
            let changes = free.len() + adopted.len();
            match kos_core::read::stripe(&*self.db, id)? {
                None => free.push(name),
                Some(stripe) if stripe.placement.node(index) == holder => {}
                // Postpone this shard if time has run out. Also postpone it if another shard of the same
                // stripe is about to be put back into use, because that could change the decision.
                Some(_)
                    if began.elapsed() > VERIFY_LIMIT || adopted.last().is_some_and(|last| last.id == id) =>
                {
                    outcome.undecided.push(name);
                }
                Some(stripe) => {
                    match self.decide_surplus(ShardLocation::remote(holder, name), name, &stripe)? {
                        SurplusDecision::Free => free.push(name),
                        SurplusDecision::Adopt => match self.adoption(holder, name, &stripe)? {
                            Some(adoption) => adopted.push(adoption),
                            None => outcome.undecided.push(name),
                        },
                        SurplusDecision::Keep => outcome.undecided.push(name),
                    }
                }
            }
            // Unlock the stripe now if this shard needs no action. The lock is needed only to free the shard
            // or to put it back into use. Holding it any longer could delay a rebuild.
            if was_unlocked && free.len() + adopted.len() == changes {
                locked.remove(&id);
                self.repairing().remove(&id);
            }
        }
        self.adopt(adopted, log)?;
        if !free.is_empty() {
            // Two steps make it safe to free these shards:
            // - Sync the metadata, so that a power failure cannot bring back references to the shards.
            // - Confirm that this node is still the leader. Otherwise a newer leader could have written the
            //   shards, and they would only appear to be unreferenced.
            log.sync().and_then(|()| log.confirm_leadership())?;
            self.release(node, &free, LIST_TIMEOUT, outcome)?;
        }
        Ok(())
    }

    /// Whether a cluster's stripe was healthy and still is. Unlike [`Self::reassess`], this reads
    /// no metadata. An outdated record is harmless, because every move of a shard reassesses its stripe.
    fn stays_healthy(&self, id: StripeId, stripe: &record::Stripe, live: &PlacementView) -> bool {
        let (nodes, geometry) = (self.pool.nodes(), stripe.policy.geometry);
        let location = |index| super::remote_shards::placed(stripe, (id, index)).filter(|at| nodes.holds(at));
        let good: Vec<_> = (0..).take(geometry.n()).map(location).collect();
        !self.defects.contains(id) && redundancy::assess(geometry, &good, 0, live).is_none()
    }

    /// Rechecks the redundancy of all stripes. Returns false if `should_continue` has stopped the scan.
    pub(crate) fn reassess_all(&self, should_continue: impl Fn() -> bool) -> Result<bool> {
        let (mut next, end) = (keys::STRIPES.to_vec(), keys::prefix_end(keys::STRIPES));
        while should_continue() {
            let stripes = self.db.scan(&next, &end, SHARDS_MAX)?;
            let live = self.pool.placement_view();
            for (key, value) in &stripes {
                let (id, stripe) = (StripeId(keys::field(key, 1)), record::Stripe::decode(value)?);
                if self.pool.is_local() || !self.stays_healthy(id, &stripe, &live) {
                    self.reassess(id, |damaged| damaged)?;
                }
            }
            match stripes.last() {
                Some((key, _)) if stripes.len() == SHARDS_MAX => next = [key.as_slice(), &[0]].concat(),
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}
