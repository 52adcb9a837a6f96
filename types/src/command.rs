//! Commands: every change to the metadata is one `Command`.
//!
//! An `Op` describes the change, and its `Origin` identifies the request, so that a retry is not applied
//! twice. The leader applies each command atomically and returns a `Reply`. `Op::effects` describes an
//! operation's effects before it is applied.
//!
//! Operations are sent over the network in a positional encoding, so new variants must be added at the end.

#[cfg(feature = "serde")]
mod byte_ranges;
mod effects;
mod reply;

use crate::upstream::UpstreamOp;
use crate::{FileKind, Ino, JobOp, NodeId, Placement, Policy, Seq, SessionId, StripeId, Time};

pub use effects::{JobChange, OpEffects, PolicyChange};
pub use reply::Reply;

/// The user and group ID of the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Cred {
    pub uid: u32,
    pub gid: u32,
}

/// Identifies the sender of a command. The leader uses it to detect retries, and to refuse clients that it
/// has fenced (cut off). The default value stands for the leader itself, which does not retry commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Origin {
    /// The client's session, or 0 for a command from the leader's own process.
    pub session: SessionId,
    /// The session's epoch, as the client knows it. The epoch is a fencing token: the leader increments it to
    /// cut the client off, and then refuses commands with an older value.
    pub epoch: u64,
    /// The client's sequence number for this command, starting at 1. A retry of an applied command gets the
    /// stored reply and is not applied again. 0 disables duplicate detection.
    pub seq: u64,
    /// The client has received the replies to all of its commands up to this sequence number.
    pub answered: u64,
    /// A key for detecting duplicate requests. It is used by the mount that runs inside the daemon's own
    /// process. That mount may repeat a request after the daemon is killed and restarted.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// Identifies a request, so that its command is applied only once. The daemon may be killed after it applies
/// a command but before it replies. The request is then retried, and this key shows that it is a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct IdempotencyKey {
    /// Selects where this request's reply is stored. The metadata has numbered slots for such replies. Once
    /// the request has been answered, a later request may reuse the slot and overwrite the reply.
    pub slot: u32,
    /// The ID of the requesting mount, which is never reused.
    pub mount: u64,
    /// The request's ID within the mount.
    pub request: u64,
}

/// A metadata operation, together with the context needed to apply it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The leader's wall-clock time when it applies the command.
    pub now: Time,
    pub origin: Origin,
    pub op: Op,
    /// For each new stripe in this command, the nodes that store its shards. A stripe is omitted if all its
    /// shards are on node 1.
    pub placements: Vec<(StripeId, Placement)>,
}

/// The new value of a timestamp in a setattr call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum TimeChange {
    /// Use the time at which the command is applied.
    Now,
    Set(Time),
}

/// A truncation or extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SetSize {
    /// The new size in bytes.
    pub size: u64,
}

/// The attributes that a setattr call changes. A field that is `None` stays unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SetAttr {
    /// Permission bits (07777).
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<SetSize>,
    pub atime: Option<TimeChange>,
    pub mtime: Option<TimeChange>,
    /// Clears the setuid bit, and also the setgid bit if the file is group-executable. Set when an
    /// unprivileged caller writes, truncates or chowns the file.
    pub kill_suidgid: bool,
}

/// rename(2)'s flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum RenameMode {
    /// Replace the target.
    Replace,
    /// `RENAME_NOREPLACE`.
    NoReplace,
    /// `RENAME_EXCHANGE`.
    Exchange,
    /// `RENAME_WHITEOUT`: leaves a character device 0:0 under the old name, which overlayfs treats as a
    /// deleted entry.
    Whiteout,
}

/// setxattr(2)'s flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum XattrMode {
    /// Create or replace.
    Any,
    /// `XATTR_CREATE`.
    Create,
    /// `XATTR_REPLACE`.
    Replace,
}

