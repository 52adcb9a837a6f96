//! Copies data between files and GPU memory in several threads. Each thread alternates between two pinned buffers,
//! so that it reads the next chunk of a file while the GPU fetches the previous one.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use memmap2::{Advice, MmapMut};

use super::cuda::{Cuda, CudaStream};
use crate::{KernelError, cores};

/// The size of one transfer. A few concurrent transfers of this size keep the bus busy.
const CHUNK_BYTES: usize = 4 << 20;
/// The minimum and maximum number of copy threads for one call.
const THREADS: RangeInclusive<usize> = 2..=12;

/// A host buffer that is pinned if possible, so that the GPU can access it directly.
struct PinnedBuffer<'a> {
    gpu: &'a Cuda,
    memory: MmapMut,
    is_registered: bool,
}

impl<'a> PinnedBuffer<'a> {
    fn new(gpu: &'a Cuda) -> Result<Self, KernelError> {
        let memory = MmapMut::map_anon(CHUNK_BYTES);
        let mut memory = memory
            .map_err(|e| KernelError::new(format!("cannot allocate {CHUNK_BYTES} bytes of memory: {e}")))?;
        // Huge pages are pinned faster. Linux may have been built without them.
        let _ = memory.advise(Advice::HugePage);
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

/// A pinned buffer, and the stream that copies to and from it.
pub(super) struct Lane<'a> {
    stream: CudaStream<'a>,
    buffer: &'a mut [u8],
    /// Whether the GPU may still be reading the buffer.
    is_busy: bool,
}

impl Lane<'_> {
    fn wait(&mut self) -> Result<(), KernelError> {
        if std::mem::take(&mut self.is_busy) { self.stream.wait() } else { Ok(()) }
    }

    /// Reads a chunk of a file, and starts to copy it to the GPU.
    fn upload(&mut self, piece: &TransferRange<'_>, chunk: Range<usize>) -> Result<(), KernelError> {
        self.wait()?;
        let buffer = &mut self.buffer[..chunk.len()];
        piece.file.read_exact_at(buffer, chunk.start as u64).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => {
                KernelError::new(format!("a file ends before byte {}", chunk.end))
            }
            _ => KernelError::new(format!("reading a file: {e}")),
        })?;
        #[expect(unsafe_code, reason = "the GPU reads the buffer after the call returns")]
        // SAFETY: the lane waits for the copy before it uses the buffer again, and when it is dropped.
        unsafe { self.stream.start_upload(buffer, piece.memory + chunk.start as u64) }?;
        self.is_busy = true;
        Ok(())
    }

    /// Returns the contents of GPU memory at the address `from`.
    pub(super) fn download(&mut self, from: u64, bytes: usize) -> Result<&[u8], KernelError> {
        self.wait()?;
        self.stream.download(from, &mut self.buffer[..bytes])?;
        Ok(&self.buffer[..bytes])
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        // A lane is still busy only after an error, which has been reported.
        let _ = self.wait();
    }
}

/// Copies files to and from one GPU. It reuses its buffers, because pinning memory takes longer than filling it.
pub(super) struct Copier<'a> {
    pub(super) gpu: &'a Cuda,
    spare: Mutex<Vec<PinnedBuffer<'a>>>,
}

impl<'a> Copier<'a> {
    pub(super) const fn new(gpu: &'a Cuda) -> Self {
        Self { gpu, spare: Mutex::new(Vec::new()) }
    }

    /// Copies the file ranges to GPU memory.
    pub(super) fn upload(&self, pieces: &[TransferRange<'_>]) -> Result<(), KernelError> {
        self.for_each_chunk(pieces, |lanes, piece, chunk| {
            lanes.swap(0, 1);
            lanes[0].upload(piece, chunk)
        })
    }

    /// Copies the ranges from GPU memory to their files.
    pub(super) fn download(&self, pieces: &[TransferRange<'_>]) -> Result<(), KernelError> {
        self.for_each_chunk(pieces, |[lane, _], piece, chunk| {
            let bytes = lane.download(piece.memory + chunk.start as u64, chunk.len())?;
            let written = piece.file.write_all_at(bytes, chunk.start as u64);
            written.map_err(|e| KernelError::new(format!("writing a file: {e}")))
        })
    }

    /// Divides the ranges into chunks, and runs `work` on each chunk. The calls run in parallel and in no particular
    /// order. Stops at the first error.
    pub(super) fn for_each_chunk(
        &self,
        pieces: &[TransferRange<'_>],
        work: impl Fn(&mut [Lane<'_>; 2], &TransferRange<'_>, Range<usize>) -> Result<(), KernelError> + Sync,
    ) -> Result<(), KernelError> {
        let chunks = pieces.iter().flat_map(|piece| piece.chunks().map(move |chunk| (piece, chunk)));
        let chunks: Vec<_> = chunks.collect();
        let count = cores().clamp(*THREADS.start(), *THREADS.end()).min(chunks.len());
        let chunks = Mutex::new(chunks.into_iter());
        let next = || lock(&chunks).next();
        let copy = || {
            let Some(first) = next() else { return Ok(()) };
            let mut own = std::iter::once(first).chain(std::iter::from_fn(next));
            let copied =
                self.with_lanes(|lanes| own.try_for_each(|(piece, chunk)| work(lanes, piece, chunk)));
            // After an error, drain the queue so that the other threads stop too.
            copied.inspect_err(|_| while next().is_some() {})
        };
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for _ in 1..count {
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

    /// Lends two lanes to the calling thread, and waits for their copies afterwards.
    fn with_lanes(
        &self,
        work: impl FnOnce(&mut [Lane<'_>; 2]) -> Result<(), KernelError>,
    ) -> Result<(), KernelError> {
        // Creating a stream also makes the context current, which pinning needs.
        let [first, second] = [self.gpu.stream()?, self.gpu.stream()?];
        let mut buffers = [self.buffer()?, self.buffer()?];
        let [one, other] = &mut buffers;
        let mut lanes = [(first, one), (second, other)].map(|(stream, buffer)| Lane {
            stream,
            buffer: &mut buffer.memory,
            is_busy: false,
        });
        let worked = work(&mut lanes).and_then(|()| lanes.iter_mut().try_for_each(Lane::wait));
        drop(lanes);
        lock(&self.spare).extend(buffers);
        worked
    }

    fn buffer(&self) -> Result<PinnedBuffer<'a>, KernelError> {
        let spare = lock(&self.spare).pop();
        spare.map_or_else(|| PinnedBuffer::new(self.gpu), Ok)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
