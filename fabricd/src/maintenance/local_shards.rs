//! Connects the workers of the module `local` to a metadata server.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kos_rpc::ShardName;
use kos_store::ShardDirStatus;
use kos_types::Result;

use crate::committer::NodeState;
use crate::events::EventLog;
use crate::local::first_dir;
use crate::local::hung_disks::DiskObserver;
use crate::local::owner::{RebalanceProgress, ShardOwner};
use crate::local::shards::{Shards, Stray};

pub(crate) struct StandaloneShards {
    pub(crate) node: Arc<NodeState>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) data_dir: PathBuf,
}

impl ShardOwner for StandaloneShards {
    const HAS_PEERS: bool = false;

    fn shards(&self) -> &Shards {
        &self.shards
    }

    fn events(&self) -> &EventLog {
        &self.node.events
    }

    fn sync_index(&self) -> Result<()> {
        self.node.sync()
    }

    fn on_disks_changed(&self) {
        self.node.policies.set_default_geometry(self.node.stripes.pool.geometry_now());
    }

    fn on_disk_failed(&self, dir: &Path) {
        if dir == self.data_dir && first_dir::fail_over(self, dir) {
            self.node.metadata.request_restart();
        }
    }

    /// With two disks, each must hold half of every stripe, so no shard can move.
    fn may_rebalance(&self) -> bool {
        self.node.stripes.defects.counts().is_full() && self.node.stripes.pool.placement_view().disk > 2
    }

    fn rebalance(&self, route: (&[usize], &[usize]), after: Option<ShardName>) -> Result<RebalanceProgress> {
        let progress = self.node.stripes.rebalance(route, after, &*self.node)?;
        self.node.counters.rebuild_bytes.fetch_add(progress.bytes, Ordering::Relaxed);
        Ok(progress)
    }

    fn settle_moves(&self) -> Result<()> {
        let _repairing = self.node.stripes.repairing();
        self.node.stripes.settle_moves()
    }

    fn resolve_stray(&self, stray: Stray) -> Result<()> {
        self.node.stripes.resolve_stray(&self.shards, stray, &self.data_dir, &*self.node)
    }
}

impl DiskObserver for NodeState {
    fn event_log(&self) -> &EventLog {
        &self.events
    }

    fn statuses(&self) -> (Option<ShardDirStatus>, Vec<ShardDirStatus>) {
        (Some(self.db.status()), self.stripes.pool.statuses())
    }

    fn count_stalls(&self, new: u64) {
        self.counters.shard_dir_stalls.fetch_add(new, Ordering::Relaxed);
    }
}
