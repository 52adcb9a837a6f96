//! File operations on a mounted fabric, independent of the kernel's protocol. Each file here has the operations of one kind.

mod attributes;
mod cached_names;
mod caller;
mod data;
mod hand_over;
mod handles;
mod job_files;
mod job_rejected;
mod job_submit;
mod kernel_times;
mod leased;
mod listing;
mod names;
mod open;
mod place;
mod recall;
mod reclaim;
mod recover;
mod relaxed;
mod seal;
mod sync;
mod xattrs;

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use kos_types::xattr::USAGE;
use kos_types::{Attr, Fabric, FileKind, Ino, ROOT, Result, SpaceUsage};

pub(crate) use self::cached_names::Found;
pub(crate) use self::caller::Caller;
use self::handles::Handles;
pub(crate) use self::place::Place;
pub(crate) use self::recall::{CacheThreads, MountCache, TrackedCaches};
pub(crate) use self::reclaim::{ATTEMPTS_MAX, PAUSE, should_retry};
use crate::arena::{Arena, Buffers, KernelInodes, exactly_once};
use crate::control::{ControlFile, Tree};
use crate::file::{Files, now};
use crate::jobs::{Confined, Drops, Outputs};
use crate::leases::LeaseState;
use crate::pause::Pause;
use crate::waiting::{JobEnds, Locks, Signals};

const SUID_SGID: u32 = 0o6000;

/// How long the kernel may answer from its caches while only this mount changes the tree. It bounds how old the block count of a
/// file flushed in the background may be, and how long another mount waits until the caches have expired.
pub(crate) const TTL: Duration = Duration::from_secs(1);

/// Used and most bytes, and inodes, as [`USAGE`] says them.
fn limits_in(text: &[u8]) -> Option<[(u64, u64); 2]> {
    let mut pairs = str::from_utf8(text).ok()?.split(' ').map(|word| {
        let (used, max) = word.split_once('=')?.1.split_once('/')?;
        Some((used.parse().ok()?, if max == "-" { u64::MAX } else { max.parse().ok()? }))
    });
    Some([pairs.next()??, pairs.next()??])
}

/// A file system call's target by name.
pub(crate) type Name<'a> = (Ino, &'a [u8]);

/// fallocate(2)'s operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allocate {
    /// Make room; the file grows.
    Extend,
    /// Make room beyond the end without growing.
    Reserve,
    /// `PUNCH_HOLE`.
    Punch,
    /// `ZERO_RANGE`; with `true` the size is kept.
    Zero(bool),
}

/// A mounted fabric.
pub(crate) struct Fs<F> {
    pub(crate) fabric: Arc<F>,
    /// What the next process finds.
    pub(crate) arena: Arc<Arena>,
    /// Requests that must not be done twice.
    requests: Arc<exactly_once::Table>,
    pub(crate) files: Arc<Files<F>>,
    pub(crate) control: Tree,
    /// Files being dropped into the jobs' tree.
    drops: Drops,
    pub(crate) outputs: Outputs,
    pub(crate) job_ends: Arc<JobEnds>,
    handles: Handles,
    pub(crate) kernel_inodes: KernelInodes,
    pub(crate) leases: LeaseState,
    pub(crate) locks: Arc<Locks>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) confined: Confined,
    pub(crate) pause: Arc<Pause>,
    /// Held for reading while an inode moves from `kernel_inodes` to the abandoned inodes, and is in neither.
    forgetting: RwLock<()>,
    /// Descriptors that only write go past the page cache: the kernel can map a file that is open that way.
    pub(crate) streams: AtomicBool,
    /// The fabric is another process.
    pub(crate) is_remote: bool,
    /// Another process may go on with this mount.
    pub(crate) outlives: AtomicBool,
    /// POSIX locks are asked of the fabric.
    pub(crate) share_locks: bool,
    /// See [`crate::MountOptions::shifts_users`].
    pub(crate) shifts_users: bool,
    /// See [`crate::MountOptions::wanted_on_gpus`].
    pub(crate) wanted_on_gpus: Option<SyncSender<Ino>>,
    /// Relaxed files have been opened while other mounts were there.
    pub(crate) was_shared: AtomicBool,
    /// The kernel reads copies in place when it is told of them.
    pub(crate) in_place: AtomicBool,
    /// The kernel can end a name's time without dropping the name.
    pub(crate) expires_names: AtomicBool,
}

/// Whose changes leave setuid and setgid alone. In the kernel that is CAP_FSETID, which requests do not show.
pub(crate) const fn is_privileged(user: u32) -> bool {
    user == 0
}

impl<F: Fabric> Fs<F> {
    #[cfg(test)]
    pub(crate) fn new(fabric: Arc<F>, control: Vec<ControlFile>, arena: Arc<Arena>) -> Self {
        Self::with_patience(fabric, control, arena, crate::file::PATIENCE)
    }

