//! Copies between files and the device by several threads, each with a buffer that is pinned once: to pin a region takes longer
//! than to copy it.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, PoisonError};
use std::thread;

use memmap2::MmapMut;

use super::cuda::{Cuda, Lane};
use crate::{Failed, cores};

/// Bytes that are copied at once: a few of them keep the bus busy.
const PART_BYTES: usize = 8 << 20;
/// One fills its buffer while another one's is under way; the most fill the bus.
const THREADS: RangeInclusive<usize> = 2..=8;

/// Memory of this process that the device reaches itself.
struct Buffer<'a> {
    gpu: &'a Cuda,
    memory: MmapMut,
    is_registered: bool,
}

impl<'a> Buffer<'a> {
    fn new(gpu: &'a Cuda, bytes: usize) -> Result<Self, Failed> {
        let memory = MmapMut::map_anon(bytes);
        let mut memory =
            memory.map_err(|e| Failed::new(format!("cannot allocate {bytes} bytes of memory: {e}")))?;
        // Without it copies are slower.
        let is_registered = gpu.register(&mut memory);
        Ok(Self { gpu, memory, is_registered })
    }
}

impl Drop for Buffer<'_> {
    fn drop(&mut self) {
        if self.is_registered {
            self.gpu.unregister(&mut self.memory);
        }
    }
}

/// Bytes of a file that lie, or are to lie, in the device's memory.
pub(super) struct Piece<'a> {
    pub(super) file: &'a File,
    pub(super) range: Range<usize>,
    /// Where the file's first byte has its place.
    pub(super) memory: u64,
}

impl Piece<'_> {
    fn parts(&self) -> impl Iterator<Item = Range<usize>> {
        let end = self.range.end;
        self.range.clone().step_by(PART_BYTES).map(move |start| start..end.min(start + PART_BYTES))
    }
}

/// Copy them to the device.
pub(super) fn send(gpu: &Cuda, pieces: &[Piece<'_>]) -> Result<(), Failed> {
    each(gpu, pieces, 1, |lane, buffer, piece, part| {
        let buffer = &mut buffer[..part.len()];
        piece.file.read_exact_at(buffer, part.start as u64).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => Failed::new(format!("a file ends before byte {}", part.end)),
            _ => Failed::new(format!("reading a file: {e}")),
        })?;
        lane.send(buffer, piece.memory + part.start as u64)
    })
}

/// Copy them to their files.
pub(super) fn fetch(gpu: &Cuda, pieces: &[Piece<'_>]) -> Result<(), Failed> {
    each(gpu, pieces, 1, |lane, buffer, piece, part| {
        let buffer = &mut buffer[..part.len()];
        lane.fetch(piece.memory + part.start as u64, buffer)?;
        let written = piece.file.write_all_at(buffer, part.start as u64);
        written.map_err(|e| Failed::new(format!("writing a file: {e}")))
    })
}

/// Do the work for all parts of the pieces, in no order, with a buffer for so many of them. The first failure ends it.
pub(super) fn each(
    gpu: &Cuda,
    pieces: &[Piece<'_>],
    parts_at_once: usize,
    work: impl Fn(&Lane<'_>, &mut [u8], &Piece<'_>, Range<usize>) -> Result<(), Failed> + Sync,
) -> Result<(), Failed> {
    let parts = pieces.iter().flat_map(|piece| piece.parts().map(move |part| (piece, part)));
    let parts: Vec<_> = parts.collect();
    let (count, bytes) = (parts.len(), parts.iter().map(|(_, part)| part.len()).max().unwrap_or(0));
    let parts = Mutex::new(parts.into_iter());
    let next = || parts.lock().unwrap_or_else(PoisonError::into_inner).next();
    let copy = || {
        let Some(mut now) = next() else { return Ok(()) };
        let lane = gpu.lane()?;
        let mut buffer = Buffer::new(gpu, parts_at_once * bytes)?;
        loop {
            work(&lane, &mut buffer.memory, now.0, now.1)?;
            let Some(next) = next() else { return Ok(()) };
            now = next;
        }
    };
    let copy = || {
        // The others need not go on, either.
        copy().inspect_err(|_| while next().is_some() {})
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 1..cores().clamp(*THREADS.start(), *THREADS.end()).min(count) {
            match thread::Builder::new().spawn_scoped(scope, copy) {
                Ok(thread) => threads.push(thread),
                // Fewer threads do the same work.
                Err(e) => eprintln!("kernel: cannot start a thread: {e}"),
            }
        }
        let own = copy();
        let panicked = |_| Err(Failed::new("a copy thread panicked"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).fold(own, Result::and)
    })
}
