//! Makes the copies that there are to be, one after the other.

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

/// Between looks whether copies are in use no more, or there is room.
const PERIOD: Duration = Duration::from_millis(200);

/// Whom it asks, while there is something to draw.
struct Sources<'a> {
    store: &'a Inner,
    node: Option<ShardClient>,
    fabric: Option<Client>,
}

/// Begin to make copies, where there is a memory tier.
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
                // The file is another one by now, or finds no room.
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

    /// What the node has itself behind what is there.
    fn own(&mut self, growing: &Growing, there: u64) -> Own<'a> {
        let file = growing.file;
        let map = self.fabric().and_then(|fabric| fabric.extents(file.seal.ino, there, file.size - there));
        // Where nobody says where the bytes are, all come from the other node.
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

    /// Nothing is to be drawn now.
    fn leave(&mut self) {
        self.node = None;
        if let Some(fabric) = self.fabric.take() {
            // Without, the leader sees the connections end.
            drop(fabric.leave());
        }
    }
}
