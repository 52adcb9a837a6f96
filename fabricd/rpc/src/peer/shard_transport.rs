//! The interface through which a mount moves shard data to and from one storage node.
//!
//! `ShardClient` implements it with TLS over TCP or RDMA. Erasure coding, checksums, batching and failover are
//! all above this interface.

use std::time::Duration;

use kos_types::{Class, Pin, Result};

use super::message::ShardName;

/// One read from a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShardRead {
    /// The shard's header, followed by one block with its checksum table.
    Checksums(ShardName),
    /// A byte range. The offset counts from the start of the header.
    Range { shard: ShardName, at: u64, len: u32 },
}

/// Starts transfers without waiting for them, so that one thread can keep several nodes busy.
///
/// The error kind `TimedOut` means that the node is unreachable. Any other error concerns only one shard.
pub(crate) trait ShardTransport: Send + Sync {
    /// Sends a new shard, given as its header, payload and checksum table. The result has no data.
    fn start_write(
        &self,
        shard: ShardName,
        storage: (Class, Pin),
        parts: [&[u8]; 3],
        timeout: Duration,
    ) -> Result<Box<dyn Transfer>>;

    /// Requests a few reads at once. `timeout` limits how long the node may stay silent.
    fn start_reads(&self, reads: &[ShardRead], timeout: Duration) -> Result<Box<dyn Transfer>>;

    /// Closes the connections that have been idle for at least `age`.
    fn close_idle(&self, age: Duration);
}

/// Operations in progress. If this is dropped early, their results must never reach another transfer.
pub(crate) trait Transfer {
    /// Waits for the result of the next operation, in request order. `out` must have the length of its data.
    fn receive(&mut self, out: &mut [u8]) -> Result<()>;
}
