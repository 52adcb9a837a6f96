//! Copies of the metadata on several machines. One of them leads, and changes its own; the others add the same changes, and any of
//! them can go on when it is gone. What is to be done `kos_core::cluster` decides: here it is done, on disks and over a network.
//!
//! A change has the number that RocksDB gives it, as each copy is changed in the same steps. Copies made anew are files of another
//! one.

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

/// The way to other machines. Calls come from many threads, and may wait.
pub trait Network: Send + Sync + 'static {
    /// Have a machine's [`Member`] [`hear`](Member::hear) a message and what comes with it; answers what that does.
    ///
    /// # Errors
    /// `TimedOut` where it does not answer within this time.
    fn ask(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)>;
}
