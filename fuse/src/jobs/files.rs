//! Names and inode numbers of the virtual files in a job's directory, which are generated from the job's
//! record.

use kos_types::{Ino, JobId};

use crate::control;

/// The lowest inode number of the virtual files in job directories. It is higher than the numbers of the
/// control files.
///
/// It is also higher than the numbers that kosfs 0.1 used. The kernel may still have those cached after an
/// upgrade.
const BASE: u64 = control::BASE | 1 << 46;
const FILE_BITS: u32 = 3;
/// The readdir cookie of the first virtual file in a job's directory. The virtual files are listed after `..`
/// and before the directory's real files.
pub(crate) const COOKIE_BASE: u64 = 3;

/// A virtual file in a job's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobFile {
    Spec,
    Status,
    Ctl,
    Wait,
    Why,
    Tasks,
    Nodes,
    Metrics,
}

impl JobFile {
    pub(crate) const ALL: [(Self, &'static str, u32); 8] = [
        (Self::Spec, "spec", 0o500),
        (Self::Status, "status", 0o444),
        (Self::Ctl, "ctl", 0o600),
        (Self::Wait, "wait", 0o444),
        (Self::Why, "why", 0o444),
        (Self::Tasks, "tasks", 0o444),
        (Self::Nodes, "nodes", 0o444),
        (Self::Metrics, "metrics", 0o444),
    ];

    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.iter().find(|(_, own, _)| own.as_bytes() == name).map(|&(file, ..)| file)
    }

    pub(crate) const fn ino(self, id: JobId) -> Ino {
        Ino(BASE | id.0 << FILE_BITS | self as u64)
    }
}

/// Decodes an inode number into a job and one of its virtual files.
pub(crate) fn file_of(ino: Ino) -> Option<(JobId, JobFile)> {
    let number = ino.0.checked_sub(BASE)?;
    let (file, ..) = JobFile::ALL[(number & ((1 << FILE_BITS) - 1)) as usize];
    Some((JobId(number >> FILE_BITS), file))
}
