//! Tracks what a mount and its kernel have cached under leases, so that it can be invalidated when a lease is
//! recalled.
//!
//! `name_cache` holds directory entries in this process. `times` records which names and attributes the
//! kernel may cache, and `sweeps` invalidates them. `pages` and `free_pages` invalidate the page cache
//! without deadlocking against requests that have locked pages. `gate` counts the requests that run without
//! leases while there is only one mount.
//!
//! No program may see a cached item that became stale after its lease was returned. The lease protocol itself
//! is in the kos-lease crate, and the design is in docs/design/leases.md.

mod free_pages;
mod gate;
mod just_made;
mod name_cache;
mod pages;
mod progress;
mod sweeps;
mod times;

use std::collections::HashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, RwLock, Weak};

use kos_types::lease::{Lane, Leases, Mode, Span, Want};
use kos_types::{Ino, lock};

pub(crate) use self::free_pages::drop_free;
pub(crate) use self::gate::Alone;
use self::gate::Gate;
use self::just_made::JustMade;
pub(crate) use self::name_cache::{NameCache, OwnedName, Version};
use self::pages::Then;
pub(crate) use self::pages::{Pages, Range, Tell, bytes, range};
pub(crate) use self::sweeps::{SWEEPER, Sweeps};
pub(crate) use self::times::{Loose, TIME, Times};

/// Counts the writable descriptors of an inode.
#[derive(Default)]
struct Writable {
    opens: u32,
    /// Number of `O_RDWR` descriptors, which allow writable memory mappings.
    mappable: u32,
}

/// A mount's lease client, and the caches that its leases protect.
#[derive(Default)]
pub(crate) struct LeaseState {
    /// The lease client. The reference is weak because the client holds the mount in order to handle recalls.
    pub(crate) client: OnceLock<Weak<dyn Leases>>,
    pub(crate) gate: Gate,
    pub(crate) pages: Arc<Pages>,
    pub(crate) names: NameCache,
    pub(crate) just_made: JustMade,
    pub(crate) sweeps: Arc<Sweeps>,
    /// Inodes that are open for writing. Their pages are filled only under an exclusive lease, because a
    /// mapping modifies pages without a request, and a write keeps pages locked while it waits for its lease.
    writable: Mutex<HashMap<Ino, Writable>>,
    /// Leases that the background pass over suspended files is waiting for.
    pub(crate) resolving: AtomicUsize,
    /// Write-locked while the previous process's state is recovered. Recalls wait meanwhile, but the session
    /// is still renewed.
    pub(crate) recovery: RwLock<()>,
}

/// Whether the open(2) `flags` allow writing.
pub(crate) const fn may_change(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}

fn is_mappable(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_RDWR
}

/// The part of a file that a request accesses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Touched {
    pub(crate) range: Range,
    /// Whether the kernel keeps the range's pages locked until the reply.
    pub(crate) pages: bool,
}

/// Returns a lease request for a whole file: its data, size and timestamps.
pub(crate) const fn whole(ino: Ino, mode: Mode) -> Want {
    Want { ino, lane: Lane::Data, span: Span::ALL, mode }
}

impl LeaseState {
    /// Installs the lease client, after which requests can acquire leases.
    pub(crate) fn begin(&self, leases: &Arc<dyn Leases>) {
        // Set once, when the mount begins.
        drop(self.client.set(Arc::downgrade(leases)));
    }

    pub(crate) fn opened(&self, ino: Ino, flags: i32) {
        if may_change(flags) {
            let mut writable = lock(&self.writable);
            let of = writable.entry(ino).or_default();
            of.opens += 1;
            of.mappable += u32::from(is_mappable(flags));
        }
    }

    /// Queues a notification about `ino` for the kernel, and calls `then` once it has been sent.
    pub(crate) fn after(&self, ino: Ino, tell: Tell, then: Then) {
        self.pages.tell_then(ino, tell, then);
    }

    pub(crate) fn released(&self, ino: Ino, flags: i32) {
        self.just_made.forget(ino);
        let mut writable = lock(&self.writable);
        if may_change(flags)
            && let Some(of) = writable.get_mut(&ino)
        {
            of.opens -= 1;
            of.mappable -= u32::from(is_mappable(flags));
            if of.opens == 0 {
                writable.remove(&ino);
            }
        }
    }

    pub(crate) fn is_writable(&self, ino: Ino) -> bool {
        lock(&self.writable).contains_key(&ino)
    }

    /// Whether a mapping may have dirtied pages of the file, and the thread that triggers their write-back
    /// exists.
    pub(crate) fn may_have_stores(&self, ino: Ino) -> bool {
        self.client.get().is_some() && lock(&self.writable).get(&ino).is_some_and(|of| of.mappable > 0)
    }

    /// All files in whose mappings programs may have stored bytes that the kernel has not written back.
    pub(crate) fn mappable_files(&self) -> Vec<Ino> {
        lock(&self.writable).iter().filter(|(_, of)| of.mappable > 0).map(|(&ino, _)| ino).collect()
    }

    /// Returns the lease mode that is needed to read the file's data into the page cache.
    pub(crate) fn to_fill(&self, ino: Ino) -> Mode {
        if self.is_writable(ino) { Mode::Exclusive } else { Mode::Shared }
    }
}
