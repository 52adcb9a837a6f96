//! Filesystem semantics, independent of the FUSE wire protocol.
//!
//! `Fs` holds all state of a mount. An operation first checks whether its inode is stored or virtual (see the
//! `domain` module). For a stored inode, it calls the node. For a virtual inode, it generates the result.
//! While other mounts exist, the caller must hold the leases that the operation needs.
//!
//! Each of these submodules adds one group of methods to `Fs`:
//! - POSIX operations: `names`, `listing`, `attributes`, `xattrs`, `open`, `data` and `sync`.
//! - Coherence between mounts: `leased`, `cached_names`, `deferred`, `kernel_ttls`, `recall` and `relaxed`.
//! - The kernel's page cache: `page_cache`, `invalidation` and `cache_threads`.
//! - Recovery: `reclaim` after a lost session, `recover` after a crash, and `hand_over` for an upgrade.
//! - Reused inode numbers: `snapshots`.
//! - Sealed files and jobs: `seal`, `seal_batch`, `job_submit`, `job_rejected` and `job_files`.

mod attributes;
mod cache_threads;
mod cached_names;
mod caller;
mod data;
mod deferred;
mod domain;
mod hand_over;
mod handles;
mod invalidation;
mod job_files;
mod job_rejected;
mod job_submit;
mod kernel_ttls;
mod leased;
mod listing;
mod lost_mappings;
mod names;
mod open;
mod page_cache;
mod recall;
mod reclaim;
mod recover;
mod relaxed;
mod removed_dirs;
mod seal;
mod seal_batch;
mod shrinking;
mod snapshots;
mod standby;
mod sync;
mod tree_removal;
mod upstream;
mod xattrs;

use std::collections::HashSet;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use kos_types::xattr::USAGE;
use kos_types::{Attr, Fabric, FileKind, Ino, ROOT, Result, SpaceUsage};

pub(crate) use self::cache_threads::CacheThreads;
pub(crate) use self::cached_names::LookupOutcome;
pub(crate) use self::caller::Caller;
pub(crate) use self::domain::InodeDomain;
use self::handles::Handles;
pub(crate) use self::invalidation::{Cause, KernelCaches};
pub(crate) use self::job_files::parse_command as parse_job_command;
pub(crate) use self::recall::MountCache;
pub(crate) use self::reclaim::{ATTEMPTS_MAX, FENCE_RETRY_DELAY, should_retry};
pub(crate) use self::sync::{SyncCall, SyncOutcome};
use crate::arena::{Arena, BufferPool, KernelInodes, exactly_once};
use crate::control::{ControlFile, ControlTree};
use crate::file::{FileTable, now};
use crate::jobs::{ConfinedJobs, OutputHandles, PendingSubmissions};
use crate::leases::LeaseState;
use crate::pause::Pause;
use crate::waiting::{FetchWaiters, InterruptTracker, JobWaiters, MountLocks};

const SUID_SGID: u32 = 0o6000;

/// How long the kernel may cache names and attributes while this is the only mount. A file's block count can
/// be stale for this long after a background flush. A second mount may also have to wait this long for the
/// caches to expire before it can join.
pub(crate) const TTL: Duration = Duration::from_secs(1);

/// Parses the [`USAGE`] attribute into `(used, limit)` pairs, first for bytes and then for inodes.
fn parse_usage(text: &[u8]) -> Option<[(u64, u64); 2]> {
    let mut pairs = str::from_utf8(text).ok()?.split(' ').map(|word| {
        let (used, max) = word.split_once('=')?.1.split_once('/')?;
        Some((used.parse().ok()?, if max == "-" { u64::MAX } else { max.parse().ok()? }))
    });
    Some([pairs.next()??, pairs.next()??])
}

/// A directory and a name within it.
pub(crate) type Name<'a> = (Ino, &'a [u8]);

/// fallocate(2)'s operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allocate {
    /// Checks for free space, and extends the file to cover the range.
    Extend,
    /// Checks for free space without changing the file's size (`KEEP_SIZE`).
    Reserve,
    /// Turns the range into a hole (`PUNCH_HOLE`).
    Punch,
    /// Zeroes the range (`ZERO_RANGE`). If the flag is true, the file's size does not change (`KEEP_SIZE`).
    Zero(bool),
}

