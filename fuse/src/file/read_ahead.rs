//! Reads stripes in the background, ahead of a program that reads a file sequentially.
//!
//! While other mounts exist, read(2) bypasses the page cache, so the kernel does no read-ahead. The data is
//! buffered here by stripe and needs no lease, because a stripe never changes.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZero;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::fabric::Stripes;
use kos_types::{Result, StripeId, lock};

/// The largest background read. With the default erasure code, this is one shard of a full stripe.
const CHUNK_BYTES: u64 = 1 << 20;
/// The maximum number of chunks that one mount buffers.
const CHUNKS_MAX: usize = 128;
const WORKERS_MAX: usize = 16;
/// Read-ahead starts once a program has read this many consecutive bytes and continues to read sequentially.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
/// The maximum read-ahead distance is this many bytes times the maximum number of worker threads.
const WINDOW_BYTES_PER_WORKER: u64 = 4 << 20;
/// The number of sequential readers that are tracked for each file.
const STREAMS_MAX: usize = 16;
/// An idle worker exits after this time, and a chunk that no program has read is dropped.
const IDLE: Duration = Duration::from_secs(5);

/// A series of reads in which each starts where the previous one ended. All fields are file offsets.
#[derive(Debug, Clone, Copy)]
struct Stream {
    start: u64,
    next: u64,
    /// The end of the range that has been read ahead.
    requested_to: u64,
}

/// Detects the sequential readers of one file.
#[derive(Debug, Default)]
pub(super) struct Streams(VecDeque<Stream>);

impl Streams {
    /// Records a read, and returns the file range to read ahead, if any. The read-ahead distance equals the
    /// number of bytes that the program has read sequentially so far, up to `window_max` bytes. Little is
    /// therefore wasted if the program stops early.
    pub(super) fn observe(&mut self, (off, len): (u64, u64), window_max: u64) -> Option<Range<u64>> {
        let known = self.0.iter().position(|stream| stream.next == off).and_then(|at| self.0.remove(at));
        let mut stream = known.unwrap_or(Stream { start: off, next: off, requested_to: off });
        stream.next = off.saturating_add(len);
        let window = (off - stream.start).min(window_max);
        // Advance in large steps, so that small reads do not cause small requests.
        let step = (window / 2).next_power_of_two().min(CHUNK_BYTES);
        let ahead = stream.requested_to.max(stream.next)..stream.next.saturating_add(window) / step * step;
        let ahead = Some(ahead).filter(|ahead| window >= WINDOW_BYTES_MIN && !ahead.is_empty());
        stream.requested_to = ahead.as_ref().map_or(stream.requested_to, |ahead| ahead.end);
        self.0.truncate(STREAMS_MAX - 1);
        self.0.push_front(stream);
        ahead
    }
}

/// A range of a stripe that is read ahead.
struct Chunk {
    stripe: StripeId,
    range: Range<u64>,
    created: Instant,
    /// The chunk's data, or `None` if reading it failed. The first thread that needs the data reads it from
    /// the stripe.
    data: OnceLock<Option<Vec<u8>>>,
}

#[derive(Default)]
struct ReadAheadState {
    chunks: BTreeMap<(StripeId, u64), Arc<Chunk>>,
    /// The keys of the chunks that no worker has picked up yet.
    queue: VecDeque<(StripeId, u64)>,
    /// The buffers of consumed chunks. Reusing them avoids page faults.
    spare: Vec<Vec<u8>>,
    workers: usize,
}

/// The read-ahead buffers and threads of one mount.
pub(super) struct ReadAhead {
    state: Mutex<ReadAheadState>,
    queued: Condvar,
    workers_max: usize,
}

impl Default for ReadAhead {
    fn default() -> Self {
        let workers_max = thread::available_parallelism().map_or(1, NonZero::get).clamp(2, WORKERS_MAX);
        Self { state: Mutex::default(), queued: Condvar::new(), workers_max }
    }
}

impl ReadAhead {
    pub(super) const fn window_max(&self) -> u64 {
        self.workers_max as u64 * WINDOW_BYTES_PER_WORKER
    }

