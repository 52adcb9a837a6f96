//! Keeps new stripes fault-tolerant while a node cannot accept shards. The node's disk may be full or hung,
//! or the node may have failed without being noticed yet.
//!
//! A 4+2 stripe that ends up on only two nodes would be lost if either node failed. The leader therefore
//! writes the data again as a 2+2 stripe. The new stripe gets a new ID, so that shards of the two erasure
//! codes are never confused.
//!
//! The writer is not told that the erasure code has changed, so its commit request still specifies 4+2. The
//! leader changes the request to 2+2 before applying it.

use kos_types::{Error, Geometry, Kind, Op, Policy, Recode, Result, StripeId};

use super::safety;
use super::stripes::Stripes;
use super::writing::DurableStripes;

const fn degraded(policy: Policy) -> Policy {
    Policy { geometry: Geometry::FOR_TWO_DIRS, ..policy }
}

/// Describes a new stripe that the loss of one node would destroy.
struct Exposure {
    lacks_space: bool,
    /// The policy with which the data would survive, if there is one.
    safer_policy: Option<Policy>,
}

impl Stripes {
    /// Tries to make an uncommitted stripe survive the loss of one node. If the stripe would not survive
    /// that, its data is written again as a new stripe with the 2+2 erasure code.
    ///
    /// Returns the ID of the stripe to commit. This is the new stripe after a successful rewrite, and the
    /// original stripe otherwise. During an outage, that stripe may remain exposed, and the health says so.
    ///
    /// # Errors
    /// `NoSpace` if only a lack of space exposes the stripe. The stripe is then discarded.
    pub(crate) fn protect(
        &self,
        id: StripeId,
        data: &[u8],
        next_id: impl FnOnce() -> Result<StripeId>,
    ) -> Result<StripeId> {
        let Some(exposure) = self.exposure(id) else { return Ok(id) };
        let recode = |policy| {
            // A 2+2 stripe is larger than the space that was reserved for this write. During an outage, it must not
            // take space that other writes have reserved.
            if !exposure.lacks_space && !self.has_headroom()? {
                return Err(Error::new(Kind::NoSpace, "less than 5% of the space is free"));
            }
            let new = next_id()?;
            self.write(new, policy, data).map(|()| new)
        };
        let mut best = id;
        match exposure.safer_policy.map(recode) {
            Some(Ok(new)) => self.abandon(std::mem::replace(&mut best, new)),
            Some(Err(e)) if !exposure.lacks_space || e.kind() != Kind::NoSpace => kos_types::log!(
                "fabricd: stripe {:#x} would not survive the loss of a node, and cannot be written as 2+2: {e}",
                id.0
            ),
            Some(Err(_)) | None => {}
        }
        if self.exposure(best).is_some_and(|exposure| exposure.lacks_space) {
            self.abandon(best);
            return Err(Error::new(
                Kind::NoSpace,
                "write: too few machines have space to store the data safely",
            ));
        }
        Ok(best)
    }

    /// Returns `None` if an uncommitted stripe survives the loss of a node, or is not meant to.
    fn exposure(&self, id: StripeId) -> Option<Exposure> {
        if self.pool.is_local() {
            return None;
        }
        let (policy, lacks_space, locations): (_, _, Vec<_>) = {
            let pending = self.uncommitted.pending();
            let written = pending.get(&id)?;
            (written.policy, written.lacks_space, written.locations.iter().copied().map(Some).collect())
        };
        let live = &self.pool.placement_view();
        safety::is_needlessly_exposed(policy.geometry, &locations, live).then(|| Exposure {
            lacks_space,
            safer_policy: safety::needs_degraded_code(policy, &locations, live).then(|| degraded(policy)),
        })
    }

    /// Whether an uncommitted stripe was written as 2+2 although the writer requested the default erasure
    /// code, 4+2.
    pub(crate) fn is_degraded(&self, id: StripeId, requested: Policy) -> bool {
        requested.geometry == Geometry::DEFAULT
            && self
                .uncommitted
                .pending()
                .get(&id)
                .is_some_and(|written| written.policy == degraded(requested))
    }

    /// Corrects the erasure codes that `op` specifies for its stripes. The leader may have written a stripe
    /// as 2+2 without telling the writer. The writer's operation then still names the code that it originally
    /// requested.
    pub(crate) fn correct_codes(&self, op: &mut Op) {
        let stripes = match op {
            Op::Commit { stripes, .. } => stripes.as_mut_slice(),
            Op::Compact { stripe, .. }
            | Op::Destage { stripe, .. }
            | Op::Pack { stripe, .. }
            | Op::Recode(Recode { new: stripe, .. }) => std::slice::from_mut(stripe),
            _ => return,
        };
        for (id, policy, _) in stripes {
            if self.is_degraded(*id, *policy) {
                *policy = degraded(*policy);
            }
        }
    }

    /// Like [`Self::make_durable`], but with an extra check for a stripe that replaces committed data. The
    /// new stripe must be able to survive the loss of one node or disk. If it cannot, it is discarded and the
    /// call fails. The check is skipped if too few nodes or disks are configured to tolerate any loss.
    pub(crate) fn make_replacement_durable(&self, stripe: (StripeId, Policy, u64)) -> Result<DurableStripes> {
        let durable = self.make_durable(&[stripe])?;
        if durable.is_needlessly_exposed(&self.pool.placement_view()) {
            self.discard(&durable);
            return Err(Error::new(Kind::Io, "the new stripe would not survive the loss of a node or disk"));
        }
        Ok(durable)
    }
}
