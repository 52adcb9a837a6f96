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

/// The extended attribute through which a fetcher (a download or upload job) sends its commands and queries.
pub const CALL_XATTR: &str = "user.kos.fetcher";

/// Whether a directory downloads its files from remote storage or uploads them there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum LinkDirection {
    /// The directory downloads remote files. It has the attribute `user.kos.upstream`.
    Upstream,
    /// The directory uploads its files. It has the attribute `user.kos.export`.
    Export,
}

impl LinkDirection {
    /// Returns the name of the extended attribute that configures a directory for this direction.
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

/// The user and the groups with which a directory's download or upload job runs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LinkOwner {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// One version of a remote object.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RemoteObject {
    /// The path below the upstream directory. A final slash marks a folder.
    pub path: String,
    pub size: u64,
    pub mtime: Time,
    /// Identifies the contents, for example by an `ETag`. An empty version marks an object that has failed its
    /// checksum, and reads of its file fail with `EIO`.
    pub version: String,
    /// Where in a hub repository `path` starts, as `COMMIT[/FOLDER]`. Empty for a bucket.
    pub commit: String,
}

/// A range of a remote file that has been downloaded into a temporary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FilledPiece {
    pub ino: Ino,
    /// The piece's offset in the file `ino`.
    pub off: u64,
    pub len: u64,
    /// The piece's offset in the temporary file.
    pub at: u64,
}

/// Why a range of a remote file could not be downloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetchFailure {
    /// The server refuses the credentials.
    Denied,
    /// The object was changed or removed.
    Changed,
    /// The server has not delivered the data, despite retries.
    TimedOut,
    NoSpace,
    QuotaExceeded,
    Other,
}

impl FetchFailure {
    /// Returns the errno for the reads that were waiting for the failed download.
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

/// The totals of a completed sync. A sync lists the remote objects of an upstream directory, or uploads the
/// changed files of an export directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SyncSummary {
    pub files: u64,
    pub bytes: u64,
    /// The number of objects or files that were left out.
    pub skipped: u64,
    /// The number of files that are not uploaded yet, because they are open for writing or have just changed.
    /// The leader schedules further syncs until this is zero.
    pub pending: u64,
}

/// Work that the leader assigns to a fetcher, the job that transfers a directory's files. If the fetcher
/// stops polling, another fetcher gets the work.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherTask {
    /// List the remote objects of an upstream directory, or upload the changed files of an export directory.
    /// Report the result with `FetcherCommand::Synced`.
    Sync,
    /// Download up to `PIECE_BYTES` of `object`, starting at offset `off`. Report the result with
    /// `FetcherCommand::Fill` or `FetcherCommand::Fail`.
    Fetch { ino: Ino, off: u64, object: RemoteObject },
    /// Verify the checksum of a file from a model hub, now that all of its parts have been downloaded. The
    /// leader expects no reply.
    Verify { ino: Ino, object: RemoteObject },
}

/// A command that the owner of an upstream or export directory sends to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherCommand {
    /// Blocks for up to a second, until there may be new tasks. `seen` is the value of the `changes` counter
    /// in the response to the last poll.
    Wait { seen: u64 },
    /// Creates the objects' files and their parent directories. A file with another version or size is replaced
    /// by a new inode. Where a file and a directory have the same path, the directory wins.
    Import(Vec<RemoteObject>),
    /// Removes files and empty directories, in the given order. Other paths are skipped.
    Remove(Vec<String>),
    /// Frees the fetched data of the files with these paths.
    Release(Vec<String>),
    /// Moves downloaded ranges from a temporary file into the files that they belong to. Send this command by
    /// calling setxattr(2) on that temporary file, and do not use the file again afterwards.
    Fill(Vec<FilledPiece>),
    /// Reports that the download of `ino` at offset `off` has failed. The reads that wait for it fail too.
    Fail { ino: Ino, off: u64, failure: FetchFailure, message: String },
    /// Shows a problem as the directory's last error, and as an event.
    Warn(String),
    /// Ends the task `Sync`, with its totals or with an error message.
    Synced(Result<SyncSummary, String>),
    /// Requests a new listing of an upstream directory, or a new upload of an export directory's changes. A
    /// sync that is already running does not satisfy the request.
    Refresh,
    /// Reports that the server's rate limit lasts this much longer. Waiting reads do not time out meanwhile.
    RateLimited(Duration),
}

/// A query to the leader, which is sent by calling getxattr(2) on an inode. It needs read permission on that
/// inode, and never blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FetcherQuery {
    /// Asks for new tasks. `pieces` is the maximum number of `Fetch` tasks to return. The response is
    /// `Tasks`.
    ///
    /// A fetcher polls at least once a second, and always through the same temporary file, which identifies
    /// it. It increases `seq` after each successful poll. Repeating a `seq` returns the same tasks again.
    Poll { seq: u64, pieces: u32 },
    /// Asks for the `Status` of an upstream or export directory. The query works on the directory itself, on
    /// a fetcher's temporary file, and on any inode below an upstream directory.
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

/// The state of an upstream or export directory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LinkStatus {
    pub root: Ino,
    pub direction: LinkDirection,
    /// The remote address and its options, as set in `user.kos.upstream` or `user.kos.export`.
    pub remote: String,
    /// The end time and the totals of the last successful sync with the remote storage.
    pub synced: Option<(Time, SyncSummary)>,
    /// True while a sync with the remote storage is running or due.
    pub is_syncing: bool,
    /// True if the last sync with the remote storage has failed, or if the job that performs it could not be
    /// started.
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

/// A mount's request to the leader about upstream or export directories.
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
    /// Requests the download of ranges that reads are waiting for, each as (file, offset, length). The
    /// response is `Ranges`.
    Want(Vec<(Ino, u64, u64)>),
    /// Waits up to `wait` for a download to be requested or to end. `seen` is the `changes` counter from the
    /// previous response. The response is `Ranges` with an empty list.
    Changed {
        seen: u64,
        wait: Duration,
    },
    /// Asks how much of a file or directory has been downloaded. The response is `Contents`, with the value
    /// of `user.kos.here`.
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

/// A metadata change in an upstream or export directory. The variants correspond to those of
/// [`FetcherCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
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
    /// Starts the fetcher, the job that transfers the directory's files. `path` is the directory's path below
    /// the mount point. If `extra` is set, this instead starts that many additional fetchers, as a second
    /// job.
    StartFetcher {
        path: String,
        extra: Option<u32>,
    },
    /// Closes an upstream directory that uses credentials to other users, unless that has been done before.
    Close,
}
