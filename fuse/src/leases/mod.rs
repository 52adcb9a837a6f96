//! Keeps a mount's caches coherent with other mounts.
//!
//! A *lease* is the leader's permission to cache part of a file or directory. The leader *recalls* the lease
//! when another mount needs conflicting access. This module tracks what the mount and its kernel have cached,
//! and invalidates it at a recall. Once a lease is returned, other mounts may change the data, and no program
//! may then see the old cached copy.
//!
//! - `name_cache` holds directory entries in this process.
//! - `ttls` records which names and attributes the kernel may cache, and `sweeps` invalidates them.
//! - `failed_reads` tells the retry of a failed read-ahead from new read-ahead.
//! - `locked_pages` records the pages that requests have locked, so that invalidations can go around them.
//!   `blocked` and `admissions` deal with the requests that still block one.
//! - `notifications` updates the page cache for requests, and `cached_writers` finds the writes that need it.
//! - `drop_plan` orders the files whose pages must go when the session expires.
//! - `gate` counts the requests that run without leases while there is only one mount.
//!
//! The lease protocol itself is in the kos-lease crate, and the design is in docs/design/leases.md.

mod admissions;
mod blocked;
mod cached_writers;
mod drop_plan;
mod failed_reads;
mod gate;
mod just_created;
mod locked_pages;
mod name_cache;
mod notifications;
mod progress;
mod spans;
mod sweeps;
mod truncated;
mod ttls;

use std::collections::HashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, RwLock, Weak};

use kos_types::lease::{Lane, LeaseSpec, Leases, Mode, Span};
use kos_types::{Ino, Partitioned};

use self::admissions::Admissions;
pub(crate) use self::blocked::when_blocked;
use self::cached_writers::CachedWriters;
pub(crate) use self::drop_plan::{DropPlan, QUICK_BYTES};
use self::gate::SoleMountGate;
pub(crate) use self::gate::SoleMountGuard;
use self::just_created::JustCreated;
use self::locked_pages::LockedPages;
pub(crate) use self::locked_pages::{Holder, PageLock, Skipped};
pub(crate) use self::name_cache::{DirVersion, NameCache, NameTarget, OwnedName};
pub(crate) use self::notifications::{AfterNotify, KernelNotification, Notifications};
pub(crate) use self::spans::{OffsetLen, covered_pages, hull, to_pages, to_range, to_span};
pub(crate) use self::sweeps::DentrySweeper;
pub(crate) use self::truncated::TruncatedFiles;
pub(crate) use self::ttls::{Invalidation, TTL_MAX, TtlTracker, UnleasedName};
#[cfg(test)]
pub(crate) use self::{locked_pages::WAITING_READ_AHEAD_MAX, spans::page_bytes};

/// Counts the writable descriptors of an inode.
#[derive(Default)]
struct WriterCounts {
    opens: u32,
    /// Number of `O_RDWR` descriptors, which allow writable memory mappings.
    mappable: u32,
}

/// A mount's lease client, and the caches that its leases protect.
#[derive(Default)]
pub(crate) struct LeaseState {
    /// The lease client. The reference is weak to avoid a cycle: the client has a strong reference to the
    /// mount, which it needs to handle recalls.
    pub(crate) client: OnceLock<Weak<dyn Leases>>,
    pub(crate) gate: SoleMountGate,
    pub(crate) locked_pages: Arc<LockedPages>,
    pub(crate) failed_reads: failed_reads::FailedReads,
    pub(crate) admissions: Admissions,
    pub(crate) notifications: Arc<Notifications>,
    pub(crate) cached_writers: CachedWriters,
    pub(crate) truncated: TruncatedFiles,
    /// Whether the leader was last told of files whose pages are slow to drop.
    pub(crate) has_slow_files: Mutex<bool>,
    pub(crate) names: NameCache,
    pub(crate) just_created: JustCreated,
    pub(crate) sweeps: Arc<DentrySweeper>,
    /// The inodes that are open for writing. For these, even a read into the page cache takes an exclusive
    /// lease. Waiting until the first write to take that lease would be unsafe:
    /// - A memory mapping modifies cached pages without sending a request.
    /// - A write may keep its last page locked while it waits for a lease.
    writable: Partitioned<HashMap<Ino, WriterCounts>>,
    /// The number of files that `commit_suspended` is still working on. That function commits the buffered
    /// writes that are left from a lost session. Further calls to it do nothing until this count is 0.
    pub(crate) resolving: AtomicUsize,
    /// A lock that delays lease recalls during crash recovery. A restarted mount process holds the write lock
    /// while it restores the previous process's state. The mount keeps renewing its session meanwhile.
    pub(crate) recovery: RwLock<()>,
}

