//! A copy that comes from the nodes that have the file's shards, several stripes at a time.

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

/// What one thread fills at a time: a stripe, where the file was written in one go.
const PART: u64 = STRIPE_BYTES_MAX as u64;
/// More of them fill a slow link so that other nodes hardly get a word in.
const THREADS: usize = 2;
/// How often a part follows extents that move away under it.
const TRIES_MAX: u32 = 16;
/// For a leader that is away.
const PATIENCE: Duration = Duration::from_secs(1);

/// Ask the leader where bytes are, as somebody who mounts nothing.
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
    /// Where the next part begins.
    next: Mutex<u64>,
}

/// Draw what lacks.
///
/// # Errors
/// `Interrupted` when something else is to be done; `Stale` when the file is another one by now; `NoSpace`, `Io`.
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
    /// Fill one part after the other. After an error nobody begins another one.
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

    /// The next part; a longer one is a hole, and the copy has it already.
    fn take(&self) -> Result<Option<Range<u64>>> {
        let size = self.growing.file.size;
        let mut next = lock(&self.next);
        let start = *next;
        if start >= size {
            return Ok(None);
        }
        let mut end = (start / PART + 1) * PART;
        if !self.growing.is_dense {
            // Files may be exbibytes of it.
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
                    // Compaction has put its bytes elsewhere.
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
            // A piece of another node may have been there that was damaged.
            Source::Hole => to[range].fill(0),
            Source::Inline(bytes) => to[range].copy_from_slice(bytes),
            &Source::Stripe(id, from) => self.client.read_stripe(id, from, &mut to[range])?,
        }
        Ok(())
    }
}