/// Maps a byte range of a file to a range of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ExtentPut {
    /// The offset of the range in the file.
    pub off: u64,
    /// The length in bytes, at least 1.
    pub len: u64,
    pub stripe: StripeId,
    /// The offset of the range in the stripe's user data.
    pub at: u64,
}

/// A change of metadata.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Op {
    /// Create an inode and its first name. Replies `Attr`; `Exists` when the name is taken.
    Create {
        parent: Ino,
        name: Vec<u8>,
        kind: FileKind,
        /// The requested permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Ignored if the parent directory has a default ACL.
        umask: u32,
        /// The owner of the new inode. If the parent directory is setgid, its group is used instead of this
        /// one.
        cred: Cred,
        /// Device number, or 0.
        rdev: u32,
        /// Target of a symbolic link, else empty.
        target: Vec<u8>,
    },
    /// Creates a file without a name (`O_TMPFILE`). [`Op::Link`] can give it a name later. Without a name,
    /// the file is deleted after its last close.
    ///
    /// The unnamed file inherits its settings from the directory `parent`, which is not modified. Replies
    /// `Attr` with a link count of 0; fails with `NotFound` if the directory was removed.
    CreateUnnamed {
        parent: Ino,
        /// The requested permission bits, before the umask is applied.
        mode: u32,
        /// The caller's umask. Ignored if the directory has a default ACL.
        umask: u32,
        /// The owner of the new file. If the directory is setgid, its group is used instead of this one.
        cred: Cred,
    },
    /// Adds a hard link, and replies `Attr`. Fails with `NotFound` if the inode's last link has been removed.
    /// An `O_TMPFILE` file that has never had a name can be linked.
    Link {
        /// The inode to link, which must not be a directory.
        ino: Ino,
        parent: Ino,
        name: Vec<u8>,
    },
    /// Removes a directory entry, as unlink(2) does. The entry must not be a directory. Replies `Unlinked`.
    Unlink { parent: Ino, name: Vec<u8> },
    /// Remove an empty directory. Replies `Unlinked`.
    Rmdir { parent: Ino, name: Vec<u8> },
    /// rename(2). Replies `Renamed`.
    Rename { parent: Ino, name: Vec<u8>, new_parent: Ino, new_name: Vec<u8>, mode: RenameMode },
    /// Change attributes. Replies `Attr`.
    SetAttr { ino: Ino, set: SetAttr },
    /// Set an extended attribute. Replies `Done`.
    SetXattr {
        ino: Ino,
        /// The attribute's name, including its namespace prefix.
        name: Vec<u8>,
        value: Vec<u8>,
        mode: XattrMode,
    },
    /// Remove an extended attribute. Replies `Done`; `NoAttr` when it was not set.
    RemoveXattr {
        ino: Ino,
        /// The attribute's name, including its namespace prefix.
        name: Vec<u8>,
    },
    /// Atomically makes newly written stripes and inline data part of a file. Replies `Attr`.
    Commit {
        ino: Ino,
        /// The new stripes, each as (ID, storage policy, length of user data).
        stripes: Vec<(StripeId, Policy, u64)>,
        /// The ranges that become holes, each as (offset, length). Applied before `extents`.
        holes: Vec<(u64, u64)>,
        /// The file ranges to map to stripes.
        extents: Vec<ExtentPut>,
        /// Data to store inline in the metadata, each as (offset, data). Applied last. The total is at most
        /// [`crate::limits::INLINE_COMMIT_MAX`] bytes.
        #[cfg_attr(feature = "serde", serde(with = "byte_ranges"))]
        inline: Vec<(u64, Vec<u8>)>,
        /// The file is at least this long afterwards.
        size_min: u64,
        /// The time of the write, used to update the file's mtime and ctime. `None` leaves both unchanged.
        mtime: Option<Time>,
        /// True if the data must be committed even if it exceeds a quota. This is used when the application
        /// has already been told that its write succeeded. The data still counts towards quota usage.
        may_exceed_quota: bool,
    },
    /// Replaces several extents with one new stripe that holds the same data. The file's contents and
    /// timestamps do not change. Replies `Done`; fails with `Busy` if any of the extents has changed since it
    /// was read.
    Compact {
        ino: Ino,
        /// The new stripe, as (ID, storage policy, length of user data).
        stripe: (StripeId, Policy, u64),
        /// The extents to replace. They must be sorted and contiguous, and their total length must equal the
        /// stripe's.
        extents: Vec<ExtentPut>,
    },
    /// Make a range a hole, without changing the size. Replies `Attr`.
    Punch { ino: Ino, off: u64, len: u64 },
    /// Implements copy_file_range(2) by sharing the source range's extents with the destination. Replies with
    /// the destination file's `Attr`.
    Clone { from: Ino, from_off: u64, to: Ino, to_off: u64, len: u64 },
    /// Deletes an unlinked inode after its last close. Replies `Done`. Does nothing if the inode has a name
    /// or is already deleted.
    Reap { ino: Ino },
    /// Open a session. Replies `Session`.
    OpenSession,
    /// Ends a session. Its stored replies are retained, because the client may still ask for the outcome of a
    /// command. Replies `Done`.
    EndSession { session: SessionId },
    /// Deletes the records of an ended session, if they still exist. Replies `Done`.
    ForgetSession { session: SessionId },
    /// Fences a session, which revokes everything granted to it. This increments the session's epoch, so
    /// commands that carry the old epoch are refused. Replies `Session`.
    FenceSession { session: SessionId },
    /// Unused: no release has sent this operation, and it fails with `Unsupported`. The variant cannot be
    /// removed, because the wire format identifies variants by position.
    Fence { ino: Ino, grant: u64 },
    /// Takes a snapshot of the file tree. Replies `Snapshot`; fails with `Exists` if the name is taken, or
    /// with `Busy` if there are too many snapshots.
    TakeSnapshot { name: Vec<u8> },
    /// Deletes a snapshot. Replies `Done`; fails with `NotFound` if no snapshot has this name.
    DropSnapshot { name: Vec<u8> },
    /// Deletes old versions of metadata records that no snapshot needs. One call scans at most `max`
    /// versions. Replies `Pruned`.
    Prune {
        /// The key at which to resume, from the previous `Pruned` reply. Empty to start a new scan.
        from: Vec<u8>,
        /// The maximum number of records to scan.
        max: u32,
    },
    /// Reserves the next range of stripe IDs. Such a range is called a batch. Replies `Batch`.
    ///
    /// Commits accept new stripes only from the two newest batches. This operation therefore invalidates the
    /// uncommitted IDs of all older batches.
    OpenBatch,
    /// Records that garbage collection has freed the shards of these unreferenced stripes. Replies `Done`.
    Collected {
        /// The stripes, each with the time in seconds at which it became unreferenced.
        stripes: Vec<(u64, StripeId)>,
    },
    /// Records that shards have moved to other nodes. Deleted stripes are skipped. Replies `Done`.
    Move {
        /// The moved shards, each as (stripe, shard index, new node).
        shards: Vec<(StripeId, u8, NodeId)>,
    },
    /// Changes a job or the scheduler's settings.
    Job(JobOp),
    /// Switches file extents from inline storage (inside the metadata) to a stripe. The caller must already
    /// have copied their data into that stripe. File contents and timestamps do not change.
    ///
    /// An extent is skipped if it has changed since it was copied. Replies `Done`; fails with `Busy` if every
    /// extent has changed.
    Destage {
        /// The new stripe, as (ID, storage policy, length of user data).
        stripe: (StripeId, Policy, u64),
        /// The inline extents that were copied into the stripe, sorted by inode and offset.
        extents: Vec<StagedExtent>,
    },
    /// Takes a scheduled snapshot if one is due, and deletes the snapshots that the schedule no longer
    /// retains. Replies `Snapshot`, or `Done` if none is due.
    TakeDueSnapshot,
    /// Sets the schedule for automatic snapshots. Replies `Done`; fails with `Invalid`, naming the faulty
    /// line.
    ScheduleSnapshots {
        /// One rule per line, such as `daily 14`. An empty text disables automatic snapshots.
        rules: String,
    },
    /// Removes files and empty directories from the cache directory `cache`. Skips a name that no longer
    /// refers to the given inode, or that unlink(2) or rmdir(2) could not remove. Replies `Done`; fails with
    /// `NotPermitted` if a name is outside the cache directory.
    Evict { cache: Ino, names: Vec<EvictedName> },
    /// Advances the access times of files in cache directories. Skips all other inodes. Replies `Done`.
    SetAccessTimes { files: Vec<(Ino, Time)> },
    /// Changes the upstream or export directory `root`. Replies `Done`.
    Upstream { root: Ino, op: UpstreamOp },
    /// Sets aside [`RESERVED_INODES`](crate::limits::RESERVED_INODES) consecutive inode numbers for a mount's deferred
    /// creates. The reply is a `Batch` with the first number.
    ReserveInodes,
    /// Creates a regular file that a mount has already handed to a program.
    CreateDeferred(DeferredCreate),
    /// Replaces a stripe with a safer copy in one range of a file, in the live file and in all snapshots. Replies
    /// `Done`; fails with `NotFound` if no extent in the range refers to the old stripe.
    Recode(Recode),
    /// Does a bounded part of the work that earlier commands have left, so that they would not block others. Replies `Done`.
    WorkOffBacklog,
    /// Changes the audit log or an administrative setting. Replies `Done`.
    Admin(crate::admin::AdminOp),
    /// Points extents of several files at one new stripe, which holds their data in the order of the list. Skips an
    /// extent that has changed or that shares its stripe. Replies `Done`; fails with `Busy` if it skips them all.
    Pack {
        /// The new stripe, as (ID, storage policy, length of user data).
        stripe: (StripeId, Policy, u64),
        extents: Vec<(Ino, ExtentPut)>,
    },
}

