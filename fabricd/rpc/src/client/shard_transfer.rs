//! A mount's table of storage nodes, and the sending of a stripe's shards to them. This module sends no request
//! to the leader: `direct_io` supplies the shards' locations.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kos_code::hash::HashKind;
use kos_code::stripe;
use kos_types::sizing::Sizing;
use kos_types::{
    Error, GenerationalCache, Kind, NodeId, PARTITIONS, Partitioned, Policy, Result, StripeId, lock,
};

use super::direct_node::DirectIoNode;
use super::stripe_reader::LocatedStripe;
use crate::discovery::address::is_host_local;
use crate::discovery::leader_locator::LeaderLocator;
use crate::limits::FRAME_DEADLINE;
use crate::peer::client::ShardClient;
use crate::protocol::message::StripeLocations;
use crate::statedir::transport_setting::TransportSetting;
use crate::transport::backoff::Backoff;
use crate::transport::buffers::PayloadBufferPool;

/// The timeout for writing a shard to a node. It matches the timeout that the leader uses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// A mount's state for direct shard I/O: node connections, cached shard locations and backoffs.
pub(super) struct DirectIo {
    clients: Mutex<HashMap<NodeId, (SocketAddr, Arc<DirectIoNode>)>>,
    pub(super) stripes: Partitioned<GenerationalCache<StripeId, Arc<LocatedStripe>>>,
    /// Buffers for computing parity shards.
    buffers: PayloadBufferPool,
    pub(super) write_backoff: Backoff,
    pub(super) read_backoff: Backoff,
}

impl DirectIo {
    pub(super) fn new() -> Self {
        Self {
            clients: Mutex::default(),
            stripes: Partitioned::new(|| {
                GenerationalCache::new(Sizing::local().located_stripes / PARTITIONS)
            }),
            buffers: PayloadBufferPool::default(),
            write_backoff: Backoff::default(),
            read_backoff: Backoff::default(),
        }
    }

    /// Closes the node connections that have been idle for a while.
    pub(super) fn close_idle(&self) {
        lock(&self.clients).values().for_each(|(_, node)| node.transport.close_idle(FRAME_DEADLINE));
    }

    fn find(
        &self,
        locator: &LeaderLocator,
        (id, addr): (NodeId, Option<SocketAddr>),
    ) -> Result<Arc<DirectIoNode>> {
        let unreachable = |what: &str| Error::new(Kind::TimedOut, format!("node {}: {what}", id.0));
        let first = locator.last_leader_addr().ok_or_else(|| unreachable("no address"))?;
        let addr = addr.unwrap_or(first);
        // Some node addresses, such as loopback addresses, work only on the leader's machine. Reject them if
        // this mount runs on another machine.
        if is_host_local(addr.ip()) && !is_host_local(first.ip()) {
            return Err(unreachable("its address is reachable only from its own machine"));
        }
        let mut known = lock(&self.clients);
        if let Some((_, node)) = known.get(&id).filter(|(known, _)| *known == addr) {
            return if node.backoff.has_elapsed() {
                Ok(Arc::clone(node))
            } else {
                Err(unreachable("a recent request to it failed"))
            };
        }
        let client =
            ShardClient::for_mount(id, addr, locator.identity())?.with_transport(TransportSetting::current());
        let node = Arc::new(DirectIoNode::new(client));
        known.insert(id, (addr, Arc::clone(&node)));
        Ok(node)
    }

    /// Prepares a stripe for reading from the nodes that the leader named.
    pub(super) fn locate(&self, locator: &LeaderLocator, found: &StripeLocations) -> LocatedStripe {
        let nodes = found.nodes.iter().map(|&at| self.find(locator, at).ok()).collect();
        LocatedStripe::new(found.stripe, found.geometry, found.len as usize, nodes)
    }

    /// Erasure-codes a stripe, sends the shards to their nodes, and waits for all acknowledgements.
    pub(super) fn send(
        &self,
        locator: &LeaderLocator,
        to: &StripeLocations,
        (policy, hash_kind): (Policy, HashKind),
        data: &[u8],
    ) -> Result<()> {
        let nodes = to.nodes.iter().map(|&at| self.find(locator, at)).collect::<Result<Vec<_>>>()?;
        let (coded, layout) = stripe::pack(policy, data);
        let mut buffer = self.buffers.acquire()?;
        let sealed =
            stripe::encode_hashed((to.stripe, hash_kind), policy.geometry, &layout, &coded, &mut buffer)?;
        if sealed.len() != nodes.len() {
            return Err(Error::new(Kind::Invalid, "write: some shards have no node assigned"));
        }
        let storage = (policy.class, policy.pin);
        let (mut in_flight, mut failed) = (Vec::with_capacity(nodes.len()), Ok(()));
        for (index, (node, shard)) in (0..).zip(nodes.iter().zip(&sealed)) {
            let parts: [&[u8]; 3] = [&shard.header, shard.payload, &shard.table];
            match node.record_failure(node.transport.start_write(
                (to.stripe, index),
                storage,
                parts,
                WRITE_TIMEOUT,
            )) {
                Ok(put) => in_flight.push((node, put)),
                Err(e) => {
                    failed = Err(e);
                    break;
                }
            }
        }
        // Wait for every response, even after a failure. A failed stripe is discarded, and none of its shards
        // may reach a node after that.
        let done: Vec<_> =
            in_flight.into_iter().map(|(node, mut put)| node.record_outcome(put.receive(&mut []))).collect();
        done.into_iter().chain([failed]).collect()
    }
}
