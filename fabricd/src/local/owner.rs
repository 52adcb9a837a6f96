//! What differs between the two kinds of node that have local shards.

use std::path::Path;

use kos_rpc::ShardName;
use kos_types::Result;

use super::shards::{Shards, Stray};
use crate::events::EventLog;
use crate::sync::thread::Stop;

/// The result of one rebalancing step.
pub(crate) struct RebalanceProgress {
    /// Bytes read and written.
    pub(crate) bytes: u64,
    /// The last shard that was scanned, or `None` at the end of the index.
    pub(crate) last: Option<ShardName>,
}

/// A standalone node or a shard node. The first knows each shard's stripe, and can rebuild a damaged shard. The second
/// leaves that to its leader.
pub(crate) trait ShardOwner: Send + Sync + 'static {
    /// Whether other machines can rebuild this node's shards.
    const HAS_PEERS: bool;

    fn shards(&self) -> &Shards;

    fn events(&self) -> &EventLog;

    /// Makes the shard index durable.
    fn sync_index(&self) -> Result<()>;

    /// Called after a new disk list has been applied to the tiers.
    fn on_disks_changed(&self) {}

    /// Called once a failed data directory has been closed.
    fn on_disk_failed(&self, data_dir: &Path);

    /// Moves shards off draining disks, unless the node's repairs do that. Called in every round of the disk worker.
    fn redistribute(&self, _stop: &Stop) -> Result<()> {
        Ok(())
    }

    /// Whether no more urgent moves are waiting, and shards could move between disks at all.
    fn may_rebalance(&self) -> bool;

    /// Moves one batch of the shards that follow `after` in the index. The route is (sources, destinations).
    fn rebalance(&self, route: (&[usize], &[usize]), after: Option<ShardName>) -> Result<RebalanceProgress>;

    /// Deals with the copies that failed moves have left behind.
    fn settle_moves(&self) -> Result<()>;

    /// Frees a stray, uses it, sets it aside, or queues it again.
    fn resolve_stray(&self, stray: Stray) -> Result<()>;
}
