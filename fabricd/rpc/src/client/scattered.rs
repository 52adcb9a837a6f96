//! Direct shard I/O between a mount and the storage nodes.
//!
//! The mount erasure-codes its own writes, and reads shards from the nodes that store them. After any failure
//! it falls back to I/O through the leader, which can avoid unreachable nodes and reconstruct missing shards.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::shard::{self, HEADER_BYTES};
use kos_code::stripe::{self, Piece};
use kos_types::fabric::Stripes as _;
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Cache, Error, Geometry, Kind, NodeId, Policy, Result, StripeId, lock};

use super::{Client, answer, unexpected};
use crate::address::is_of_one_machine;
use crate::buffers::Buffers;
use crate::limits::FRAME_DEADLINE;
use crate::machine::Machine;
use crate::message::{Answer, Request, Scattered};
use crate::shards::client::ShardClient;
use crate::shards::server::SUMS_BYTES;

/// Stripes smaller than this are written through the leader, because requesting a placement would take longer
/// than sending the data.
const WRITE_MIN: usize = 256 << 10;
/// The first read of a stripe goes through the leader if it is smaller than this, because locating the shards
/// would take longer than the read.
const READ_MIN: usize = 64 << 10;
/// The timeout for writing a shard to a node. It matches the timeout that the leader uses.
const WRITE_LIMIT: Duration = Duration::from_secs(4);
/// The timeout for reading from a shard, after which the read goes through the leader.
const READ_LIMIT: Duration = Duration::from_secs(1);
/// The initial backoff after a failure of direct I/O. It doubles with each further failure.
const REST_MIN: Duration = Duration::from_secs(1);
const REST_DOUBLED_MAX: u32 = 8;
/// The generation size of the cache of shard locations and checksums. The cache holds up to twice this many
/// stripes, at up to 8 KiB each.
const KNOWN_MAX: usize = 2048;

/// Exponential backoff: the earliest time for the next attempt, and how often the delay has doubled.
#[derive(Default)]
struct Rest(Mutex<(Option<Instant>, u32)>);

impl Rest {
    fn is_over(&self) -> bool {
        lock(&self.0).0.is_none_or(|until| Instant::now() >= until)
    }

    fn begin(&self) {
        let (until, doubled) = &mut *lock(&self.0);
        *until = Some(Instant::now() + REST_MIN * 2_u32.pow(*doubled));
        *doubled = (*doubled + 1).min(REST_DOUBLED_MAX);
    }

    fn end(&self) {
        *lock(&self.0) = (None, 0);
    }
}

/// The client for one storage node, with its backoff state.
struct Node {
    client: ShardClient,
    rest: Rest,
}

/// A mount's state for direct shard I/O: node connections, cached shard locations and backoffs.
pub(super) struct Nodes {
    known: Mutex<HashMap<NodeId, Arc<Node>>>,
    stripes: Cache<StripeId, Arc<Known>>,
    /// Stripes already read once through the leader. The next read locates their shards.
    met: Cache<StripeId, ()>,
    /// Buffers for computing parity shards.
    buffers: Buffers,
    writes: Rest,
    reads: Rest,
}

impl Nodes {
    pub(super) fn new() -> Self {
        Self {
            known: Mutex::default(),
            stripes: Cache::new(KNOWN_MAX),
            met: Cache::new(KNOWN_MAX),
            buffers: Buffers::default(),
            writes: Rest::default(),
            reads: Rest::default(),
        }
    }

    /// Closes the node connections that have been idle for a while.
    pub(super) fn tidy(&self) {
        lock(&self.known).values().for_each(|node| node.client.tidy(FRAME_DEADLINE));
    }

    fn find(&self, machine: &Machine, (id, addr): (NodeId, Option<SocketAddr>)) -> Result<Arc<Node>> {
        let away = |what: &str| Error::new(Kind::TimedOut, format!("node {}: {what}", id.0));
        let first = machine.met().ok_or_else(|| away("no address"))?;
        let addr = addr.unwrap_or(first);
        // The address is local to the leader's machine, so from this machine it would not reach the node.
        if is_of_one_machine(addr.ip()) && !is_of_one_machine(first.ip()) {
            return Err(away("its address is reachable only from its own machine"));
        }
        let mut known = lock(&self.known);
        if let Some(node) = known.get(&id).filter(|node| node.client.addr() == addr) {
            return if node.rest.is_over() {
                Ok(Arc::clone(node))
            } else {
                Err(away("a recent request to it failed"))
            };
        }
        let client = ShardClient::for_mount(id, addr, machine.identity())?;
        let node = Arc::new(Node { client, rest: Rest::default() });
        known.insert(id, Arc::clone(&node));
        Ok(node)
    }
}

