//! The parts of a task that depend on its user and on the machine.

use std::path::PathBuf;

use kos_types::accounts::Account;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// The user's account, unless the name service knows none.
    pub account: Option<Account>,
    /// Set if the task should start in a directory that only its machine can find.
    pub start: Option<StartDir>,
    /// The directories outside kosfs that the task may write to.
    pub writable: Vec<PathBuf>,
    /// Set if `/tmp` is on a disk instead of in memory.
    pub tmp: Option<DiskTmp>,
    /// The submitter's soft resource limits, by Slurm's names.
    pub limits: Vec<(String, u64)>,
    /// The host name in the full sandbox, if it differs from the machine's.
    pub hostname: Option<String>,
    /// The other mounts of this filesystem on the machine. The launcher fills them in.
    #[serde(skip)]
    pub aliases: Vec<Alias>,
}

/// The directory from which a script was submitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartDir {
    /// The path on the submitter's machine.
    pub submitted: PathBuf,
    /// The directory relative to the filesystem's root, if it is known to be on kosfs.
    pub place: Option<PathBuf>,
    /// Whether the task must fail if it may use the directory, but this machine does not have it.
    pub is_required: bool,
    /// The directory that the script asks for, which may be relative to the other one.
    pub chdir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTmp {
    /// The directory under which the task's `/tmp` is created.
    pub dir: PathBuf,
    /// The least size of that directory's filesystem.
    pub bytes_min: u64,
}

/// A further mount of this filesystem, such as `/home`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alias {
    pub(crate) point: PathBuf,
    /// The directory that it shows, relative to the filesystem's root.
    pub(crate) place: PathBuf,
    pub(crate) is_read_only: bool,
}
