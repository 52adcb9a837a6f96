//! Fills a standalone node's cache of sealed files. Every shard that goes into a cached copy is verified against
//! its hash.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use kos_core::read;
use kos_types::{Error, Extent, Ino, Kind, Result, Seal, StripeId, lock};

use crate::committer::NodeState;
use crate::local::sealed_cache::PartialCacheEntry;
use crate::local::sealed_cache::from_shards::{self, FileSource};
use crate::storage::decoding::VerifiedStripe;
use crate::sync::thread::Worker;

/// The number of stripes that stay in memory while a file is copied. In a file that received small writes,
/// consecutive extents alternate between several stripes. A whole stripe would otherwise be read and verified
/// again for each extent.
const STRIPES_CACHED: usize = 8;

/// Starts the worker that fills the cache. It exits immediately if this process has no cache.
pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("copier", move |stop| {
        let Some(cache) = &node.sealed_caches.local else { return };
        let fill = |partial: &PartialCacheEntry| {
            let source = VerifiedSource { node: &node, recent: Mutex::default() };
            let seal = partial.file.seal;
            check_seal(&node, seal)
                .and_then(|()| from_shards::fetch(cache, partial, &source, stop))
                .inspect_err(|e| {
                    // A retry cannot help if the file is damaged or has changed.
                    if matches!(e.kind(), Kind::Io | Kind::Stale) {
                        node.sealed_caches.give_up(seal);
                    }
                })
        };
        while !stop.is_set() {
            if cache.fetch_next(memory_usage(&node), fill) {
                node.sealed_caches.request_poll();
            } else {
                cache.wait_for_work();
            }
        }
    })
}

/// Fails with `Stale` if the file was unsealed or deleted while it was being assigned.
fn check_seal(node: &NodeState, seal: Seal) -> Result<()> {
    let current = read::seal(&*node.db, &read::inode(&*node.db, seal.ino)?.attr)?;
    if current == Some(seal) {
        Ok(())
    } else {
        Err(Error::new(Kind::Stale, "cache: the file is no longer sealed"))
    }
}

/// Returns the used and total bytes of the memory tier. Memory that is reserved for pinned files counts as used.
pub(super) fn memory_usage(node: &NodeState) -> Result<(u64, u64)> {
    let pool = &node.stripes.pool;
    pool.ram_usage().map(|(used, total)| (used + pool.pinned_reservation(), total))
}

struct VerifiedSource<'a> {
    node: &'a NodeState,
    /// The latest stripes, with the most recently used first.
    recent: Mutex<VecDeque<(StripeId, Arc<VerifiedStripe>)>>,
}

impl FileSource for VerifiedSource<'_> {
    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<Vec<Extent>> {
        Ok(read::extents(&*self.node.db, ino, off, len)?.extents)
    }

    fn read_stripe(&self, id: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        let known =
            lock(&self.recent).iter().find(|(other, _)| *other == id).map(|(_, stripe)| Arc::clone(stripe));
        let stripe = known.map_or_else(|| self.node.stripes.read_verified(id).map(Arc::new), Ok)?;
        {
            let mut recent = lock(&self.recent);
            recent.retain(|(other, _)| *other != id);
            recent.push_front((id, Arc::clone(&stripe)));
            recent.truncate(STRIPES_CACHED);
        }
        stripe.read(at as usize, out)
    }
}
