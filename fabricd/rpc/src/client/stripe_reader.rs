//! Reads a stripe from its storage nodes, verifies every block, and decodes the data of unreachable nodes.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::shard::{self, HEADER_BYTES};
use kos_code::stripe::{self, ShardRange};
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Error, Geometry, Kind, Result, StripeId};

use super::direct_node::{DirectIoNode, READ_TIMEOUT};
use crate::limits::BATCHED_READ_BYTES_MAX;
use crate::peer::server::CHECKSUMS_BYTES;
use crate::peer::shard_transport::{ShardRead, Transfer};

/// How long the mount keeps the shard locations of a stripe that has an unreachable node. After that time,
/// the leader may have rebuilt the shard elsewhere.
const DEGRADED_LIFETIME: Duration = Duration::from_secs(5);

thread_local! {
    /// Holds the shards that a degraded read needs only for decoding, at most one stripe. Reuse avoids page faults.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A range of one shard, and the buffer for its data.
type Piece<'a> = (ShardRange, &'a mut [u8]);

/// The cached shard locations and checksums of one stripe.
pub(super) struct LocatedStripe {
    id: StripeId,
    geometry: Geometry,
    len: usize,
    /// The node of each shard, or `None` if that node is unreachable.
    nodes: Vec<Option<Arc<DirectIoNode>>>,
    /// How the stripe is compressed. Any shard's header says so.
    layout: OnceLock<Layout>,
    /// The block checksums of each shard.
    checksums: Vec<OnceLock<Vec<u32>>>,
    located_at: Instant,
}

/// Returns the offset and length of the whole blocks that contain a range.
const fn blocks_of(range: ShardRange) -> (usize, usize) {
    let start = range.at / BLOCK_BYTES * BLOCK_BYTES;
    (start, (range.at + range.len).next_multiple_of(BLOCK_BYTES) - start)
}

fn too_few_nodes() -> Error {
    Error::new(Kind::TimedOut, "read: too few nodes are reachable")
}

impl LocatedStripe {
    pub(super) fn new(
        id: StripeId,
        geometry: Geometry,
        len: usize,
        mut nodes: Vec<Option<Arc<DirectIoNode>>>,
    ) -> Self {
        nodes.resize(geometry.n(), None);
        let checksums = vec![OnceLock::new(); geometry.n()];
        Self { id, geometry, len, nodes, layout: OnceLock::new(), checksums, located_at: Instant::now() }
    }

    pub(super) fn is_current(&self) -> bool {
        self.reachable_shards().count() == self.nodes.len() || self.located_at.elapsed() < DEGRADED_LIFETIME
    }

