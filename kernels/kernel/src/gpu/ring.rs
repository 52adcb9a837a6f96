//! Copies data between files and GPU memory in several threads. Each thread reuses one pinned buffer, because
//! pinning a whole file takes longer than copying it.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, PoisonError};
use std::thread;

use memmap2::MmapMut;

use super::cuda::{Cuda, Lane};
use crate::{Failed, cores};

/// The size of one transfer. A few concurrent transfers of this size keep the bus busy.
const PART_BYTES: usize = 8 << 20;
/// The range for the number of copy threads. Two threads overlap file I/O with GPU transfers, and eight
/// saturate the bus.
const THREADS: RangeInclusive<usize> = 2..=8;

/// A host buffer that is pinned if possible, so that the GPU can access it directly.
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
        // If pinning fails, copies still work but are slower.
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

/// A byte range of a file to transfer to or from GPU memory.
pub(super) struct Piece<'a> {
    pub(super) file: &'a File,
    pub(super) range: Range<usize>,
    /// The GPU address that corresponds to offset 0 of the file.
    pub(super) memory: u64,
}

impl Piece<'_> {
    fn parts(&self) -> impl Iterator<Item = Range<usize>> {
        let end = self.range.end;
        self.range.clone().step_by(PART_BYTES).map(move |start| start..end.min(start + PART_BYTES))
    }
}

/// Copies the file ranges to GPU memory.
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

/// Copies the ranges from GPU memory to their files.
pub(super) fn fetch(gpu: &Cuda, pieces: &[Piece<'_>]) -> Result<(), Failed> {
    each(gpu, pieces, 1, |lane, buffer, piece, part| {
        let buffer = &mut buffer[..part.len()];
        lane.fetch(piece.memory + part.start as u64, buffer)?;
        let written = piece.file.write_all_at(buffer, part.start as u64);
        written.map_err(|e| Failed::new(format!("writing a file: {e}")))
    })
}

/// Divides the ranges into chunks and calls `work` on each, in parallel and in no particular order. Each
/// thread's buffer holds `parts_at_once` chunks. Stops at the first error.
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
        // After an error, drain the queue so that the other threads stop too.
        copy().inspect_err(|_| while next().is_some() {})
    };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 1..cores().clamp(*THREADS.start(), *THREADS.end()).min(count) {
            match thread::Builder::new().spawn_scoped(scope, copy) {
                Ok(thread) => threads.push(thread),
                // A failed spawn is not fatal, because the other threads take over the work.
                Err(e) => eprintln!("kernel: cannot start a thread: {e}"),
            }
        }
        let own = copy();
        let panicked = |_| Err(Failed::new("a copy thread panicked"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).fold(own, Result::and)
    })
}
