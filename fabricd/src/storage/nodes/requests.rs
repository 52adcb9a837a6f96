//! The leader's requests to write, read, sync, move and free shards on other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_rpc::{PendingShardResponse, ShardName, TierBytes, TierMove};
use kos_types::{Error, Kind, NodeId, Policy, Result, StripeId, lock, map_unordered};

use super::RemoteNodes;
use super::remote_node::{CHECK_INTERVAL, RemoteNode, SHORT_TIMEOUT, SLOW_MAX};
use crate::local::location::ShardLocation;
use crate::storage::stragglers::{SYNC_TIMEOUT, Stragglers};

/// The timeout for storing a shard on a node. The goal is that a whole write takes at most 5 s. That allows 4
/// s for the shard, and 1 s for replicating the write's metadata to that node.
const PUT_TIMEOUT: Duration = Duration::from_secs(4);
/// A shorter timeout for storing a shard on a node whose disk may be stalled. A stall is suspected if the
/// node's metadata replica has fallen behind.
///
/// Applications have then already waited for metadata writes on that node. They should not also wait for the
/// full `PUT_TIMEOUT`.
const LAGGING_PUT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for moving a batch of shards between a node's memory and its disks.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

fn put_timeout(node: &RemoteNode) -> Duration {
    if node.is_lagging() { LAGGING_PUT_TIMEOUT } else { PUT_TIMEOUT }
}

/// A shard write that has been sent to a node but not yet acknowledged.
pub(crate) struct PendingShardWrite {
    node: Arc<RemoteNode>,
    request: PendingShardResponse,
    name: ShardName,
    sent: Instant,
}

impl PendingShardWrite {
    /// Waits for the node's acknowledgement, and returns the shard's location.
    pub(crate) fn wait(self) -> Result<ShardLocation> {
        // Start the timeout at the moment when the shard was sent. The caller may wait for several writes to
        // one node in turn, and their timeouts must not add up.
        let waited = self.sent.elapsed();
        let limit = || if self.node.is_disk_stalled() { Duration::ZERO } else { put_timeout(&self.node) };
        let answered = self.node.await_response(&self.request, || limit().saturating_sub(waited));
        answered.inspect_err(|_| self.node.mark_write_stuck())?;
        self.request.done()?;
        Ok(ShardLocation::remote(self.node.client.node(), self.name))
    }
}

impl RemoteNodes {
    /// Sends a shard to a node without waiting for the acknowledgement.
    pub(crate) fn put(
        &self,
        node: NodeId,
        name: ShardName,
        policy: Policy,
        parts: &[&[u8]],
    ) -> Result<PendingShardWrite> {
        let node = self.find_reachable(node)?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        node.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        // Opening a connection to a stalled node, or sending to it, blocks until the timeout too, or until
        // the node is marked as unreachable.
        let request = node.client.put(name, (policy.class, policy.pin), parts, put_timeout(&node))?;
        Ok(PendingShardWrite { node, request, name, sent: Instant::now() })
    }

    /// Asks the nodes to move their shards of the stripes `ids` to the tier `to`. If `to` is `None`, nothing
    /// moves. Returns the bytes that each stripe then occupies in each tier.
    ///
    /// Skips nodes that are unreachable or stalled.
    pub(crate) fn move_to_tier(&self, ids: &[StripeId], to: Option<TierMove>) -> Result<Vec<TierBytes>> {
        let all = self.all();
        let nodes =
            all.iter().filter(|node| !ids.is_empty() && node.is_reachable() && !node.is_disk_stalled());
        let requests: Vec<_> =
            nodes.map(|node| (node, node.client.move_to_tier(ids.to_vec(), to, MOVE_TIMEOUT))).collect();
        let mut sums = vec![TierBytes::default(); ids.len()];
        for (node, request) in requests {
            let request = request?;
            let found = node.await_response(&request, || MOVE_TIMEOUT).and_then(|()| request.tier_bytes())?;
            for (sum, bytes) in sums.iter_mut().zip(found) {
                *sum = TierBytes { memory: sum.memory + bytes.memory, disk: sum.disk + bytes.disk };
            }
        }
        Ok(sums)
    }