    /// `patience` is what a request waits for one thing.
    pub(crate) fn with_patience(
        fabric: Arc<F>,
        control: Vec<ControlFile>,
        arena: Arc<Arena>,
        patience: Duration,
    ) -> Self {
        let control = Tree::new(control, now(), |ino| ino == ROOT || fabric.attr(ino).is_ok());
        let signals = Arc::<Signals>::default();
        Self {
            files: Arc::new(Files::new(Arc::clone(&fabric), patience, Buffers::new(Arc::clone(&arena)))),
            fabric,
            control,
            drops: Drops::default(),
            outputs: Outputs::default(),
            job_ends: Arc::new(JobEnds::new(Arc::clone(&signals))),
            handles: Handles::new(&arena),
            requests: Arc::new(exactly_once::Table::new(&arena)),
            kernel_inodes: KernelInodes::new(&arena),
            leases: LeaseState::default(),
            locks: Arc::new(Locks::new(Arc::clone(&signals), &arena)),
            signals,
            confined: Confined::default(),
            pause: Arc::default(),
            forgetting: RwLock::default(),
            streams: AtomicBool::new(false),
            is_remote: false,
            share_locks: false,
            shifts_users: false,
            wanted_on_gpus: None,
            was_shared: AtomicBool::new(false),
            in_place: AtomicBool::new(false),
            expires_names: AtomicBool::new(false),
            outlives: AtomicBool::new(false),
            arena,
        }
    }

    /// Begin a request that must not be done twice. Another process that is asked sees to that itself.
    pub(crate) fn exactly_once(&self, unique: u64) -> exactly_once::Request {
        if self.is_remote { exactly_once::Request::default() } else { self.requests.begin(unique) }
    }

    /// How long the kernel may cache attributes without a keep.
    pub(crate) fn ttl(&self, attr: &Attr) -> Duration {
        // The mount's root and its like are on the way to all others, and fixed.
        if attr.kind != FileKind::File && Place::of(attr.ino) == Place::Control {
            return TTL;
        }
        if self.changes_unasked(attr) || self.fabric.shared() { Duration::ZERO } else { TTL }
    }

    /// Files that the mount makes change by themselves. And after a write that cleared a setuid bit the kernel does not look at the
    /// mode again.
    fn changes_unasked(&self, attr: &Attr) -> bool {
        let changes = attr.mode & SUID_SGID != 0 || !Place::of(attr.ino).is_stored();
        attr.kind == FileKind::File && changes || self.drops.left.has(attr.ino)
    }

    /// An answer that names an inode is about to go to the kernel, and counts as a lookup.
    pub(crate) fn looked_up(&self, ino: Ino) {
        if Place::of(ino).is_stored() {
            self.kernel_inodes.looked_up(ino);
        }
    }

    /// The kernel forgot so many lookups of an inode.
    pub(crate) fn forget(&self, ino: Ino, times: u64) {
        let _moving = self.forgetting.read().unwrap_or_else(PoisonError::into_inner);
        if self.kernel_inodes.forgot(ino, times) {
            self.files.abandon(ino);
        }
    }

    /// The same of a file without a name, told to an earlier process: others may have been looked up again since.
    pub(crate) fn forget_unnamed(&self, ino: Ino) {
        if self.kernel_inodes.is_orphan(ino) && !self.is_open(ino) {
            self.forget(ino, u64::MAX);
        }
    }

    /// A file lost a name. Without any, it is dropped when the kernel forgets it, which is when its last user closes it.
    pub(crate) fn unlinked(&self, attr: &Attr) {
        if attr.nlink == 0 {
            self.lost_its_names(attr.ino);
        }
    }

    fn lost_its_names(&self, ino: Ino) {
        if self.kernel_inodes.unnamed(ino) {
            self.files.abandon(ino);
        }
    }

    /// The mount is gone, and with it all users of its files.
    pub(crate) fn end(&self) {
        self.kernel_inodes.end().into_iter().for_each(|ino| self.files.abandon(ino));
        self.files.reap();
    }

    /// Of the pool, or what the quota around an inode leaves of it.
    pub(crate) fn usage(&self, at: Ino) -> Result<SpaceUsage> {
        self.files.reap();
        let pool = self.fabric.usage()?;
        let quota = if Place::of(at).is_stored() { self.fabric.xattr(at, USAGE).ok() } else { None };
        let Some([bytes, inodes]) = quota.as_deref().and_then(limits_in) else { return Ok(pool) };
        let free = bytes.1.saturating_sub(bytes.0).min(pool.bytes_free);
        let is_limited = bytes.1 < u64::MAX;
        Ok(SpaceUsage {
            bytes_total: if is_limited { bytes.0.saturating_add(free) } else { pool.bytes_total },
            bytes_free: free,
            inodes_used: inodes.0,
        })
    }
}
