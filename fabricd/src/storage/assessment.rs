//! Brings the table of defects up to date after the topology has changed.

use std::collections::HashMap;

use kos_core::record::Stripe;
use kos_core::{MetadataRead as _, keys};
use kos_rpc::StripeRange;
use kos_types::{Result, StripeId};

use super::defects::SpareCounts;
use super::nodes::RemoteNodes;
use super::placement_view::PlacementView;
use super::redundancy::{Defect, assess_record};
use super::stripes::Stripes;
use crate::metadata::db::MetadataStore;

/// The maximum number of stripes that a new leader checks before it serves requests.
const STARTUP_STRIPES_MAX: usize = 1024;

/// Decides when a new leader checks the redundancy of its stripes. Returns true if a background thread will do it,
/// and false if the caller must call [`Stripes::assess_all`].
pub(crate) fn begin_startup_check(db: &MetadataStore, nodes: &RemoteNodes) -> Result<bool> {
    let is_deferred = db.scan_prefix(keys::STRIPES, STARTUP_STRIPES_MAX + 1)?.len() > STARTUP_STRIPES_MAX;
    if !is_deferred {
        nodes.write_off(&super::remote_shards::unreferenced_nodes(db, nodes.unreachable(), |_| false)?);
    }
    Ok(is_deferred)
}

impl Stripes {
    /// Rechecks the redundancy of all stripes. Returns false if `should_continue` has stopped the pass.
    pub(crate) fn reassess_all(&self, should_continue: impl Fn() -> bool) -> Result<bool> {
        for range in self.all_ranges()? {
            if !should_continue() {
                return Ok(false);
            }
            self.reassess_range(range)?;
        }
        Ok(true)
    }

    pub(crate) fn reassess_range(&self, range: StripeRange) -> Result<()> {
        let ids = if self.pool.is_local() {
            self.records_in(range)?.into_iter().map(|(id, _)| id).collect()
        } else {
            let (version, live) = (self.ranges.version(range), self.pool.placement_view());
            let counted = self.summary(range, &self.pool.nodes().membership())?.count_unreachable(&live);
            // A damaged stripe has an entry of its own, and would be counted twice.
            let (listed, counted) = match counted
                .filter(|counted| *counted == SpareCounts::default() || !self.defects.has_damage_in(range))
            {
                Some(counted) => (Vec::new(), counted),
                None => (assess_records(&self.records_in(range)?, &live), SpareCounts::default()),
            };
            self.defects.replace_range(range, &listed, counted, || self.ranges.version(range) == version)
        };
        ids.into_iter().try_for_each(|id| self.reassess(id, |damaged| damaged))
    }
}

/// Returns the defects of a cluster's stripes, apart from damaged shards.
fn assess_records(records: &[(StripeId, Stripe)], live: &PlacementView) -> Vec<(StripeId, Defect)> {
    // Stripes with the same code on the same nodes have the same defect, and a small cluster has few such patterns.
    let (mut known, mut pattern) = (HashMap::<Vec<u16>, _>::new(), Vec::new());
    let assess = |(id, stripe): &(StripeId, Stripe)| {
        let code = stripe.policy.geometry;
        pattern.clear();
        pattern.extend((0..).take(code.n()).map(|index| stripe.placement.node(index).0));
        pattern.sort_unstable();
        pattern.push(code.m() as u16);
        let defect = known.get(&pattern).copied().unwrap_or_else(|| {
            *known.entry(pattern.clone()).or_insert_with(|| assess_record(*id, stripe, live))
        });
        Some((*id, defect?))
    };
    records.iter().filter_map(assess).collect()
}
