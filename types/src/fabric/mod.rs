//! `Fabric`, the interface through which a mount or tool accesses the filesystem.
//!
//! The node implements it in process, `kos_rpc::Client` implements it over a socket, and tests implement it
//! with models. Every metadata change goes through `Fabric::propose`. File data is first written as stripes,
//! and becomes visible only when a commit refers to those stripes.
//!
//! The other methods are grouped into supertraits: `Files` (metadata reads and opens), `Stripes` (file data),
//! `Locks`, `Jobs` and `SealedCacheAccess` (cached sealed files).

mod files;
mod jobs;
mod locks;
mod sealed_cache;
mod stripes;
mod tree_removal;

pub use files::{Files, Prefetch};
pub use jobs::Jobs;
pub use locks::{Locks, OnLocksLost, UserOfLock};
pub use sealed_cache::SealedCacheAccess;
pub use stripes::Stripes;
pub use tree_removal::{REMOVAL_DEPTH_MAX, REMOVAL_RUNNING, TreeRemoval};

use crate::upstream::{UpstreamRequest, UpstreamResponse};
use crate::{Attr, IdempotencyKey, Ino, Op, Reply, Result, SessionId, SpaceUsage, StripeId, Viewer};

/// Where the data of an extent is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Source {
    /// No data is stored, and the range reads as zeros.
    Hole,
    /// The data is in this stripe, starting at this offset of the stripe's user data.
    Stripe(StripeId, u64),
    /// The data is stored inline in the metadata, and is included here.
    Inline(#[cfg_attr(feature = "serde", serde(with = "serde_bytes"))] Vec<u8>),
    /// The file is in an upstream directory, and this range has not been fetched.
    Upstream,
}

/// A byte range of a file, and the location of its data.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Extent {
    /// The extent's offset in the file.
    pub off: u64,
    pub len: u64,
    pub source: Source,
}

impl Extent {
    /// Returns the part of this extent that lies between the file offsets `start` and `end`, if there is one.
    #[must_use]
    pub fn clip(&self, start: u64, end: u64) -> Option<Self> {
        let (off, end) = (start.max(self.off), end.min(self.off + self.len));
        let (skip, len) = (off - self.off, end.checked_sub(off).filter(|&len| len > 0)?);
        let source = match &self.source {
            Source::Hole => Source::Hole,
            Source::Upstream => Source::Upstream,
            Source::Stripe(stripe, at) => Source::Stripe(*stripe, at + skip),
            Source::Inline(bytes) => {
                Source::Inline(bytes.get(skip as usize..(skip + len) as usize)?.to_vec())
            }
        };
        Some(Self { off, len, source })
    }
}

/// The extents that cover a requested range of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ExtentMap {
    /// The committed size of the file.
    pub size: u64,
    /// Contiguous extents, starting at the requested offset. The list stops at the end of the range or of the
    /// file, or earlier if it reaches [`crate::limits::EXTENTS_MAX`] extents or
    /// [`crate::limits::INLINE_RESPONSE_MAX`] bytes of inline data.
    pub extents: Vec<Extent>,
}

/// The access mode with which an inode is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Access {
    /// Read-only.
    Read,
    /// Write-only or read-write.
    Write,
    /// The kernel is executing the file as a program. No other mount may write to the file meanwhile. Such a
    /// file is also open with `Read` access.
    Execute,
}

/// The reply to an operation on a directory entry. For a remote mount, it includes extra results that save
/// round trips, such as the directory's attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DirOpReply {
    pub reply: Reply,
    /// The directory's attributes after the operation.
    pub dir: Option<Attr>,
    /// The attributes of the new file, if the server [opened](Files::open) the file as well as creating it.
    /// The server does that only on request.
    pub opened: Option<Attr>,
}

/// The session that a network client was using, as saved for recovery after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedSession {
    /// The session in which the mount holds its leases and locks.
    pub id: SessionId,
    /// Identifies the filesystem, because another filesystem may have a session with the same ID.
    pub filesystem: u64,
}

/// Memory that survives a crash of the mount process. A network client records its progress there.
pub trait CrashJournal: Send + Sync {
    fn save_session(&self, session: SavedSession);

    /// Records that the calling thread's FUSE request is about to send the change with this sequence number.
    fn save_change(&self, session: SessionId, seq: u64);

    /// Returns the session and sequence number that were last recorded for the calling thread's FUSE request.
    /// Returns `None` unless a crash interrupted that request. `current` is the client's present session.
    fn saved_change(&self, current: SessionId) -> Option<(SessionId, u64)>;

