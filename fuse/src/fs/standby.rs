//! Keeps users other than root from changing the copy of a mirror. See [`STANDBY`].

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::xattr::{ANY_STANDBY, STANDBY};
use kos_types::{Error, Fabric, GenerationalCache, Ino, Kind, Result, lock};

use super::{Caller, Fs, InodeDomain, is_privileged};

/// How long the mount relies on the answer that something is not a copy. A refusal always comes from the leader.
const LIFETIME: Duration = Duration::from_secs(1);
const INODES_MAX: usize = 1024;

/// When the leader has last said that the cluster has no copy, or that an inode is not part of one.
pub(super) struct StandbyAnswers {
    has_none: Mutex<Option<Instant>>,
    outside: Mutex<GenerationalCache<Ino, Instant>>,
}

impl Default for StandbyAnswers {
    fn default() -> Self {
        Self { has_none: Mutex::default(), outside: Mutex::new(GenerationalCache::new(INODES_MAX)) }
    }
}

impl<F: Fabric> Fs<F> {
    /// Fails with `ReadOnly` if one of `inodes` is part of the copy of a mirror, and the caller is not root.
    pub(crate) fn check_standby(&self, inodes: &[Ino], caller: Caller) -> Result<()> {
        let is_recent = |time: Option<Instant>| time.is_some_and(|time| time.elapsed() < LIFETIME);
        let has = |ino, name| match self.fabric.xattr(ino, name) {
            // The change itself reports an inode that is gone or out of reach.
            Err(e) if matches!(e.kind(), Kind::NoAttr | Kind::Stale | Kind::NotPermitted) => Ok(false),
            found => found.map(|_| true),
        };
        for &ino in inodes.iter().filter(|&&ino| InodeDomain::of(ino) == InodeDomain::Stored) {
            if is_recent(*lock(&self.standby.has_none)) || is_privileged(caller.uid()) {
                break;
            }
            if is_recent(lock(&self.standby.outside).get(&ino)) {
                continue;
            }
            let asked = Instant::now();
            if !has(ino, ANY_STANDBY)? {
                *lock(&self.standby.has_none) = Some(asked);
            } else if has(ino, STANDBY)? {
                return Err(Error::new(
                    Kind::ReadOnly,
                    "the copy of a mirror is read-only until it is promoted",
                ));
            } else {
                lock(&self.standby.outside).insert(ino, asked);
            }
        }
        Ok(())
    }

    /// Forgets the leader's answers, after this mount has marked a directory.
    pub(super) fn forget_standby_answers(&self) {
        *lock(&self.standby.has_none) = None;
        lock(&self.standby.outside).clear();
    }
}