/// The state of a mounted filesystem. `F` is the interface to the node.
pub(crate) struct Fs<F> {
    pub(crate) fabric: Arc<F>,
    /// Shared memory with the state that survives a restart of this process.
    pub(crate) arena: Arc<Arena>,
    /// Tracks running requests, so that they are not executed twice if the kernel resends them after a crash.
    pub(crate) requests: Arc<exactly_once::RequestTracker>,
    pub(crate) files: Arc<FileTable<F>>,
    pub(crate) control: ControlTree,
    /// Job files that are being written in `jobs/`.
    submissions: PendingSubmissions,
    pub(crate) outputs: OutputHandles,
    pub(crate) job_waiters: Arc<JobWaiters>,
    pub(crate) fetch_waiters: Arc<FetchWaiters>,
    /// Set once a file in an upstream directory has been opened. Until then, reads need not check for such files.
    has_upstream_files: AtomicBool,
    handles: Handles,
    /// The files that the previous mount process had opened with the page cache. Used only during recovery.
    inherited_cached_files: OnceLock<HashSet<Ino>>,
    recent_dirs: removed_dirs::RecentDirs,
    pub(crate) kernel_inodes: KernelInodes,
    pub(crate) leases: LeaseState,
    pub(crate) locks: Arc<MountLocks>,
    pub(crate) interrupts: Arc<InterruptTracker>,
    pub(crate) confined: ConfinedJobs,
    standby: standby::StandbyAnswers,
    removals: tree_removal::RemovalSteps,
    pub(crate) request_pause: Arc<Pause>,
    /// Ensures that every unlinked inode is passed on when a new process takes over the mount.
    ///
    /// A FORGET moves an unlinked inode from `kernel_inodes` to the queue of inodes to free. For a moment,
    /// the inode is in neither place. The FORGET holds the read lock during the move. The handover takes the
    /// write lock before it lists the inodes.
    forgetting: RwLock<()>,
    /// Whether write-only descriptors may bypass the page cache (direct I/O). The kernel must support mmap(2)
    /// on files that use direct I/O. It must also send a write of 1 MiB as a single request.
    pub(crate) direct_writes: AtomicBool,
    /// Whether the kernel allows shared mappings of files that use direct I/O, as it does since Linux 6.6.
    pub(crate) maps_direct: AtomicBool,
    /// Whether this is a client mount, which runs in a different process from the leader.
    pub(crate) is_client_mount: bool,
    /// Whether another process may take over this mount, after a crash or in an upgrade.
    pub(crate) is_resumable: AtomicBool,
    /// If true, the leader manages file locks, so they apply across all mounts. If false, the local kernel
    /// manages them.
    pub(crate) share_locks: bool,
    /// False on a mount with the option `noatime` or `ro`.
    pub(crate) updates_access_times: bool,
    /// Whether ID-mapped mounts are allowed. See [`crate::MountOptions::idmapped`].
    pub(crate) idmapped: bool,
    /// The queue of files to load into GPU memory. See [`crate::MountOptions::gpu_prefetch`].
    pub(crate) gpu_prefetch: Option<SyncSender<Ino>>,
    /// Whether FUSE passthrough is available for sealed files.
    pub(crate) passthrough: AtomicBool,
}

/// Whether a user's writes preserve the setuid and setgid bits. Linux decides this by the capability
/// CAP_FSETID. FUSE requests do not include capabilities, so the mount checks for root instead.
pub(crate) const fn is_privileged(user: u32) -> bool {
    user == 0
}

impl<F: Fabric> Fs<F> {
    #[cfg(test)]
    pub(crate) fn new(fabric: Arc<F>, control: Vec<ControlFile>, arena: Arc<Arena>) -> Self {
        Self::with_timeout(fabric, control, arena, crate::file::REQUEST_TIMEOUT)
    }

    /// Creates the mount's state. `timeout` limits how long a request may wait for any one thing, such as a
    /// flush.
    pub(crate) fn with_timeout(
        fabric: Arc<F>,
        control: Vec<ControlFile>,
        arena: Arc<Arena>,
        timeout: Duration,
    ) -> Self {
        let control = ControlTree::new(control, now(), |ino| ino == ROOT || fabric.attr(ino).is_ok());
        let buffers = BufferPool::new(Arc::clone(&arena));
        let signals = Arc::<InterruptTracker>::default();
        Self {
            files: Arc::new(FileTable::new(Arc::clone(&fabric), timeout, Arc::clone(&buffers))),
            fabric,
            control,
            submissions: PendingSubmissions::default(),
            outputs: OutputHandles::default(),
            job_waiters: Arc::new(JobWaiters::new(Arc::clone(&signals))),
            fetch_waiters: Arc::new(FetchWaiters::new()),
            has_upstream_files: AtomicBool::new(false),
            handles: Handles::new(&arena),
            inherited_cached_files: OnceLock::new(),
            recent_dirs: removed_dirs::RecentDirs::default(),
            requests: Arc::new(exactly_once::RequestTracker::new(&arena)),
            kernel_inodes: KernelInodes::new(&arena),
            leases: LeaseState::default(),
            locks: Arc::new(MountLocks::new(Arc::clone(&signals), &arena, buffers)),
            interrupts: signals,
            confined: ConfinedJobs::default(),
            standby: standby::StandbyAnswers::default(),
            removals: tree_removal::RemovalSteps::default(),
            request_pause: Arc::default(),
            forgetting: RwLock::default(),
            direct_writes: AtomicBool::new(false),
            maps_direct: AtomicBool::new(true),
            is_client_mount: false,
            share_locks: false,
            updates_access_times: true,
            idmapped: false,
            gpu_prefetch: None,
            passthrough: AtomicBool::new(false),
            is_resumable: AtomicBool::new(false),
            arena,
        }
    }

