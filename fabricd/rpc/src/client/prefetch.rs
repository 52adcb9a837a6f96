//! Fetches the metadata and contents of a directory's files before programs ask for them.
//!
//! A program that lists a directory usually stats or reads many of the entries next. The client therefore
//! divides each listing into groups. A cache miss on one entry also fetches other entries of its group, and
//! each further miss fetches more of them. The groups are only hints, so they need no lease.

use std::collections::BTreeMap;
use std::time::Duration;

use kos_types::fabric::Prefetch;
use kos_types::{Extent, Ino, Source, StripeId};

use super::Client;
use super::metadata_cache::MetadataCache;
use crate::protocol::message::MountRequest;
use crate::protocol::trailer::{LeaseGrants, LeasePurpose, SpareOpen};

/// Files in one stripe are read with one request if the gaps between them are at most this large.
const GAP_BYTES_MAX: u64 = 128 << 10;

/// Whether a request for this inode would add anything to the cache.
fn is_missing(cache: &MetadataCache, now: u64, ino: Ino, what: Prefetch) -> bool {
    if cache.sealed_dir_of(now, ino).is_some() {
        return false;
    }
    let attr = cache.attr(now, ino);
    match what {
        Prefetch::Attributes => attr.is_none(),
        Prefetch::Contents => !cache.has_spare_open(now, ino) && attr.is_none_or(SpareOpen::is_allowed),
    }
}

impl Client {
    /// Loads an inode into the metadata cache, together with some other entries of its directory.
    pub(super) fn prefetch_with_siblings(&self, ino: Ino, what: Prefetch) {
        if self.is_queued(ino) || !self.metadata_cache.read(|cache, now| is_missing(cache, now, ino, what)) {
            return;
        }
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

    /// Caches more of a directory's sealed files, if this mount reads many such files.
    pub(super) fn fetch_sealed_page(&self, dir: Ino) {
        if let Some((request, purpose)) =
            self.metadata_cache.read(|cache, now| cache.next_sealed_page(now, dir))
            && self.call_about(&request, dir, purpose).is_err()
        {
            // The files are fetched one by one instead, and those requests report any lasting error.
            self.metadata_cache.with(|cache, _| cache.sealed.back_off());
        }
    }

    /// Requests the leases that the callback selects, if it selects any.
    pub(super) fn fetch_leases(&self, select: impl FnOnce(&MetadataCache, u64) -> Vec<(Ino, LeasePurpose)>) {
        let leases = self.metadata_cache.with(|cache, now| {
            let wanted = select(cache, now);
            cache.request(now, wanted)
        });
        if !leases.wanted.is_empty() {
            // A failure only leaves the cache unfilled. The request that needs the metadata reports the
            // error.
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
