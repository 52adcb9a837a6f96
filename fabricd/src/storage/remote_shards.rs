//! The backend of a cluster's leader, which stores all shards on shard nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use kos_core::{MetadataRead as _, keys, read, record};
use kos_rpc::ShardName;
use kos_store::Usage;
use kos_types::{Error, Geometry, Kind, NodeId, Policy, Result, StripeId};

use super::nodes::{RemoteNode, RemoteNodes};
use super::placement_view::safe_usage;
use crate::local::location::{Destination, ShardLocation};
use crate::local::reader::HeaderCache;
use crate::local::tiers::BytesRead;
use crate::metadata::db::MetadataStore;

/// The number of stripe records that a scan fetches at a time. It is small because the scan often ends after
/// the first few records.
const SCAN_PAGE: usize = 256;

/// Finds out which of the given nodes hold no shards, and returns them. The answer comes from the stripes'
/// metadata, not from the nodes. The stripes that `is_ignored` selects do not count.
pub(crate) fn unreferenced_nodes(
    db: &MetadataStore,
    mut nodes: BTreeSet<NodeId>,
    is_ignored: impl Fn(StripeId) -> bool,
) -> Result<BTreeSet<NodeId>> {
    let (mut next, end) = (keys::STRIPES.to_vec(), keys::prefix_end(keys::STRIPES));
    while !nodes.is_empty() {
        let stripes = db.scan(&next, &end, SCAN_PAGE)?;
        let Some((last, _)) = stripes.last() else { break };
        next = [last.as_slice(), &[0]].concat();
        for (key, value) in &stripes {
            let record::Stripe { policy, placement, .. } = record::Stripe::decode(value)?;
            for node in (0..).take(policy.geometry.n()).map(|index| placement.node(index)) {
                if nodes.contains(&node) && !is_ignored(StripeId(keys::field(key, 1))) {
                    nodes.remove(&node);
                }
            }
        }
    }
    Ok(nodes)
}

/// Returns the location that a stripe's record gives for a shard.
pub(super) fn placed(stripe: &record::Stripe, name: ShardName) -> Option<ShardLocation> {
    Some(stripe.placement.node(name.1))
        .filter(|&node| node != NodeId::NONE)
        .map(|node| ShardLocation::remote(node, name))
}

pub(crate) struct RemoteShards {
    pub(super) nodes: RemoteNodes,
    db: Arc<MetadataStore>,
    /// The leader's directory.
    own_dir: File,
    pub(super) headers: HeaderCache,
    pub(super) bytes_read: BytesRead,
    pub(super) pinned_reservation: AtomicU64,
}

impl RemoteShards {
    pub(crate) fn new(nodes: RemoteNodes, db: Arc<MetadataStore>, dir: &Path) -> Result<Self> {
        let own_dir = File::open(dir).map_err(|e| Error::io("cannot open the leader's directory", &e))?;
        let (headers, bytes_read, pinned_reservation) = Default::default();
        Ok(Self { nodes, db, own_dir, headers, bytes_read, pinned_reservation })
    }

    pub(super) fn locate(&self, id: StripeId, index: u8) -> Result<Option<ShardLocation>> {
        Ok(read::stripe(&*self.db, id)?.and_then(|stripe| placed(&stripe, (id, index))))
    }

    /// Sends a shard to the best of the `allowed` nodes that accepts it.
    pub(super) fn append(
        &self,
        name: ShardName,
        policy: Policy,
        siblings: &[ShardLocation],
        parts: &[&[u8]],
        allowed: impl Fn(Destination) -> bool,
    ) -> Result<ShardLocation> {
        let order = self.nodes.placement_order(name, policy, siblings).into_iter();
        let refused = Err(Error::new(Kind::NoSpace, "write: no node accepts the shard"));
        order
            .filter(|&node| allowed(RemoteNodes::destination(node)))
            .fold(refused, |sent, node| sent.or_else(|_| self.nodes.put(node, name, policy, parts)?.wait()))
    }

    /// Returns the disk space that stripes can use safely, in bytes of shards with the erasure code `code`.
    pub(super) fn usage(&self, code: Geometry) -> Result<Usage> {
        let pool = self.nodes.disk_pool(&self.nodes.domains());
        if pool.machines().is_empty() {
            // Writes should wait for the nodes instead of failing with `ENOSPC`.
            let disk = rustix::fs::fstatvfs(&self.own_dir)
                .map_err(|e| Error::io("cannot measure disk usage", &e.into()))?;
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            return Ok(Usage { bytes_total: bytes(disk.f_blocks), bytes_free: bytes(disk.f_bavail) });
        }
        // Once all but two machines are full, the default code becomes 2+2.
        Ok(safe_usage(&pool, code, &[code, Geometry::FOR_TWO_DIRS]))
    }

    /// Adds up the used and total bytes of memory that the selected nodes last reported.
    pub(super) fn ram_usage(&self, selects: impl Fn(&RemoteNode) -> bool) -> (u64, u64) {
        let members = self.nodes.all();
        let nodes = members.iter().filter(|node| selects(node)).map(|node| node.status());
        nodes.fold((0, 0), |(used, total), node| (used + node.ram_used, total + node.ram_total))
    }

    /// Returns how much of the nodes' space can be used if every machine gets the same amount of data.
    pub(super) fn spread_evenly(&self, space: impl Fn(kos_rpc::ShardStatus) -> u64) -> u64 {
        let mut by_machine = BTreeMap::<_, u64>::new();
        for node in self.nodes.all().iter().filter(|node| node.accepts_shards()) {
            *by_machine.entry(self.nodes.machines().of(node.client.node())).or_default() +=
                space(node.status());
        }
        by_machine.values().min().map_or(0, |least| least.saturating_mul(by_machine.len() as u64))
    }
}
