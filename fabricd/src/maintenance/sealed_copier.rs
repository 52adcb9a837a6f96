//! Fills this node's cache of sealed files, one file at a time. Every shard that goes into a cached copy is
//! verified against its hash.

use std::fs::{self, File};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::read;
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Error, Extent, Ino, Kind, Result, Source, StripeId};
use memmap2::{Advice, MmapMut};

use crate::committer::NodeState;
use crate::storage::eviction::LOW_WATERMARK;
use crate::storage::local_cache::{BYTES_MIN, cache_footprint};
use crate::storage::mapped_file;
use crate::storage::repair::VerifiedStripe;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks for files that are waiting to be cached.
const PERIOD: Duration = Duration::from_millis(50);
/// Pause between the steps of a copy. It is zero because the sleep call is used only to check for shutdown.
const STEP: Duration = Duration::ZERO;
/// The longest time for which this node delays caching a file while other machines are fetching that file.
/// The delay keeps the transfers from competing for the same shards and network links.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How many bytes of a cache file are memory-mapped at a time while it is filled. The value is a multiple of
/// the huge page size. It is limited because mapped pages count towards the process's memory use.
const WINDOW: u64 = 32 << 20;
/// The number of stripes that stay cached in memory while a file is copied. In a file that received small
/// writes, consecutive extents alternate between several stripes. Without the cache, a whole stripe would be
/// read and verified again for each extent.
const STRIPES_CACHED: usize = 8;
/// Maximum number of retries when compaction moves a file's extents during the copy.
const TRIES_MAX: u32 = 16;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("copier", move |stop| {
        while stop.sleep(PERIOD) {
            node.sealed_cache.evict_deleted();
            while let Some((ino, may_evict)) = node.sealed_cache.begin() {
                let copied =
                    copy(&node, stop, ino, may_evict).inspect_err(|_| node.sealed_cache.abandon_fill());
                match copied {
                    Ok(()) => _ = node.counters.cache_entries_created.fetch_add(1, Ordering::Relaxed),
                    // These failures are expected: the file was unsealed or deleted, it does not fit, or the
                    // node is stopping.
                    Err(e) if matches!(e.kind(), Kind::Stale | Kind::NoSpace | Kind::Interrupted) => (),
                    Err(e) => node.events.add("uncopied", &format!("cached copy of inode {}: {e}", ino.0)),
                }
                if !stop.sleep(STEP) {
                    return;
                }
            }
        }
    })
}

fn copy(node: &NodeState, stop: &Stop, ino: Ino, may_evict: bool) -> Result<()> {
    let attr = read::inode(&*node.db, ino)?.attr;
    let Some(path) = node.sealed_cache.temp_path() else { return Ok(()) };
    if !attr.sealed || attr.size < BYTES_MIN || attr.has_unfetched_data() {
        return Err(Error::new(Kind::Stale, "cache: the file is not sealed, too small or not fetched"));
    }
    let (bytes, dense) = cache_footprint(&attr);
    make_space(node, bytes, may_evict)?;
    let step = |e| Error::io("copy", &e);
    let file =
        File::options().read(true).write(true).create(true).truncate(true).open(&path).map_err(step)?;
    let made = file.set_len(attr.size).map_err(step).and_then(|()| {
        fill(node, stop, (ino, attr.size, dense), &file)?;
        node.sealed_cache.finish(ino, bytes)
    });
    if made.is_err() {
        // Delete the partial copy, because nothing else would free its memory. An error is ignored, because
        // the copy may already be gone.
        drop(fs::remove_file(path));
    }
    made
}

/// Makes room in the cache for a new entry of the given size. Other entries are evicted only if `may_evict`
/// is set.
///
/// The cache may use at most half of the memory tier. It must also leave enough memory that no shards have to
/// move to disk.
fn make_space(node: &NodeState, bytes: u64, may_evict: bool) -> Result<()> {
    let missing = || -> Result<u64> {
        let (used, total) = node.stripes.tiers().ram_usage()?;
        let used = used + node.stripes.tiers().pinned_reservation();
        let own = (node.sealed_cache.bytes() + bytes).saturating_sub(total / 2);
        Ok(own.max((used + bytes).saturating_sub(total / 100 * LOW_WATERMARK)))
    };
    let short = missing()?;
    let (_, total) = node.stripes.tiers().ram_usage()?;
    if short > 0 && may_evict && bytes <= total / 2 {
        node.sealed_cache.shrink(short);
    }
    if missing()? > 0 {
        return Err(Error::new(Kind::NoSpace, "cache: not enough space in the memory tier"));
    }
    Ok(())
}

