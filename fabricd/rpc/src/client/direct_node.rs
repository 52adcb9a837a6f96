//! A storage node as a mount sees it: a transport, and a backoff that avoids the node after it was unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_types::sizing::Sizing;
use kos_types::{Kind, Result};

use super::read_batcher::ReadBatcher;
use crate::peer::message::ShardName;
use crate::peer::server::CHECKSUMS_BYTES;
use crate::peer::shard_transport::{ShardRead, ShardTransport};
use crate::transport::backoff::Backoff;

/// How long a node may stay silent during a read before it counts as unreachable.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct DirectIoNode {
    pub(super) transport: Box<dyn ShardTransport>,
    pub(super) backoff: Backoff,
    is_probing: AtomicBool,
    pub(super) small_reads: ReadBatcher,
    /// Whether the last shard header from this node belonged to a compressed stripe. It predicts the next one.
    pub(super) expects_compression: AtomicBool,
}

impl DirectIoNode {
    pub(super) fn new(transport: impl ShardTransport + 'static) -> Self {
        Self {
            transport: Box::new(transport),
            backoff: Backoff::default(),
            is_probing: AtomicBool::new(false),
            small_reads: ReadBatcher::new(Sizing::local().unbatched_reads),
            expects_compression: AtomicBool::new(false),
        }
    }

    /// Whether reads should use this node. After a failure, a background thread tries to read the given shard
    /// whenever the backoff ends. Until that succeeds, reads decode the node's data instead of risking a timeout.
    pub(super) fn is_readable(self: &Arc<Self>, shard: ShardName) -> bool {
        if !self.backoff.has_failed() {
            return true;
        }
        if self.backoff.has_elapsed() && !self.is_probing.swap(true, Ordering::Acquire) {
            let node = Arc::clone(self);
            if thread::Builder::new().name("node-probe".into()).spawn(move || node.probe(shard)).is_err() {
                // Without a thread, the read itself tries the node.
                self.is_probing.store(false, Ordering::Release);
                return true;
            }
        }
        false
    }

    fn probe(&self, shard: ShardName) {
        let transfer = self.transport.start_reads(&[ShardRead::Checksums(shard)], READ_TIMEOUT);
        match transfer.and_then(|mut transfer| transfer.receive(&mut [0; CHECKSUMS_BYTES])) {
            Err(e) if e.kind() == Kind::TimedOut => self.backoff.record_failure(),
            // An error response also shows that the node is reachable.
            _ => self.backoff.reset(),
        }
        self.is_probing.store(false, Ordering::Release);
    }

    /// Updates the backoff from the result of a request.
    pub(super) fn record_outcome(&self, outcome: Result<()>) -> Result<()> {
        self.record_failure(outcome).inspect(|()| self.backoff.reset())
    }

    /// Starts a backoff if the result shows that the node is unreachable. An error response starts none.
    pub(super) fn record_failure<T>(&self, outcome: Result<T>) -> Result<T> {
        if outcome.as_ref().is_err_and(|e| e.kind() == Kind::TimedOut) {
            self.backoff.record_failure();
        }
        outcome
    }
}
