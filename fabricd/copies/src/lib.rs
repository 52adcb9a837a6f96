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
//! - `Member` is the running replica of one machine, and `Tables` is its database.
//! - `Lead` writes changes and awaits their replication while the machine is the leader.
//! - `Offline`, `Summary` and `Lineage` detect and resolve rollbacks and divergence.
//! - `set_aside` retains replaced data that may be the only copy of some files.

mod anew;
mod damage;
mod following;
mod leading;
mod lineage;
mod lines;
mod member;
mod messages;
mod offline;
mod reach;
pub mod set_aside;
mod summary;
mod synced;
mod tables;
mod upgrade;

use std::time::Duration;

use kos_types::{NodeId, Result};

pub use damage::scrub;
pub use kos_raft::{Position, forget as forget_record, is_there as keeps_record, kept as kept_record};
pub use leading::Lead;
pub use lineage::{Divergence, Lineage};
pub use member::{Config, Member, Role};
pub use messages::{HEADER_BYTES, pack, unpack};
pub use offline::Offline;
pub use summary::{RECOVERY_TERMS, Summary, newest};
pub use synced::SyncedNote;
pub use tables::Tables;
pub use upgrade::PendingUpgrade;

/// The transport for replication messages. It is called from many threads, and may block.
pub trait Network: Send + Sync + 'static {
    /// Delivers `message` and its payload `data` to `Member::hear` on `node`. Returns the response and its
    /// payload.
    ///
    /// # Errors
    /// `TimedOut` if the machine does not respond within `limit`.
    fn ask(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)>;
}
