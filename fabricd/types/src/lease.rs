//! The types and messages of the lease protocol. Leases decide what each mount may cache and buffer. This
//! module also has the traits that connect a mount to its lease client.
//!
//! `kos_core::lease` implements the rules, and `kos-lease` adds clocks and threads.

use std::time::Duration;

use crate::limits::STRIPE_BYTES_MAX;
use crate::{Ino, Result, SessionId};

/// A session's fencing token, which increases when the session is fenced. Messages with an outdated epoch are
/// refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch(pub u64);

/// Identifies a lease request. The client chooses the ID, which is unique within the session's epoch.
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
    /// A directory's entries, including the absence of a name.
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

    /// Expands the range `off..off + len` to stripe boundaries.
    #[must_use]
    pub const fn stripe_aligned(off: u64, len: u64) -> Self {
        const STRIPE: u64 = STRIPE_BYTES_MAX as u64;
        let end = off.saturating_add(if len == 0 { 1 } else { len });
        let end = end.div_ceil(STRIPE).saturating_mul(STRIPE);
        Self { start: off / STRIPE * STRIPE, end }
    }

    /// Whether the range is at most one stripe long, which is the smallest unit that can be leased.
    #[must_use]
    pub const fn is_one_stripe(self) -> bool {
        self.end - self.start <= STRIPE_BYTES_MAX as u64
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

/// The maximum number of read leases per mount: enough for a large source tree, or for the frequently used
/// part of a Python environment.
pub const READ_LEASES_MAX: usize = 16_384;

/// A pseudo-inode that stands for all quotas and all settings that inodes inherit from their directories. A
/// read lease on it lets a mount cache those values. No stored inode has this number.
pub const POLICIES: Ino = Ino(1);

/// A callback that is invoked when an inode's read lease ends.
pub type OnReadLeaseEnd = Box<dyn Fn(Ino) + Send>;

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

    /// Builds a request for a read lease, which lets a mount cache the leader's responses about an inode. No
    /// other lease may be requested together with it.
    ///
    /// Caching is safe only if the leader recalls the lease before each change, and older leaders do not. To
    /// tell them apart, the request asks for a range of just one byte:
    /// - A leader that supports read leases grants the full [`Self::attr`] lease instead.
    /// - An older leader grants only that byte. The mount must then cache nothing.
    #[must_use]
    pub const fn read_lease(ino: Ino) -> Self {
        Self { ino, lane: Lane::Attr, span: Span { start: 0, end: 1 }, mode: Mode::Shared }
    }

    /// Returns the inode if `wants` is a request for a [read lease](Self::read_lease).
    #[must_use]
    pub fn read_lease_inode(wants: &[Self]) -> Option<Ino> {
        wants.first().map(|want| want.ino).filter(|&ino| wants == [Self::read_lease(ino)])
    }

    /// A lease on a directory's entries.
    #[must_use]
    pub const fn names(dir: Ino, mode: Mode) -> Self {
        Self { ino: dir, lane: Lane::Names, span: Span::ALL, mode }
    }

    /// An exclusive lease on the whole filesystem.
    pub const TREE: Self = Self { ino: TREE, lane: Lane::Names, span: Span::ALL, mode: Mode::Exclusive };

    /// Whether the two leases cannot be held by different sessions at the same time.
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
    /// When the last acknowledged renewal was sent, in microseconds of `CLOCK_BOOTTIME`.
    pub renewed: u64,
    /// All leases that the mount holds. This includes leases that the leader is recalling (has asked to have
    /// back). The leader sends those recalls again to the new mount process.
    pub held: Vec<LeaseSpec>,
}

/// A lease message from a client to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ToLeader {
    /// The first message on every connection. It renews the session and lists its leases, which a new leader
    /// does not know yet.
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
        /// Always zero. The field remains for compatibility with version 1 of the wire format.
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
/// The leader compares this clock with its own. If its own clock has advanced less, the leader's machine may
/// have been paused. The leader must then confirm that it is still the leader before it answers.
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
        /// The recall's ID, which the client returns in its acknowledgement. The client must give up all
        /// overlapping leases, even those granted after this recall was issued. It must then request those
        /// later leases again.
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

