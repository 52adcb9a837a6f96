//! Confines jobs to the files and directories that they declare as writable.
//!
//! Each job runs in its own mount namespace, which identifies its processes. They may not change the mode,
//! owner, times or extended attributes of any other file. Bind mounts could enforce this in the kernel, but
//! renames between them would fail with EXDEV.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock};

use kos_types::{Error, Fabric, Ino, JOBS, Kind, Op, Result, XattrMode, lock};

use crate::control;

/// The attribute of the mount's root that a job's first process sets to confine itself and its descendants.
/// The value lists the inode numbers of the files and directories that they may change.
pub(crate) const CONFINE: &[u8] = b"user.kos.confine";
/// The prefix of the attributes on `jobs/` that record confined jobs, so that confinement survives a restart
/// of the mount.
const KEPT: &str = "trusted.kosfs.confined.";
/// Maximum number of writable files and directories that one job may list.
const REGIONS_MAX: usize = 1024;
/// Maximum number of ancestor directories that a permission check visits.
const DEPTH_MAX: usize = 4096;

/// The confined jobs of a mount, by their namespaces.
#[derive(Debug, Default)]
pub(crate) struct Confined {
    /// Whether any job is confined. If not, checks skip the lookup of the process in /proc.
    any: AtomicBool,
    jobs: RwLock<HashMap<u64, Job>>,
    /// Serializes additions to `jobs`.
    adding: Mutex<()>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Job {
    /// The PID of the job's first process. The namespace is considered gone when this process exits.
    first: u32,
    own: Vec<Ino>,
}

/// Returns the ID of a process's mount namespace, or `None` if the process has exited.
fn namespace(pid: u32) -> Option<u64> {
    fs::metadata(format!("/proc/{pid}/ns/mnt")).map(|found| found.ino()).ok()
}

/// Returns the name of the attribute that records the confinement of `namespace`.
fn kept(namespace: u64) -> Vec<u8> {
    format!("{KEPT}{namespace}").into_bytes()
}

impl Job {
    fn to_text(&self) -> String {
        self.own.iter().fold(self.first.to_string(), |text, ino| format!("{text} {}", ino.0))
    }

    fn of_text(text: &[u8]) -> Option<Self> {
        let mut numbers = std::str::from_utf8(text).ok()?.split(' ').map(|word| word.parse::<u64>().ok());
        let first = u32::try_from(numbers.next()??).ok()?;
        Some(Self { first, own: numbers.map(|ino| ino.map(Ino)).collect::<Option<_>>()? })
    }

    /// Whether the job's first process still runs in `namespace`. Both are checked, because PIDs and
    /// namespace IDs are reused.
    fn lives(&self, namespace: u64) -> bool {
        self::namespace(self.first) == Some(namespace)
    }
}

impl Confined {
    fn jobs(&self) -> HashMap<u64, Job> {
        self.jobs.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, jobs: HashMap<u64, Job>) {
        self.any.store(!jobs.is_empty(), Ordering::SeqCst);
        *self.jobs.write().unwrap_or_else(PoisonError::into_inner) = jobs;
    }

    /// Returns the files and directories that a process may change, or `None` if it is not confined.
    fn own(&self, pid: u32) -> Option<Vec<Ino>> {
        if !self.any.load(Ordering::SeqCst) {
            return None;
        }
        let namespace = namespace(pid)?;
        let job = self.jobs.read().unwrap_or_else(PoisonError::into_inner).get(&namespace)?.clone();
        job.lives(namespace).then_some(job.own)
    }

