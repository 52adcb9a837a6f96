//! Transfers a stripe's shards to and from the storage nodes, and avoids nodes that have recently failed.
//! This module sends no request to the leader: `direct_io` supplies the shards' locations.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::hash::HashKind;
use kos_code::shard::{self, HEADER_BYTES};
use kos_code::stripe::{self, ShardRange};
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Cache, Error, Geometry, Kind, NodeId, Policy, Result, StripeId, lock};

use crate::discovery::address::is_host_local;
use crate::discovery::leader_locator::LeaderLocator;
use crate::limits::FRAME_DEADLINE;
use crate::peer::client::ShardClient;
use crate::peer::server::CHECKSUMS_BYTES;
use crate::protocol::message::StripeLocations;
use crate::transport::buffers::PayloadBufferPool;

/// The timeout for writing a shard to a node. It matches the timeout that the leader uses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for reading from a shard, after which the read goes through the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the mount keeps the shard locations of a stripe that has an unreachable node. After that time,
/// the leader may have rebuilt the shard elsewhere.
const DEGRADED_LIFETIME: Duration = Duration::from_secs(5);

/// The initial backoff after a failure of direct I/O. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_DOUBLINGS_MAX: u32 = 8;
/// The number of stripes in one generation of the shard location cache. The cache has two generations: one
/// for newer entries and one for older entries. Each stripe's locations and checksums take up to 8 KiB.
const STRIPE_CACHE_GENERATION: usize = 8192;

/// The state of an exponential backoff: (earliest time of the next attempt, number of times the delay has
/// doubled).
#[derive(Default)]
pub(super) struct Backoff(Mutex<(Option<Instant>, u32)>);

impl Backoff {
    pub(super) fn has_elapsed(&self) -> bool {
        lock(&self.0).0.is_none_or(|until| Instant::now() >= until)
    }

    pub(super) fn record_failure(&self) {
        let (until, doubled) = &mut *lock(&self.0);
        *until = Some(Instant::now() + BACKOFF_MIN * 2_u32.pow(*doubled));
        *doubled = (*doubled + 1).min(BACKOFF_DOUBLINGS_MAX);
    }

    pub(super) fn reset(&self) {
        *lock(&self.0) = (None, 0);
    }
}

/// The client for one storage node, with its backoff state.
struct DirectIoNode {
    client: ShardClient,
    backoff: Backoff,
}

/// A mount's state for direct shard I/O: node connections, cached shard locations and backoffs.
pub(super) struct DirectIo {
    clients: Mutex<HashMap<NodeId, Arc<DirectIoNode>>>,
    pub(super) stripes: Cache<StripeId, Arc<LocatedStripe>>,
    /// Buffers for computing parity shards.
    buffers: PayloadBufferPool,
    pub(super) write_backoff: Backoff,
    pub(super) read_backoff: Backoff,
    /// True once the leader has reported that all machines can read shards that are hashed with XXH3.
    pub(super) has_fast_hash: AtomicBool,
    pub(super) version_backoff: Backoff,
}

impl DirectIo {
    pub(super) fn new() -> Self {
        Self {
            clients: Mutex::default(),
            stripes: Cache::new(STRIPE_CACHE_GENERATION),
            buffers: PayloadBufferPool::default(),
            write_backoff: Backoff::default(),
            read_backoff: Backoff::default(),
            has_fast_hash: AtomicBool::new(false),
            version_backoff: Backoff::default(),
        }
    }

    /// Closes the node connections that have been idle for a while.
    pub(super) fn close_idle(&self) {
        lock(&self.clients).values().for_each(|node| node.client.close_idle(FRAME_DEADLINE));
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
        if let Some(node) = known.get(&id).filter(|node| node.client.addr() == addr) {
            return if node.backoff.has_elapsed() {
                Ok(Arc::clone(node))
            } else {
                Err(unreachable("a recent request to it failed"))
            };
        }
        let client = ShardClient::for_mount(id, addr, locator.identity())?;
        let node = Arc::new(DirectIoNode { client, backoff: Backoff::default() });
        known.insert(id, Arc::clone(&node));
        Ok(node)
    }
}

impl DirectIoNode {
    /// Updates the node's backoff from a request's outcome. Only an unreachable node causes a backoff; an
    /// error response does not.
    fn record_outcome<T>(&self, outcome: Result<T>) -> Result<T> {
        match &outcome {
            Ok(_) => self.backoff.reset(),
            Err(e) if e.kind() == Kind::TimedOut => self.backoff.record_failure(),
            Err(_) => {}
        }
        outcome
    }
}

