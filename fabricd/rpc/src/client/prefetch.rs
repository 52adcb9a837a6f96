//! Fetches the metadata and contents of a directory's files before programs ask for them.
//!
//! A program that lists a directory usually goes on to stat or read many of the entries. The client therefore
//! divides each listing into groups. A cache miss on one entry also fetches other entries of its group, and
//! each further miss fetches more of them. The groups are only hints, so they need no lease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kos_types::fabric::Prefetch;
use kos_types::{Cache, Dirent, Extent, FileKind, Ino, Source, StripeId, lock};

use super::Client;
use super::metadata_cache::MetadataCache;
use crate::limits::{PREFETCH_BYTES_MAX, PREFETCH_FILE_BYTES_MAX, READ_LEASES_PER_REQUEST_MAX};
use crate::protocol::message::MountRequest;
use crate::protocol::trailer::{LeaseGrants, LeasePurpose, SpareOpen};

/// The client remembers the groups of between this many and twice this many directory entries.
const ENTRIES_GENERATION: usize = 32 << 10;
/// Each cache miss in a group fetches this many times as many entries as the previous miss.
const GROWTH: usize = 8;
/// The number of entries whose attributes are fetched at a group's first miss.
const FIRST_ATTRIBUTES: usize = 16;
/// Files in one stripe are read with one request if the gaps between them are at most this large.
const GAP_BYTES_MAX: u64 = 128 << 10;

/// The entries of a group that have not been fetched yet.
#[derive(Debug)]
struct Unfetched {
    /// Each entry's inode and the number of bytes to fetch for it, in listing order.
    entries: Vec<(Ino, u64)>,
    /// The number of entries that the next cache miss fetches.
    batch: usize,
}

impl Unfetched {
    /// Removes and returns the entries to fetch together with `missed`. Prefers the entries that follow it.
    fn take_with(&mut self, missed: Ino) -> Vec<Ino> {
        let Some(at) = self.entries.iter().position(|&(ino, _)| ino == missed) else { return Vec::new() };
        self.entries.rotate_left(at);
        let mut bytes = 0;
        let fits = |&&(_, size): &&(Ino, u64)| {
            bytes += size;
            bytes <= PREFETCH_BYTES_MAX - PREFETCH_FILE_BYTES_MAX
        };
        let count = self.entries.iter().take(self.batch).take_while(fits).count();
        self.batch = self.batch.saturating_mul(GROWTH);
        self.entries.drain(..count).skip(1).map(|(ino, _)| ino).collect()
    }
}

#[derive(Debug)]
struct SiblingGroup {
    attributes: Unfetched,
    contents: Unfetched,
}

/// Maps each recently listed inode to its group of directory entries.
#[derive(Debug)]
pub(super) struct Siblings(Cache<Ino, Arc<Mutex<SiblingGroup>>>);

impl Siblings {
    pub(super) fn new() -> Self {
        Self(Cache::new(ENTRIES_GENERATION))
    }

    pub(super) fn record(&self, listing: &[Dirent]) {
        for entries in listing.chunks(READ_LEASES_PER_REQUEST_MAX) {
            let mut all: Vec<_> = entries.iter().map(|entry| &entry.attr).collect();
            all.retain(|attr| matches!(attr.kind, FileKind::File | FileKind::Dir));
            let small = all.iter().filter(|attr| {
                attr.kind == FileKind::File
                    && attr.size <= PREFETCH_FILE_BYTES_MAX
                    && SpareOpen::is_allowed(attr)
            });
            let group = Arc::new(Mutex::new(SiblingGroup {
                attributes: Unfetched {
                    entries: all.iter().map(|attr| (attr.ino, 0)).collect(),
                    batch: FIRST_ATTRIBUTES,
                },
                contents: Unfetched { entries: small.map(|attr| (attr.ino, attr.size)).collect(), batch: 1 },
            }));
            all.iter().for_each(|attr| self.0.insert(attr.ino, Arc::clone(&group)));
        }
    }

    fn take_with(&self, missed: Ino, what: Prefetch) -> Vec<Ino> {
        self.0.get(missed).map_or_else(Vec::new, |group| match what {
            Prefetch::Attributes => lock(&group).attributes.take_with(missed),
            Prefetch::Contents => lock(&group).contents.take_with(missed),
        })
    }
}