    /// Returns how long the kernel may cache these attributes. This is the default, which applies if the
    /// mount has no read lease on the inode.
    pub(crate) fn ttl(&self, attr: &Attr) -> Duration {
        // The operators' permission to change snapshots can be revoked at any time.
        if attr.ino == crate::control::SNAP && attr.mode & 0o020 != 0 {
            return Duration::ZERO;
        }
        // Always let the kernel cache control directories, including the mount's root. Their attributes never
        // change, and the kernel needs them to resolve every path.
        if attr.kind != FileKind::File && InodeDomain::of(attr.ino) == InodeDomain::Control {
            return TTL;
        }
        // Do not let the kernel cache this inode if it is under a cache directory, whose files the leader
        // deletes automatically. A mount that uses no leases is not notified of those deletions.
        if attr.is_in_cache_tree() {
            return Duration::ZERO;
        }
        if self.has_volatile_attrs(attr) || self.fabric.shared() { Duration::ZERO } else { TTL }
    }

    /// Whether a file's attributes can change without the kernel noticing. This is true for:
    /// - Virtual files.
    /// - Job files that were just submitted.
    /// - Setuid and setgid files. A write can clear those bits, and the kernel does not refresh the mode
    ///   afterwards.
    fn has_volatile_attrs(&self, attr: &Attr) -> bool {
        let changes = attr.mode & SUID_SGID != 0 || !InodeDomain::of(attr.ino).is_stored();
        attr.kind == FileKind::File && changes || self.submissions.recent.has(attr.ino)
    }

    /// Increments an inode's FUSE lookup count. Call this before sending a reply that returns the inode.
    pub(crate) fn looked_up(&self, ino: Ino) {
        if InodeDomain::of(ino).is_stored() {
            self.kernel_inodes.looked_up(ino);
        }
    }

    /// Handles a FORGET by subtracting `times` from the inode's lookup count. Frees the inode if it is now
    /// unlinked and unused.
    pub(crate) fn forget(&self, ino: Ino, times: u64) {
        let _moving = self.forgetting.read().unwrap_or_else(PoisonError::into_inner);
        if self.kernel_inodes.forget(ino, times) {
            self.files.queue_reap(ino);
        }
    }

    /// Replays a FORGET that the previous mount process received but did not finish. This has an effect only
    /// if the file is unlinked and closed. A file that still has a name is left alone, because the kernel may
    /// have looked it up again since.
    pub(crate) fn forget_orphan(&self, ino: Ino) {
        if self.kernel_inodes.is_orphan(ino) && !self.is_open(ino) {
            self.forget(ino, u64::MAX);
        }
    }

    /// Records that a link to a file was removed. If it was the last link, the file will be freed when the
    /// kernel sends a FORGET for it. The kernel does so only after all programs have closed the file.
    pub(crate) fn unlinked(&self, attr: &Attr) {
        if attr.nlink == 0 {
            self.mark_orphan(attr.ino);
        }
    }

    fn mark_orphan(&self, ino: Ino) {
        if self.kernel_inodes.mark_unlinked(ino) {
            self.files.queue_reap(ino);
        }
    }

    /// Frees all unlinked files. Call this after the unmount, when no program can be using them any more.
    pub(crate) fn free_orphans(&self) {
        self.kernel_inodes.drain_orphans().into_iter().for_each(|ino| self.files.queue_reap(ino));
        self.files.reap();
    }

    /// Returns the space usage for statfs(2). If a quota applies to the given inode, this is the quota's
    /// usage. Otherwise it is the usage of the whole storage pool.
    pub(crate) fn usage(&self, at: Ino) -> Result<SpaceUsage> {
        self.files.reap();
        let pool = self.fabric.usage()?;
        let quota = if InodeDomain::of(at).is_stored() { self.fabric.xattr(at, USAGE).ok() } else { None };
        let Some([bytes, inodes]) = quota.as_deref().and_then(parse_usage) else { return Ok(pool) };
        let free = bytes.1.saturating_sub(bytes.0).min(pool.bytes_free);
        let is_limited = bytes.1 < u64::MAX;
        Ok(SpaceUsage {
            bytes_total: if is_limited { bytes.0.saturating_add(free) } else { pool.bytes_total },
            bytes_free: free,
            inodes_used: inodes.0,
        })
    }
}
