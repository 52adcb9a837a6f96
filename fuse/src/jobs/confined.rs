//! Restricts which files' attributes a job may change. A job declares a list of writable files. It may change
//! the mode, owner, times and extended attributes of those files only.
//!
//! Each job runs in its own Linux mount namespace. This module uses the namespace to recognize the job's
//! processes.
//!
//! Bind mounts could enforce the restriction in the kernel. They are not used, because a rename between two
//! bind mounts fails with EXDEV.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock};

use kos_types::{Error, Fabric, Ino, JOBS, Kind, Op, Result, XattrMode, lock};

use crate::arena::{BufferPool, Note};
use crate::control;

/// The extended attribute that a job sets to restrict itself. The job's first process sets it on the mount's
/// root. The value is a list of inode numbers. The process and its descendants may then change only the
/// listed files and directories.
pub(crate) const CONFINE: &[u8] = b"user.kos.confine";
/// The mount saves each job's restriction as an extended attribute of the `jobs/` directory, so that it
/// survives a restart. This is the prefix of those attributes' names.
const XATTR_PREFIX: &str = "trusted.kosfs.confined.";
/// Maximum number of writable files and directories that one job may list.
const WRITABLE_MAX: usize = 1024;
/// Maximum number of ancestor directories that a permission check visits.
const DEPTH_MAX: usize = 4096;

/// The jobs that may change only certain files, keyed by the ID of each job's mount namespace.
#[derive(Debug, Default)]
pub(crate) struct ConfinedJobs {
    /// Whether any job is restricted to certain files. While this is false, a permission check need not look
    /// up the calling process in /proc.
    any: AtomicBool,
    jobs: RwLock<HashMap<u64, ConfinedJob>>,
    /// Serializes additions to `jobs`.
    adding: Mutex<()>,
    /// A copy of `jobs` that survives a crash of a client mount's process.
    notes: Mutex<Vec<Note>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ConfinedJob {
    /// The PID of the job's first process. When this process exits, the job's mount namespace is assumed to
    /// be gone.
    root_pid: u32,
    writable: Vec<Ino>,
}

/// Returns the ID of a process's mount namespace, or `None` if the process has exited.
fn namespace(pid: u32) -> Option<u64> {
    fs::metadata(format!("/proc/{pid}/ns/mnt")).map(|found| found.ino()).ok()
}

/// Returns the name of the extended attribute that stores a job's restriction. The argument is the ID of the
/// job's mount namespace.
fn xattr_name(namespace: u64) -> Vec<u8> {
    format!("{XATTR_PREFIX}{namespace}").into_bytes()
}

impl ConfinedJob {
    fn to_text(&self) -> String {
        self.writable.iter().fold(self.root_pid.to_string(), |text, ino| format!("{text} {}", ino.0))
    }

    fn from_text(text: &[u8]) -> Option<Self> {
        let mut numbers = std::str::from_utf8(text).ok()?.split(' ').map(|word| word.parse::<u64>().ok());
        let root_pid = u32::try_from(numbers.next()??).ok()?;
        Some(Self { root_pid, writable: numbers.map(|ino| ino.map(Ino)).collect::<Option<_>>()? })
    }

    /// Whether the job's first process is still running in the given mount namespace. Neither the PID nor the
    /// namespace ID is enough alone, because the kernel reuses both.
    fn is_alive(&self, namespace: u64) -> bool {
        self::namespace(self.root_pid) == Some(namespace)
    }
}

impl ConfinedJobs {
    fn jobs(&self) -> HashMap<u64, ConfinedJob> {
        self.jobs.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, jobs: HashMap<u64, ConfinedJob>) {
        self.any.store(!jobs.is_empty(), Ordering::SeqCst);
        *self.jobs.write().unwrap_or_else(PoisonError::into_inner) = jobs;
    }

    /// Returns the files and directories that a process may change, or `None` if it is not confined.
    fn writable_by(&self, pid: u32) -> Option<Vec<Ino>> {
        if !self.any.load(Ordering::SeqCst) {
            return None;
        }
        let namespace = namespace(pid)?;
        let job = self.jobs.read().unwrap_or_else(PoisonError::into_inner).get(&namespace)?.clone();
        job.is_alive(namespace).then_some(job.writable)
    }