/// Whether a request for this inode would add anything to the cache.
fn is_missing(cache: &MetadataCache, now: u64, ino: Ino, what: Prefetch) -> bool {
    let attr = cache.attr(now, ino);
    match what {
        Prefetch::Attributes => attr.is_none(),
        Prefetch::Contents => !cache.has_spare_open(now, ino) && attr.is_none_or(SpareOpen::is_allowed),
    }
}

impl Client {
    /// Loads an inode into the metadata cache, together with some other entries of its directory.
    pub(super) fn prefetch_with_siblings(&self, ino: Ino, what: Prefetch) {
        let purpose = if what == Prefetch::Contents { LeasePurpose::Read } else { LeasePurpose::Stat };
        self.fetch_leases(|cache, now| {
            if !is_missing(cache, now, ino, what) || !cache.is_wanted(now, ino) {
                return Vec::new();
            }
            let siblings = self.siblings.take_with(ino, what).into_iter();
            let missing = siblings.filter(|&sibling| is_missing(cache, now, sibling, what));
            std::iter::once(ino).chain(missing).map(|ino| (ino, purpose)).collect()
        });
    }

    /// Requests the leases that the callback selects, if it selects any.
    pub(super) fn fetch_leases(&self, select: impl FnOnce(&MetadataCache, u64) -> Vec<(Ino, LeasePurpose)>) {
        let leases = self.metadata_cache.with(|cache, now| {
            let wanted = select(cache, now);
            cache.request(now, wanted)
        });
        if !leases.wanted.is_empty() {
            // A failure only leaves the cache unfilled. The request that needs the metadata reports the error.
            drop(self.call_with_leases(&MountRequest::Empty, leases, Duration::ZERO));
        }
    }

    /// Reads the small files in a response from the storage nodes, and puts their data into their extents.
    /// Files that were written together lie next to each other in a stripe, so one read covers many of them.
    pub(super) fn load_small_files(&self, grants: &mut LeaseGrants) {
        let maps = grants.inodes.iter_mut().filter_map(|(_, metadata)| metadata.as_mut()?.extents.as_mut());
        let mut by_stripe: BTreeMap<StripeId, Vec<(u64, &mut Extent)>> = BTreeMap::new();
        for extent in maps.flat_map(|map| &mut map.extents) {
            if let Source::Stripe(stripe, at) = extent.source {
                by_stripe.entry(stripe).or_default().push((at, extent));
            }
        }
        for (stripe, mut extents) in by_stripe {
            extents.sort_by_key(|&(at, _)| at);
            let runs =
                extents.chunk_by_mut(|(at, extent), (next, _)| *next <= at + extent.len + GAP_BYTES_MAX);
            for run in runs.filter(|run| run.len() > 1) {
                let (start, end) =
                    (run[0].0, run.iter().fold(0, |end, (at, extent)| (at + extent.len).max(end)));
                let mut data = vec![0; (end - start) as usize];
                // After a failure, each file is read when a program asks for it. That read reports the error.
                if self.read_direct(stripe, start as usize, &mut data).is_err() {
                    return;
                }
                for (at, extent) in run {
                    extent.source =
                        Source::Inline(data[(*at - start) as usize..][..extent.len as usize].to_vec());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_wrap_around_and_fetch_each_entry_once() {
        let mut unfetched = Unfetched { entries: (0..20).map(|ino| (Ino(ino), 1000)).collect(), batch: 1 };
        let mut take = |ino| unfetched.take_with(Ino(ino)).iter().map(|ino| ino.0).collect::<Vec<_>>();
        assert_eq!(take(1), [0; 0]);
        assert_eq!(take(16), [17, 18, 19, 0, 2, 3, 4]);
        assert_eq!(take(17), [0; 0], "an evicted entry fetches no others");
        assert_eq!(take(14), [15, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
    }

    #[test]
    fn batch_is_limited_in_bytes() {
        let entries = (0..100).map(|ino| (Ino(ino), PREFETCH_FILE_BYTES_MAX)).collect();
        assert_eq!(Unfetched { entries, batch: 100 }.take_with(Ino(0)).len(), 15);
    }
}