impl DirectIo {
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
            match node.record_outcome(node.client.put((to.stripe, index), storage, &parts, WRITE_TIMEOUT)) {
                Ok(put) => in_flight.push((node, put)),
                Err(e) => {
                    failed = Err(e);
                    break;
                }
            }
        }
        // Wait for every response, even after a failure. A failed stripe is discarded, and none of its shards
        // may reach a node after that.
        let done: Vec<_> = in_flight.into_iter().map(|(node, put)| node.record_outcome(put.done())).collect();
        done.into_iter().chain([failed]).collect()
    }
}

/// The cached shard locations and checksums of one stripe.
pub(super) struct LocatedStripe {
    id: StripeId,
    geometry: Geometry,
    len: usize,
    /// The node of each shard, or `None` if that node is unreachable.
    nodes: Vec<Option<Arc<DirectIoNode>>>,
    checksums: Vec<OnceLock<ShardChecksums>>,
    located_at: Instant,
}

/// The metadata needed to read one shard: how its stripe is compressed, and the checksum of each block.
struct ShardChecksums {
    layout: Layout,
    table: Vec<u32>,
}

impl LocatedStripe {
    pub(super) fn new(nodes: &DirectIo, locator: &LeaderLocator, found: &StripeLocations) -> Self {
        Self {
            located_at: Instant::now(),
            id: found.stripe,
            geometry: found.geometry,
            len: found.len as usize,
            nodes: found.nodes.iter().map(|&at| nodes.find(locator, at).ok()).collect(),
            checksums: found.nodes.iter().map(|_| OnceLock::new()).collect(),
        }
    }

    pub(super) fn is_current(&self) -> bool {
        self.located_at.elapsed() < DEGRADED_LIFETIME || self.reachable_shards().count() == self.nodes.len()
    }