    /// Saves a deferred create until the returned value is dropped. After a crash, the next process passes
    /// `record` to [`Fabric::restore_deferred`]. Returns `None` if there is no room.
    fn save_deferred(&self, record: &[u8]) -> Option<Box<dyn Send>>;
}

/// Selects the deferred creates that must reach the leader now.
#[derive(Clone, Copy, Debug)]
pub enum DeferredScope {
    All,
    /// This file or the entries of this directory, and all closed files and subdirectories of buffered directories.
    Inode(Ino),
    /// This file, unless it is in a buffered directory.
    Closed(Ino),
}

/// Tells [`Fabric::propose_in`] how it can save round trips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirOpContext {
    /// The directory whose new attributes the reply should include.
    pub dir: Ino,
    /// If set, the file that the operation creates is also opened in this mode.
    pub opens: Option<Access>,
    /// The inode that a rename moves, if the mount knows it.
    pub moved: Option<Ino>,
    /// The inode whose name the operation removes or replaces, if the mount knows it.
    pub removed: Option<Ino>,
}

impl DirOpContext {
    #[must_use]
    pub const fn new(dir: Ino) -> Self {
        Self { dir, opens: None, moved: None, removed: None }
    }
}

impl From<Reply> for DirOpReply {
    fn from(reply: Reply) -> Self {
        Self { reply, dir: None, opened: None }
    }
}

/// The filesystem backend that a mount or tool calls. All methods are thread-safe and return within a
/// deadline. They call back into the mount only through callbacks that are passed explicitly.
pub trait Fabric: Files + Stripes + Locks + Jobs + SealedCacheAccess {
    /// Applies one metadata change. The change is visible to all reads once this returns, and durable after
    /// [`Self::sync`].
    ///
    /// # Errors
    /// The errors documented for the `Op` variant. A rejected operation changes nothing.
    fn propose(&self, op: Op) -> Result<Reply>;

    /// Like `propose`, but applies the change only once, even if the mount's process restarts and retries the
    /// request. The idempotency key identifies such a retry. A remote backend ignores the key, because it has
    /// its own way to detect duplicates.
    ///
    /// # Errors
    /// As [`Self::propose`].
    fn propose_once(&self, op: Op, _once: Option<IdempotencyKey>) -> Result<Reply> {
        self.propose(op)
    }

    /// Applies a change to a directory entry. Unlike [`Self::propose_once`], this lets a network client do
    /// related work in the same round trip.
    ///
    /// # Errors
    /// The same as for [`Self::propose`].
    fn propose_in(&self, op: Op, once: Option<IdempotencyKey>, _context: DirOpContext) -> Result<DirOpReply> {
        self.propose_once(op, once).map(DirOpReply::from)
    }

    /// Gives a network client the journal from which the mount's next process recovers after a crash.
    fn set_crash_journal(&self, _journal: Box<dyn CrashJournal>) {}

    /// Runs [`Self::propose_all`] and then [`Self::sync`], and returns both results. A network client needs
    /// only one round trip for the two.
    fn propose_all_and_sync(&self, ops: Vec<Op>) -> (Vec<Result<Reply>>, Result<()>) {
        (self.propose_all(ops), self.sync())
    }

    /// Applies several operations in order. Each succeeds or fails independently. This is cheaper than
    /// separate calls to `propose`.
    fn propose_all(&self, ops: Vec<Op>) -> Vec<Result<Reply>> {
        ops.into_iter().map(|op| self.propose(op)).collect()
    }

    /// Makes all previously applied changes durable.
    ///
    /// # Errors
    /// `Io`. After a failed sync, the backend refuses all further changes.
    fn sync(&self) -> Result<()>;

    /// Makes an inode as durable as its class promises. This includes converting older data to a safer policy.
    ///
    /// # Errors
    /// As for [`Self::sync`]. `Busy` if the conversion takes longer, and the caller should call again.
    fn sync_inode(&self, _ino: Ino) -> Result<()> {
        self.sync()
    }

    /// Makes every mount known to the backend commit its buffered writes.
    ///
    /// # Errors
    /// `TimedOut` if a mount has not flushed by the deadline. Mounts that have been fenced (cut off) do not
    /// cause this error.
    fn flush_mounts(&self) -> Result<()> {
        Ok(())
    }

    /// Removes entries below `dir` for a fraction of a second, as far as `user` may remove them.
    ///
    /// # Errors
    /// `Unsupported`; the caller then removes the entries one by one.
    fn empty_dir(&self, _dir: Ino, _user: &Viewer, _progress: TreeRemoval) -> Result<TreeRemoval> {
        Err(crate::Error::new(crate::Kind::Unsupported, "these entries must be removed one by one"))
    }

