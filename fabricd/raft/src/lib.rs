//! Replicates the cluster state ([`ClusterState`]) with Raft, using the openraft library, and elects the
//! leader.
//!
//! `Raft` is one machine's Raft node, with a blocking API. It reaches its peers through `RaftTransport`, and
//! emits `RaftEvent` when an entry is applied, when the leadership changes, and when a quorum acknowledges
//! the leader. Other crates decide what to do about these events.
//!
//! The whole Raft state is one small file, `raft.json`. Votes and entries are on disk before they are
//! acknowledged. Messages are encoded as JSON, which tolerates the fields that new versions of openraft add.

mod backoff;
mod checksum;
mod clock;
mod file;
mod learner;
mod log;
mod messages;
mod network;
mod position;
mod raft;
mod replay;
mod state;
#[cfg(test)]
mod storage_tests;

use std::sync::Arc;
use std::time::Duration;

use kos_core::cluster::{ClusterEntry, ClusterState};
use kos_types::{NodeId, Result};
// Cargo.toml explains this dependency.
use num_traits as _;

pub use clock::now;
pub use learner::is_learner;
pub use log::{has_raft_state, reset_raft_state};
pub use position::RaftPosition;
pub use raft::Raft;
pub use state::read_cluster_state;

/// The transport for Raft messages. It is called from many threads, and may block.
pub trait RaftTransport: Send + Sync + 'static {
    /// Delivers `message` to `Raft::handle_message` on `node`, and returns the response.
    ///
    /// # Errors
    /// `TimedOut` if the machine does not respond within `limit`.
    fn call(&self, node: NodeId, message: Vec<u8>, limit: Duration) -> Result<Vec<u8>>;
}

/// An event that the Raft node reports to its owner, in order of occurrence.
#[derive(Debug, Clone)]
pub enum RaftEvent {
    /// This machine has processed a committed log entry. The first field is the entry, and the second field
    /// is the resulting cluster state. If the entry was rejected as invalid, the state is unchanged.
    ///
    /// This event is also sent when the whole state is loaded from a Raft snapshot, and when the cluster is
    /// created. The entry is then `None`.
    Applied(Option<ClusterEntry>, Arc<ClusterState>),
    /// This machine was elected in the given Raft term. It may not have applied all committed entries yet.
    Elected(u64),
    /// This machine is no longer the leader.
    Deposed,
    /// A quorum has acknowledged a message from this leader. The field is the time at which the message was
    /// sent, as returned by [`now`].
    QuorumAck(u64),
    /// Raft has failed for the given reason, and cannot continue until the process restarts.
    Failed(String),
}
