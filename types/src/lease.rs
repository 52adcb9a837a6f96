//! The types and messages of the lease protocol. Leases decide what each mount may cache and buffer. This
//! module also has the traits that connect a mount to its lease client.
//!
//! `kos_core::lease` implements the rules, and `kos-lease` adds clocks and threads.

use std::time::Duration;

use crate::limits::STRIPE_BYTES_MAX;
use crate::{Ino, Result, SessionId};

/// A session's fencing token. The leader increments it to cut the client off, and then refuses messages that
/// carry an older value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch(pub u64);

/// Identifies a lease request. The client chooses the ID. It must not reuse an ID while its session keeps the
/// same epoch (fencing token).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestId(pub u64);

/// Identifies the grant of a lease, or a recall (the leader's request to give a lease back). IDs increase
/// monotonically, even across failovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct GrantId {
    /// The leader's term.
    pub term: u64,
    /// A counter that orders the IDs issued in one leader term.
    pub counter: u64,
}

/// The aspect of an inode that a lease covers. Leases on different aspects never conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Lane {
    /// A byte range of a file's contents.
    Data,
    /// The inode's metadata as stored by the leader. Used for read leases; see [`LeaseSpec::read_lease`].
    Attr,
    /// A directory's entries. The lease also covers negative lookups, which found that a name does not exist.
    Names,
}

/// The mode of a lease. Many sessions can hold shared leases at once, while an exclusive lease conflicts with
/// every overlapping lease of another session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Mode {
    /// The holder may cache what the lease covers.
    Shared,
    /// The holder may cache what the lease covers, and may buffer writes.
    Exclusive,
}

/// The bytes `start..end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Span {
    pub start: u64,
    /// The end offset, exclusive.
    pub end: u64,
}

impl Span {
    /// The range that covers every possible offset.
    pub const ALL: Self = Self { start: 0, end: u64::MAX };
    /// A range far beyond any data, which stands for the file's size. Every change of the size needs a lease
    /// that includes this range. Leasing just this range therefore stops other mounts from resizing the file.
    pub const END: Self = Self { start: 1 << 62, end: u64::MAX };

    /// Expands the range `off..off + len` to stripe boundaries.
    #[must_use]
    pub const fn stripe_aligned(off: u64, len: u64) -> Self {
        const STRIPE: u64 = STRIPE_BYTES_MAX as u64;
        let end = off.saturating_add(if len == 0 { 1 } else { len });
        let end = end.div_ceil(STRIPE).saturating_mul(STRIPE);
        Self { start: off / STRIPE * STRIPE, end }
    }

    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self { start: self.start.max(other.start), end: self.end.min(other.end) }
    }

    /// Returns the non-empty parts of this range before and after `other`.
    pub fn minus(self, other: Self) -> impl Iterator<Item = Self> {
        let before = Self { start: self.start, end: self.end.min(other.start) };
        let after = Self { start: self.start.max(other.end), end: self.end };
        [before, after].into_iter().filter(|span| span.start < span.end)
    }
}

/// A pseudo-inode that represents the whole filesystem. An exclusive lease on it covers every inode, and is
/// granted only while a single session exists.
pub const TREE: Ino = Ino(0);

/// The maximum number of read leases that the leader grants to one mount.
pub const READ_LEASES_MAX: usize = 131_072;

/// The maximum number of files that a mount can report as slow to leave its page cache.
pub const SLOW_FILES_MAX: usize = 4096;
/// The longest time for which such a file's writers wait after the mount was fenced. It is shorter than the timeout
/// of their requests.
pub const DROP_DELAY_MAX: Duration = Duration::from_secs(20);

/// A pseudo-inode that stands for all quotas and all settings that inodes inherit from directories. A mount
/// may cache those values while it has a read lease on this pseudo-inode. No stored inode has this number.
pub const POLICIES: Ino = Ino(1);

/// A callback that is invoked when an inode's read lease ends.
pub type OnReadLeaseEnd = Box<dyn Fn(Ino) + Send + Sync>;

/// Describes a lease that is requested or held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LeaseSpec {
    pub ino: Ino,
    pub lane: Lane,
    /// The leased byte range. Leases on attributes or names use `Span::ALL`.
    pub span: Span,
    pub mode: Mode,
}

impl LeaseSpec {
    /// A lease on a range of a file's contents, expanded to stripe boundaries.
    #[must_use]
    pub const fn data(ino: Ino, off: u64, len: u64, mode: Mode) -> Self {
        Self { ino, lane: Lane::Data, span: Span::stripe_aligned(off, len), mode }
    }

    /// A lease on an inode's attributes, such as its size and timestamps.
    #[must_use]
    pub const fn attr(ino: Ino, mode: Mode) -> Self {
        Self { ino, lane: Lane::Attr, span: Span::ALL, mode }
    }

    /// A lease on a directory's entries.
    #[must_use]
    pub const fn names(dir: Ino, mode: Mode) -> Self {
        Self { ino: dir, lane: Lane::Names, span: Span::ALL, mode }
    }

    /// An exclusive lease on the whole filesystem.
    pub const TREE: Self = Self { ino: TREE, lane: Lane::Names, span: Span::ALL, mode: Mode::Exclusive };

