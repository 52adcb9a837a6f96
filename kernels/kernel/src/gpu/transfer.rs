//! Copies data between files and GPU memory in several threads. Each thread reuses one pinned buffer, because
//! pinning a whole file takes longer than copying it.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, PoisonError};
use std::thread;

use memmap2::MmapMut;

use super::cuda::{Cuda, CudaStream};
use crate::{KernelError, cores};

/// The size of one transfer. A few concurrent transfers of this size keep the bus busy.
const CHUNK_BYTES: usize = 8 << 20;
/// The minimum and maximum number of copy threads. Two threads are needed to overlap file I/O with GPU
/// transfers. Eight threads saturate the bus.
const THREADS: RangeInclusive<usize> = 2..=8;

/// A host buffer that is pinned if possible, so that the GPU can access it directly.
struct PinnedBuffer<'a> {
    gpu: &'a Cuda,
    memory: MmapMut,
    is_registered: bool,
}

impl<'a> PinnedBuffer<'a> {
    fn new(gpu: &'a Cuda, bytes: usize) -> Result<Self, KernelError> {
        let memory = MmapMut::map_anon(bytes);
        let mut memory =
            memory.map_err(|e| KernelError::new(format!("cannot allocate {bytes} bytes of memory: {e}")))?;
        // If pinning fails, copies still work but are slower.
        let is_registered = gpu.register(&mut memory);
        Ok(Self { gpu, memory, is_registered })
    }
}

impl Drop for PinnedBuffer<'_> {
    fn drop(&mut self) {
        if self.is_registered {
            self.gpu.unregister(&mut self.memory);
        }
    }
}

/// A byte range of a file to transfer to or from GPU memory.
pub(super) struct TransferRange<'a> {
    pub(super) file: &'a File,
    pub(super) range: Range<usize>,
    /// The GPU address that corresponds to offset 0 of the file.
    pub(super) memory: u64,
}

impl TransferRange<'_> {
    fn chunks(&self) -> impl Iterator<Item = Range<usize>> {
        let end = self.range.end;
        self.range.clone().step_by(CHUNK_BYTES).map(move |start| start..end.min(start + CHUNK_BYTES))
    }
}

/// Copies the file ranges to GPU memory.
pub(super) fn upload(gpu: &Cuda, pieces: &[TransferRange<'_>]) -> Result<(), KernelError> {
    for_each_chunk(gpu, pieces, 1, |stream, buffer, piece, chunk| {
        let buffer = &mut buffer[..chunk.len()];
        piece.file.read_exact_at(buffer, chunk.start as u64).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => {
                KernelError::new(format!("a file ends before byte {}", chunk.end))
            }
            _ => KernelError::new(format!("reading a file: {e}")),
        })?;
        stream.upload(buffer, piece.memory + chunk.start as u64)
    })
}

/// Copies the ranges from GPU memory to their files.
pub(super) fn download(gpu: &Cuda, pieces: &[TransferRange<'_>]) -> Result<(), KernelError> {
    for_each_chunk(gpu, pieces, 1, |stream, buffer, piece, chunk| {
        let buffer = &mut buffer[..chunk.len()];
        stream.download(piece.memory + chunk.start as u64, buffer)?;
        let written = piece.file.write_all_at(buffer, chunk.start as u64);
        written.map_err(|e| KernelError::new(format!("writing a file: {e}")))
    })
}

/// Divides the ranges into chunks, and runs the callback `work` on each chunk. The calls run in parallel and
/// in no particular order. Stops at the first error.
///
/// Each thread has its own buffer. The `parts_at_once` argument is the size of that buffer, in chunks.
pub(super) fn for_each_chunk(
    gpu: &Cuda,
    pieces: &[TransferRange<'_>],
    parts_at_once: usize,
    work: impl Fn(&CudaStream<'_>, &mut [u8], &TransferRange<'_>, Range<usize>) -> Result<(), KernelError> + Sync,
) -> Result<(), KernelError> {
    let chunks = pieces.iter().flat_map(|piece| piece.chunks().map(move |chunk| (piece, chunk)));
    let chunks: Vec<_> = chunks.collect();
    let (count, bytes) = (chunks.len(), chunks.iter().map(|(_, chunk)| chunk.len()).max().unwrap_or(0));
    let chunks = Mutex::new(chunks.into_iter());
    let next = || chunks.lock().unwrap_or_else(PoisonError::into_inner).next();
    let copy = || {
        let Some(mut now) = next() else { return Ok(()) };
        let stream = gpu.stream()?;
        let mut buffer = PinnedBuffer::new(gpu, parts_at_once * bytes)?;
        loop {
            work(&stream, &mut buffer.memory, now.0, now.1)?;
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
        let panicked = |_| Err(KernelError::new("a copy thread panicked"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).fold(own, Result::and)
    })
}
