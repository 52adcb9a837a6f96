//! The leader's in-memory state for upstream and export directories.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Instant;

use kos_core::record::ExtentLocation;
use kos_core::upstream::{self, FetchQueue, LinkRecord, Piece, PieceSource};
use kos_core::{cache_dir, read};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::upstream::{LinkStatus, PIECE_BYTES, PrefetchProgress, RemoteObject, UpstreamOp};
use kos_types::{Dirent, Error, Ino, Kind, Op, Reply, Result, lock};

use super::availability::{Availability, Outages};
use super::stripes::Stripes;
use crate::metadata::db::MetadataStore;
use crate::sync::change_counter::ChangeCounter;

/// One second in the unit of [`uptime`].
pub(crate) const SECOND: u64 = 1_000_000;
/// How long after a change an export directory is examined.
pub(crate) const EXPORT_DELAY: u64 = 10 * SECOND;
/// How long after a failure a listing or an export pass is repeated.
pub(crate) const SYNC_RETRY_DELAY: u64 = 60 * SECOND;
/// The length at which a fetcher's error message is cut off.
pub(crate) const LINK_ERROR_BYTES_MAX: usize = 1024;

/// The maximum number of changed inodes that wait to be matched against the export directories.
const CHANGED_MAX: usize = 4096;
/// The maximum number of inodes that are read to find the total size of a prefetch.
const MEASURED_MAX: usize = 10_000;

/// Returns the microseconds since this function was first called.
pub(crate) fn uptime() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}

/// The state of one linked directory. It is reset when the directory's attribute is set again.
#[derive(Debug, Default)]
pub(crate) struct LinkState {
    /// The `since` field of the record to which this state belongs.
    since: Option<Ino>,
    pub(crate) queue: FetchQueue,
    /// The last error, or an empty string.
    pub(crate) error: String,
    pub(crate) has_sync_failed: bool,
    pub(crate) bytes_fetched: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ChangedInodes {
    pub(crate) inodes: HashSet<Ino>,
    /// True if some changed inodes are missing from the set.
    pub(crate) is_incomplete: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Upstreams {
    links: Mutex<BTreeMap<Ino, LinkState>>,
    /// Increases whenever a fetch is requested or ends, to wake fetchers and waiting reads.
    pub(crate) changes: ChangeCounter,
    /// Set when a directory may have been linked. No metadata is polled while there is no linked directory.
    pub(crate) has_new_link: AtomicBool,
    /// Whether changed inodes are collected, which only export directories need.
    pub(crate) has_exports: AtomicBool,
    pub(crate) changed: Mutex<ChangedInodes>,
}

impl Upstreams {
    /// Runs `act` on a directory's state. It must not commit anything, because all directories share one lock.
    pub(crate) fn with<R>(&self, link: &LinkRecord, act: impl FnOnce(&mut LinkState) -> R) -> R {
        let mut links = lock(&self.links);
        let state = links.entry(link.root).or_default();
        if state.since < Some(link.since) {
            *state = LinkState { since: Some(link.since), ..LinkState::default() };
            if link.synced.is_none() {
                state.queue.request_sync(0);
            }
        }
        act(state)
    }

    /// Forgets a directory that is no longer linked, unless it was linked again after `since`.
    pub(crate) fn forget(&self, root: Ino, since: Ino) {
        lock(&self.links).retain(|&other, state| other != root || state.since > Some(since));
    }

    /// Notes new links, and the changes that an export directory may have to upload.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        let attr = match (op, reply) {
            (Op::Upstream { op: UpstreamOp::Link { .. }, .. }, _) => {
                return self.has_new_link.store(true, Ordering::SeqCst);
            }
            _ if !self.has_exports.load(Ordering::Relaxed) => return,
            (_, Reply::Attr(attr) | Reply::Renamed { moved: attr, .. }) if attr.nlink > 0 => attr,
            _ => return,
        };
        let mut changed = lock(&self.changed);
        if changed.inodes.len() >= CHANGED_MAX {
            changed.is_incomplete = true;
            return;
        }
        changed.inodes.insert(attr.ino);
        // An exchange also moves a second inode, into the first one's old directory.
        if let Op::Rename { parent, .. } = op {
            changed.inodes.insert(*parent);
        }
    }

