//! Fills a cache entry from another node's cache. That node may still be fetching the file itself, so nodes
//! form a pipelined chain. Blocks that are in this node's own shards are read locally.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kos_rpc::ShardClient;
use kos_types::{Error, Kind, Result};
use memmap2::MmapMut;

use super::Near;
use super::growing::Growing;
use super::own::Own;
use super::table::PIECE;
use crate::sync::thread::Stop;

/// Maximum number of block requests in flight. Blocks arrive in order, so each node of a chain is only one or
/// two blocks behind its source.
const UNDER_WAY: usize = 8;
/// Timeout for any response from the source node.
const STILL: Duration = Duration::from_secs(2);
/// How long to keep retrying while the source node responds but does not have the next block. It may be at
/// the end of a long chain that has just started.
const BEHIND: Duration = Duration::from_secs(5);
/// Delay before requesting a block again that the source node did not have yet.
const PAUSE: Duration = Duration::from_millis(10);
/// Size of the part of a cache entry that is mapped at once, a multiple of the huge page size. It is limited
/// because mapped pages count towards the process's memory.
const WINDOW: u64 = 32 << 20;

/// The part of a cache entry that is currently mapped for writing.
struct Window<'a> {
    growing: &'a Growing,
    start: u64,
    map: Option<MmapMut>,
}

impl Window<'_> {
    /// Returns the buffer for the block at offset `at`, and moves the window if necessary. That is rare,
    /// because blocks arrive almost in order.
    fn piece(&mut self, at: u64, len: usize) -> Result<&mut [u8]> {
        let start = at / WINDOW * WINDOW;
        if self.map.is_none() || self.start != start {
            self.map = None;
            self.start = start;
        }
        let map = match self.map.take() {
            Some(map) => map,
            None => self.growing.map(start..self.growing.file.size.min(start + WINDOW))?,
        };
        let from = (at - start) as usize;
        Ok(&mut self.map.insert(map)[from..from + len])
    }
}

/// Fetches the rest of a cache entry from the node `from`.
///
/// # Errors
/// `Interrupted` if the fetch was cancelled; `NoSpace` if memory is full. Any other error is attributed to
/// the source node.
pub(super) fn draw(
    near: &Near,
    growing: &Growing,
    (own, from): (&Own<'_>, &ShardClient),
    stop: &Stop,
) -> Result<()> {
    let (size, mut next) = (growing.file.size, near.there(growing)?);
    let pieces = from.pieces(STILL)?;
    let ask = |at, len| pieces.ask(growing.file.seal, at, len).map(|()| (at, len));
    let go_on = || {
        let ends = || Error::new(Kind::Interrupted, "cache: the node is stopping");
        if stop.is_set() { Err(ends()) } else { Ok(()) }
    };
    let mut window = Window { growing, start: 0, map: None };
    // Request one block at a time until the source delivers one, so that retries do not reorder the blocks.
    let mut max = 1;
    let (mut under_way, mut heard) = (VecDeque::<(u64, usize)>::new(), Instant::now());
    loop {
        while under_way.len() < max && next < size {
            go_on()?;
            let len = (size - next).min(PIECE as u64) as usize;
            let bytes = window.piece(next, len)?;
            if own.read(next, bytes) {
                near.arrived(growing, next..next + len as u64, &[kos_code::checksum(bytes)])?;
            } else {
                under_way.push_back(ask(next, len)?);
            }
            next += len as u64;
        }
        let Some((at, len)) = under_way.pop_front() else { return Ok(()) };
        go_on()?;
        let bytes = window.piece(at, len)?;
        match pieces.hear(bytes) {
            Ok(sum) if sum == kos_code::checksum(bytes) => {
                near.arrived(growing, at..at + len as u64, &[sum])?;
                (heard, max) = (Instant::now(), UNDER_WAY);
            }
            Ok(_) => return Err(Error::new(Kind::Io, "received a damaged block")),
            Err(e) if e.kind() == Kind::NotFound && heard.elapsed() < BEHIND => {
                near.there(growing)?;
                max = 1;
                stop.sleep(PAUSE);
                // The repeated request queues behind the requests that are already in flight.
                under_way.push_back(ask(at, len)?);
            }
            Err(e) => return Err(e),
        }
    }
}
