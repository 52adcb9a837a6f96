//! The worker that fills this node's cache of sealed files. The leader chooses the files, and the worker
//! fetches them one at a time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kos_rpc::{Client, Identity, ShardClient};
use kos_types::fabric::Files as _;
use kos_types::{Kind, NodeId, Result};

use super::local_shards::LocalShardReader;
use super::partial_entry::PartialCacheEntry;
use super::{NodeSealedCache, chain, from_shards};
use crate::shard_store::state::ShardNodeState;
use crate::sync::thread::{Stop, Worker};

/// Interval at which the idle worker checks whether entries can be evicted or memory has become available.
const PERIOD: Duration = Duration::from_millis(200);

/// The connections that the worker uses to fill the cache. One goes to the leader. The other goes to the node
/// from which a file is being copied. Both stay open only while there are files to fetch.
struct FetchSources<'a> {
    store: &'a ShardNodeState,
    node: Option<ShardClient>,
    fabric: Option<Client>,
}

/// Starts the worker that fills the cache. It exits immediately if the node has no memory tier.
pub(in crate::shard_store) fn start(store: Arc<ShardNodeState>) -> Result<Worker> {
    Worker::start("copier", move |stop| {
        let Some(cache) = &store.near else { return };
        let mut sources = FetchSources { store: &store, node: None, fabric: None };
        while !stop.is_set() {
            let begun = store.shards.tiers.ram_usage().and_then(|usage| cache.begin_fetch(usage));
            let fetched = begun.and_then(|partial| {
                let Some(partial) = partial else { return Ok(false) };
                sources.fetch(cache, &partial, stop).map(|()| true)
            });
            match fetched {
                Ok(true) => continue,
                Ok(false) => {}
                Err(e) if e.kind() == Kind::Interrupted => continue,
                // Do not log the expected failures: the file does not fit in the cache (`NoSpace`), or has
                // changed (`Stale`).
                Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::Stale) => {}
                Err(e) => cache.events.add("uncopied", &e.to_string()),
            }
            sources.disconnect();
            cache.wait_for_work(PERIOD);
        }
        sources.disconnect();
    })
}

impl<'a> FetchSources<'a> {
    fn fetch(&mut self, cache: &NodeSealedCache, partial: &PartialCacheEntry, stop: &Stop) -> Result<()> {
        let fetched = self.fill(cache, partial, stop).and_then(|()| cache.finish(partial));
        fetched.inspect_err(|e| cache.abandon_fetch(partial.file.seal, e.kind() != Kind::Interrupted))
    }

    fn fill(&mut self, cache: &NodeSealedCache, partial: &PartialCacheEntry, stop: &Stop) -> Result<()> {
        if let Some((node, addr)) = partial.file.from.filter(|_| partial.is_dense) {
            let local = self.local_reader(partial, cache.filled_len(partial)?);
            match self.node(node, addr).and_then(|from| chain::fetch(cache, partial, (&local, from), stop)) {
                Err(e) if !matches!(e.kind(), Kind::Interrupted | Kind::NoSpace) => {
                    let ino = partial.file.seal.ino.0;
                    kos_types::log!(
                        "fabricd: cannot fetch the cached copy of inode {ino} from node \
                         {}: {e}; reading the rest from shards",
                        node.0
                    );
                }
                other => return other,
            }
        }
        from_shards::fetch(cache, partial, self.fabric()?, stop)
    }

    /// Returns a reader that gets file data from this node's own shards where possible. `filled` is the
    /// number of bytes that are already cached. The reader covers only the rest of the file.
    fn local_reader(&mut self, partial: &PartialCacheEntry, filled: u64) -> LocalShardReader<'a> {
        let file = partial.file;
        let map = self.fabric().and_then(|fabric| fabric.extents(file.seal.ino, filled, file.size - filled));
        // If the extent lookup failed, give the reader no extents. It then finds nothing locally, so all
        // blocks are fetched from the other node.
        LocalShardReader::new(self.store, map.map(|map| map.extents).unwrap_or_default())
    }

    fn fabric(&mut self) -> Result<&Client> {
        let fabric = match self.fabric.take() {
            Some(fabric) => fabric,
            None => from_shards::connect(&self.store.state)?,
        };
        Ok(self.fabric.insert(fabric))
    }

    fn node(&mut self, node: NodeId, addr: SocketAddr) -> Result<&ShardClient> {
        let known = self.node.take().filter(|known| (known.node(), known.addr()) == (node, addr));
        let client = match known {
            Some(client) => client,
            None => ShardClient::new(node, addr, &Identity::load(&self.store.state)?)?,
        };
        Ok(self.node.insert(client))
    }

    /// Closes the connections, because there is nothing to fetch now.
    fn disconnect(&mut self) {
        self.node = None;
        if let Some(fabric) = self.fabric.take() {
            // A failure is harmless: the leader also notices when the connections close.
            drop(fabric.leave());
        }
    }
}
