//! Fills a cache entry by reading the file's stripes from the nodes that store their shards, several stripes
//! in parallel.

use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use kos_rpc::{Address, Client, Identity, Options, followed};
use kos_types::fabric::{Files as _, Stripes as _};
use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Error, Extent, Kind, Result, Source, lock};
use memmap2::MmapMut;

use super::Near;
use super::growing::{Growing, populate};
use super::table::PIECE;
use crate::sync::thread::Stop;

/// Size of the range that a thread fetches at a time. For a sequentially written file, this is one stripe.
const PART: u64 = STRIPE_BYTES_MAX as u64;
/// Number of fetch threads. More threads would saturate a slow link and starve the traffic of other nodes.
const THREADS: usize = 2;
/// Maximum number of retries for a range whose extents compaction moves during the fetch.
const TRIES_MAX: u32 = 16;
/// How long to wait for an unreachable leader.
const PATIENCE: Duration = Duration::from_secs(1);

/// Connects to the leader as a read-only client without a mount, in order to look up extents.
pub(super) fn connect(state: &Path) -> Result<Client> {
    let first =
        followed(state).ok_or_else(|| Error::new(Kind::NotFound, "the address of the leader is unknown"))?;
    let server = Address::machine(&first.to_string(), Identity::of(state)?)?;
    let options = Options { server, dir: String::new(), source: String::new(), patience: PATIENCE };
    Client::connect(options, PATIENCE)
}

struct Drawing<'a> {
    near: &'a Near,
    growing: &'a Growing,
    client: &'a Client,
    /// The offset of the next range that no thread has claimed yet.
    next: Mutex<u64>,
}

/// Fetches the rest of a cache entry from the file's shards.
///
/// # Errors
/// `Interrupted` if the fetch was cancelled; `Stale` if the file has changed; `NoSpace`; `Io`.
pub(super) fn draw(near: &Near, growing: &Growing, client: &Client, stop: &Stop) -> Result<()> {
    let next = near.there(growing)?;
    let parts = (growing.file.size - next).div_ceil(PART);
    let drawing = Drawing { near, growing, client, next: Mutex::new(next) };
    thread::scope(|scope| {
        let others = (1..THREADS as u64).take_while(|&thread| thread < parts);
        let others: Vec<_> = others.map(|_| scope.spawn(|| drawing.run(|| false))).collect();
        let own = drawing.run(|| stop.is_set());
        let panicked = |_| Err(Error::new(Kind::Io, "cache: a thread panicked"));
        others.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).fold(own, Result::and)
    })
}

impl Drawing<'_> {
    /// Fetches ranges until the file is complete. After an error, no thread starts another range.
    fn run(&self, stops: impl Fn() -> bool) -> Result<()> {
        let run = || {
            while let Some(part) = self.take()? {
                if stops() {
                    return Err(Error::new(Kind::Interrupted, "cache: the node is stopping"));
                }
                self.fill(part)?;
            }
            Ok(())
        };
        run().inspect_err(|_| *lock(&self.next) = self.growing.file.size)
    }

    /// Claims the next range to fetch. A range longer than `PART` is a hole, for which nothing needs to be
    /// written.
    fn take(&self) -> Result<Option<Range<u64>>> {
        let size = self.growing.file.size;
        let mut next = lock(&self.next);
        let start = *next;
        if start >= size {
            return Ok(None);
        }
        let mut end = (start / PART + 1) * PART;
        if !self.growing.is_dense {
            // Skip a hole in one step, because it can span exbibytes.
            let first = self
                .client
                .extents(self.growing.file.seal.ino, start, size - start)?
                .extents
                .into_iter()
                .next();
            let hole =
                first.filter(|first| first.source == Source::Hole).map_or(0, |hole| hole.off + hole.len);
            end = end.max(if hole == size { size } else { hole / PART * PART });
        }
        *next = end.min(size);
        Ok(Some(start..*next))
    }

    fn fill(&self, part: Range<u64>) -> Result<()> {
        if part.end - part.start > PART {
            return self.near.arrived(self.growing, part, &[]);
        }
        let mut map = self.growing.map(part.clone())?;
        let (mut at, mut tries) = (part.start, 0);
        while at < part.end {
            let extents = self.client.extents(self.growing.file.seal.ino, at, part.end - at)?.extents;
            if extents.is_empty() {
                return Err(Error::new(Kind::Stale, "cache: the file was truncated"));
            }
            for extent in &extents {
                match self.fill_extent(extent, &mut map, (extent.off - part.start) as usize) {
                    // Compaction has moved the data, so fetch the extents again.
                    Err(e) if e.kind() == Kind::NotFound && tries < TRIES_MAX => {
                        tries += 1;
                        break;
                    }
                    other => other?,
                }
                at = extent.off + extent.len;
            }
        }
        let sums: Vec<u32> = if self.growing.is_dense {
            map.chunks(PIECE).map(kos_code::checksum).collect()
        } else {
            Vec::new()
        };
        self.near.arrived(self.growing, part, &sums)
    }

    fn fill_extent(&self, extent: &Extent, to: &mut MmapMut, off: usize) -> Result<()> {
        let range = off..off + extent.len as usize;
        if !self.growing.is_dense {
            if extent.source == Source::Hole {
                return Ok(());
            }
            populate(to, off / BLOCK_BYTES * BLOCK_BYTES..range.end)?;
        }
        match &extent.source {
            // Zero the range explicitly: an earlier attempt may have left a corrupted block from another node
            // here.
            Source::Hole => to[range].fill(0),
            Source::Inline(bytes) => to[range].copy_from_slice(bytes),
            &Source::Stripe(id, from) => self.client.read_stripe(id, from, &mut to[range])?,
        }
        Ok(())
    }
}
