//! A copy that comes from another node's, which may itself be growing; but for what this node has in shards.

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

/// Pieces that are asked for before the first is there. They come one after the other, so that each node of a chain is one or two
/// behind the one before it.
const UNDER_WAY: usize = 8;
/// So long the other node may say nothing.
const STILL: Duration = Duration::from_secs(2);
/// The same that what it has is not further: it may be the last of a long chain that has just begun.
const BEHIND: Duration = Duration::from_secs(5);
/// What the other one does not have yet is asked for again after this.
const PAUSE: Duration = Duration::from_millis(10);
/// Bytes mapped at once, whole huge pages: they count as the process's memory meanwhile.
const WINDOW: u64 = 32 << 20;

/// The mapped part of a copy.
struct Window<'a> {
    growing: &'a Growing,
    start: u64,
    map: Option<MmapMut>,
}

impl Window<'_> {
    /// Where a piece belongs; they come nearly in order.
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

/// Draw what lacks.
///
/// # Errors
/// `Interrupted` when something else is to be done, `NoSpace`; all others are of the other node.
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
    // One until it is there, so that none comes out of turn.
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
                // Those behind it come first now.
                under_way.push_back(ask(at, len)?);
            }
            Err(e) => return Err(e),
        }
    }
}