/// The page-cache pages that a FUSE request ties up while it waits for leases. The kernel does not release
/// these pages until the mount answers the request. Until then the mount cannot invalidate them, even if the
/// leader recalls their lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldPages {
    /// The request holds no pages that could keep the mount from giving a lease back.
    Nothing,
    /// The request ties up the pages of this range: the kernel cannot evict them until the request is
    /// answered. The whole range is within one lease.
    Pages(Span),
    /// A write request holds the pages of this range. Most of the pages remain readable while the request
    /// waits.
    Written(Span),
    /// The request ties up pages in a range that needs several leases. Two mounts could deadlock if each had
    /// some of those leases and waited for the rest. To prevent that, the request fails if it would keep the
    /// mount from giving a lease back.
    AcrossLeases(Span),
}

impl HeldPages {
    /// Whether the request holds any page in `span`.
    #[must_use]
    pub const fn overlaps(self, span: Span) -> bool {
        matches!(self, Self::Pages(own) | Self::Written(own) | Self::AcrossLeases(own) if own.overlaps(span))
    }

    /// Returns the range whose pages cannot be read until the request is answered, if there is one.
    ///
    /// A request that changes the file's size has the range `Span::ALL`. It blocks only writes, so the result
    /// for it is `None`.
    #[must_use]
    pub fn unreadable(self) -> Option<Span> {
        match self {
            Self::Pages(own) | Self::AcrossLeases(own) => Some(own).filter(|own| *own != Span::ALL),
            Self::Written(_) | Self::Nothing => None,
        }
    }
}

/// A callback that runs once its leases are granted, or with an error if they cannot be obtained.
pub type LeaseCallback = Box<dyn FnOnce(Result<Box<dyn LeaseGuard>>) + Send>;

/// Keeps a running request's leases in use. Dropping the guard allows them to be recalled.
pub trait LeaseGuard: Send {
    /// Returns the affected inode if this request is running under a lease that the leader is recalling.
    /// [`Leases::admit`] allows such requests to run.
    ///
    /// The request may add data to the kernel's caches. The mount must invalidate that data before it gives
    /// the lease back.
    fn admitted(&self) -> Option<Ino>;

    /// Ends the request, after the kernel has received its reply. Returns false if the leases were lost while
    /// the request ran, in which case its effects are discarded.
    fn end(self: Box<Self>) -> bool;
}

/// The interface through which a mount acquires leases.
pub trait Leases: Send + Sync {
    /// Acquires the leases and then calls the callback `run`. If the mount already has them, the callback
    /// runs immediately on this thread. Otherwise it runs later on another thread. The callback must not wait
    /// for further leases.
    fn with_leases(&self, wants: &[LeaseSpec], holds: HeldPages, timeout: Duration, run: LeaseCallback);

    /// Runs the waiting FUSE requests that are blocking the given recalls, and returns how many were allowed
    /// to run. A recall is the leader's demand to give a lease back. It cannot finish while a FUSE request
    /// ties up page-cache pages in `span`.
    ///
    /// A request runs only if the mount still has all the leases that it needs. If a lease is missing, a
    /// [`HeldPages::AcrossLeases`] request fails. If the session has ended, all requests with pages in `span`
    /// fail.
    fn admit(&self, recalls: &[GrantId], ino: Ino, span: Span) -> usize;

    /// Returns the ranges of a file whose pages can be neither read nor evicted until waiting requests are
    /// answered.
    fn pages_held(&self, ino: Ino) -> Vec<Span>;
}

/// The interface through which the lease client flushes and invalidates a mount's caches. [`TREE`] means all
/// inodes. The methods are never called on a thread that serves requests, so they may wait for running
/// requests.
pub trait LeasedCache: Send + Sync {
    /// Whether this file must be leased as a whole, because the mount cannot use a lease on only a part. If
    /// so, the mount gives back all leases on the file's contents whenever the leader recalls any part.
    fn needs_whole_file_lease(&self, ino: Ino) -> bool;

    /// Commits the buffered writes in the range. Writes that cannot be committed are discarded, and the error
    /// is reported through the affected files.
    fn flush(&self, ino: Ino, lane: Lane, span: Span);

    /// Removes the range from all caches, including the kernel's, and commits any dirty pages that the kernel
    /// writes back as a result. `mode` is the mode of the lease being returned.
    fn invalidate(&self, recall: GrantId, ino: Ino, lane: Lane, span: Span, mode: Mode);

    /// Empties all caches but retains buffered writes. Called when the session was not renewed in time and
    /// may have expired.
    fn freeze(&self);

    /// Empties all caches after the mount's session was lost. The mount must not commit its buffered writes
    /// until `resume` has reclaimed them in a new session.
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
