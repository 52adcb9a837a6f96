//! Delegates the verification and rebuilding of shards to the nodes that store them, so that the leader's
//! network and CPU do not limit these tasks.

use std::sync::atomic::Ordering;

use kos_rpc::{RepairTask, ShardName};
use kos_types::{Kind, Policy, Result, StripeId};

use super::nodes::RemoteNodes;
use super::stripes::Stripes;
use crate::local::location::{Destination, ShardLocation};
use crate::local::reader::ShardReader as _;

/// The maximum number of stripes that are repaired or scrubbed at once. Each occupies a thread of the leader.
const REPAIR_THREADS_MAX: usize = 64;

impl Stripes {
    /// The number of machines that share the work of a rebuild or scrub.
    pub(crate) fn repair_machines(&self) -> usize {
        self.pool.nodes().working().max(1)
    }

    /// The number of stripes to repair or scrub at once. With two for each machine, a machine can compute
    /// one shard while it waits for the sources of another.
    pub(crate) fn repair_threads(&self) -> usize {
        match self.repair_machines() {
            1 => 1,
            machines => (2 * machines).min(REPAIR_THREADS_MAX),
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
                    nodes.request_reconcile(target);
                }
                None
            }
        }
    }
}
