//! The primary: the one database of a metadata store that serves reads and receives each write first. When the
//! primary fails, a standalone node promotes one of its mirrors before any caller sees the error.

use std::fs::{self, File};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use kos_replication::{ReplicaDb, SyncMarker};
use kos_store::disk_queue::DISK_WRITE_TIMEOUT;
use kos_types::{Error, Kind, Result, disk_probe, ignore_not_found, lock, scaled_timeout};
use rocksdb::{DB, ErrorKind};

use super::{MetadataStore, MetadataStoreInner, io};
use crate::metadata::options::options;
use crate::sync::timed_lock::TimedLockGuard;

/// The subdirectory in which RocksDB archives old write-ahead logs.
const LOG_ARCHIVE: &str = "archive";

/// The primary database, and what is known about its condition.
pub(super) struct Primary {
    handle: DbHandle,
    pub(super) dir: PathBuf,
    pub(super) dir_file: File,
    /// The `st_dev` of the directory.
    pub(super) device: u64,
    /// Set once a read has found corruption.
    pub(super) is_damaged: AtomicBool,
    /// Set once the disk of a cluster's leader has failed a probe.
    pub(super) has_failed_disk: AtomicBool,
    /// RocksDB's count of failed flushes and compactions at the last check.
    pub(super) errors: AtomicU64,
    /// Set once a sync has failed, even if its caller had already timed out.
    pub(super) sync_failed: AtomicBool,
    /// The last sequence number that is known to be durable locally and in the mirrors or replicas.
    pub(super) durable: AtomicU64,
}

enum DbHandle {
    /// A database that the store has opened itself, with the record of how far it is synced.
    Standalone(DB, SyncMarker),
    /// The database of the local replica, which the leader of a cluster shares with the replication layer.
    Replicated(Arc<ReplicaDb>),
}

impl Deref for Primary {
    type Target = DB;

    fn deref(&self) -> &DB {
        match &self.handle {
            DbHandle::Standalone(db, _) => db,
            DbHandle::Replicated(tables) => tables.db(),
        }
    }
}

impl Primary {
    /// Opens or creates the database in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        // Archived write-ahead logs exist if this database used to be a mirror.
        ignore_not_found(fs::remove_dir_all(dir.join(LOG_ARCHIVE)))
            .map_err(|e| Error::io("metadata: old logs", &e))?;
        let db = DB::open(&options(), dir).map_err(io("metadata: open"))?;
        kos_replication::skip_static_destructors();
        // RocksDB may just have created the directory, and does not sync its entry.
        File::open(dir.join(".."))
            .and_then(|parent| parent.sync_all())
            .map_err(|e| Error::io("metadata: directory", &e))?;
        // Record that all existing changes are durable. No sync is needed for that: when RocksDB opened the
        // database, it replayed its log and flushed the result to an SST file.
        let marker = SyncMarker::create(dir, db.latest_sequence_number())?;
        Self::new(dir, DbHandle::Standalone(db, marker))
    }

    pub(super) fn of_replica(tables: Arc<ReplicaDb>) -> Result<Self> {
        let dir = tables.dir().to_owned();
        Self::new(&dir, DbHandle::Replicated(tables))
    }

    fn new(dir: &Path, handle: DbHandle) -> Result<Self> {
        let failed = |e| Error::io("metadata: directory", &e);
        let dir_file = File::open(dir).map_err(failed)?;
        Ok(Self {
            handle,
            dir: dir.to_owned(),
            device: dir_file.metadata().map_err(failed)?.dev(),
            dir_file,
            is_damaged: AtomicBool::new(false),
            has_failed_disk: AtomicBool::new(false),
            errors: AtomicU64::new(0),
            sync_failed: AtomicBool::new(false),
            durable: AtomicU64::new(0),
        })
    }

    /// Records that all changes up to the sequence number `upto` are durable. Does nothing in a cluster,
    /// where the replication layer keeps that record.
    pub(super) fn mark_durable(&self, upto: u64) {
        if let DbHandle::Standalone(_, marker) = &self.handle {
            marker.advance(upto);
        }
    }

    /// Converts the error of a read, and records any corruption that it reports.
    pub(super) fn read_error(&self, step: &'static str, e: &rocksdb::Error) -> Error {
        if let DbHandle::Replicated(tables) = &self.handle {
            tables.note_error(e);
        }
        self.is_damaged.fetch_or(e.kind() == ErrorKind::Corruption, Ordering::Relaxed);
        self.examine(io(step)(e.clone()))
    }

    /// Passes on an error. If the disk of a cluster's leader has failed, first records that fact. The leader then
    /// answers no request, so clients send theirs to the next leader instead of seeing the error.
    pub(super) fn examine(&self, error: Error) -> Error {
        if matches!(self.handle, DbHandle::Replicated(_))
            && error.kind() == Kind::Io
            && self.dir.parent().is_some_and(|replica_dir| disk_probe::check(replica_dir).is_err())
        {
            self.has_failed_disk.store(true, Ordering::SeqCst);
        }
        error
    }
}