    /// Records an event for administrators. `kind` is a one-word category. The default implementation logs to
    /// standard error.
    fn report(&self, kind: &'static str, text: &str) {
        crate::log!("kosfs: {kind}: {text}");
    }

    /// Reports that the mount has discarded buffered writes of a file. Returns the file's path below the mount point, if known.
    fn report_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        self.report("lost", &format!("inode {}: {reason}", ino.0));
        None
    }

    /// Asks the leader whether a file's contents have stayed the same since this mount lost its session. The
    /// first argument is that lost session. Returns false if a client has changed the contents, or if the
    /// leader cannot be sure.
    ///
    /// # Errors
    /// `Io` if the leader does not answer.
    fn is_unchanged_since(&self, _fenced: SessionId, _ino: Ino) -> Result<bool> {
        Ok(false)
    }

    /// Tells the leader how long this mount would need to drop the cached pages of these files after a fence. The list
    /// replaces the previous one.
    ///
    /// # Errors
    /// If the leader is unreachable.
    fn report_slow_files(&self, _files: &[(Ino, std::time::Duration)]) -> Result<()> {
        Ok(())
    }

    /// Handles a request about an upstream or export directory. Every such request is safe to retry.
    ///
    /// # Errors
    /// `Stale` if the directory's `user.kos.upstream` or `user.kos.export` was removed or set again.
    fn upstream(&self, _request: UpstreamRequest) -> Result<UpstreamResponse> {
        Err(crate::Error::new(crate::Kind::Unsupported, "this backend has no upstream directories"))
    }

    /// Returns the capacity and usage of the storage pool.
    ///
    /// # Errors
    /// `Io`.
    fn usage(&self) -> Result<SpaceUsage>;

    /// Returns how many more bytes can be written to the storage pool.
    ///
    /// # Errors
    /// `Io`.
    fn bytes_free(&self) -> Result<u64> {
        Ok(self.usage()?.bytes_free)
    }

    /// Whether other mounts may currently modify the filesystem. If so, this mount needs a lease before it
    /// buffers writes or serves reads from a cache.
    fn shared(&self) -> bool {
        false
    }

    /// Registers a callback that runs when a [read lease](crate::lease::LeaseSpec::read_lease) ends. A read
    /// lease is this mount's permission to cache an inode's metadata.
    ///
    /// The callback runs before the inode can be changed. Its argument is the inode, or
    /// [`TREE`](crate::lease::TREE) for all inodes. The callback must not call this backend, or wait for a
    /// thread that does.
    fn on_read_lease_end(&self, _callback: Option<crate::lease::OnReadLeaseEnd>) {}

    /// Runs the callback only if this mount may cache the given attributes. That requires a read lease on the
    /// inode. The attributes stay current until the lease ends. Use `on_read_lease_end` to learn when it
    /// ends.
    ///
    /// The callback receives the time left until the mount's session expires. The callback must not call this
    /// backend, or wait for a thread that does.
    fn with_read_lease(&self, _attr: &Attr, _act: &mut dyn FnMut(std::time::Duration)) {}

    /// Tries to create a file, and to open it for writing, without a request to the leader. Returns `None` if the
    /// caller must propose `create` instead.
    ///
    /// In a buffered directory, `create` may also make a subdirectory.
    ///
    /// `dir` holds the directory's current attributes. The caller must know that the name is free. It must also
    /// keep other mounts out of the directory until it has called [`Self::send_deferred`].
    ///
    /// # Errors
    /// Fails if the queue is full and [`Self::send_deferred`] fails.
    fn defer_create(&self, _create: &Op, _dir: &Attr, _is_exclusive: bool) -> Result<Option<DirOpReply>> {
        Ok(None)
    }

    /// Whether any deferred create has been neither applied nor reported as refused.
    fn has_deferred(&self) -> bool {
        false
    }

    /// Waits until the leader has applied or refused the deferred creates in `scope`.
    ///
    /// # Errors
    /// `Fenced` until the mount has a new session; `Io` or `TimedOut` during an outage. The creates stay queued.
    fn send_deferred(&self, _scope: DeferredScope) -> Result<()> {
        Ok(())
    }

    /// Queues a deferred create that a crashed process had saved. Records must be passed oldest first.
    ///
    /// # Errors
    /// `Invalid` for a malformed record; `NoSpace` if it cannot be saved again.
    fn restore_deferred(&self, _record: &[u8]) -> Result<()> {
        Err(crate::Error::new(crate::Kind::Invalid, "this backend defers no creates"))
    }

    /// Passes each deferred create that the leader has refused to `report`, once. Also waits for the reports
    /// that other threads are making.
    fn drain_refused(&self, _report: &dyn Fn(&crate::DeferredCreate, &crate::Error)) {}
}