/// A small LRU cache of verified stripes, with the most recently used last.
#[derive(Default)]
struct VerifiedStripeCache(Vec<(StripeId, VerifiedStripe)>);

impl VerifiedStripeCache {
    fn read(&mut self, node: &NodeState, id: StripeId, from: u64, out: &mut [u8]) -> Result<()> {
        let stripe = match self.0.iter().position(|(cached, _)| *cached == id) {
            Some(at) => self.0.remove(at),
            None => (id, node.stripes.read_verified(id)?),
        };
        let read = stripe.1.read(from as usize, out);
        if self.0.len() >= STRIPES_CACHED {
            self.0.remove(0);
        }
        self.0.push(stripe);
        read
    }
}

/// Waits until no other node is fetching the file, or until the deadline passes. Fails if this node is
/// stopping, or if caching the file was cancelled.
fn yield_to_remote_fetches(
    node: &NodeState,
    stop: &Stop,
    (ino, size): (Ino, u64),
    until: Instant,
) -> Result<()> {
    let mut pause = STEP;
    loop {
        if !stop.sleep(pause) {
            return Err(Error::new(Kind::Interrupted, "cache: the node is stopping"));
        }
        if !node.sealed_cache.is_filling(ino) {
            return Err(Error::new(Kind::Stale, "cache: the file is no longer sealed"));
        }
        let is_being_fetched =
            || node.remote_sealed_caches.holders(ino).iter().any(|&(_, fetched)| fetched < size);
        if Instant::now() >= until || !is_being_fetched() {
            return Ok(());
        }
        pause = PERIOD;
    }
}

fn fill(node: &NodeState, stop: &Stop, (ino, size, dense): (Ino, u64, bool), to: &File) -> Result<()> {
    let (mut tries, mut next, mut stripes) = (0, 0, VerifiedStripeCache::default());
    let until = Instant::now() + WAIT_MAX;
    while next < size {
        let (start, end) = (next, size.min(next + WINDOW));
        let first = read::extents(&*node.db, ino, start, size - start)?.extents.into_iter().next();
        if let Some(hole) = first.filter(|first| first.source == Source::Hole && first.len >= WINDOW) {
            // Skip the whole hole in one step, because it can span exbibytes. Nothing needs to be written:
            // the cached copy starts out as a sparse file.
            next = (hole.off + hole.len) / WINDOW * WINDOW;
            continue;
        }
        next = end;
        let mut map = mapped_file::map(to, start, (end - start) as usize)
            .map_err(|e| Error::io("cache: cannot map the cached copy", &e))?;
        if map.advise(if dense { Advice::HugePage } else { Advice::NoHugePage }).is_err()
            && dense
            && start == 0
        {
            kos_types::log!("fabricd: this kernel has no huge pages, so reads of cached copies are slower");
        }
        let mut at = start;
        while at < end {
            let extents = read::extents(&*node.db, ino, at, end - at)?.extents;
            if extents.is_empty() {
                return Err(Error::new(Kind::Stale, "cache: the file was truncated"));
            }
            for extent in &extents {
                yield_to_remote_fetches(node, stop, (ino, size), until)?;
                match fill_extent(node, &mut stripes, extent, (&mut map, start)) {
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
    }
    Ok(())
}

/// Copies one extent's data into the memory-mapped cache file. `to` is the mapping, and `start` is the file
/// offset at which the mapping begins.
fn fill_extent(
    node: &NodeState,
    stripes: &mut VerifiedStripeCache,
    extent: &Extent,
    (to, start): (&mut MmapMut, u64),
) -> Result<()> {
    if extent.source == Source::Hole {
        return Ok(());
    }
    let off = (extent.off - start) as usize;
    let range = off..off + extent.len as usize;
    // Allocate the pages first. If memory is exhausted, this returns an error, whereas writing to the mapping
    // would raise SIGBUS.
    let first = off / BLOCK_BYTES * BLOCK_BYTES;
    to.advise_range(Advice::PopulateWrite, first, range.end - first)
        .map_err(|e| Error::new(Kind::NoSpace, format!("cache: cannot allocate memory: {e}")))?;
    match &extent.source {
        Source::Hole => (),
        Source::Upstream => return Err(Error::new(Kind::Stale, "cache: the fetched data was evicted")),
        Source::Inline(bytes) => to[range].copy_from_slice(bytes),
        &Source::Stripe(id, from) => stripes.read(node, id, from, &mut to[range])?,
    }
    Ok(())
}
