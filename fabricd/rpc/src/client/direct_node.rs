//! A storage node as a mount sees it: a transport, and a backoff that avoids the node after it was unreachable.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::sizing::Sizing;
use kos_types::{Kind, Result, lock};

use super::read_batcher::ReadBatcher;
use crate::peer::message::ShardName;
use crate::peer::server::CHECKSUMS_BYTES;
use crate::peer::shard_transport::{ShardRead, ShardTransport};

/// How long a node may stay silent during a read before it counts as unreachable.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The initial backoff after a failure of direct I/O. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_DOUBLINGS_MAX: u32 = 8;

/// An exponential backoff.
#[derive(Default)]
pub(super) struct Backoff {
    /// False if the last attempt succeeded. This lets the usual case skip the lock.
    has_failed: AtomicBool,
    /// The earliest time of the next attempt, and the number of times that the delay has doubled.
    delay: Mutex<(Option<Instant>, u32)>,
}

impl Backoff {
    pub(super) fn has_elapsed(&self) -> bool {
        !self.has_failed.load(Ordering::Relaxed)
            || lock(&self.delay).0.is_none_or(|until| Instant::now() >= until)
    }

    /// Starts the next delay. Requests that were in flight together count as one failure.
    pub(super) fn record_failure(&self) {
        let (until, doubled) = &mut *lock(&self.delay);
        if until.is_none_or(|until| Instant::now() >= until) {
            *until = Some(Instant::now() + BACKOFF_MIN * 2_u32.pow(*doubled));
            *doubled = (*doubled + 1).min(BACKOFF_DOUBLINGS_MAX);
        }
        self.has_failed.store(true, Ordering::Relaxed);
    }

    pub(super) fn reset(&self) {
        if self.has_failed.load(Ordering::Relaxed) {
            let mut delay = lock(&self.delay);
            *delay = (None, 0);
            self.has_failed.store(false, Ordering::Relaxed);
        }
    }
}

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
        if !self.backoff.has_failed.load(Ordering::Relaxed) {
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