    /// Restricts all processes in the mount namespace of `pid`, so that they may change only the files and
    /// directories in `inodes`. `uid` is the user who makes the request.
    ///
    /// If `persist` is set, the restriction is stored in the metadata, so that it survives a restart of the
    /// mount. Client mounts must not set `persist`, because namespace IDs are not unique across machines.
    pub(crate) fn add<F: Fabric>(
        &self,
        fabric: &F,
        (uid, pid): (u32, u32),
        inodes: &[u8],
        persist: bool,
    ) -> Result<()> {
        let bad = || Error::new(Kind::Invalid, "confine: invalid process or list of inode numbers");
        let refused = |why: &str| Err(Error::new(Kind::NotPermitted, format!("confine: {why}")));
        if uid != 0 && uid != rustix::process::geteuid().as_raw() {
            return refused("only root and the mount's owner may confine a job");
        }
        let text = std::str::from_utf8(inodes).map_err(|_| bad())?;
        let writable =
            text.split(' ').map(|ino| ino.parse().map(Ino).map_err(|_| bad())).collect::<Result<Vec<_>>>()?;
        let namespace = namespace(pid).filter(|_| writable.len() <= WRITABLE_MAX).ok_or_else(bad)?;
        if Some(namespace) == self::namespace(std::process::id()) {
            return refused("the process is not in a job's namespace");
        }
        let _one_at_a_time = lock(&self.adding);
        let mut jobs = self.jobs();
        for (ended, _) in jobs.extract_if(|&namespace, job| !job.is_alive(namespace)) {
            let name = xattr_name(ended);
            // A failed removal is harmless. The job has ended, and `recover` deletes its record after the
            // next restart.
            if persist {
                drop(fabric.propose(Op::RemoveXattr { ino: JOBS, name }));
            }
        }
        if jobs.contains_key(&namespace) {
            return refused("the job is already confined");
        }
        let job = ConfinedJob { root_pid: pid, writable };
        let (name, value) = (xattr_name(namespace), job.to_text().into_bytes());
        if persist {
            fabric.propose(Op::SetXattr { ino: JOBS, name, value, mode: XattrMode::Any })?;
        }
        jobs.insert(namespace, job);
        self.set(jobs);
        Ok(())
    }

    /// Loads the job restrictions that an earlier process of this mount stored in the metadata.
    pub(crate) fn recover<F: Fabric>(&self, fabric: &F) -> Result<()> {
        let mut jobs = HashMap::new();
        for name in fabric.xattrs(JOBS)? {
            let namespace = std::str::from_utf8(&name)
                .ok()
                .and_then(|name| name.strip_prefix(XATTR_PREFIX)?.parse().ok());
            let Some(namespace) = namespace else { continue };
            let job =
                ConfinedJob::from_text(&fabric.xattr(JOBS, &name)?).filter(|job| job.is_alive(namespace));
            match job {
                Some(job) => drop(jobs.insert(namespace, job)),
                None => drop(fabric.propose(Op::RemoveXattr { ino: JOBS, name })?),
            }
        }
        self.set(jobs);
        Ok(())
    }

    /// Saves each job's write restrictions in shared memory, so that they still apply if this process
    /// crashes.
    pub(crate) fn save_notes(&self, buffers: &Arc<BufferPool>) {
        let mut notes = lock(&self.notes);
        *notes =
            self.serialize().iter().map(|job| Note::new(buffers, &format!("confined {job}\n"))).collect();
    }

    /// Serializes the restrictions for the next mount process, as one line of text per job. [`Self::inherit`]
    /// restores them.
    pub(crate) fn serialize(&self) -> Vec<String> {
        self.jobs().iter().map(|(namespace, job)| format!("{namespace} {}", job.to_text())).collect()
    }

    /// Restores a job that the previous process serialized. Returns `None` if the text is malformed.
    pub(crate) fn inherit(&self, words: &str) -> Option<()> {
        let (namespace, job) = words.split_once(' ')?;
        let mut jobs = self.jobs();
        jobs.insert(namespace.parse().ok()?, ConfinedJob::from_text(job.as_bytes())?);
        self.set(jobs);
        Some(())
    }

    /// Checks that process `pid` may change an inode's attributes.
    ///
    /// # Errors
    /// `NotPermitted` if the process is confined and the inode is outside its writable set.
    pub(crate) fn check<F: Fabric>(&self, fabric: &F, ino: Ino, pid: u32) -> Result<()> {
        let Some(writable) = self.writable_by(pid) else { return Ok(()) };
        if control::owns(ino) {
            return Ok(());
        }
        let mut at = ino;
        for _ in 0..DEPTH_MAX {
            if writable.contains(&at) {
                return Ok(());
            }
            let above = fabric.parent(at)?;
            if above == at {
                break;
            }
            at = above;
        }
        // Allow changes to an unlinked file. It has no parent directory that could be checked, and the job
        // must have opened it earlier.
        if at == ino && fabric.attr(ino)?.nlink == 0 {
            return Ok(());
        }
        Err(Error::new(Kind::NotPermitted, "the job does not list this file in its `writes`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confinement_record_round_trips() {
        let job = ConfinedJob { root_pid: 7, writable: vec![Ino(3), Ino(u64::MAX)] };
        assert_eq!(ConfinedJob::from_text(job.to_text().as_bytes()), Some(job));
        assert_eq!(ConfinedJob::from_text(b"1 x"), None);
        assert!(!ConfinedJob { root_pid: u32::MAX, writable: Vec::new() }.is_alive(1));
    }
}