    fn reachable_shards(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|&shard| self.node(shard).is_some())
    }

    fn node(&self, shard: usize) -> Option<&DirectIoNode> {
        self.nodes[shard].as_ref().filter(|node| node.is_readable((self.id, shard as u8))).map(|node| &**node)
    }

    /// Reads a range of the stripe. If a node is unreachable, decodes its data from the other shards. Any other
    /// error, such as a checksum mismatch, is returned so that the leader reads the stripe and repairs it.
    pub(super) fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        if at.saturating_add(out.len()) > self.len {
            return Err(Error::new(Kind::Invalid, "read: outside the stripe"));
        }
        match self.read_once(at, out) {
            // The node that failed is now in its backoff, so the second attempt avoids it.
            Err(e) if e.kind() == Kind::TimedOut => self.read_once(at, out),
            read => read,
        }
    }

    fn read_once(&self, at: usize, out: &mut [u8]) -> Result<()> {
        if self.layout.get().is_none() {
            let (shard, node) = (0..self.nodes.len())
                .find_map(|shard| Some((shard, self.node(shard)?)))
                .ok_or_else(too_few_nodes)?;
            if node.expects_compression.load(Ordering::Relaxed) {
                let request = [ShardRead::Checksums((self.id, shard as u8))];
                self.receive_checksums(
                    shard,
                    node,
                    &mut *node.record_failure(node.transport.start_reads(&request, READ_TIMEOUT))?,
                )?;
            } else {
                // Save a round trip by assuming that the stripe is not compressed. The headers arrive with the data,
                // and show whether that was right.
                let read = self.read_coded(self.len, at, out);
                if self.layout.get().is_none_or(|layout| layout.chunks.is_empty()) {
                    return read;
                }
            }
        }
        let layout = self.layout.get().ok_or_else(|| Error::new(Kind::Io, "read: no shard header"))?;
        layout.read(at, out, |from, part| self.read_coded(layout.coded_len(), from, part))
    }

    /// Reads a range of the stripe's data as it is stored, which is `coded_len` bytes long after compression.
    fn read_coded(&self, coded_len: usize, at: usize, mut out: &mut [u8]) -> Result<()> {
        let (mut present, mut missing) = (Vec::new(), Vec::new());
        for range in stripe::locate(self.geometry, coded_len, at, out.len()) {
            let (own, rest) = out.split_at_mut(range.len);
            if self.node(range.shard).is_some() { &mut present } else { &mut missing }.push((range, own));
            out = rest;
        }
        if missing.is_empty() {
            return self.fetch(&mut present);
        }
        let mut scratch = SCRATCH.take();
        let read = self.fetch_and_decode(present, missing, &mut scratch);
        SCRATCH.set(scratch);
        read
    }

    /// Fetches the reachable pieces, and decodes the missing ones. Pieces that are fetched anyway also serve for
    /// decoding, so reading a whole stripe transfers no more data than usual.
    fn fetch_and_decode<'a>(
        &self,
        mut pieces: Vec<Piece<'a>>,
        missing: Vec<Piece<'_>>,
        scratch: &'a mut Vec<u8>,
    ) -> Result<()> {
        let (at, end) = missing
            .iter()
            .fold((usize::MAX, 0), |(at, end), (range, _)| (at.min(range.at), end.max(range.at + range.len)));
        let is_source = |range: &ShardRange| range.at <= at && end <= range.at + range.len;
        let reused: Vec<_> =
            pieces.iter().filter(|(range, _)| is_source(range)).map(|(range, _)| range.shard).collect();
        let (needed, len) = (self.geometry.k() - reused.len(), end - at);
        let extra: Vec<_> =
            self.reachable_shards().filter(|shard| !reused.contains(shard)).take(needed).collect();
        if extra.len() < needed {
            return Err(too_few_nodes());
        }
        scratch.resize(scratch.len().max(needed * len), 0);
        pieces.extend(
            extra.into_iter().map(|shard| ShardRange { shard, at, len }).zip(scratch.chunks_mut(len)),
        );
        self.fetch(&mut pieces)?;
        pieces.retain(|(range, _)| is_source(range));
        missing.into_iter().try_for_each(|(wanted, out)| {
            let sources: Vec<_> = pieces
                .iter()
                .map(|(range, data)| (range.shard, &data[wanted.at - range.at..][..wanted.len]))
                .collect();
            stripe::decode(self.geometry, &sources, [(wanted.shard, out)])
        })
    }

    /// Reads the pieces from their nodes in parallel. A shard's first read also brings its checksums.
    fn fetch(&self, pieces: &mut [Piece<'_>]) -> Result<()> {
        if let [(range, out)] = pieces
            && range.len <= BATCHED_READ_BYTES_MAX
            && self.checksums[range.shard].get().is_some()
        {
            let node = self.node(range.shard).ok_or_else(too_few_nodes)?;
            let start = |reads: &[ShardRead]| node.transport.start_reads(reads, READ_TIMEOUT);
            return self.receive_blocks(*range, out, |blocks| {
                node.record_outcome(node.small_reads.read(self.request(*range), blocks, start))
            });
        }
        let start = |(range, _): &Piece<'_>| {
            let (node, has_checksums) = (
                self.node(range.shard).ok_or_else(too_few_nodes)?,
                self.checksums[range.shard].get().is_some(),
            );
            let reads = [ShardRead::Checksums((self.id, range.shard as u8)), self.request(*range)];
            Ok((
                node,
                has_checksums,
                node.record_failure(
                    node.transport.start_reads(&reads[usize::from(has_checksums)..], READ_TIMEOUT),
                )?,
            ))
        };
        let (transfers, mut result) = (pieces.iter().map(start).collect::<Result<Vec<_>>>()?, Ok(()));
        for ((range, out), (node, has_checksums, mut transfer)) in pieces.iter_mut().zip(transfers) {
            if !has_checksums {
                self.receive_checksums(range.shard, node, &mut *transfer)?;
            }
            match self.receive_blocks(*range, out, |blocks| node.record_outcome(transfer.receive(blocks))) {
                Err(e) if e.kind() == Kind::TimedOut => return Err(e),
                // Continue after other errors, because a connection with an unread response cannot be reused.
                received => result = result.and(received),
            }
        }
        result
    }

    const fn request(&self, range: ShardRange) -> ShardRead {
        let (start, len) = blocks_of(range);
        // The casts are safe, because a stripe has at most 20 shards and 4 MiB.
        ShardRead::Range {
            shard: (self.id, range.shard as u8),
            at: (HEADER_BYTES + start) as u64,
            len: len as u32,
        }
    }

    fn receive_checksums(
        &self,
        shard: usize,
        node: &DirectIoNode,
        transfer: &mut dyn Transfer,
    ) -> Result<()> {
        let mut blocks = [0; CHECKSUMS_BYTES];
        node.record_outcome(transfer.receive(&mut blocks))?;
        let header = shard::decode_header(&blocks)?;
        if (header.stripe, usize::from(header.index), header.geometry, header.layout.user_len)
            != (self.id, shard, self.geometry, self.len)
        {
            return Err(Error::new(Kind::Io, "read: the header belongs to another shard"));
        }
        let table = shard::decode_table(&header, &blocks[HEADER_BYTES..])?;
        node.expects_compression.store(!header.layout.chunks.is_empty(), Ordering::Relaxed);
        // Store the layout first. A read that has verified its data must also know whether that data is compressed.
        self.layout.get_or_init(|| header.layout);
        self.checksums[shard].get_or_init(|| table);
        Ok(())
    }

    /// Gets the blocks that contain a range from the callback, verifies them, and stores the range in `out`.
    fn receive_blocks(
        &self,
        range: ShardRange,
        out: &mut [u8],
        receive: impl FnOnce(&mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let (start, len) = blocks_of(range);
        let mut padded = (len != out.len()).then(|| vec![0; len]);
        let blocks = padded.as_deref_mut().unwrap_or(out);
        receive(blocks)?;
        if !self.checksums[range.shard]
            .get()
            .is_some_and(|table| shard::verify_blocks(blocks, start / BLOCK_BYTES, table))
        {
            return Err(Error::new(Kind::Io, "read: checksum mismatch"));
        }
        if let Some(padded) = padded {
            out.copy_from_slice(&padded[range.at - start..][..range.len]);
        }
        Ok(())
    }
}
