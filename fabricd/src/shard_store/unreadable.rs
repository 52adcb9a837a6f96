//! Tracks the shards that could not be read while their disk was being drained. The node does not delete such
//! a shard by itself, because it may be the last copy and the disk may still recover. The shard stays in the
//! index until the leader replaces or frees it.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kos_rpc::ShardName;
use kos_rpc::limits::SHARDS_PER_MESSAGE_MAX;
use kos_types::lock;

/// The set of unreadable shards, limited to [`SHARDS_PER_MESSAGE_MAX`] entries. While the set is full, no
/// more shards are added. An entry is removed when the leader replaces or frees its shard.
#[derive(Default)]
pub(super) struct UnreadableShards(Mutex<BTreeSet<ShardName>>);

impl UnreadableShards {
    /// Returns true if the shard was added.
    pub(super) fn insert(&self, name: ShardName) -> bool {
        let mut names = lock(&self.0);
        names.len() < SHARDS_PER_MESSAGE_MAX && names.insert(name)
    }

    /// Removes a shard from the set, and returns true if it was present.
    pub(super) fn remove(&self, name: ShardName) -> bool {
        lock(&self.0).remove(&name)
    }

    pub(super) fn contains(&self, name: ShardName) -> bool {
        lock(&self.0).contains(&name)
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    pub(super) fn all(&self) -> Vec<ShardName> {
        lock(&self.0).iter().copied().collect()
    }
}