    /// Whether the two leases conflict. Different sessions cannot hold conflicting leases at the same time.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        let meets = self.ino == other.ino && self.lane == other.lane && self.span.overlaps(other.span);
        let exclusive = self.mode == Mode::Exclusive || other.mode == Mode::Exclusive;
        exclusive && (meets || self.ino == TREE || other.ino == TREE)
    }
}

/// The session and leases that a mount process hands over to the process that replaces it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LeaseHandoff {
    pub session: SessionId,
    pub epoch: Epoch,
    /// The leader's term.
    pub term: u64,
    /// When the mount sent its latest successful session renewal, in microseconds of `CLOCK_BOOTTIME`. A
    /// renewal is successful once the leader has acknowledged it.
    pub renewed: u64,
    /// All leases that the mount holds. This includes leases that the leader is recalling (has asked to have
    /// back). The leader sends those recalls again to the new mount process.
    pub held: Vec<LeaseSpec>,
}

/// A lease message from a client to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ToLeader {
    /// The first message on every connection. It renews the session. It also lists the client's leases,
    /// because after a failover the new leader does not know them.
    Hello {
        /// The send time on the client's clock.
        sent: u64,
        /// All leases that the session holds.
        held: Vec<LeaseSpec>,
    },
    /// A heartbeat that extends the session's lifetime.
    Renew {
        /// The send time on the client's clock, which the leader echoes in its response.
        sent: u64,
    },
    /// Requests a set of leases, to be granted atomically. Repeating a request with the same ID has no
    /// effect.
    Acquire {
        request: RequestId,
        /// All leases that the operation needs, including those that the session already holds.
        wants: Vec<LeaseSpec>,
    },
    /// Withdraws a pending lease request.
    Cancel { request: RequestId },
    /// Releases a read lease.
    Release {
        /// The leased inode, or [`TREE`] to release all read leases.
        ino: Ino,
        /// Always `Lane::Attr`, which read leases use.
        lane: Lane,
        /// The `counter` field holds the serial number of this `Release` message. Each grant of read leases
        /// includes the latest number that the leader has received, so the mount can tell whether the grant
        /// or the release came first.
        stamp: GrantId,
    },
    /// Acknowledges a recall, the leader's request to give leases back. The client has committed the affected
    /// writes and invalidated the affected cache entries.
    Ack {
        recall: GrantId,
        /// Always zero. The field remains for compatibility with version 1 of the wire format.
        seq: u64,
    },
}

impl ToLeader {
    /// Returns the send time on the client's clock, if the message carries one.
    #[must_use]
    pub const fn sent(&self) -> Option<u64> {
        match self {
            Self::Hello { sent, .. } | Self::Renew { sent } => Some(*sent),
            _ => None,
        }
    }
}

/// The time at which a client sent a message, on the client's clock.
///
/// The leader uses it to detect that the leader's machine was paused. It suspects a pause if the client's
/// clock has advanced further than its own. Before answering, it then confirms that it is still the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientClock {
    /// Identifies the client whose clock was read.
    pub client: u64,
    /// Microseconds of `CLOCK_BOOTTIME`.
    pub sent: u64,
}

/// A lease message from the leader to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ToClient {
    /// Confirms that a `Hello` or `Renew` has extended the session.
    Renewed {
        /// The client's send time, echoed from the message being confirmed.
        sent: u64,
        /// True if no other session exists.
        alone: bool,
    },
    /// Grants all leases of a request.
    Granted {
        request: RequestId,
        /// Orders this grant relative to other grants and recalls.
        id: GrantId,
        /// The granted leases, which may cover more than was requested.
        grants: Vec<LeaseSpec>,
    },
    /// Asks the client to give up its leases on a range of an inode.
    Recall {
        /// The ID of this recall (request to give leases back). The client repeats the ID in its
        /// acknowledgement.
        ///
        /// The client must give up every lease that overlaps the recalled range. That includes leases granted
        /// after the recall was issued, which the client must then request again.
        id: GrantId,
        ino: Ino,
        lane: Lane,
        span: Span,
    },
    /// The request exceeded a limit and was not queued.
    Refused { request: RequestId },
    /// The session has ended or was fenced, so its leases are no longer valid.
    SessionEnded,
    /// Asks the client to commit all buffered writes and dirty mapped pages, without giving up its leases.
    /// Sent only to mounts that support protocol version 2.
    Flush {
        /// The ID that the client acknowledges after the flush.
        id: GrantId,
    },
}

/// How a FUSE request that waits for leases keeps the mount from invalidating pages, and so from returning a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldPages {
    /// Invalidations need not wait for the request.
    Nothing,
    /// The request is a cached write, which may keep pages of this range locked until its reply.
    Pages(Span),
    /// The request sets the file's size. The kernel writes back none of the file's dirty pages until the reply. Two
    /// mounts could each hold some of its leases and wait for the rest, so the request fails if it blocks a recall.
    WriteBack,
}

