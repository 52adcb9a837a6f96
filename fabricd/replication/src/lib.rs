//! Replicates the RocksDB metadata between machines, so that a follower can take over when the leader fails.
//!
//! The leader writes each batch to its own replica and sends it directly to the followers; Raft only elects
//! the leader and replicates the small cluster state. `kos_core::cluster` makes the decisions, and this crate
//! performs the disk and network I/O.
//!
//! All replicas write the same batches in the same order, so a term and a RocksDB sequence number identify a
//! change everywhere. A change is acknowledged only when every in-sync replica has it. A replica that has
//! diverged or is too far behind is resynced from a checkpoint of another replica.
//!
//! - `Replica` is the running replica of one machine, and `ReplicaDb` is its database.
//! - `LeaderHandle` writes changes and awaits their replication while the machine is the leader.
//! - `OfflineReplica`, `ReplicaSummary` and `Lineage` detect and resolve rollbacks and divergence.
//! - `set_aside` retains replaced data that may be the only copy of some files.

mod connectivity;
mod damage;
mod digest;
mod direct_send;
mod follower;
mod large_change;
mod leader;
mod lineage;
mod messages;
mod offline;
mod peer_queues;
mod replica;
mod replica_db;
mod resync;
mod returned;
pub mod set_aside;
mod summary;
mod sync_marker;
mod upgrade;

use std::time::Duration;

use kos_types::{NodeId, Result};

pub use damage::DAMAGE_MARKER;
pub use damage::scrub;
pub use digest::{Digest, PendingDigest};
pub use kos_raft::{RaftPosition, has_raft_state, is_learner, read_cluster_state, reset_raft_state};
pub use leader::LeaderHandle;
pub use lineage::{Divergence, Lineage};
pub use messages::{HEADER_BYTES, pack, unpack};
pub use offline::OfflineReplica;
pub use replica::{Replica, ReplicaConfig, ReplicaRole};
pub use replica_db::{ReplicaDb, skip_static_destructors};
pub use summary::{RECOVERY_TERMS, ReplicaSummary, are_rivals, newest};
pub use sync_marker::SyncMarker;
pub use upgrade::PendingUpgrade;

/// The transport for replication messages. It is called from many threads, and may block.
pub trait ReplicationTransport: Send + Sync + 'static {
    /// Delivers `message` and its payload `data` to `Replica::handle_message` on `node`. Returns the response and its
    /// payload.
    ///
    /// # Errors
    /// `TimedOut` if the machine does not respond within `limit`.
    fn call(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)>;

    /// Starts a call if that needs no waiting, as on an open and idle connection. After `None`, use [`Self::call`].
    fn try_start(
        &self,
        _node: NodeId,
        _message: &[u8],
        _data: &[u8],
        _limit: Duration,
    ) -> Option<Box<dyn PendingCall>> {
        None
    }
}

/// A call that has been sent, and whose response has not been read.
pub trait PendingCall: Send + std::fmt::Debug {
    /// Waits up to `time`. Returns true if [`Self::finish`] will not block.
    fn wait(&self, time: Duration) -> bool;

    /// Waits for the response.
    ///
    /// # Errors
    /// As for [`ReplicationTransport::call`].
    fn finish(self: Box<Self>) -> Result<Vec<u8>>;
}
