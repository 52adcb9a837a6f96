//! Shards that could not be read from a disk that is being drained. They stay in the index until the leader replaces or frees them,
//! because the disk may recover and they may be the last copies.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kos_rpc::ShardName;
use kos_rpc::limits::SHARDS_PER_MESSAGE_MAX;
use kos_types::lock;

/// The set of unreadable shards. It holds at most [`SHARDS_PER_MESSAGE_MAX`] entries. Further shards are
/// added after the leader has made room by replacing or freeing shards in the set.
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
