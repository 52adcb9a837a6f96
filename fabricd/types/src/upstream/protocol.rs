//! The messages between a fetcher, its mount and the leader.
//!
//! A fetcher talks to its mount through extended attributes, with all messages encoded by postcard:
//!
//! - It sends a [`FetcherCommand`] as the value of [`CALL_XATTR`], which it sets on a *handle*. A handle is an
//!   `O_TMPFILE` file that the owner has created directly in the linked directory. The kernel locks a file during
//!   setxattr(2), so concurrent commands need separate handles. All commands may be repeated.
//! - It sends a [`FetcherQuery`] by reading the attribute whose name is [`CALL_XATTR`], a dot, and the query in
//!   hexadecimal. The value is an [`UpstreamResponse`].
//!
//! When the directory's attribute is set again or removed, calls on older handles fail with `ESTALE`.
//! The encoding is positional, so new variants must be added at the end.

use std::time::Duration;

use crate::{Ino, Time};

/// The extended attribute that carries a fetcher's commands and queries.
pub const CALL_XATTR: &str = "user.kos.fetcher";

/// Whether a linked directory downloads or uploads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum LinkDirection {
    /// The directory has `user.kos.upstream`.
    Upstream,
    /// The directory has `user.kos.export`.
    Export,
}

impl LinkDirection {
    /// Returns the name of the attribute that links a directory in this direction.
    #[must_use]
    pub const fn xattr(self) -> &'static [u8] {
        match self {
            Self::Upstream => crate::xattr::UPSTREAM,
            Self::Export => crate::xattr::EXPORT,
        }
    }

    #[must_use]
    pub fn of_xattr(name: &[u8]) -> Option<Self> {
        [Self::Upstream, Self::Export].into_iter().find(|direction| direction.xattr() == name)
    }
}

/// The user and the groups with which a directory's fetcher runs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LinkOwner {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// One version of a remote object.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RemoteObject {
    /// The path below the upstream directory.
    pub path: String,
    pub size: u64,
    pub mtime: Time,
    /// Identifies the contents, for example by an `ETag`. An empty version marks an object that has failed its
    /// checksum, and reads of its file fail with `EIO`.
    pub version: String,
    /// The commit of a hub repository from which the contents can be fetched. Empty for a bucket.
    pub commit: String,
}

/// A piece of a file that a fetcher has downloaded into a temporary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FilledPiece {
    pub ino: Ino,
    /// The piece's offset in the file `ino`.
    pub off: u64,
    pub len: u64,
    /// The piece's offset in the temporary file.
    pub at: u64,
}

/// Why a piece cannot be fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetchFailure {
    /// The server refuses the credentials.
    Denied,
    /// The object was changed or removed.
    Changed,
    /// The server has not delivered the piece, despite retries.
    TimedOut,
    NoSpace,
    QuotaExceeded,
    Other,
}

impl FetchFailure {
    /// Returns the error that a reader of the piece gets.
    #[must_use]
    pub const fn errno(self) -> i32 {
        match self {
            Self::Denied => libc::EACCES,
            Self::Changed => libc::ESTALE,
            Self::TimedOut => libc::ETIMEDOUT,
            Self::NoSpace => libc::ENOSPC,
            Self::QuotaExceeded => libc::EDQUOT,
            Self::Other => libc::EIO,
        }
    }
}

/// The totals of a completed listing or export pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SyncSummary {
    pub files: u64,
    pub bytes: u64,
    /// The number of objects or files that were left out.
    pub skipped: u64,
    /// The number of files that are not exported yet, because they are open for writing or have just changed.
    /// The leader schedules further passes until this is zero.
    pub pending: u64,
}

/// Work that the leader assigns to a fetcher. If the fetcher stops polling, another fetcher gets the work.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherTask {
    /// List the upstream, or upload the changed files of an export directory. End with `Synced`.
    Sync,
    /// Fetch the piece at offset `off`. End with `Fill` or `Fail`.
    Fetch { ino: Ino, off: u64, object: RemoteObject },
    /// A hub file of several pieces has become complete. Compare it with its checksum. No reply is expected.
    Verify { ino: Ino, object: RemoteObject },
}

/// A command that the owner of a linked directory sends to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherCommand {
    /// Blocks for up to a second, until there may be new tasks. `seen` is `changes` from the last poll.
    Wait { seen: u64 },
    /// Creates the objects' files and their parent directories. A file with another version or size is replaced
    /// by a new inode. Where a file and a directory have the same path, the directory wins.
    Import(Vec<RemoteObject>),
    /// Removes files and empty directories, in the given order. Other paths are skipped.
    Remove(Vec<String>),
    /// Frees the fetched data of the files with these paths.
    Release(Vec<String>),
    /// Moves pieces into their files. The command is set on the temporary file that holds the pieces, which must
    /// not be used again afterwards.
    Fill(Vec<FilledPiece>),
    /// Fails the reads that wait for a piece.
    Fail { ino: Ino, off: u64, failure: FetchFailure, message: String },
    /// Shows a problem as the directory's last error, and as an event.
    Warn(String),
    /// Ends the task `Sync`, with its totals or with an error message.
    Synced(Result<SyncSummary, String>),
    /// Requests a listing or an export pass that starts after this command.
    Refresh,
}

