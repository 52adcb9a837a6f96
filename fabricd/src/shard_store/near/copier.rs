//! The worker that fetches the files which the leader has assigned to this node's cache, one file at a time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kos_rpc::{Client, Identity, ShardClient};
use kos_types::fabric::Files as _;
use kos_types::{Kind, NodeId, Result};

use super::growing::Growing;
use super::own::Own;
use super::{Near, chain, scattered};
use crate::shard_store::Inner;
use crate::sync::thread::{Stop, Worker};

/// Interval at which the idle worker checks whether entries can be evicted or memory has become available.
const PERIOD: Duration = Duration::from_millis(200);

/// The connections to a source node and to the leader. They stay open only while there are files to fetch.
struct Sources<'a> {
    store: &'a Inner,
    node: Option<ShardClient>,
    fabric: Option<Client>,
}

/// Starts the worker that fills the cache. It exits immediately if the node has no memory tier.
pub(in crate::shard_store) fn start(store: Arc<Inner>) -> Result<Worker> {
    Worker::start("copier", move |stop| {
        let Some(near) = &store.near else { return };
        let mut sources = Sources { store: &store, node: None, fabric: None };
        while !stop.is_set() {
            let begun = store.shards.tiers.ram_usage().and_then(|usage| near.begin(usage));
            let drawn = begun.and_then(|growing| {
                let Some(growing) = growing else { return Ok(false) };
                sources.draw(near, &growing, stop).map(|()| true)
            });
            match drawn {
                Ok(true) => continue,
                Ok(false) => {}
                Err(e) if e.kind() == Kind::Interrupted => continue,
                // These failures are expected: the file has changed, or it does not fit.
                Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::Stale) => {}
                Err(e) => near.events.add("uncopied", &e.to_string()),
            }
            sources.leave();
            near.rest(PERIOD);
        }
        sources.leave();
    })
}

impl<'a> Sources<'a> {
    fn draw(&mut self, near: &Near, growing: &Growing, stop: &Stop) -> Result<()> {
        let drawn = self.fill(near, growing, stop).and_then(|()| near.finish(growing));
        drawn.inspect_err(|e| near.give_up(growing.file.seal, e.kind() != Kind::Interrupted))
    }

    fn fill(&mut self, near: &Near, growing: &Growing, stop: &Stop) -> Result<()> {
        if let Some((node, addr)) = growing.file.from.filter(|_| growing.is_dense) {
            let own = self.own(growing, near.there(growing)?);
            match self.node(node, addr).and_then(|from| chain::draw(near, growing, (&own, from), stop)) {
                Err(e) if !matches!(e.kind(), Kind::Interrupted | Kind::NoSpace) => {
                    let ino = growing.file.seal.ino.0;
                    kos_types::log!(
                        "fabricd: cannot fetch the cached copy of inode {ino} from node \
                         {}: {e}; reading the rest from shards",
                        node.0
                    );
                }
                other => return other,
            }
        }
        scattered::draw(near, growing, self.fabric()?, stop)
    }

    /// Returns a reader for the parts of the file's remaining range that are in this node's own shards.
    fn own(&mut self, growing: &Growing, there: u64) -> Own<'a> {
        let file = growing.file;
        let map = self.fabric().and_then(|fabric| fabric.extents(file.seal.ino, there, file.size - there));
        // If the leader does not provide the extents, all blocks are fetched from the source node.
        Own::new(self.store, map.map(|map| map.extents).unwrap_or_default())
    }

    fn fabric(&mut self) -> Result<&Client> {
        let fabric = match self.fabric.take() {
            Some(fabric) => fabric,
            None => scattered::connect(&self.store.state)?,
        };
        Ok(self.fabric.insert(fabric))
    }

    fn node(&mut self, node: NodeId, addr: SocketAddr) -> Result<&ShardClient> {
        let known = self.node.take().filter(|known| (known.node(), known.addr()) == (node, addr));
        let client = match known {
            Some(client) => client,
            None => ShardClient::new(node, addr, &Identity::of(&self.store.state)?)?,
        };
        Ok(self.node.insert(client))
    }

    /// Closes the connections, because there is nothing to fetch now.
    fn leave(&mut self) {
        self.node = None;
        if let Some(fabric) = self.fabric.take() {
            // A failure is harmless: the leader also notices when the connections close.
            drop(fabric.leave());
        }
    }
}
