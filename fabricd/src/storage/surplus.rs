//! Applies [`safety::decide_surplus`] to shards on other nodes, and verifies the copy that each decision relies on.

use kos_core::record;
use kos_rpc::ShardName;
use kos_types::{Kind, NodeId, Result};

use super::Log;
use super::location::ShardLocation;
use super::repair::Move;
use super::safety::{self, Surplus};
use super::stripes::Stripes;

impl Stripes {
    /// Decides whether to free, adopt or keep a surplus shard. Returns `Free` only after the stripe's nodes
    /// have confirmed that their shards exist.
    pub(super) fn decide_surplus(
        &self,
        node: NodeId,
        name: ShardName,
        stripe: &record::Stripe,
    ) -> Result<Surplus> {
        let ((id, index), geometry) = (name, stripe.policy.geometry);
        let good = self.good(id, geometry, self.defects.damaged(id))?;
        let surplus = (index, ShardLocation::on(node, name));
        Ok(match safety::decide_surplus(geometry, &good, surplus, &self.tiers().live()) {
            Surplus::Free if !self.confirm_redundancy(name, stripe)? => Surplus::Keep,
            decision => decision,
        })
    }

    /// Checks with the nodes, bypassing the cache, that the referenced copy of this shard is intact and that
    /// the stripe's other shards exist.
    fn confirm_redundancy(&self, (id, index): ShardName, stripe: &record::Stripe) -> Result<bool> {
        for other in (0..).take(stripe.policy.geometry.n()) {
            self.shards.forget(id, other);
            let found = if other == index {
                self.shards.check(id, other).map(drop)
            } else {
                self.shards.layout(id, other).map(drop)
            };
            if let Err(e) = found {
                if e.kind() != Kind::TimedOut {
                    self.rejudge(id, |damaged| damaged | 1 << other)?;
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the move that points the stripe's placement to a surplus shard, or `None` if that shard is
    /// damaged or its node is slow.
    pub(super) fn adoption(
        &self,
        node: NodeId,
        name: ShardName,
        stripe: &record::Stripe,
    ) -> Result<Option<Move>> {
        let ((id, index), new) = (name, ShardLocation::on(node, name));
        if !self.shards.is_intact_at(name, new, stripe) {
            return Ok(None);
        }
        Ok(Some(Move { id, index, old: self.shards.spot(id, index)?, new, repairs: false }))
    }

    /// Commits moves that put surplus shards back into use, and logs an event.
    pub(super) fn adopt(&self, moves: Vec<Move>, log: &dyn Log) -> Result<()> {
        let count = moves.len();
        if count > 0 {
            self.put(moves, log)?;
            self.events.add("adopted", &format!("{count} surplus shards were needed and are in use again"));
        }
        Ok(())
    }

    /// Frees the old copy of a moved shard, or the new copy after a failed move. A remote copy is freed only
    /// if the stripe has full redundancy without it; otherwise the node's next reconciliation decides.
    pub(super) fn retire(&self, spot: ShardLocation) -> Result<()> {
        if let Some((node, name)) = spot.elsewhere()
            && let Some(stripe) = kos_core::read::stripe(&*self.db, name.0)?
            && (stripe.placement.node(name.1) == node
                || self.decide_surplus(node, name, &stripe)? != Surplus::Free)
        {
            self.tiers().nodes.request_comparison(node);
        } else {
            self.free(&[spot]);
        }
        Ok(())
    }
}