impl Node {
    /// Updates the node's backoff from a request's outcome. Only an unreachable node causes a backoff; an
    /// error response does not.
    fn judge<T>(&self, outcome: Result<T>) -> Result<T> {
        match &outcome {
            Ok(_) => self.rest.end(),
            Err(e) if e.kind() == Kind::TimedOut => self.rest.begin(),
            Err(_) => {}
        }
        outcome
    }
}

impl Client {
    fn machine(&self) -> Result<&Machine> {
        let local = || Error::new(Kind::Unsupported, "the server is on this machine");
        self.options.server.as_machine().ok_or_else(local)
    }

    fn nodes_of(&self, request: &Request) -> Result<Scattered> {
        answer!(Scattered, self.ask_once(request))
    }

    /// Erasure-codes a stripe and sends each shard directly to its node. After an error, the caller should
    /// write through the leader.
    pub(super) fn scatter(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        let machine = self.machine()?;
        if data.len() < WRITE_MIN || !self.nodes.writes.is_over() {
            return Err(Error::new(Kind::Unsupported, "this request must go through the leader"));
        }
        let assigned = self.nodes_of(&Request::AssignStripe(policy));
        let assigned = assigned.inspect_err(|_| self.nodes.writes.begin())?;
        let (stripe, len) = (assigned.stripe, data.len() as u64);
        let sent = self.nodes.send(machine, &assigned, policy, data);
        match sent.and_then(|()| self.ask_once(&Request::KeepStripe { stripe, len })) {
            Ok(_) => {
                self.nodes.writes.end();
                Ok(stripe)
            }
            Err(e) => {
                self.nodes.writes.begin();
                self.drop_stripe(stripe);
                Err(e)
            }
        }
    }

    /// Fills `out` from offset `at` of a stripe by reading directly from the storage nodes. After an error,
    /// the caller should read through the leader.
    pub(super) fn gather(&self, id: StripeId, at: usize, out: &mut [u8]) -> Result<()> {
        let machine = self.machine()?;
        let nodes = &self.nodes;
        let known = match nodes.stripes.get(id) {
            Some(known) => known,
            None if !nodes.reads.is_over() || (out.len() < READ_MIN && nodes.met.get(id).is_none()) => {
                nodes.met.insert(id, ());
                return Err(Error::new(Kind::Unsupported, "this request must go through the leader"));
            }
            None => {
                let found = self.nodes_of(&Request::FindStripe(id));
                let found = found.inspect_err(|e| {
                    if e.kind() != Kind::NotFound {
                        nodes.reads.begin();
                    }
                })?;
                nodes.reads.end();
                let known = Arc::new(Known::new(nodes, machine, &found));
                nodes.stripes.insert(id, Arc::clone(&known));
                known
            }
        };
        // After a failure, drop the cached locations, because the shards may have moved.
        known.read(at, out).inspect_err(|_| nodes.stripes.remove(id))
    }
}

impl Nodes {
    /// Erasure-codes a stripe, sends the shards to their nodes, and waits for all acknowledgements.
    fn send(&self, machine: &Machine, to: &Scattered, policy: Policy, data: &[u8]) -> Result<()> {
        let nodes = to.nodes.iter().map(|&at| self.find(machine, at)).collect::<Result<Vec<_>>>()?;
        let (coded, layout) = stripe::pack(policy, data);
        let mut room = self.buffers.lend()?;
        let sealed = stripe::seal(to.stripe, policy.geometry, &layout, &coded, &mut room)?;
        if sealed.len() != nodes.len() {
            return Err(Error::new(Kind::Invalid, "write: some shards have no node assigned"));
        }
        let kept = (policy.class, policy.pin);
        let (mut under_way, mut failed) = (Vec::with_capacity(nodes.len()), Ok(()));
        for (index, (node, shard)) in (0..).zip(nodes.iter().zip(&sealed)) {
            let parts: [&[u8]; 3] = [&shard.header, shard.payload, &shard.table];
            match node.judge(node.client.put((to.stripe, index), kept, &parts, WRITE_LIMIT)) {
                Ok(put) => under_way.push((node, put)),
                Err(e) => {
                    failed = Err(e);
                    break;
                }
            }
        }
        // Wait for every response even after a failure, so that no shard arrives after the stripe has been
        // discarded.
        let done: Vec<_> = under_way.into_iter().map(|(node, put)| node.judge(put.done())).collect();
        done.into_iter().chain([failed]).collect()
    }
}