/// A question to the leader. It needs read permission on the inode on which it is asked, and never blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherQuery {
    /// Asks for new tasks, with at most `pieces` of the kind `Fetch`. A fetcher polls at least once a second, and
    /// always on the same handle, which identifies it. `seq` increases after each successful poll. A repeated
    /// `seq` returns the same tasks again. The response is `Tasks`.
    Poll { seq: u64, pieces: u32 },
    /// Asks for the `Status` of a linked directory. Works on the directory, on a handle, and on any inode below an
    /// upstream directory.
    Status,
    /// Fetches a file, or all files below a directory, and returns the `Progress`. The caller repeats the query with
    /// the same random `ticket` until the fetch has finished. Fetching stops if the caller stops asking.
    Prefetch { ticket: u64 },
    /// Asks whether any mount may have the file open for writing. The response is `Flag`.
    HasWriter,
    /// Reads a small file, and returns `Contents`. A fetcher reads its credentials this way. An ordinary read could
    /// queue in the kernel behind the reads that are waiting for the fetcher.
    Contents,
}

/// The state of a linked directory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LinkStatus {
    pub root: Ino,
    pub direction: LinkDirection,
    /// The value of the directory's attribute.
    pub remote: String,
    /// When the last successful listing or export pass ended, and its totals.
    pub synced: Option<(Time, SyncSummary)>,
    /// True while a listing or an export pass is running or due.
    pub is_syncing: bool,
    /// True if the last listing or export pass has failed, or no fetcher could be started.
    pub has_sync_failed: bool,
    /// The number of inodes below an upstream directory.
    pub inodes: u64,
    /// The bytes of an upstream directory that are stored in the cluster.
    pub bytes_here: u64,
    /// The last error, or an empty string.
    pub error: String,
}

/// How far the fetch of a file or a directory tree has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PrefetchProgress {
    /// The bytes that have been fetched, or were already in the cluster.
    pub bytes_done: u64,
    /// The size of all files. `None` if there are too many files to count.
    pub bytes_total: Option<u64>,
    pub is_finished: bool,
    /// The error that has ended the fetch early.
    pub error: Option<String>,
}

/// Whether a byte range of a file in an upstream directory can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum RangeState {
    Present,
    Fetching,
    Failed(FetchFailure),
}

/// A mount's request to the leader about linked directories.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum UpstreamRequest {
    /// Sets `user.kos.upstream` or `user.kos.export`.
    Link {
        dir: Ino,
        direction: LinkDirection,
        remote: String,
        owner: LinkOwner,
    },
    Command {
        handle: Ino,
        command: FetcherCommand,
    },
    Query {
        ino: Ino,
        query: FetcherQuery,
    },
    /// Asks for the ranges that reads are waiting for, each as (file, offset, length). The response is `Ranges`.
    Want(Vec<(Ino, u64, u64)>),
    /// Waits until a fetch is requested or ends. The response is `Ranges`, with no states.
    Changed {
        seen: u64,
        wait: Duration,
    },
    /// Asks for the value of `user.kos.here`. The response is `Contents`.
    Here(Ino),
}

/// The leader's response to an [`UpstreamRequest`]. The field `changes` is a counter that increases whenever a
/// fetch is requested or ends.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum UpstreamResponse {
    Done,
    Tasks { tasks: Vec<FetcherTask>, changes: u64 },
    Ranges { states: Vec<RangeState>, changes: u64 },
    Status(LinkStatus),
    Progress(PrefetchProgress),
    Flag(bool),
    Contents(Vec<u8>),
}

/// A metadata change in a linked directory. The variants correspond to those of [`FetcherCommand`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum UpstreamOp {
    Link {
        direction: LinkDirection,
        remote: String,
        owner: LinkOwner,
    },
    Import(Vec<RemoteObject>),
    Remove(Vec<String>),
    Release(Vec<Ino>),
    Fill {
        from: Ino,
        pieces: Vec<FilledPiece>,
    },
    Synced(SyncSummary),
    /// Starts the directory's fetcher. `path` is the directory's path below the mount point. If `extra` is set,
    /// this instead starts that many additional fetchers, as a second job.
    StartFetcher {
        path: String,
        extra: Option<u32>,
    },
}