/// The arguments of [`Op::Recode`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Recode {
    pub ino: Ino,
    pub off: u64,
    pub len: u64,
    pub old: StripeId,
    /// A stripe with the same data, as (ID, storage policy, length of user data).
    pub new: (StripeId, Policy, u64),
    /// True if the new stripe was just written, and false if an earlier command has committed it.
    pub is_written: bool,
    /// Whether to refuse a new stripe that the loss of one machine or disk would destroy.
    pub must_tolerate_loss: bool,
}

/// A directory entry to remove from a cache directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EvictedName {
    pub parent: Ino,
    pub name: Vec<u8>,
    /// The inode that the entry referred to when it was chosen for eviction.
    pub ino: Ino,
}

/// Describes an inline extent (data stored in the metadata) that has been copied into a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct StagedExtent {
    pub ino: Ino,
    /// The extent's offset in the file.
    pub off: u64,
    pub len: u64,
    /// The sequence number of the commit that wrote the extent. Used to detect that the extent was
    /// overwritten in the meantime.
    pub birth: Seq,
    /// The offset of the extent's data in the stripe.
    pub at: u64,
}

/// A regular file or a directory that a mount has created without waiting for the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DeferredCreate {
    pub parent: Ino,
    pub name: Vec<u8>,
    /// A number from [`Op::ReserveInodes`].
    pub ino: Ino,
    /// The mode, with the umask already applied.
    pub mode: u32,
    pub owner: Cred,
    /// The time of the create, as the program has seen it.
    pub time: Time,
    /// Set if the create is repeated after its session was fenced: that session, and the create's sequence
    /// number in it.
    pub repeats: Option<(SessionId, u64)>,
    pub is_dir: bool,
}

impl DeferredCreate {
    /// Returns the attributes that the new inode starts with.
    #[must_use]
    pub const fn attr(&self) -> crate::Attr {
        let kind = if self.is_dir { FileKind::Dir } else { FileKind::File };
        crate::Attr::new(self.ino, kind, self.mode, self.owner, self.time)
    }
}
