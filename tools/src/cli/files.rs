//! Options of the commands that work on files under a mount.

use std::ffi::OsString;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct Seal {
    /// Include all files in directories, recursively. Symbolic links to files on kosfs are followed, and skipped
    /// entries are reported
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Files or directories on kosfs
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct NearArgs {
    /// Sealed files, or directories to search for sealed files
    #[arg(required = true, value_name = "FILE")]
    pub(crate) paths: Vec<PathBuf>,
    /// Only show which nodes cache the files
    #[arg(short, long)]
    pub(crate) list: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct History {
    /// File or directory under /kos/mem, /kos/home, /kos/jobs or /kos/kernels
    #[arg(value_name = "FILE")]
    pub(crate) path: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Original path under /kos/mem, /kos/home, /kos/jobs or /kos/kernels. If PATH is one of these directories itself, the command restores only the files and directories that are missing
    #[arg(value_name = "PATH")]
    pub(crate) path: PathBuf,
    /// Snapshot to restore from, as listed by `kos history` [default: the newest snapshot that contains PATH]
    #[arg(long, value_name = "SNAPSHOT")]
    pub(crate) from: Option<OsString>,
    /// Restore to this path instead of the original path
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<PathBuf>,
}