/// Whether the open(2) `flags` allow writing.
pub(crate) const fn is_write_access(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}

fn is_mappable(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_RDWR
}

/// Returns a lease request for a whole file: its data, size and timestamps.
pub(crate) const fn whole_file(ino: Ino, mode: Mode) -> LeaseSpec {
    LeaseSpec { ino, lane: Lane::Data, span: Span::ALL, mode }
}

impl LeaseState {
    /// Installs the lease client, after which requests can acquire leases.
    pub(crate) fn set_client(&self, leases: &Arc<dyn Leases>) {
        // Ignore the result. `set` cannot fail, because this function is called only once, when the mount
        // starts.
        drop(self.client.set(Arc::downgrade(leases)));
    }

    pub(crate) fn opened(&self, ino: Ino, flags: i32, is_cached: bool) {
        if is_cached && is_write_access(flags) {
            self.cached_writers.add(ino);
        }
        if is_write_access(flags) {
            let mut writable = self.writable.lock(ino.0);
            let counts = writable.entry(ino).or_default();
            counts.opens += 1;
            counts.mappable += u32::from(is_mappable(flags));
        }
    }

    /// Queues a notification to the kernel about the given inode. The callback `then` runs after the
    /// notification has been sent.
    pub(crate) fn notify_then(&self, ino: Ino, notification: KernelNotification, then: AfterNotify) {
        self.notifications.send_then(ino, notification, then);
    }

    pub(crate) fn released(&self, ino: Ino, flags: i32, is_cached: bool) {
        if is_cached && is_write_access(flags) {
            self.cached_writers.remove(ino);
        }
        self.just_created.forget(ino);
        let mut writable = self.writable.lock(ino.0);
        if is_write_access(flags)
            && let Some(counts) = writable.get_mut(&ino)
        {
            counts.opens -= 1;
            counts.mappable -= u32::from(is_mappable(flags));
            if counts.opens == 0 {
                writable.remove(&ino);
            }
        }
    }

    pub(crate) fn is_writable(&self, ino: Ino) -> bool {
        self.writable.lock(ino.0).contains_key(&ino)
    }

    /// Whether the file may have dirty pages from a memory mapping. If so, the caller should ask the kernel
    /// to write them back.
    ///
    /// Always returns false if the mount has no lease client. Such a mount lacks the thread that requests
    /// write-backs.
    pub(crate) fn may_have_dirty_pages(&self, ino: Ino) -> bool {
        self.client.get().is_some()
            && self.writable.lock(ino.0).get(&ino).is_some_and(|counts| counts.mappable > 0)
    }

    /// Returns the files that are open with `O_RDWR`. Only these can have dirty pages from a writable memory
    /// mapping.
    pub(crate) fn mappable_files(&self) -> Vec<Ino> {
        self.writable
            .lock_all()
            .iter()
            .flat_map(|part| part.iter())
            .filter(|(_, counts)| counts.mappable > 0)
            .map(|(&ino, _)| ino)
            .collect()
    }

    /// Returns the lease mode that is needed to read the file's data into the page cache.
    pub(crate) fn page_fill_mode(&self, ino: Ino) -> Mode {
        if self.is_writable(ino) { Mode::Exclusive } else { Mode::Shared }
    }
}