    /// Makes the leader examine all linked directories, because it may have missed changes.
    pub(crate) fn request_reload(&self) {
        lock(&self.changed).is_incomplete = true;
        self.has_new_link.store(true, Ordering::SeqCst);
    }

    /// Starts or continues to fetch a file or a directory tree. The caller repeats the call with the same ticket
    /// until the fetch has finished.
    pub(crate) fn prefetch(&self, db: &MetadataStore, ino: Ino, ticket: u64) -> Result<PrefetchProgress> {
        self.prefetch_with(db, (ino, ticket), false)
    }

    /// Like [`Self::prefetch`]. If `is_thorough` is set, each piece is examined even if all files seem complete. That
    /// takes longer, but finds the pieces whose node is down.
    pub(crate) fn prefetch_with(
        &self,
        db: &MetadataStore,
        (ino, ticket): (Ino, u64),
        is_thorough: bool,
    ) -> Result<PrefetchProgress> {
        let top = read::inode(db, ino)?.attr;
        if !top.is_upstream() {
            return Err(Error::new(Kind::Invalid, "not in an upstream directory"));
        }
        let link = LinkRecord::load(db, upstream::root_of(db, ino)?)?;
        let measure = || {
            self.changes.increase();
            Ok(upstream::fetched_bytes(db, ino, MEASURED_MAX)?
                .map(|(bytes, size)| (if is_thorough { 0 } else { bytes }, size)))
        };
        self.with(&link, |state| state.queue.prefetch((&top, ticket), measure, uptime()))
    }

    pub(crate) fn status(&self, db: &MetadataStore, link: &LinkRecord) -> Result<LinkStatus> {
        let (is_syncing, has_sync_failed, error) = self.with(link, |state| {
            (state.queue.is_syncing(uptime()), state.has_sync_failed, state.error.clone())
        });
        // Read the record again, so that it includes the result of a listing that has just ended.
        let LinkRecord { root, direction, remote, synced, .. } = LinkRecord::load(db, link.root)?;
        let (inodes, bytes_here) =
            cache_dir::find(db, root)?.map_or((0, 0), |cache| (cache.inodes.saturating_sub(1), cache.bytes));
        Ok(LinkStatus {
            root,
            direction,
            remote,
            synced,
            is_syncing,
            has_sync_failed,
            inodes,
            bytes_here,
            error,
        })
    }
}

/// The files of one upstream directory, and the current outages of the nodes that store their data.
pub(crate) struct UpstreamFiles<'a> {
    pub(crate) db: &'a MetadataStore,
    pub(crate) stripes: &'a Stripes,
    pub(crate) outages: Outages,
    pub(crate) root: Ino,
}

impl PieceSource for UpstreamFiles<'_> {
    fn is_present(&self, Piece { ino, off }: Piece) -> Result<bool> {
        // A piece is stored whole or not at all, so any extent in its range proves that it was fetched.
        let extents = read::overlapping(self.db, ino, off, off + PIECE_BYTES, usize::MAX)?;
        for (_, extent) in &extents {
            if let ExtentLocation::Stripe(id, _) = extent.location
                && let Some(stripe) = read::stripe(self.db, id)?
                && self.stripes.stripe_availability(id, &stripe, &self.outages) != Availability::Readable
            {
                return Ok(false);
            }
        }
        Ok(!extents.is_empty())
    }

    fn object(&self, ino: Ino) -> Result<Option<RemoteObject>> {
        upstream::object(self.db, self.root, ino)
    }

    fn list(&self, dir: Ino, after: u64) -> Result<Vec<Dirent>> {
        match read::list(self.db, dir, after, LIST_ENTRIES_MAX) {
            Err(e) if e.kind() == Kind::Stale => Ok(Vec::new()),
            entries => entries,
        }
    }
}
