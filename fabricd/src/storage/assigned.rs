//! The leader's side of direct writes. In a direct write, a remote mount encodes a stripe and sends the
//! shards straight to the storage nodes. The leader chooses the node for each shard.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_code::{shard, stripe};
use kos_core::placement::tolerates_a_loss;
use kos_core::record;
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Error, Kind, NodeId, Policy, Result, StripeId, lock};

use super::stripes::Stripes;
use super::writing::PendingStripe;
use crate::local::location::ShardLocation;

/// Maximum number of stripes that mounts may be writing directly to the nodes at once. Further stripes must
/// be written through the leader.
const ASSIGNED_MAX: usize = 16 << 10;

/// A stripe that a mount is currently writing directly to the storage nodes.
struct AssignedStripe {
    since: Instant,
    policy: Policy,
    locations: Vec<ShardLocation>,
}

/// All stripes that mounts are currently writing directly to the storage nodes.
#[derive(Default)]
pub(crate) struct AssignedStripes(Mutex<HashMap<StripeId, AssignedStripe>>);

fn stale_stripe() -> Error {
    Error::new(Kind::Stale, "this stripe was deleted, or was allocated before the daemon restarted")
}

impl Stripes {
    fn require_cluster(&self) -> Result<()> {
        let alone = || Error::new(Kind::Unsupported, "no other node stores shards");
        if self.pool.is_local() { Err(alone()) } else { Ok(()) }
    }

    /// Chooses the node for each shard of a new stripe that a mount will write directly.
    pub(crate) fn assign(&self, id: StripeId, policy: Policy) -> Result<Vec<NodeId>> {
        self.require_cluster()?;
        let nodes = self.pool.nodes();
        if self.exceeds_share(policy) {
            return Err(Error::new(
                Kind::Busy,
                "the memory share is full, so the leader writes stripes to disk",
            ));
        }
        // Refuse the direct write if too few nodes accept shards or have space. The stripe would then not survive
        // a node failure. The mount falls back to writing through the leader, which can switch to the 2+2
        // erasure code.
        let code = policy.geometry;
        let order = nodes
            .place_stripe(id, policy, shard::stored_len(stripe::shard_len(code, STRIPE_BYTES_MAX)) as u64)
            .filter(|_| !tolerates_a_loss(code, nodes.members()) || tolerates_a_loss(code, nodes.usable()))
            .ok_or_else(|| {
                Error::new(Kind::Busy, "too few nodes take shards: stripes go through the leader")
            })?;

        // Refuse the direct write if a chosen node is slow. The mount would wait a long time for that node,
        // and then write through the leader anyway.
        if order.iter().any(|node| nodes.find(*node).is_ok_and(|node| node.is_lagging())) {
            return Err(Error::new(
                Kind::Busy,
                "a node is responding slowly, so stripes are written through the leader",
            ));
        }
        let locations =
            (0..).zip(&order).map(|(index, &node)| ShardLocation::remote(node, (id, index))).collect();
        let mut assigned = lock(&self.uncommitted.assigned.0);
        if assigned.len() >= ASSIGNED_MAX {
            return Err(Error::new(Kind::Busy, "too many stripes are being written at once"));
        }
        self.uncommitted.begin(id);
        assigned.insert(id, AssignedStripe { since: Instant::now(), policy, locations });
        Ok(order)
    }

    /// Completes a direct write after the mount has delivered all shards to the nodes. The stripe can then be
    /// committed to a file. `len` is the number of bytes of file data in the stripe.
    pub(crate) fn complete_assigned(&self, id: StripeId, len: u64) -> Result<()> {
        if self.accept_assigned(id, len)? {
            self.counters.stripes_written.fetch_add(1, Ordering::Relaxed);
            self.counters.bytes_written.fetch_add(len, Ordering::Relaxed);
            self.counters.bytes_by_mounts.fetch_add(len, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Completes the direct writes of those stripes of a commit that the mount has not confirmed separately.
    pub(super) fn complete_committed(&self, stripes: &[(StripeId, Policy, u64)]) -> Result<()> {
        let is_assigned = |&&(id, policy, len): &&(StripeId, Policy, u64)| {
            len <= STRIPE_BYTES_MAX as u64
                && lock(&self.uncommitted.assigned.0).get(&id).is_some_and(|entry| entry.policy == policy)
        };
        stripes.iter().filter(is_assigned).try_for_each(|&(id, _, len)| self.complete_assigned(id, len))
    }

    /// Records that all shards of an assigned stripe are stored. Returns false if that was already known.
    pub(super) fn accept_assigned(&self, id: StripeId, len: u64) -> Result<bool> {
        let mut pending = self.uncommitted.pending();
        let Some(entry) = lock(&self.uncommitted.assigned.0).remove(&id) else {
            // Succeed if the write is already complete, because the mount may be retrying after a lost
            // response.
            return if pending.get(&id).is_some_and(|before| before.len == len) {
                Ok(false)
            } else {
                Err(stale_stripe())
            };
        };
        let delivered = entry.locations;
        self.account_written(id, entry.policy, (len, len), &delivered);
        let bytes = shard::stored_len(stripe::shard_len(entry.policy.geometry, len as usize));
        for (node, _) in delivered.iter().filter_map(ShardLocation::as_remote) {
            self.pool.nodes().record_sent(node, bytes as u64);
        }
        pending.insert(
            id,
            PendingStripe {
                since: Instant::now(),
                policy: entry.policy,
                len,
                locations: delivered,
                lacks_space: false,
            },
        );
        Ok(true)
    }

    /// Abandons a direct write and frees the shards that were already delivered.
    pub(super) fn abandon_assigned(&self, id: StripeId) {
        let entry = lock(&self.uncommitted.assigned.0).remove(&id);
        if let Some(entry) = entry {
            self.drop_assigned(id, entry);
        }
    }

    /// Abandons the direct writes that have been in progress for longer than `age`.
    pub(super) fn expire_assigned(&self, age: Duration) {
        let is_over = |_: &StripeId, entry: &mut AssignedStripe| entry.since.elapsed() > age;
        let over: Vec<_> = lock(&self.uncommitted.assigned.0).extract_if(is_over).collect();
        over.into_iter().for_each(|(id, entry)| self.drop_assigned(id, entry));
    }

    fn drop_assigned(&self, id: StripeId, entry: AssignedStripe) {
        self.pool.free(&entry.locations);
        self.uncommitted.end(id);
    }

    /// Returns a stripe's metadata record. A mount needs it in order to read the shards directly from the
    /// nodes.
    pub(crate) fn find(&self, id: StripeId) -> Result<record::Stripe> {
        self.require_cluster()?;
        let record = self.record(id)?;
        self.record_read(id, record.policy);
        Ok(record)
    }
}