    /// Confines the mount namespace of process `pid` to the inodes listed in `regions`, on behalf of user
    /// `uid`.
    ///
    /// If `keeps` is set, the confinement is stored in the metadata for the mount's next process. Client
    /// mounts must not store it, because namespace IDs are not unique across machines.
    pub(crate) fn add<F: Fabric>(
        &self,
        fabric: &F,
        (uid, pid): (u32, u32),
        regions: &[u8],
        keeps: bool,
    ) -> Result<()> {
        let bad = || Error::new(Kind::Invalid, "confine: invalid process or list of inode numbers");
        let refused = |why: &str| Err(Error::new(Kind::NotPermitted, format!("confine: {why}")));
        if uid != 0 && uid != rustix::process::geteuid().as_raw() {
            return refused("only root and the mount's owner may confine a job");
        }
        let text = std::str::from_utf8(regions).map_err(|_| bad())?;
        let own =
            text.split(' ').map(|ino| ino.parse().map(Ino).map_err(|_| bad())).collect::<Result<Vec<_>>>()?;
        let namespace = namespace(pid).filter(|_| own.len() <= REGIONS_MAX).ok_or_else(bad)?;
        if Some(namespace) == self::namespace(std::process::id()) {
            return refused("the process is not in a job's namespace");
        }
        let _one_at_a_time = lock(&self.adding);
        let mut jobs = self.jobs();
        for (ended, _) in jobs.extract_if(|&namespace, job| !job.lives(namespace)) {
            let name = kept(ended);
            // A failed removal is harmless: the job has ended, and the next recovery deletes its record.
            if keeps {
                drop(fabric.propose(Op::RemoveXattr { ino: JOBS, name }));
            }
        }
        if jobs.contains_key(&namespace) {
            return refused("the job is already confined");
        }
        let job = Job { first: pid, own };
        let (name, value) = (kept(namespace), job.to_text().into_bytes());
        if keeps {
            fabric.propose(Op::SetXattr { ino: JOBS, name, value, mode: XattrMode::Any })?;
        }
        jobs.insert(namespace, job);
        self.set(jobs);
        Ok(())
    }

    /// Take over the jobs that an earlier process of the mount confined.
    pub(crate) fn recover<F: Fabric>(&self, fabric: &F) -> Result<()> {
        let mut jobs = HashMap::new();
        for name in fabric.xattrs(JOBS)? {
            let namespace =
                std::str::from_utf8(&name).ok().and_then(|name| name.strip_prefix(KEPT)?.parse().ok());
            let Some(namespace) = namespace else { continue };
            let job = Job::of_text(&fabric.xattr(JOBS, &name)?).filter(|job| job.lives(namespace));
            match job {
                Some(job) => drop(jobs.insert(namespace, job)),
                None => drop(fabric.propose(Op::RemoveXattr { ino: JOBS, name })?),
            }
        }
        self.set(jobs);
        Ok(())
    }

    /// Serializes each job as a line of text for [`Self::inherit`].
    pub(crate) fn in_words(&self) -> Vec<String> {
        self.jobs().iter().map(|(namespace, job)| format!("{namespace} {}", job.to_text())).collect()
    }

    /// Restores a job that the previous process serialized. Returns `None` if the text is malformed.
    pub(crate) fn inherit(&self, words: &str) -> Option<()> {
        let (namespace, job) = words.split_once(' ')?;
        let mut jobs = self.jobs();
        jobs.insert(namespace.parse().ok()?, Job::of_text(job.as_bytes())?);
        self.set(jobs);
        Some(())
    }

    /// Checks that process `pid` may change an inode's attributes.
    ///
    /// # Errors
    /// `NotPermitted` if the process is confined and the inode is outside its writable set.
    pub(crate) fn check<F: Fabric>(&self, fabric: &F, ino: Ino, pid: u32) -> Result<()> {
        let Some(own) = self.own(pid) else { return Ok(()) };
        if control::owns(ino) {
            return Ok(());
        }
        let mut at = ino;
        for _ in 0..DEPTH_MAX {
            if own.contains(&at) {
                return Ok(());
            }
            let above = fabric.parent(at)?;
            if above == at {
                break;
            }
            at = above;
        }
        // Allow unlinked files: they have no ancestors to check, and the job must have opened them earlier.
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
    fn what_is_kept_is_read_again() {
        let job = Job { first: 7, own: vec![Ino(3), Ino(u64::MAX)] };
        assert_eq!(Job::of_text(job.to_text().as_bytes()), Some(job));
        assert_eq!(Job::of_text(b"1 x"), None);
        assert!(!Job { first: u32::MAX, own: Vec::new() }.lives(1));
    }
}
