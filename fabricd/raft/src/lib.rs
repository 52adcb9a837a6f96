//! Keeps the cluster's [`Record`] on several machines, by Raft. What follows from it is decided elsewhere: this tells which entries
//! are in force, whether this machine leads, and when most voters have heard it.
//!
//! Messages between machines are JSON, as openraft adds fields to them.

mod backoff;
mod checksum;
mod clock;
mod file;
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

use kos_core::cluster::{Entry, Record};
use kos_types::{NodeId, Result};

pub use clock::now;
pub use log::{forget, is_there};
pub use position::Position;
pub use raft::Raft;
pub use state::kept;

/// The way to other machines. Calls come from many threads, and may wait.
pub trait Links: Send + Sync + 'static {
    /// Have the [`Raft`] of a machine [`hear`](Raft::hear) a message; answers what that does.
    ///
    /// # Errors
    /// `TimedOut` where it does not answer within this time.
    fn ask(&self, node: NodeId, message: Vec<u8>, limit: Duration) -> Result<Vec<u8>>;
}

/// What happens, in its order.
#[derive(Debug, Clone)]
pub enum News {
    /// An entry is in force, or was refused: the record is this since. Without an entry it was learned as a whole.
    Record(Option<Entry>, Arc<Record>),
    /// This machine leads in a term as Raft counts them. It may not know all entries yet that are in force.
    Elected(u64),
    /// It leads no more.
    Deposed,
    /// Most voters have answered what it sent them at this time of [`now`].
    Heard(u64),
    /// Raft has failed, and this process can take no part any more.
    Failed(String),
}