impl HeldPages {
    /// Whether the request can block the invalidation of a byte range.
    #[must_use]
    pub const fn overlaps(self, span: Span) -> bool {
        match self {
            Self::Pages(own) => own.overlaps(span),
            Self::WriteBack => true,
            Self::Nothing => false,
        }
    }
}

/// A callback that receives the outcome of a lease request. The argument is either a guard for the granted
/// leases or an error.
pub type LeaseCallback = Box<dyn FnOnce(Result<Box<dyn LeaseGuard>>) + Send>;

/// A guard that keeps leases from being given back to the leader while a request uses them. Dropping the
/// guard ends that protection.
pub trait LeaseGuard: Send {
    /// Returns the leased inode if this request runs under a lease that is being recalled. A recall means
    /// that the leader has asked to have the lease back. Only [`Leases::admit`] lets a request start during a
    /// recall.
    ///
    /// Such a request may add data to the kernel's caches. The mount must invalidate that data before it
    /// gives the lease back.
    fn admitted(&self) -> Option<Ino>;

    /// Ends the request. Call this after the reply has been sent to the kernel.
    ///
    /// Returns false if the leases were lost while the request ran. The request's effects are then discarded.
    fn end(self: Box<Self>) -> bool;
}

/// The interface through which a mount acquires leases.
pub trait Leases: Send + Sync {
    /// Acquires the leases and then calls the callback `run`. If the mount already has them, the callback
    /// runs immediately on this thread. Otherwise it runs later on another thread. The callback must not wait
    /// for further leases.
    fn with_leases(&self, wants: &[LeaseSpec], holds: HeldPages, timeout: Duration, run: LeaseCallback);

    /// Lets waiting FUSE requests run, so that the given recalls can finish. Returns how many requests were
    /// allowed to run.
    ///
    /// A recall is the leader's demand to give a lease back. It cannot finish while a waiting request ties up
    /// page-cache pages in `span`. Each such request is handled as follows:
    /// - If the mount still has all the leases that the request needs, the request runs.
    /// - If a lease is missing, the request does not run. It fails if it holds [`HeldPages::WriteBack`].
    /// - If the mount has no valid session, the request keeps waiting.
    fn admit(&self, recalls: &[GrantId], ino: Ino, span: Span) -> usize;

    /// Whether the leader still waits for a recall. A lost session or a new leader ends all recalls.
    fn is_recalling(&self, recall: GrantId) -> bool;

    /// Fails the requests that set a file's size, because the cleanup after a lost session is waiting for the
    /// write-back that they block. This applies to further requests until that cleanup has finished.
    fn unblock_write_back(&self, ino: Ino);

    /// Whether the mount holds this lease now, and the leader is not recalling it.
    fn holds(&self, want: &LeaseSpec) -> bool;
}

/// Operations that flush and invalidate a mount's caches. The lease client calls them. Passing [`TREE`] as
/// the inode selects all inodes.
///
/// The methods may wait for running requests. That is safe because they are never called on a thread that
/// serves requests.
pub trait LeasedCache: Send + Sync {
    /// Whether the mount can use a lease on this file only if it covers the whole file. If so, the mount
    /// gives up the whole file as soon as the leader asks for any range back. This method must not block.
    fn needs_whole_file_lease(&self, ino: Ino) -> bool;

    /// Commits the buffered writes in the range. Writes that cannot be committed are discarded, and the error
    /// is reported through the affected files.
    fn flush(&self, ino: Ino, lane: Lane, span: Span);

    /// Removes the range from all caches, including the kernel's. This may make the kernel write back dirty
    /// pages, which are then committed. `mode` says whether the lease that is being given back is shared or
    /// exclusive.
    fn invalidate(&self, recall: GrantId, ino: Ino, lane: Lane, span: Span, mode: Mode);

    /// Empties all caches but retains buffered writes. Called when the session was not renewed in time and
    /// may have expired.
    fn freeze(&self);

    /// Empties all caches after the mount's session was lost. Buffered writes are kept, but must not be
    /// committed yet. The `resume` method must first reclaim them in a new session.
    fn abandon(&self);

    /// Reclaims the locks and buffered writes of a lost session. Called after a new session opens, before any
    /// request runs in it.
    ///
    /// # Errors
    /// If the leader does not respond. The caller then opens another session.
    fn resume(&self) -> Result<()> {
        Ok(())
    }

    /// Commits all buffered writes and dirty mapped pages. Data that cannot be committed stays buffered.
    fn flush_all(&self) {
        self.flush(TREE, Lane::Data, Span::ALL);
    }

    /// Publishes the session's expiry time, in microseconds of CLOCK_BOOTTIME, or 0 if there is no session.
    /// The mount's watchdog uses this time to empty the kernel's caches even if the mount process is stalled.
    fn valid_until(&self, _micros: u64) {}
}

/// Leases on file contents or directory entries that the leader has granted without an `Acquire` message.
///
/// An offer travels in the response to another request, so a recall on the lease connection can overtake it.
/// The mount compares IDs to detect that.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LeaseOffer {
    pub session: SessionId,
    pub epoch: Epoch,
    /// Any recall of these leases has a greater ID than this one.
    pub id: GrantId,
    pub leases: Vec<LeaseSpec>,
}