    /// Accounts for a shard that a mount has sent directly to `node`.
    pub(crate) fn record_sent(&self, node: NodeId, bytes: u64) {
        if let Ok(node) = self.find(node) {
            node.sent.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Whether a remote shard is presumed to exist. This stays true during a short outage of the shard's
    /// node. It becomes false once the node has been unreachable for so long that its shards must be rebuilt.
    pub(crate) fn holds(&self, location: &ShardLocation) -> bool {
        let node = location.as_remote().and_then(|(node, _)| self.find(node).ok());
        node.is_some_and(|node| !node.is_out())
    }

    /// Reads part of a shard from another node into `out`. `at` is the offset within the shard.
    pub(crate) fn read(&self, location: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        let Some((node, name)) = location.as_remote() else {
            return Err(Error::new(Kind::Invalid, "read: the shard is local, not on another node"));
        };
        let node = self.find_reachable(node)?;
        let begun = Instant::now();
        let request = node.client.read(name, at, out.len(), SLOW_MAX)?;
        let read = node.await_response(&request, || node.read_timeout()).and_then(|()| request.bytes(out));
        // Update the moving average with a weight of 1/8. Concurrent reads may lose a sample, which is
        // harmless.
        let (average, now) =
            (node.read_latency_micros.load(Ordering::Relaxed), begun.elapsed().as_micros() as u64);
        node.read_latency_micros.store(average - average / 8 + now / 8, Ordering::Relaxed);
        read
    }

    /// Frees the given shards on other nodes, and ignores any local shards in the list. If a node is
    /// unreachable, its shards are freed after it comes back, when the leader compares them with the
    /// metadata.
    pub(crate) fn free(&self, locations: &[ShardLocation]) {
        let mut shards: BTreeMap<NodeId, Vec<ShardName>> = BTreeMap::new();
        for (node, name) in locations.iter().filter_map(ShardLocation::as_remote) {
            shards.entry(node).or_default().push(name);
        }
        map_unordered(&Vec::from_iter(shards), usize::MAX, |(node, shards)| {
            let Ok(node) = self.find_reachable(*node) else { return };
            let limit = if node.is_straggler() { CHECK_INTERVAL } else { SHORT_TIMEOUT };
            if let Err(e) = node.client.free(shards, limit) {
                kos_types::log!("fabricd: {e}; the node will free {} shards when it is back", shards.len());
                shards.iter().for_each(|&(id, _)| node.request_reconcile(id));
            } else {
                node.refresh_scarce_space(limit);
            }
        });
    }

    /// Keeps old removal requests that are still in transit from deleting these shards. After this call, the
    /// shards' nodes reject any removal request that was sent before it.
    ///
    /// An old request may already have arrived and deleted a shard. The caller must therefore sync the shards
    /// afterward, which confirms that they still exist.
    pub(crate) fn fence(&self, locations: &[ShardLocation]) -> Result<()> {
        let nodes: BTreeSet<_> =
            locations.iter().filter_map(|location| Some(location.as_remote()?.0)).collect();
        nodes.into_iter().try_for_each(|node| self.find_reachable(node)?.client.fence(PUT_TIMEOUT))
    }

    /// Makes shards durable, and returns those that may not be, with the error for one of them.
    ///
    /// `can_lack` receives the shards that are not confirmed yet. If it returns true, the sync gives up on slow nodes
    /// early.
    pub(crate) fn sync(
        &self,
        locations: &[ShardLocation],
        can_lack: impl Fn(&BTreeSet<ShardName>) -> bool,
    ) -> Option<(Vec<ShardLocation>, Error)> {
        let mut shards = BTreeMap::<NodeId, Vec<ShardName>>::new();
        locations
            .iter()
            .filter_map(ShardLocation::as_remote)
            .for_each(|(node, name)| shards.entry(node).or_default().push(name));
        let (mut waiting, mut missing, mut error) = (Vec::new(), BTreeSet::new(), None);
        for (node, shards) in shards {
            match self
                .find_reachable(node)
                .and_then(|node| Ok((node.client.sync(shards.clone(), SYNC_TIMEOUT)?, node)))
            {
                Ok((request, node)) => waiting.push((node, request, shards)),
                Err(e) => {
                    missing.extend(shards);
                    error = Some(e);
                }
            }
        }

        let (begun, mut stragglers) = (Instant::now(), Stragglers::default());
        while let Some((_, first, _)) = waiting.first() {
            if !first.wait(CHECK_INTERVAL) {
                let lacking = waiting.iter().flat_map(|(.., shards)| shards).chain(&missing);
                stragglers.update(begun.elapsed(), can_lack(&lacking.copied().collect()));
            }
            let is_over = |(node, request, _): &mut (Arc<RemoteNode>, PendingShardResponse, _)| {
                request.wait(Duration::ZERO)
                    || !node.is_reachable()
                    || !stragglers.is_awaited(node.is_straggler())
            };
            for (node, request, shards) in waiting.extract_if(.., is_over) {
                match node.await_response(&request, || Duration::ZERO).and_then(|()| request.shards()) {
                    Ok(gone) if gone.is_empty() => {}
                    Ok(gone) => {
                        missing.extend(gone);
                        error = Some(Error::new(Kind::Io, "sync: a node has lost shards"));
                    }
                    Err(e) => {
                        if stragglers.have_stalled() {
                            *lock(&node.straggled_at) = Some(Instant::now());
                        }
                        missing.extend(shards);
                        error = Some(e);
                    }
                }
            }
        }
        let is_missing = |at: &ShardLocation| at.as_remote().is_some_and(|(_, name)| missing.contains(&name));
        error.map(|error| (locations.iter().copied().filter(is_missing).collect(), error))
    }
}
