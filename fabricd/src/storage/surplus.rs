//! Handles *surplus* shards. A surplus shard is an extra copy that the stripe's record does not reference,
//! because the record names a different node for that shard.
//!
//! [`safety::decide_surplus`] chooses whether to free, keep or *adopt* each one. To adopt a copy is to put it
//! back into use. This module verifies the copy that the stripe will depend on, and then carries out the
//! decision.

use kos_core::record;
use kos_rpc::ShardName;
use kos_types::{Kind, NodeId, Result};

use super::StorageLog;
use super::safety::{self, SurplusDecision};
use super::stripes::Stripes;
use crate::local::location::ShardLocation;
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;

impl Stripes {
    /// Decides whether to free, use or keep an extra copy of a shard at `location`. The stripe's metadata
    /// does not reference this copy.
    ///
    /// Before returning `Free`, this asks the stripe's nodes to confirm that all referenced shards exist.
    pub(super) fn decide_surplus(
        &self,
        location: ShardLocation,
        name: ShardName,
        stripe: &record::Stripe,
    ) -> Result<SurplusDecision> {
        let ((id, index), geometry) = (name, stripe.policy.geometry);
        let good = self.intact_locations(id, geometry, self.defects.damaged(id))?;
        let surplus = (index, location);
        Ok(match safety::decide_surplus(geometry, &good, surplus, &self.pool.placement_view()) {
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

    /// Prepares to put an extra copy of a shard back into use. Returns a change that points the stripe's
    /// metadata at the copy on the given node. Returns `None` if that copy is damaged or the node is slow.
    pub(super) fn adoption(
        &self,
        node: NodeId,
        name: ShardName,
        stripe: &record::Stripe,
    ) -> Result<Option<ShardMove>> {
        let ((id, index), new) = (name, ShardLocation::remote(node, name));
        // Do not put an extra copy of a shard into use if its node is slow. The copy must be synced before the
        // metadata refers to it, and the stripe cannot be rebuilt during that sync.
        if self.pool.nodes().find(node)?.is_straggler() || !self.pool.is_intact_at(name, new, stripe) {
            return Ok(None);
        }
        Ok(Some(ShardMove { id, index, old: self.pool.locate(id, index)?, new, is_repair: false }))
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
                || self.decide_surplus(location, name, &stripe)? != SurplusDecision::Free)
        {
            self.pool.nodes().request_reconcile(node);
        } else {
            self.pool.free(&[location]);
        }
        Ok(())
    }
}
