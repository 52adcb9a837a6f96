//! Lets a cluster's leader manage the memory tiers of the nodes.
//!
//! Each stripe's memory use is charged to a *share*, a named part of the memory tier's capacity. Only the
//! leader knows a stripe's storage policy, and only a node knows whether its shards are in memory. The leader
//! therefore estimates the charge for a new stripe. It corrects the estimate whenever it asks the nodes to
//! move or to look up the stripe.

use kos_core::read;
use kos_core::record::Stripe;
use kos_rpc::TierTraffic;
use kos_rpc::{TierBytes, TierMove};
use kos_types::{Class, Pin, Policy, Result, Share, StripeId};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::location::TierId;
use super::location::{ShardLocation, TargetTier};
use super::nodes::RemoteNode;
use super::reservations::coded;
use super::stripes::Stripes;

/// How often a waiting write checks whether the leader has counted the stripes.
const COUNT_POLL: Duration = Duration::from_millis(10);

impl Stripes {
    /// Delays a pinned write to a share until a new leader has counted the share's stripes. The share looks empty
    /// before that, and pinned data that exceeds it could never be spilled. The callback returns the file's policy.
    pub(crate) fn await_share_usage(&self, policy: impl FnOnce() -> Result<Policy>) -> Result<()> {
        let pinned = || kos_types::lock(&self.tiers().pinned);
        if !self.tiers().nodes.is_colocated() || pinned().is_complete {
            return Ok(());
        }
        let Policy { pin, share, .. } = policy()?;
        while pin == Pin::Ram && share != Share::NONE && pinned().should_await_count(Instant::now()) {
            thread::sleep(COUNT_POLL);
        }
        Ok(())
    }

    /// Whether a cluster must write a new unpinned stripe to disk, because the memory budget `policy.share`
    /// is exceeded. If the disks are nearly full, the stripe goes to memory anyway, because the write was
    /// already accepted.
    pub(super) fn exceeds_share(&self, policy: Policy) -> bool {
        self.tiers().nodes.is_colocated()
            && TargetTier::from(policy) == TargetTier::Memory
            && !self.tiers().shares.has_space(policy.share, 0)
            && self.has_headroom() == Ok(true)
    }

    /// Counts a new stripe with `len` bytes of data against the memory budget `policy.share`.
    pub(super) fn account_written(
        &self,
        id: StripeId,
        policy: Policy,
        len: u64,
        locations: &[ShardLocation],
    ) {
        if self.tiers().nodes.is_colocated() && policy.class != Class::Disk {
            self.tiers().shares.set_stripe_bytes(policy.share, id, coded(policy, len));
            self.account_pinned(id, policy, coded(policy, len));
        } else {
            self.account_memory(id, policy, locations);
        }
    }

    pub(super) fn account_pinned(&self, id: StripeId, policy: Policy, bytes: u64) {
        if TargetTier::from(policy) == TargetTier::Pinned {
            kos_types::lock(&self.tiers().pinned).set(id, bytes);
        }
    }

    /// Adds a node's recent reads and spills to the cluster's metrics.
    pub(crate) fn collect_traffic(&self, node: &RemoteNode) {
        let TierTraffic { spilled, read_from_disk, read_from_memory } = node.poll_traffic();
        self.counters.spilled_bytes.fetch_add(spilled, Ordering::Relaxed);
        self.tiers().add_bytes_read(TierId::Disk, read_from_disk);
        self.tiers().add_bytes_read(TierId::Memory, read_from_memory);
    }

    /// Moves stripes from memory to disk, in the order of `ids`, until their recorded memory use reaches
    /// `bytes_max`. Returns (bytes of memory, number of stripes) for the stripes that it selected.
    pub(super) fn spill_remote(
        &self,
        ids: &[StripeId],
        share: Share,
        bytes_max: u64,
    ) -> Result<(u64, usize)> {
        let (mut bytes, mut count) = (0, 0);
        while let Some(&id) = ids.get(count).filter(|_| bytes < bytes_max) {
            (bytes, count) = (bytes + self.tiers().shares.stripe_bytes(share, id), count + 1);
        }
        self.move_remote(&ids[..count], Some(TierMove::Disk))?;
        ids[..count].iter().for_each(|&id| self.lru.set_spillable(id, false));
        Ok((bytes, count))
    }

    /// Asks the nodes to move the given stripes to the tier `to`, and updates each stripe's recorded memory
    /// use. If `to` is `None`, nothing moves. Returns the bytes that the stripes occupy in each tier
    /// afterwards.
    pub(crate) fn move_remote(&self, ids: &[StripeId], to: Option<TierMove>) -> Result<Vec<TierBytes>> {
        let (found, all_answered) = self.tiers().nodes.move_to_tier(ids, to)?;
        // Block garbage collection. It could otherwise delete a stripe just before this loop records the
        // stripe's memory use.
        let _collecting_waits = self.repairing();
        for (&id, bytes) in ids.iter().zip(&found) {
            let Some(Stripe { policy, len, .. }) = read::stripe(&*self.db, id)? else { continue };
            self.account_pinned(id, policy, bytes.memory + bytes.disk);
            if policy.share != Share::NONE {
                // A node that did not answer may return with its shards. Keep room for those of a pinned stripe,
                // because they cannot be spilled.
                let at_least = if policy.pin == Pin::Ram && !all_answered { coded(policy, len) } else { 0 };
                self.tiers().shares.set_stripe_bytes(policy.share, id, bytes.memory.max(at_least));
                self.lru.set_spillable(id, bytes.memory > 0 && policy.pin == Pin::None);
            }
        }
        Ok(found)
    }
}
