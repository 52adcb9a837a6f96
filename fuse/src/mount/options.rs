//! How and where to mount.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use kos_types::Ino;
pub use rustix::mount::MountFlags;

/// How and where to mount.
#[derive(Debug, Clone)]
pub struct MountOptions {
    /// The mount directory.
    pub dir: PathBuf,
    /// What mount(8) shows as the source.
    pub source: String,
    /// Number of threads that serve requests.
    pub threads: usize,
    /// Whether to recover interrupted job submissions at startup. These are the files in `jobs/` that were
    /// still being written when the node stopped. Each submission is either resumed or rejected. Set this
    /// only if no other mount can be submitting jobs.
    pub recovers_submissions: bool,
    /// The flags for mount(2), such as read-only or nodev.
    pub flags: MountFlags,
    /// Whether this is a client mount, which runs in its own `mount.kosfs` process. If false, the mount runs
    /// inside the daemon.
    ///
    /// Calls to the leader are slower from a client mount. It therefore caches directories, and takes leases
    /// to keep that cache valid.
    pub remote: bool,
    /// How long a call may wait for an unreachable leader. The mount adds this duration to its request
    /// timeouts.
    pub leader_wait: Duration,
    /// Whether the leader manages file locks across all mounts. Otherwise the kernel manages them for this
    /// mount only.
    pub share_locks: bool,
    /// The FUSE backend to use.
    pub backend: FuseBackendKind,
    /// Whether to allow ID-mapped mounts, as used for container volumes. If this is set, the kernel omits the
    /// caller's user and group IDs from most FUSE requests. The exception is a request that creates a file:
    /// it carries the IDs of the new file's owner.
    pub idmapped: bool,
    /// A queue of files to load into GPU memory. A file's extended attributes can ask for this. The mount
    /// queues such a file when the file is sealed (made immutable). If the queue is full, the file is
    /// skipped.
    pub gpu_prefetch: Option<SyncSender<Ino>>,
}

/// The FUSE backend, which exchanges requests and replies with the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FuseBackendKind {
    /// The `fuser` crate, over /dev/fuse.
    Fuser,
    /// kosfs's own implementation, over /dev/fuse.
    #[default]
    Dev,
    /// kosfs's own implementation, over io_uring.
    Uring,
}

impl FuseBackendKind {
    /// The environment variable that selects the backend.
    pub const VARIABLE: &str = "KOS_SESSION";

    /// Returns the backend that the environment selects, or the default.
    ///
    /// # Errors
    /// Fails if the variable names an unknown backend.
    pub fn from_env() -> Result<Self, String> {
        std::env::var(Self::VARIABLE).map_or_else(|_| Ok(Self::default()), |word| word.parse())
    }
}

impl fmt::Display for FuseBackendKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fuser => "fuser",
            Self::Dev => "dev",
            Self::Uring => "uring",
        })
    }
}

impl FromStr for FuseBackendKind {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        match word {
            "fuser" => Ok(Self::Fuser),
            "dev" => Ok(Self::Dev),
            "uring" => Ok(Self::Uring),
            _ => Err(format!("unknown session {word:?}: expected uring, dev or fuser")),
        }
    }
}
