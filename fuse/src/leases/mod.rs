//! What a mount knows of its leases, and what it keeps under them: names, and what the kernel answers by itself.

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

/// How often an inode is open for writing.
#[derive(Default)]
struct Writable {
    opens: u32,
    /// Of these, those by which a mapping may write: for reading too.
    mappable: u32,
}

/// What a mount knows of its leases.
#[derive(Default)]
pub(crate) struct LeaseState {
    /// The client has the mount, to give leases back, so this must not keep it.
    pub(crate) client: OnceLock<Weak<dyn Leases>>,
    pub(crate) gate: Gate,
    pub(crate) pages: Arc<Pages>,
    pub(crate) names: NameCache,
    pub(crate) just_made: JustMade,
    pub(crate) sweeps: Arc<Sweeps>,
    /// Inodes that are open for writing. A mapping changes pages without a request, and a write holds them
    /// while it waits for its lease. So pages of these inodes are filled only under an exclusive lease.
    writable: Mutex<HashMap<Ino, Writable>>,
    /// Leases that the background pass over suspended files is waiting for.
    pub(crate) resolving: AtomicUsize,
    /// Written while it is found out what an earlier process has left: the session is renewed meanwhile, and recalls wait.
    pub(crate) recovery: RwLock<()>,
}

/// Whether pages of a file can be changed through a descriptor opened so.
pub(crate) const fn may_change(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}

fn is_mappable(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_RDWR
}

/// What a request reads or writes of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Touched {
    pub(crate) range: Range,
    /// The kernel holds the pages of the range until it has its answer.
    pub(crate) pages: bool,
}

/// All of a file: its bytes, size and times.
pub(crate) const fn whole(ino: Ino, mode: Mode) -> Want {
    Want { ino, lane: Lane::Data, span: Span::ALL, mode }
}

impl LeaseState {
    /// From now on requests can have leases.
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

    /// Run something once the kernel was notified of a file.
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

    /// Whether the kernel may have pages that a mapping changed, and there is a thread to have it write them back.
    pub(crate) fn may_have_stores(&self, ino: Ino) -> bool {
        self.client.get().is_some() && lock(&self.writable).get(&ino).is_some_and(|of| of.mappable > 0)
    }

    /// All files in whose mappings programs may have stored bytes that the kernel has not written back.
    pub(crate) fn mappable_files(&self) -> Vec<Ino> {
        lock(&self.writable).iter().filter(|(_, of)| of.mappable > 0).map(|(&ino, _)| ino).collect()
    }

    /// The lease under which a page may be filled now.
    pub(crate) fn to_fill(&self, ino: Ino) -> Mode {
        if self.is_writable(ino) { Mode::Exclusive } else { Mode::Shared }
    }
}
