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
    /// Requests served at once.
    pub threads: usize,
    /// No other mount of the fabric can have files that are just being dropped into the jobs' tree.
    pub first: bool,
    /// What mount(2) is told: read-only, no devices and the like.
    pub flags: MountFlags,
    /// The fabric is another process: what it says of directories is kept while others do not change them, and what it is asked
    /// takes longer.
    pub remote: bool,
    /// How long the fabric's calls may wait for an unreachable leader. The mount's own time limits are longer by this much.
    pub leader_wait: Duration,
    /// POSIX locks are the fabric's, for all mounts, and not the kernel's, for this one.
    pub share_locks: bool,
    /// Who speaks with the kernel.
    pub session: SessionKind,
    /// Parts of it may be mounted with shifted users, as volumes of containers are. The kernel then no longer says who asks, but
    /// for whom something is made.
    pub shifts_users: bool,
    /// Told which files were sealed here that are to lie in GPU memory. Nobody waits where it is full.
    pub wanted_on_gpus: Option<SyncSender<Ino>>,
}

/// Who speaks with the kernel, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SessionKind {
    /// The crate fuser, on /dev/fuse.
    Fuser,
    /// We, on /dev/fuse.
    #[default]
    Dev,
    /// We, by io_uring.
    Uring,
}

impl SessionKind {
    /// The environment's word for it.
    pub const VARIABLE: &str = "KOS_SESSION";

    /// What the environment says; the default where it does not.
    ///
    /// # Errors
    /// When it is no such word.
    pub fn of_environment() -> Result<Self, String> {
        std::env::var(Self::VARIABLE).map_or_else(|_| Ok(Self::default()), |word| word.parse())
    }
}

impl fmt::Display for SessionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fuser => "fuser",
            Self::Dev => "dev",
            Self::Uring => "uring",
        })
    }
}

impl FromStr for SessionKind {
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