    /// Starts reading a range of a stripe in the background. Skips whatever does not fit into the read-ahead
    /// buffers.
    pub(super) fn request<F: Stripes + 'static>(
        self: &Arc<Self>,
        fabric: &Arc<F>,
        stripe: StripeId,
        mut range: Range<u64>,
    ) {
        let mut state = lock(&self.state);
        while !range.is_empty() && state.chunks.len().max(state.queue.len()) < CHUNKS_MAX {
            let end = (range.start + 1).next_multiple_of(CHUNK_BYTES).min(range.end);
            let chunk =
                || Chunk { stripe, range: range.start..end, created: Instant::now(), data: OnceLock::new() };
            state.chunks.entry((stripe, range.start)).or_insert_with(|| Arc::new(chunk()));
            state.queue.push_back((stripe, range.start));
            self.queued.notify_one();
            range.start = end;
        }
        if state.workers < self.workers_max {
            let (own, fabric) = (Arc::clone(self), Arc::clone(fabric));
            // If no thread can be started, each chunk is read by the request that needs it.
            let worker = thread::Builder::new().name("read-ahead".into()).spawn(move || own.work(&*fabric));
            state.workers += usize::from(worker.is_ok());
        }
    }

    fn work(&self, fabric: &impl Stripes) {
        loop {
            let waited =
                self.queued.wait_timeout_while(lock(&self.state), IDLE, |state| state.queue.is_empty());
            let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
            let Some(key) = state.queue.pop_front() else {
                state.workers -= 1;
                state.spare.clear();
                return;
            };
            let Some(chunk) = state.chunks.get(&key).cloned() else { continue };
            drop(state);
            self.load(fabric, &chunk);
        }
    }

    fn load<'a>(&self, fabric: &impl Stripes, chunk: &'a Chunk) -> Option<&'a [u8]> {
        let read = || {
            let mut data = lock(&self.state).spare.pop().unwrap_or_default();
            data.resize((chunk.range.end - chunk.range.start) as usize, 0);
            fabric.read_stripe_ahead(chunk.stripe, chunk.range.start, &mut data).ok().map(|()| data)
        };
        chunk.data.get_or_init(read).as_deref()
    }

    /// Fills `out` from offset `at` of a stripe. Uses the data that was read ahead, and reads the rest now. A
    /// range whose background read failed is read again, so the caller never gets an outdated error.
    pub(super) fn read(
        &self,
        fabric: &impl Stripes,
        (stripe, mut at): (StripeId, u64),
        mut out: &mut [u8],
    ) -> Result<()> {
        while !out.is_empty() {
            let Some(chunk) = self.find(stripe, at..at + out.len() as u64) else { break };
            let Some(data) = self.load(fabric, &chunk) else { break };
            let data = &data[(at - chunk.range.start) as usize..];
            let (filled, rest) = out.split_at_mut(data.len().min(out.len()));
            filled.copy_from_slice(&data[..filled.len()]);
            (at, out) = (at + filled.len() as u64, rest);
            if let Some(buffer) = Arc::into_inner(chunk).and_then(|chunk| chunk.data.into_inner()?) {
                lock(&self.state).spare.push(buffer);
            }
        }
        if out.is_empty() { Ok(()) } else { fabric.read_stripe(stripe, at, out) }
    }

    /// Returns the chunk in which a read starts. Removes the chunk from the table if the read reaches its
    /// end.
    fn find(&self, stripe: StripeId, read: Range<u64>) -> Option<Arc<Chunk>> {
        let chunks = &mut lock(&self.state).chunks;
        let found = chunks.range((stripe, 0)..=(stripe, read.start)).next_back();
        let (&key, chunk) = found.filter(|(_, chunk)| chunk.range.contains(&read.start))?;
        if read.end >= chunk.range.end { chunks.remove(&key) } else { Some(Arc::clone(chunk)) }
    }

    /// Drops the chunks that no program has consumed in time.
    pub(super) fn trim(&self) {
        lock(&self.state).chunks.retain(|_, chunk| chunk.created.elapsed() < IDLE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_sequential_readers_request_each_byte_once_in_large_steps() {
        const READ: u64 = 8 << 10;
        const WINDOW: u64 = 8 << 20;
        let (mut streams, mut requested) = (Streams::default(), [Vec::new(), Vec::new()]);
        for off in (0..32 << 20).step_by(READ as usize) {
            for (base, ranges) in [0, 1 << 30].into_iter().zip(&mut requested) {
                let ahead = streams.observe((base + off, READ), WINDOW);
                assert!(ahead.iter().all(|ahead| ahead.end <= base + off + READ + off.min(WINDOW)));
                ranges.extend(ahead);
            }
            assert_eq!(streams.observe(((2 << 30) + 3 * off, READ), WINDOW), None, "a strided reader");
        }
        for ranges in requested {
            assert!(
                (40..50).contains(&ranges.len())
                    && ranges.windows(2).all(|pair| pair[0].end == pair[1].start),
                "{ranges:?}"
            );
        }
    }
}
