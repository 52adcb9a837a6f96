//! Handles *surplus* shards. A surplus shard is an extra copy that the stripe's record does not reference,
//! because the record names a different node for that shard.
//!
//! [`safety::decide_surplus`] chooses whether to free, keep or *adopt* each one. To adopt a copy is to put it
//! back into use. This module verifies the copy that the stripe will depend on, and then carries out the
//! decision.

use std::time::Instant;

use kos_core::record;
use kos_rpc::ShardName;
use kos_types::{Kind, NodeId, Result};

use super::StorageLog;
use super::placement_view::PlacementView;
use super::safety::{self, SurplusDecision};
use super::stripes::Stripes;
use crate::local::location::ShardLocation;
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;

/// What is done with a surplus shard, after the copies that matter have been verified.
pub(super) enum SurplusAction {
    Free,
    /// Commit this change, which points the stripe's record at the surplus shard.
    Adopt(ShardMove),
    Postpone,
}

impl Stripes {
    /// Decides on shards of one stripe that `holder` has listed although the metadata did not reference them there. The
    /// caller must have locked the stripe. No shard is verified after the `deadline`.
    pub(super) fn plan_surplus(
        &self,
        holder: NodeId,
        shards: &[ShardName],
        deadline: Instant,
    ) -> Result<Vec<(ShardName, SurplusAction)>> {
        let mut actions = Vec::new();
        for &name in shards {
            // The adoption of another shard of the stripe could change the decision.
            let must_wait = Instant::now() > deadline
                || actions.iter().any(|(_, action)| matches!(action, SurplusAction::Adopt(_)));
            let action = match kos_core::read::stripe(&*self.db, name.0)? {
                None => SurplusAction::Free,
                Some(stripe) if stripe.placement.node(name.1) == holder => continue,
                Some(_) if must_wait => SurplusAction::Postpone,
                Some(stripe) => self.plan_one(holder, name, &stripe)?,
            };
            actions.push((name, action));
        }
        Ok(actions)
    }

    fn plan_one(&self, holder: NodeId, name: ShardName, stripe: &record::Stripe) -> Result<SurplusAction> {
        let ((id, index), new, mut live) =
            (name, ShardLocation::remote(holder, name), self.pool.placement_view());
        let mut decision = self.decide_surplus(new, name, stripe, &live)?;
        // A copy on a slow node is not adopted. It must be synced before the metadata refers to it, and the stripe cannot
        // be rebuilt during that sync.
        if decision == SurplusDecision::Adopt && !self.pool.nodes().find(holder)?.is_straggler() {
            if self.pool.is_intact_at(name, new, stripe) {
                let old = self.pool.locate(id, index)?;
                return Ok(SurplusAction::Adopt(ShardMove { id, index, old, new, is_repair: false }));
            }
            // A damaged copy is not worth keeping only because its machine is emptier.
            live.pool = live.pool.emptied();
            decision = self.decide_surplus(new, name, stripe, &live)?;
        }
        Ok(if decision == SurplusDecision::Free { SurplusAction::Free } else { SurplusAction::Postpone })
    }

    /// Decides whether to free, use or keep an extra copy of a shard at `location`. The stripe's metadata
    /// does not reference this copy.
    ///
    /// Before returning `Free`, this asks the stripe's nodes to confirm that all referenced shards exist.
    pub(super) fn decide_surplus(
        &self,
        location: ShardLocation,
        name: ShardName,
        stripe: &record::Stripe,
        live: &PlacementView,
    ) -> Result<SurplusDecision> {
        let ((id, index), geometry) = (name, stripe.policy.geometry);
        let good = self.intact_locations(id, geometry, self.defects.damaged(id))?;
        let surplus = (index, location);
        Ok(match safety::decide_surplus(geometry, &good, surplus, live) {
            SurplusDecision::Free if !self.confirm_shards(name, &good)? => SurplusDecision::Keep,
            decision => decision,
        })
    }

    /// Confirms that an extra copy of a shard is not needed for redundancy. Two things must hold:
    /// - The regular copy, which the metadata references, is intact.
    /// - All other shards that are listed in `good` exist.
    ///
    /// This asks the nodes directly, and does not trust cached information.
    pub(super) fn confirm_shards(
        &self,
        (id, index): ShardName,
        good: &[Option<ShardLocation>],
    ) -> Result<bool> {
        for (other, _) in (0..).zip(good).filter(|(_, location)| location.is_some()) {
            self.pool.invalidate(id, other);
            let found = if other == index {
                self.verify_shard(id, other).map(drop)
            } else {
                self.pool.layout(id, other).map(drop)
            };
            if let Err(e) = found {
                if e.kind() != Kind::TimedOut {
                    self.reassess(id, |damaged| damaged | 1 << other)?;
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Puts extra copies of shards back into use, by committing their locations to the metadata. Also logs an
    /// event.
    pub(super) fn adopt(&self, moves: Vec<ShardMove>, log: &dyn StorageLog) -> Result<()> {
        let count = moves.len();
        if count > 0 {
            self.commit_moves(moves, log)?;
            self.events.add("adopted", &format!("{count} surplus shards were needed and are in use again"));
        }
        Ok(())
    }

    /// Frees the copy of a shard that is left over from a move. That is the old copy if the move succeeded,
    /// or the new copy if it failed.
    ///
    /// A remote copy is freed only if [`Self::decide_surplus`] allows that. Otherwise the copy stays,
    /// and is reconsidered when its node's shards are next compared with the metadata.
    pub(super) fn retire(&self, location: ShardLocation) -> Result<()> {
        if let Some((node, name)) = location.as_remote()
            && let Some(stripe) = kos_core::read::stripe(&*self.db, name.0)?
            && (stripe.placement.node(name.1) == node
                || !self.pool.holds(&location)
                || self.decide_surplus(location, name, &stripe, &self.pool.placement_view())?
                    != SurplusDecision::Free)
        {
            self.pool.nodes().request_reconcile(node, name.0);
        } else {
            self.pool.free(&[location]);
        }
        Ok(())
    }
}
