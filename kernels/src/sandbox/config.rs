//! What every sandbox of a launcher has in common, and safe lookups of paths on its mount.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::slurm_commands::SlurmCommands;
use super::with_context;
use crate::gpu_memory;

/// The path at which jobs can always find kosfs, whatever its actual mount point.
pub(super) const KOS: &str = "/kos";

/// The node's paths that the launcher needs to build sandboxes.
#[derive(Debug)]
pub struct SandboxConfig {
    /// The mount point of kosfs.
    pub mount: PathBuf,
    /// The directories to hide from jobs, which are the node's data directories.
    pub hidden: Vec<PathBuf>,
    /// Whether the directory `/kos` exists. If it does, sandboxes can bind-mount kosfs there, in addition to
    /// the actual mount point.
    pub(super) has_kos_dir: bool,
    pub(crate) slurm_commands: SlurmCommands,
    /// The usable Landlock ABI version, or 0.
    pub(super) landlock_version: usize,
    /// The isolation mechanisms that this machine lacks, separated by spaces.
    pub(crate) missing: String,
}

impl SandboxConfig {
    /// Creates the configuration from the node's mount point and the directories to hide.
    #[must_use]
    pub const fn new(mount: PathBuf, hidden: Vec<PathBuf>) -> Self {
        Self {
            mount,
            hidden,
            has_kos_dir: false,
            slurm_commands: SlurmCommands::NONE,
            landlock_version: 0,
            missing: String::new(),
        }
    }

    /// Returns the socket path of the node's GPU memory service, if the socket exists.
    pub(crate) fn gpu_memory(&self) -> Option<PathBuf> {
        // The first hidden directory is the node's main data directory.
        let socket = gpu_memory::socket(self.hidden.first()?).ok()?;
        socket.exists().then_some(socket)
    }

    /// Converts a path from a task's settings (`reads`, `writes` or `image`) to a path relative to the kosfs
    /// mount. The given path may start with the mount point or with `/kos`.
    pub(super) fn mount_path(&self, path: &Path) -> io::Result<MountRelativePath> {
        let below = self.relative_path(path)?.to_owned();
        let mount = rustix::fs::open(&self.mount, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Ok(MountRelativePath {
            relative_path: below,
            mount: with_context(&self.mount.display().to_string(), mount)?,
        })
    }

    pub(crate) fn relative_path<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        path.strip_prefix(&self.mount).or_else(|_| path.strip_prefix(KOS)).map_err(|_| {
            let (path, mount) = (path.display(), self.mount.display());
            io::Error::other(format!(
                "{path}: paths in `reads`, `writes` and `image` must exist on kosfs, such as under {mount}"
            ))
        })
    }
}

/// A path relative to the kosfs mount. It is opened in a separate step, so that the lookup can run with the
/// permissions of the job's submitter.
pub(super) struct MountRelativePath {
    pub(super) relative_path: PathBuf,
    mount: OwnedFd,
}

impl MountRelativePath {
    /// Opens the path with `O_PATH`. Symbolic links are followed only if their target is within the mount.
    pub(super) fn open(&self, sandbox_config: &SandboxConfig) -> io::Result<OwnedFd> {
        let path = sandbox_config.mount.join(&self.relative_path);
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let found = match self.open_at(&self.relative_path, inside) {
            // The path left the mount, for example through an absolute link. Accept it if it finally resolves
            // to a file within the mount.
            Err(Errno::XDEV) => {
                let path = with_context(&path.display().to_string(), fs::canonicalize(&path))?;
                self.open_at(sandbox_config.relative_path(&path)?, inside | ResolveFlags::NO_SYMLINKS)
            }
            found => found,
        };
        with_context(&path.display().to_string(), found)
    }

    fn open_at(&self, below: &Path, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
        let below = if below.as_os_str().is_empty() { Path::new(".") } else { below };
        openat2(&self.mount, below, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), how)
    }
}