    fn reachable_shards(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|&shard| self.node(shard).is_ok())
    }

    /// Reads a range of the stripe. If a node is unreachable, decodes its data from the other shards. Any
    /// other error, such as a checksum mismatch, is returned so that the leader reads the stripe and repairs
    /// it.
    pub(super) fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        match self.read_data_shards(at, out) {
            Err(e) if e.kind() == Kind::TimedOut => self.read_degraded(at, out),
            read => read,
        }
    }

    fn read_degraded(&self, at: usize, out: &mut [u8]) -> Result<()> {
        let sources: Vec<usize> = self.reachable_shards().take(self.geometry.k()).collect();
        if sources.len() < self.geometry.k() {
            return Err(Error::new(Kind::TimedOut, "read: too few nodes are reachable"));
        }
        let same_range =
            |at, len| sources.iter().map(|&shard| ShardRange { shard, at, len }).collect::<Vec<_>>();
        self.fetch_checksums(&same_range(0, 0))?;
        let layout = &self.checksums_of(sources[0])?.layout;
        layout.read(at, out, |from, mut part| {
            for piece in stripe::locate(self.geometry, layout.coded_len(), from, part.len()) {
                let (own, rest) = part.split_at_mut(piece.len);
                if sources.contains(&piece.shard) {
                    self.fetch(&[piece], own)?;
                } else {
                    let mut fetched = vec![0; sources.len() * piece.len];
                    self.fetch(&same_range(piece.at, piece.len), &mut fetched)?;
                    let mut shards = vec![None; self.nodes.len()];
                    sources
                        .iter()
                        .zip(fetched.chunks(piece.len))
                        .for_each(|(&shard, data)| shards[shard] = Some(data.to_vec()));
                    stripe::reconstruct(self.geometry, &mut shards)?;
                    own.copy_from_slice(
                        shards[piece.shard]
                            .as_ref()
                            .ok_or_else(|| Error::new(Kind::Io, "read: cannot decode the shard"))?,
                    );
                }
                part = rest;
            }
            Ok(())
        })
    }

    fn read_data_shards(&self, at: usize, out: &mut [u8]) -> Result<()> {
        // Guess which shards hold the requested range, and fetch their headers. The guess assumes that the
        // stripe is uncompressed, because compression changes where the data is stored. Any of the headers
        // then reveals the actual layout. If the guess was right, no further headers are needed.
        let pieces: Vec<ShardRange> = stripe::locate(self.geometry, self.len, at, out.len()).collect();
        self.fetch_checksums(&pieces)?;
        let first = pieces.first().ok_or_else(|| Error::new(Kind::Invalid, "read: outside the stripe"))?;
        let layout = &self.checksums_of(first.shard)?.layout;
        layout.read(at, out, |from, part| {
            let pieces: Vec<ShardRange> =
                stripe::locate(self.geometry, layout.coded_len(), from, part.len()).collect();
            self.fetch_checksums(&pieces)?;
            self.fetch(&pieces, part)
        })
    }

    fn node(&self, shard: usize) -> Result<&DirectIoNode> {
        let node = self.nodes.get(shard).and_then(Option::as_deref).filter(|node| node.backoff.has_elapsed());
        node.ok_or_else(|| Error::new(Kind::TimedOut, "read: a node is unreachable"))
    }

    fn checksums_of(&self, shard: usize) -> Result<&ShardChecksums> {
        let sums = self.checksums.get(shard).and_then(OnceLock::get);
        sums.ok_or_else(|| Error::new(Kind::Invalid, "read: no such shard"))
    }

    /// Fetches the header and checksums of each shard in `pieces`, in parallel. Skips shards whose checksums
    /// are already cached.
    fn fetch_checksums(&self, pieces: &[ShardRange]) -> Result<()> {
        let lacking =
            pieces.iter().map(|piece| piece.shard).filter(|&shard| self.checksums_of(shard).is_err());
        let ask = |shard: usize| {
            let node = self.node(shard)?;
            // The cast is safe, because a stripe has at most 20 shards.
            Ok((
                shard,
                node,
                node.record_outcome(node.client.checksums((self.id, shard as u8), READ_TIMEOUT))?,
            ))
        };
        for (shard, node, pending) in lacking.map(ask).collect::<Result<Vec<_>>>()? {
            let mut blocks = [0; CHECKSUMS_BYTES];
            node.record_outcome(pending.bytes(&mut blocks))?;
            let header = shard::decode_header(&blocks)?;
            if (header.stripe, usize::from(header.index), header.geometry) != (self.id, shard, self.geometry)
            {
                return Err(Error::new(Kind::Io, "read: the header belongs to another shard"));
            }
            let table = shard::decode_table(&header, &blocks[HEADER_BYTES..])?;
            if let Some(known) = self.checksums.get(shard) {
                // Ignore a failure, which means that another thread has already stored the same checksums.
                drop(known.set(ShardChecksums { layout: header.layout, table }));
            }
        }
        Ok(())
    }

    /// Reads the given shard ranges in parallel, and stores the data in the output buffer. Verifies the
    /// checksum of every block.
    fn fetch(&self, pieces: &[ShardRange], mut out: &mut [u8]) -> Result<()> {
        let blocks = |piece: &ShardRange| {
            let start = piece.at / BLOCK_BYTES * BLOCK_BYTES;
            (start, (piece.at + piece.len).next_multiple_of(BLOCK_BYTES) - start)
        };
        let ask = |piece: &ShardRange| {
            let (node, (start, len)) = (self.node(piece.shard)?, blocks(piece));
            let (name, at) = ((self.id, piece.shard as u8), (HEADER_BYTES + start) as u64);
            Ok((node, node.record_outcome(node.client.read(name, at, len, READ_TIMEOUT))?))
        };
        let pending = pieces.iter().map(ask).collect::<Result<Vec<_>>>()?;
        for (piece, (node, pending)) in pieces.iter().zip(pending) {
            let ((start, len), table) = (blocks(piece), &self.checksums_of(piece.shard)?.table);
            let (own, rest) = out.split_at_mut(piece.len);
            let mut whole = Vec::new();
            let bytes = if len == own.len() {
                &mut *own
            } else {
                whole.resize(len, 0);
                &mut whole[..]
            };
            node.record_outcome(pending.bytes(bytes))?;
            if !shard::verify_blocks(bytes, start / BLOCK_BYTES, table) {
                return Err(Error::new(Kind::Io, "read: checksum mismatch"));
            }
            if !whole.is_empty() {
                let from = piece.at - start;
                own.copy_from_slice(&whole[from..from + piece.len]);
            }
            out = rest;
        }
        Ok(())
    }
}