impl MetadataStoreInner {
    pub(super) fn primary(&self) -> Arc<Primary> {
        Arc::clone(&self.primary.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Keeps the primary from being replaced, and the mirrors from falling behind it, while the guard exists.
    pub(super) fn lock_copies(&self) -> Result<TimedLockGuard> {
        let until = Instant::now() + scaled_timeout(DISK_WRITE_TIMEOUT);
        let stalled = || Error::new(Kind::TimedOut, "metadata: the disk does not answer");
        self.copies_lock.acquire(|| if Instant::now() < until { Ok(()) } else { Err(stalled()) })
    }

    /// Replaces a primary that has returned `error`. Returns `Ok` if the caller should try again, and otherwise
    /// that error. Every change that the failed primary had accepted is then durable.
    pub(super) fn fail_over(&self, failed: &Primary, error: Error) -> Result<()> {
        // A full disk and a stalled disk recover by themselves.
        if error.kind() != Kind::Io {
            return Err(error);
        }
        match self.lock_copies() {
            Ok(locked) if self.replace_primary(failed, error.step(), &locked) => Ok(()),
            _ => Err(error),
        }
    }

    /// Promotes a mirror, unless another thread has already replaced `old`. Returns false if `old` stays the
    /// primary, because no mirror is usable.
    pub(super) fn replace_primary(&self, old: &Primary, why: &str, _locked: &TimedLockGuard) -> bool {
        if !std::ptr::eq(old, &raw const *self.primary()) {
            return true;
        }
        let Some((new, recorded)) = self.mirrors.promote(Primary::open) else { return false };
        // Without the new epoch, the next start could choose the old primary, so nothing may count as durable.
        new.sync_failed.store(recorded.is_err(), Ordering::SeqCst);
        new.durable.store(new.latest_sequence_number(), Ordering::SeqCst);
        let (why, from, to) = (why.trim_start_matches("metadata: "), old.dir.display(), new.dir.display());
        lock(&self.notices).push(format!("{from}: {why}; continuing with {to}"));
        *self.primary.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        true
    }
}

impl MetadataStore {
    /// Stops using the database in `dir`, whether it is a mirror or the primary, because its disk is draining or
    /// has failed. Returns false if `dir` holds the primary and no mirror can replace it yet.
    pub(crate) fn leave(&self, dir: &Path, why: &str) -> Result<bool> {
        let primary = self.inner.primary();
        if primary.dir != dir {
            return self.inner.mirrors.remove_dir(dir, why).map(|()| true);
        }
        Ok(self.inner.replace_primary(&primary, why, &self.inner.lock_copies()?))
    }
}

#[cfg(test)]
mod tests {
    use kos_core::MetadataRead as _;
    use kos_types::state_files::METADATA_DIR;

    use super::*;
    use crate::metadata::open;

    fn put(db: &MetadataStore, key: &[u8]) {
        db.write([(key.to_vec(), Some(b"value".to_vec()))]).and_then(|()| db.sync_now()).expect("writes");
    }

    /// Opens a store with a primary and two mirrors. Also returns the data directories and their databases' paths.
    fn mirrored(root: &Path) -> (MetadataStore, [PathBuf; 3], [PathBuf; 3]) {
        let dirs = ["a", "b", "c"].map(|name| root.join(name));
        dirs.iter().for_each(|dir| fs::create_dir(dir).expect("creates"));
        let (db, copies) =
            (open(&dirs, false, |_| ()).expect("opens"), dirs.clone().map(|dir| dir.join(METADATA_DIR)));
        // The mirrors get different sequence numbers, because an overwritten record is copied only once.
        for mirror in &copies[1..] {
            (0..3).for_each(|_| put(&db, b"old"));
            assert_eq!(db.create_mirror(mirror, || true), Ok(true));
        }
        (db, dirs, copies)
    }

    #[test]
    fn replaced_primary_is_never_chosen_again() {
        let root = tempfile::tempdir().expect("a directory");
        let (db, dirs, copies) = mirrored(root.path());
        db.write([(b"unsynced".to_vec(), Some(Vec::new()))]).expect("writes");
        assert_eq!(db.leave(&copies[0], "its disk has failed"), Ok(true));
        assert_eq!((db.dir(), db.in_sync_copies()), (copies[1].clone(), vec![copies[2].clone()]));
        put(&db, b"new");
        db.close();
        drop(db);
        let db = open(&dirs, false, |_| ()).expect("opens");
        assert_eq!((db.dir(), db.in_sync_copies()), (copies[1].clone(), vec![copies[2].clone()]));
        for key in [&b"old"[..], b"unsynced", b"new"] {
            assert!(db.get(key).expect("reads").is_some());
        }
        assert_eq!(db.create_mirror(&copies[0], || true), Ok(true), "the old primary has not diverged");
        db.close();
    }

    #[test]
    fn last_copy_stays_the_primary() {
        let root = tempfile::tempdir().expect("a directory");
        let (db, _, copies) = mirrored(root.path());
        let left = copies.map(|dir| db.leave(&dir, "its disk is draining"));
        assert_eq!(left, [Ok(true), Ok(true), Ok(false)]);
        put(&db, b"new");
        assert!(db.get(b"old").expect("reads").is_some());
    }

    #[test]
    fn writers_see_no_error_while_the_primary_changes() {
        let root = tempfile::tempdir().expect("a directory");
        let (db, dirs, copies) = mirrored(root.path());
        let keys: Vec<_> = (0..200_u8).map(|number| vec![b'k', number]).collect();
        std::thread::scope(|scope| {
            for part in keys.chunks(50) {
                scope.spawn(|| part.iter().for_each(|key| put(&db, key)));
            }
            copies[..2].iter().for_each(|dir| assert_eq!(db.leave(dir, "its disk has failed"), Ok(true)));
        });
        db.close();
        drop(db);
        let db = open(&dirs, false, |_| ()).expect("opens");
        assert_eq!(db.scan(b"k", b"l", usize::MAX).map(|found| found.len()), Ok(keys.len()));
    }
}