/// The cached shard locations and checksums of one stripe.
struct Known {
    id: StripeId,
    geometry: Geometry,
    len: usize,
    /// The node of each shard, or `None` if that node is unreachable.
    nodes: Vec<Option<Arc<Node>>>,
    sums: Vec<OnceLock<Sums>>,
}

/// The compression layout from a shard's header, and the checksums of the shard's blocks.
struct Sums {
    layout: Layout,
    table: Vec<u32>,
}

impl Known {
    fn new(nodes: &Nodes, machine: &Machine, found: &Scattered) -> Self {
        Self {
            id: found.stripe,
            geometry: found.geometry,
            len: found.len as usize,
            nodes: found.nodes.iter().map(|&at| nodes.find(machine, at).ok()).collect(),
            sums: found.nodes.iter().map(|_| OnceLock::new()).collect(),
        }
    }

    fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        // The compression layout is in the shard headers. First fetch the headers that an uncompressed stripe
        // would need, which then suffice in that case.
        let pieces: Vec<Piece> = stripe::locate(self.geometry, self.len, at, out.len()).collect();
        self.learn(&pieces)?;
        let first = pieces.first().ok_or_else(|| Error::new(Kind::Invalid, "read: outside the stripe"))?;
        let layout = &self.sums_of(first.shard)?.layout;
        layout.read(at, out, |from, part| {
            let pieces: Vec<Piece> =
                stripe::locate(self.geometry, layout.coded_len(), from, part.len()).collect();
            self.learn(&pieces)?;
            self.fetch(&pieces, part)
        })
    }

    fn node(&self, shard: usize) -> Result<&Node> {
        let node = self.nodes.get(shard).and_then(Option::as_deref).filter(|node| node.rest.is_over());
        node.ok_or_else(|| Error::new(Kind::TimedOut, "read: a node is unreachable"))
    }

    fn sums_of(&self, shard: usize) -> Result<&Sums> {
        let sums = self.sums.get(shard).and_then(OnceLock::get);
        sums.ok_or_else(|| Error::new(Kind::Invalid, "read: no such shard"))
    }

    /// Fetches, in parallel, the headers and checksums that `pieces` need and that are not cached yet.
    fn learn(&self, pieces: &[Piece]) -> Result<()> {
        let lacking = pieces.iter().map(|piece| piece.shard).filter(|&shard| self.sums_of(shard).is_err());
        let ask = |shard: usize| {
            let node = self.node(shard)?;
            // The cast is safe, because a stripe has at most 20 shards.
            Ok((shard, node, node.judge(node.client.sums((self.id, shard as u8), READ_LIMIT))?))
        };
        for (shard, node, asked) in lacking.map(ask).collect::<Result<Vec<_>>>()? {
            let mut blocks = [0; SUMS_BYTES];
            node.judge(asked.bytes(&mut blocks))?;
            let header = shard::decode_header(&blocks)?;
            if (header.stripe, usize::from(header.index), header.geometry) != (self.id, shard, self.geometry)
            {
                return Err(Error::new(Kind::Io, "read: the header belongs to another shard"));
            }
            let table = shard::decode_table(&header, &blocks[HEADER_BYTES..])?;
            if let Some(known) = self.sums.get(shard) {
                // Another thread may already have stored the same checksums.
                drop(known.set(Sums { layout: header.layout, table }));
            }
        }
        Ok(())
    }

    /// Reads the shard ranges `pieces` into `out` in parallel, and verifies the checksum of every block.
    fn fetch(&self, pieces: &[Piece], mut out: &mut [u8]) -> Result<()> {
        let blocks = |piece: &Piece| {
            let start = piece.at / BLOCK_BYTES * BLOCK_BYTES;
            (start, (piece.at + piece.len).next_multiple_of(BLOCK_BYTES) - start)
        };
        let ask = |piece: &Piece| {
            let (node, (start, len)) = (self.node(piece.shard)?, blocks(piece));
            let (name, at) = ((self.id, piece.shard as u8), (HEADER_BYTES + start) as u64);
            Ok((node, node.judge(node.client.read(name, at, len, READ_LIMIT))?))
        };
        let asked = pieces.iter().map(ask).collect::<Result<Vec<_>>>()?;
        for (piece, (node, asked)) in pieces.iter().zip(asked) {
            let ((start, len), table) = (blocks(piece), &self.sums_of(piece.shard)?.table);
            let (own, rest) = out.split_at_mut(piece.len);
            let mut whole = Vec::new();
            let bytes = if len == own.len() {
                &mut *own
            } else {
                whole.resize(len, 0);
                &mut whole[..]
            };
            node.judge(asked.bytes(bytes))?;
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
