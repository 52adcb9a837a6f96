//! The state that the shard node's request handlers and background threads share.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use kos_replication::Replica;
use kos_types::{Error, Kind, Result, lock};

use super::disks;
use super::in_flight::InFlightWrites;
use super::repair::NodeRepairs;
use super::stopped_peers::StoppedPeers;
use super::unreadable::UnreadableShards;
use crate::events::EventLog;
use crate::local::hung_disks::DirCondition;
use crate::local::location::ShardLocation;
use crate::local::lru::Lru;
use crate::local::sealed_cache::NodeSealedCache;
use crate::local::shards::Shards;
use crate::metadata::cluster::PeerConnections;
use crate::metadata::db::MetadataStore;
use crate::metadata::group_sync::GroupSync;

/// The state that a shard node's request handlers and background workers share.
pub(super) struct ShardNodeState {
    pub(super) shards: Shards,
    pub(super) db: Arc<MetadataStore>,
    pub(super) sync: GroupSync,
    pub(super) events: Arc<EventLog>,
    pub(super) migration: Mutex<disks::MigrationState>,
    /// Identifies the segment files that were written before this process started. It maps each shard
    /// directory to the highest segment number that held shards at startup.
    pub(super) inherited_segments: HashMap<usize, u64>,
    /// Keeps background moves of shards (spill, drain, rebalance) from overlapping with requests that write
    /// or free shards. Requests take the read lock, and moves take the write lock.
    pub(super) move_lock: RwLock<()>,
    /// Held while stripes move between memory and disk, so that a stripe cannot be pinned during its spill. Take
    /// it before `move_lock`.
    pub(super) tier_moves: Mutex<()>,
    /// Held while an index entry is read and then changed, to make the two steps atomic. Without it, a
    /// request and its retry could both free the same location. The second free could destroy other shards.
    pub(super) index_lock: Mutex<()>,
    pub(super) owed: InFlightWrites,
    /// The old locations of shards that have been moved. They are freed once the updated index has been
    /// synced.
    pub(super) unfreed: Mutex<Vec<ShardLocation>>,
    pub(super) unreadable: UnreadableShards,
    /// The stripes that can be spilled from memory to disk, in order of last use. A stripe is listed if it
    /// has unpinned shards in memory.
    pub(super) lru: Lru,
    pub(super) spilled_bytes: AtomicU64,
    pub(super) repairs: NodeRepairs,
    /// A counter that changes whenever this node may have lost shards, such as after a restart or a disk
    /// failure. When the leader sees a new value, it compares the node's shards with the metadata.
    pub(super) generation: AtomicU64,
    /// The condition of the shard directories in the current generation.
    pub(super) dir_conditions: Mutex<Vec<DirCondition>>,
    /// This machine's metadata replica and its peer connections, once replication has started.
    pub(super) member: RwLock<Option<(Arc<Replica>, Arc<PeerConnections>)>>,
    pub(super) stopped_peers: StoppedPeers,
    /// True if this machine has learned from a peer that the cluster has switched to Raft. It is set only
    /// while this machine has no Raft replica of its own.
    pub(super) is_met: AtomicBool,
    /// Set once another data directory has replaced the failed first one.
    pub(super) has_moved: AtomicBool,
    /// The first data directory.
    pub(super) state: PathBuf,
    /// The cache of sealed files, or `None` if the node has no memory tier.
    pub(super) near: Option<NodeSealedCache>,
}

impl ShardNodeState {
    /// Blocks background moves of shards until the returned guard is dropped.
    pub(super) fn move_lock(&self) -> RwLockReadGuard<'_, ()> {
        self.move_lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this machine's metadata replica and its peer connections.
    pub(super) fn replica_and_peers(&self) -> Result<(Arc<Replica>, Arc<PeerConnections>)> {
        let copy = self.member.read().unwrap_or_else(PoisonError::into_inner).clone();
        copy.ok_or_else(|| Error::new(Kind::Unsupported, "this node has no metadata replica"))
    }

    pub(super) fn peer_connections(&self) -> Option<Arc<PeerConnections>> {
        self.replica_and_peers().ok().map(|(_, peers)| peers)
    }

    /// Frees the old copies of moved shards, once the updated index is durable. If the index cannot be
    /// synced, a later call frees them.
    pub(super) fn free_replaced(&self, mut replaced: Vec<ShardLocation>) -> Result<()> {
        replaced.append(&mut lock(&self.unfreed));
        if replaced.is_empty() {
            return Ok(());
        }
        self.sync_index().inspect_err(|_| lock(&self.unfreed).extend(&replaced))?;
        replaced.iter().map(|location| self.shards.tiers.free(location)).fold(Ok(()), Result::and)
    }

    pub(super) fn sync_index(&self) -> Result<()> {
        self.sync.run(|| self.db.begin_sync(), |syncing| self.db.sync(syncing))
    }
}
