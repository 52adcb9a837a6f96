//! Delegates the verification and rebuilding of shards to the nodes that store them, so that the leader's
//! network and CPU do not limit these tasks.

use std::sync::atomic::Ordering;

use kos_core::repair::RepairSettings;
use kos_core::{admin, keys};
use kos_rpc::{RepairTask, ShardName};
use kos_types::{Kind, Policy, Result, StripeId, lock};

use super::nodes::{RemoteNode, RemoteNodes};
use super::rebuild_delay::RebuildHold;
use super::stripes::Stripes;
use crate::local::location::{Destination, ShardLocation};
use crate::local::reader::ShardReader as _;

/// The maximum number of stripes that are repaired or scrubbed at once. Each occupies a thread of the leader.
const REPAIR_THREADS_MAX: usize = 128;
/// The most shard bytes that one batch of repairs reads and writes, for each machine.
const BATCH_BYTES_MAX: u64 = 256 << 20;

impl Stripes {
    pub(crate) fn repair_settings(&self) -> RepairSettings {
        *lock(&self.settings)
    }

    /// Reads `sys/repair` and the maintenance windows from the metadata.
    pub(crate) fn load_settings(&self) -> Result<()> {
        let loaded =
            self.delays.defaults.with(&admin::setting(&*self.db, keys::REPAIR)?.unwrap_or_default())?;
        *lock(&self.settings) = loaded;
        self.maintenance.load(&*self.db)
    }

    /// Applies the rebuild delays to a node that may be unreachable. Returns the new hold if its shards have just begun to
    /// count as missing, or if the hold has changed.
    pub(crate) fn age_outage(&self, node: &RemoteNode) -> Option<RebuildHold> {
        let absence = node.absence()?;
        let has_stopped = self.pool.nodes().has_announced_stop(node);
        let maintenance_left = self.maintenance.time_left(&node.client.node().name());
        node.mark_out(self.delays.judge(&self.repair_settings(), absence, has_stopped, maintenance_left)?)
    }

    /// The shard bytes that are read and written between two syncs. A low rate limit gets small batches, so that the
    /// traffic does not come in long bursts.
    pub(super) fn repair_batch_bytes(&self) -> u64 {
        BATCH_BYTES_MAX.min(self.repair_settings().rate_max.unwrap_or(u64::MAX))
            * self.repair_machines() as u64
    }

    /// The number of machines that share the work of a rebuild or scrub.
    pub(crate) fn repair_machines(&self) -> usize {
        self.pool.nodes().working().max(1)
    }

    /// The number of stripes to repair or scrub at once. The machines are drawn at random, so each needs
    /// several on average to keep its link busy.
    pub(crate) fn repair_threads(&self) -> usize {
        match self.repair_machines() {
            1 => 1,
            machines => (4 * machines).min(REPAIR_THREADS_MAX),
        }
    }

    /// Returns a number that changes while file data is being read or written.
    pub(crate) fn foreground_activity(&self) -> u64 {
        let own = [&self.counters.bytes_read, &self.counters.bytes_written, &self.counters.bytes_by_mounts];
        own.iter()
            .map(|bytes| bytes.load(Ordering::Relaxed))
            .fold(self.pool.nodes().busy_reports(), u64::wrapping_add)
    }

    /// Verifies a shard's checksums and hash, and returns its stored size.
    pub(crate) fn verify_shard(&self, id: StripeId, index: u8) -> Result<u64> {
        let location = self.pool.locate(id, index)?;
        if let Some((node, name)) = location.and_then(|location| location.as_remote()) {
            match self.pool.nodes().repair(node, RepairTask::Verify(name)) {
                // Read the shard here before reporting it as damaged. It may just have moved to another node.
                Err(e) if e.kind() != Kind::TimedOut => {}
                verified => return verified,
            }
        }
        self.pool.check(id, index)
    }

    /// Lets the preferred node among the `allowed` destinations create a shard. `intact` lists the stripe's
    /// intact shards. The node copies the shard if it is among them, and computes it otherwise. The bytes
    /// read and written are added to `bytes`.
    ///
    /// Returns `None` if that is impossible or fails. The caller then creates the shard itself, which also
    /// finds out which source is damaged, and tries the other destinations.
    pub(super) fn rebuild_on_node(
        &self,
        shard: ShardName,
        policy: Policy,
        intact: &[ShardLocation],
        allowed: impl Fn(Destination) -> bool,
        bytes: &mut u64,
    ) -> Option<ShardLocation> {
        let nodes = self.pool.nodes();
        let mut order = nodes.placement_order(shard, policy, intact).into_iter();
        let target = order.find(|&node| allowed(RemoteNodes::destination(node)))?;
        let mut sources: Vec<_> = intact.iter().filter_map(|location| nodes.source(location)).collect();
        // Prefer a copy of the shard itself, and then the shards that the target already stores.
        sources.sort_by_key(|source| (source.index != shard.1, source.node != target));
        let count = if sources.first()?.index == shard.1 { 1 } else { policy.geometry.k() };
        let sources = sources.get(..count)?.to_vec();
        match nodes
            .repair(target, RepairTask::Rebuild { shard, class: policy.class, pin: policy.pin, sources })
        {
            Ok(shard_bytes) => {
                *bytes += shard_bytes * (count as u64 + 1);
                Some(ShardLocation::remote(target, shard))
            }
            Err(e) => {
                // After a timeout, the node may have stored a shard that nothing will refer to.
                if e.kind() == Kind::TimedOut {
                    nodes.request_reconcile(target, shard.0);
                }
                None
            }
        }
    }
}
