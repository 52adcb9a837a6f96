//! The metadata store: a RocksDB database that holds the filesystem's metadata and this node's shard index.
//!
//! Writes are atomic batches, made one at a time. A standalone node forwards them to its mirrors, and a
//! cluster's leader replicates them to the followers. A completed write survives a crash of the process. To
//! survive a power cut, it needs `MetadataStore::sync`.
//!
//! A disk can hang, so disk I/O normally runs on dedicated threads and callers wait with a timeout. A write
//! that timed out may still take effect later. Reads that can be served from memory run on the caller's
//! thread (see `read`).

mod digests;
mod primary;
mod read;

pub(crate) use digests::DigestPoll;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;

use kos_core::id_counters::UNSYNCED_MAX;
use kos_core::{Changes, MetadataRead, keys};
use kos_replication::LeaderHandle;
use kos_store::disk_queue::{BUSY_WAIT_MAX, DISK_SYNC_TIMEOUT, DISK_WRITE_TIMEOUT, DiskQueues};
use kos_store::{ShardDirStatus, fault};
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, Result, detection_time, lock};
use rocksdb::{ReadOptions, WriteBatch, WriteOptions};
use rustix::fs::fstatvfs;

use super::epochs::Epochs;
use super::mirror::Mirror;
use super::mirrors::{MirrorSet, prepare_mirror_dir};
use super::overwrite_cache::OverwriteCache;
use super::prefix_cache::PrefixCache;
use super::record_cache::{Change, RecordCache};
use crate::metadata::extent_cache::ExtentCache;
use crate::sync::timed_lock::{TimedLock, TimedLockGuard};
use primary::Primary;
use read::in_memory;

/// The metadata disk counts as nearly full when it has less free space than this. The next append to the
/// write-ahead log may then fail, because other writers share the disk and RocksDB allocates about 70 MiB at
/// a time.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// The number of records that are copied to a new mirror in one step. Metadata writes are blocked during each
/// step.
const MIRROR_COPY_BATCH: usize = 512;
/// The text in RocksDB's error for a full disk. RocksDB recovers from this error by itself once space is
/// available.
pub(super) const DISK_FULL: &str = "No space left";
/// How long a request waits for enough replicas to become reachable again.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a request waits for a quorum to confirm that this machine is still the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the test file that checks whether the disk accepts writes.
const TRIAL_BYTES: usize = 1 << 20;

/// Proof that a metadata sync may start. If the disk is nearly full, the permit holds the write lock, so that
/// no writes happen until the permit is dropped.
pub(crate) struct SyncPermit {
    _write_guard: Option<TimedLockGuard>,
}

/// Selects the thread that appends a change to the log. The append blocks if the disk hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteThread {
    /// Append on the calling thread, because switching threads costs more than a small append. If the disk
    /// has been slow, this variant behaves like the `DiskQueue` variant.
    Caller,
    /// Append on one of the disk's I/O threads, so that the caller can stop waiting after a timeout.
    DiskQueue,
}

/// A node's metadata store: RocksDB with its caches, its mirrors or replication, and timeouts for disk I/O.
pub(crate) struct MetadataStore {
    inner: Arc<MetadataStoreInner>,
    /// Serializes writes to the database.
    write_lock: TimedLock,
    queues: DiskQueues,
    /// The I/O queues used while creating a new mirror. They are separate from the primary database's queues,
    /// so that a hung mirror disk does not block the primary.
    mirror_queues: DiskQueues,
    /// RocksDB options for reading only from memory. With these options, a read fails if it would need the
    /// disk.
    in_memory: ReadOptions,
}

/// The part of the metadata store that is shared with the disk I/O threads. It is reference-counted because
/// an operation keeps running after its caller has timed out.
struct MetadataStoreInner {
    primary: RwLock<Arc<Primary>>,
    /// Held while a change is written to the primary and queued for the mirrors, and while the primary is replaced.
    /// No lock of a cache is taken under it, because a failed read may hold such a lock.
    copies_lock: TimedLock,
    /// Reports about copies that were taken out of use, until they are written to the event log.
    notices: Mutex<Vec<String>>,
    /// The replication handle, if this machine is the leader of a cluster.
    leader: Option<LeaderHandle>,
    /// The mirrors of the database in other data directories.
    mirrors: MirrorSet,
    /// A cache of recently read and written records.
    record_cache: RecordCache,
    prefix_cache: PrefixCache,
    extent_cache: ExtentCache,
    overwrite_cache: OverwriteCache,
    /// Set if a write has failed, or if the next write is expected to fail. While it is set, the store checks
    /// its health with a test write. A successful test clears the flag while holding the write lock.
    write_failed: AtomicBool,
    /// Called when a write completes after its caller has timed out.
    late_write_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl MetadataStoreInner {
    fn append(&self, changes: Vec<Change>) -> Result<()> {
        let (mut batch, mut files) = (WriteBatch::default(), Vec::new());
        for (key, value) in &changes {
            // Collect the inodes that the changes affect, without duplicates. All keys of one file are
            // adjacent, so it is enough to compare each inode with the previous one.
            files.extend(keys::file_of(key).filter(|ino| files.last() != Some(ino)));
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        let append = || {
            let written = fault::at(fault::METADATA_WRITE)
                .map_err(|e| Error::io("metadata: write", &e))
                .and_then(|()| self.write_to_copies(batch));
            written.and_then(|()| {
                fault::at(fault::METADATA_WRITTEN).map_err(|e| Error::io("metadata: written", &e))
            })
        };
        let changing = self.overwrite_cache.begin_write(&files, &changes);
        let new_inode = |(key, _): &Change| keys::inode_of(key).filter(|_| self.record_cache.is_absent(key));
        let created: Vec<_> = changes.iter().filter_map(new_inode).collect();
        let appended = self.prefix_cache.change(changes, &created, |changes| {
            self.record_cache.change(changes, || self.extent_cache.change(&files, append))
        });
        self.overwrite_cache.end_write(&files, changing, appended.is_ok());
        self.write_failed.fetch_or(appended.is_err(), Ordering::Relaxed);
        appended
    }

    /// Writes a batch to the primary, and passes it on to the mirrors or replicas.
    fn write_to_copies(&self, batch: WriteBatch) -> Result<()> {
        let write = |primary: &Primary, batch| {
            let written = primary.write_opt(batch, &WriteOptions::default());
            written.map_err(|e| primary.examine(io("metadata: write")(e)))
        };
        if let Some(leader) = &self.leader {
            return leader.write(batch, |batch| write(&self.primary(), batch));
        }
        let locked = self.lock_copies()?;
        if !self.mirrors.any() {
            return write(&self.primary(), batch);
        }
        loop {
            let primary = self.primary();
            match write(&primary, WriteBatch::from_data(batch.data())) {
                Ok(()) => break,
                Err(e) if e.kind() == Kind::Io && self.replace_primary(&primary, e.step(), &locked) => {}
                Err(e) => {
                    self.mirrors.fail_all(&e);
                    return Err(e);
                }
            }
        }
        self.mirrors.forward(batch.data());
        Ok(())
    }
}

/// Converts a disk timeout into an I/O error which warns that the request may still take effect.
pub(crate) fn timeout_as_io_error(e: Error) -> Error {
    let what = "metadata: the disk does not answer; the request may still take effect";
    if e.kind() == Kind::TimedOut { Error::new(Kind::Io, what) } else { e }
}

pub(super) fn io(step: &'static str) -> impl Fn(rocksdb::Error) -> Error {
    move |e| {
        // RocksDB reports a full disk, or an exceeded quota of the host filesystem, only in the error text.
        let text = e.to_string();
        let is_full = [DISK_FULL, "quota exceeded"].iter().any(|words| text.contains(words));
        Error::new(if is_full { Kind::NoSpace } else { Kind::Io }, format!("{step}: {text}"))
    }
}

impl MetadataStore {
    /// Opens or creates the primary database in `dir`, with `mirrors` as its mirrors.
    pub(super) fn open(dir: &Path, mirrors: MirrorSet) -> Result<Self> {
        Ok(Self::from_parts(Primary::open(dir)?, mirrors, None))
    }

    /// Creates the metadata store for a cluster's leader. The store uses the database of this machine's
    /// replica.
    ///
    /// # Errors
    /// `Busy` while a resync is replacing that database, or `Io`.
    pub(crate) fn for_leader(leader: LeaderHandle) -> Result<Self> {
        let primary = Primary::of_replica(leader.replica_db()?)?;
        let mirrors = MirrorSet::new(primary.dir.clone(), Epochs::default(), Vec::new());
        Ok(Self::from_parts(primary, mirrors, Some(leader)))
    }

    fn from_parts(primary: Primary, mirrors: MirrorSet, leader: Option<LeaderHandle>) -> Self {
        let queues = DiskQueues::new("metadata");
        queues.set_device(primary.device);
        let inner = MetadataStoreInner {
            primary: RwLock::new(Arc::new(primary)),
            copies_lock: TimedLock::default(),
            notices: Mutex::default(),
            leader,
            mirrors,
            record_cache: RecordCache::default(),
            prefix_cache: PrefixCache::default(),
            extent_cache: ExtentCache::default(),
            overwrite_cache: OverwriteCache::default(),
            write_failed: AtomicBool::new(false),
            late_write_hook: OnceLock::new(),
        };
        Self {
            inner: Arc::new(inner),
            write_lock: TimedLock::default(),
            queues,
            mirror_queues: DiskQueues::new("copies"),
            in_memory: in_memory(),
        }
    }

    /// Returns the cache of recently used extent maps.
    pub(crate) fn extent_cache(&self) -> &ExtentCache {
        &self.inner.extent_cache
    }

    /// Checks that the metadata disk is not stalled.
    ///
    /// # Errors
    /// `TimedOut` while the disk does not respond.
    pub(crate) fn check(&self) -> Result<()> {
        self.queues.check()
    }

    /// Returns the health of the metadata disk.
    ///
    /// Call this periodically, because it also detects stalled writes. A write that runs on its caller's
    /// thread (`WriteThread::Caller`) has no timeout of its own.
    pub(crate) fn status(&self) -> ShardDirStatus {
        // A mirror on another disk may have become the primary.
        self.queues.set_device(self.inner.primary().device);
        self.queues.check_inline_io(DISK_WRITE_TIMEOUT);
        let (silent_since, silences) = (self.queues.stalled_since(), self.queues.stall_count());
        ShardDirStatus {
            dir: self.dir(),
            failed: None,
            is_open: true,
            stalled_since: silent_since,
            stall_count: silences,
        }
    }

    /// Registers the callback for a write that completes after its caller has timed out. Only the first
    /// registration takes effect.
    pub(crate) fn on_late_write(&self, act: impl Fn() + Send + Sync + 'static) {
        let _ = self.inner.late_write_hook.set(Box::new(act));
    }

    /// Writes the changes atomically. Once this returns, they survive a crash of the process. To make them
    /// survive a power cut, call [`Self::sync`].
    ///
    /// # Errors
    /// `TimedOut` if the disk was already stalled, in which case nothing is written. After `Io` or `NoSpace`,
    /// the changes may have been written or may be written later.
    pub(crate) fn write(&self, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        self.write_by(WriteThread::DiskQueue, changes)
    }

    /// Like [`Self::write`], but lets the caller choose which thread does the write. With
    /// `WriteThread::Caller`, the call can block for as long as the disk hangs.
    pub(crate) fn write_by(&self, by: WriteThread, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        let changes = changes.into_iter().collect();
        let guard = self.write_lock.acquire(|| self.check())?;
        self.append(by, guard, changes).map(drop)
    }

    /// Appends `changes` to the write-ahead log. Takes over the write lock (`guard`), and gives it back on
    /// success. After a timeout, the lock stays held until the append actually finishes.
    fn append(&self, by: WriteThread, guard: TimedLockGuard, changes: Vec<Change>) -> Result<TimedLockGuard> {
        if by == WriteThread::Caller && !self.queues.is_slow() {
            let _seen = self.queues.inline_io();
            return self.inner.append(changes).map(|()| guard);
        }
        let inner = Arc::clone(&self.inner);
        let pending = self.queues.writes.submit(
            move || (inner.append(changes), inner, guard),
            |(written, inner, _turn)| {
                if let (Ok(()), Some(late)) = (written, inner.late_write_hook.get()) {
                    late();
                }
            },
        );
        let (written, _own, guard) = pending?.wait_for(DISK_WRITE_TIMEOUT).map_err(timeout_as_io_error)?;
        written.map(|()| guard)
    }

    /// Checks that the store accepts writes. If an earlier write has failed, this writes an empty batch as a
    /// test.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.lock_writable().map(drop)
    }

    /// Checks that the store accepts writes, and returns the write lock.
    fn lock_writable(&self) -> Result<TimedLockGuard> {
        // Hold the lock throughout the test write, so that concurrent callers wait for its result instead of
        // assuming success.
        let guard = self.write_lock.acquire(|| self.check())?;
        if !self.inner.write_failed.load(Ordering::Relaxed) {
            return Ok(guard);
        }
        let guard = self.append(WriteThread::DiskQueue, guard, Vec::new())?;
        self.inner.write_failed.store(false, Ordering::Relaxed);
        Ok(guard)
    }

    /// Checks that the store accepts writes, and returns the permit that [`Self::sync`] requires.
    ///
    /// If the disk is nearly full, the permit blocks all writes until the sync ends. This prevents the
    /// following sequence:
    ///
    /// - A write to the log fails for lack of space. RocksDB could recover from this by starting a new log.
    /// - The sync then runs on the old log. RocksDB treats this as a fatal error.
    ///
    /// # Errors
    /// Fails while the store accepts no writes.
    pub(crate) fn begin_sync(&self) -> Result<SyncPermit> {
        let guard = self.lock_writable()?;
        let free =
            fstatvfs(&self.inner.primary().dir_file).map(|vfs| vfs.f_bavail.saturating_mul(vfs.f_frsize));
        // If the free space is unknown, assume that the disk is nearly full.
        let is_nearly_full = free.map_or(true, |free| free < NEARLY_FULL_BYTES);
        Ok(SyncPermit { _write_guard: is_nearly_full.then_some(guard) })
    }

    /// Makes all earlier writes durable, including in the mirrors or replicas.
    ///
    /// # Errors
    /// `TimedOut` if the disk is stalled; the writes may still become durable. `Io` if the sync failed, so
    /// that durability is unknown.
    pub(crate) fn sync(&self, permit: SyncPermit) -> Result<()> {
        fault::at(fault::LOG_SYNC).map_err(|e| Error::io("metadata: sync", &e))?;
        if fault::fsync_is_out() {
            return Ok(());
        }
        self.check()?;
        // Skip the sync if nothing has changed. This is common, because applications sync a file and then its
        // directory.
        let primary = self.inner.primary();
        let changes = primary.latest_sequence_number();
        if changes == primary.durable.load(Ordering::SeqCst) && !primary.sync_failed.load(Ordering::SeqCst) {
            return Ok(());
        }
        let synced = match &self.inner.leader {
            // If only some disks hang, the in-sync set or the leader changes, which ends the wait.
            Some(leader) => leader
                .await_replication(true, DISK_SYNC_TIMEOUT + BUSY_WAIT_MAX)
                .map_err(|e| primary.examine(e)),
            None => self.sync_with_mirrors(&primary, permit),
        };
        match synced {
            Ok(()) => _ = primary.durable.fetch_max(changes, Ordering::SeqCst),
            Err(e) => {
                self.inner.fail_over(&primary, e)?;
                return self.sync_now();
            }
        }
        Ok(())
    }

    /// Returns the sequence numbers of the newest durable change and of the newest change.
    pub(crate) fn durable_and_latest(&self) -> (u64, u64) {
        let primary = self.inner.primary();
        (primary.durable.load(Ordering::SeqCst), primary.latest_sequence_number())
    }

    fn sync_with_mirrors(&self, primary: &Arc<Primary>, permit: SyncPermit) -> Result<()> {
        let (mirrors, own) = (self.inner.mirrors.begin_sync(), Arc::clone(primary));
        let sync = move || {
            let upto = own.latest_sequence_number();
            let synced = own.flush_wal(true).map_err(io("metadata: sync"));
            own.sync_failed.fetch_or(synced.is_err(), Ordering::SeqCst);
            if synced.is_ok() {
                own.mark_durable(upto);
            }
            // Release the permit only when the sync has really finished, even if the caller has timed out.
            drop(permit);
            (synced, own)
        };
        self.queues.syncs.submit(sync, drop)?.wait_for(DISK_SYNC_TIMEOUT)?.0?;
        if primary.sync_failed.load(Ordering::SeqCst) {
            return Err(Error::new(Kind::Io, "metadata: cannot sync, because an earlier sync failed"));
        }
        let describe = |(dir, why): (PathBuf, Error)| {
            format!("the metadata mirror in {} is no longer updated: {}", dir.display(), why.step())
        };
        let dropped = self.inner.mirrors.end_sync(mirrors)?;
        lock(&self.inner.notices).extend(dropped.into_iter().map(describe));
        Ok(())
    }

    /// Waits until the replicas on other machines, if any, have all changes written so far.
    ///
    /// # Errors
    /// `Io`. The changes may or may not survive.
    pub(crate) fn await_replication(&self) -> Result<()> {
        if let Some(leader) = &self.inner.leader {
            let left_open =
                |e: Error| Error::new(Kind::Io, format!("{}; the request may still take effect", e.step()));
            return leader.await_replication(false, detection_time(QUORUM_TIMEOUT)).map_err(left_open);
        }
        Ok(())
    }

    /// Returns the cluster state, if this machine is the leader of a cluster.
    pub(crate) fn cluster_state(&self) -> Option<Arc<kos_core::cluster::ClusterState>> {
        self.inner.leader.as_ref()?.cluster_state()
    }

    /// Waits until the store's current contents would survive a failover, so that they can be shown to a
    /// client.
    ///
    /// # Errors
    /// `Io` or `TimedOut` if another machine may be the leader.
    pub(crate) fn await_visible(&self, clock: Option<ClientClock>) -> Result<()> {
        self.inner
            .leader
            .as_ref()
            .map_or(Ok(()), |leader| leader.await_replication_for(clock, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Waits for confirmation that this machine was still the leader when a client sent its request. The
    /// `clock` argument says when the request was sent.
    ///
    /// # Errors
    /// `Io` or `TimedOut` if another machine may be the leader.
    pub(crate) fn confirm_leadership_at(&self, clock: ClientClock) -> Result<()> {
        self.inner
            .leader
            .as_ref()
            .map_or(Ok(()), |leader| leader.confirm_leadership(clock, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Syncs if more than `UNSYNCED_MAX` changes are unsynced. This prevents IDs from being reused after a
    /// power cut.
    ///
    /// A power cut loses the unsynced changes, so the node forgets which IDs they allocated. To avoid those
    /// IDs, the node advances its ID counters by a fixed amount at the next start. Limiting the unsynced
    /// changes ensures that this amount is large enough.
    pub(crate) fn limit_unsynced(&self) -> Result<()> {
        let primary = self.inner.primary();
        let unsynced =
            primary.latest_sequence_number().saturating_sub(primary.durable.load(Ordering::SeqCst));
        if unsynced > UNSYNCED_MAX { self.sync_now() } else { Ok(()) }
    }

    /// Returns the time left on the leader's lease, or zero if another machine may be the leader. Also
    /// returns zero once the leader's disk has failed.
    pub(crate) fn lease_remaining(&self) -> Duration {
        match &self.inner.leader {
            None => Duration::MAX,
            Some(_) if self.inner.primary().has_failed_disk.load(Ordering::SeqCst) => Duration::ZERO,
            Some(leader) => leader.lease_remaining(),
        }
    }

    /// Returns the replication handle if this machine is the leader of a Raft cluster, and `None` otherwise.
    pub(crate) fn leadership(&self) -> Option<&LeaderHandle> {
        self.inner.leader.as_ref()
    }

    /// Whether this node is the elected leader of a Raft cluster, rather than a standalone node.
    pub(crate) fn is_elected(&self) -> bool {
        self.inner.leader.is_some()
    }

    /// Whether the leader's lease is valid, so that no other machine can be the leader.
    pub(crate) fn has_lease(&self) -> bool {
        !self.lease_remaining().is_zero()
    }

    /// Waits until it is certain that this machine is still the leader.
    ///
    /// # Errors
    /// `TimedOut` or `Io` if another machine may be the leader.
    pub(crate) fn confirm_leadership(&self) -> Result<()> {
        self.inner
            .leader
            .as_ref()
            .map_or(Ok(()), |leader| leader.await_replication(false, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Makes all earlier writes durable with a sync of its own. This bypasses `GroupSync`, which lets
    /// concurrent callers share one sync.
    pub(crate) fn sync_now(&self) -> Result<()> {
        self.sync(self.begin_sync()?)
    }

    /// Lists the metadata mirrors or replicas that are in sync. On a standalone node, the entries are the
    /// mirrors' directories. In a cluster, they are the names of the nodes that hold the replicas.
    pub(crate) fn in_sync_copies(&self) -> Vec<PathBuf> {
        if let Some(record) = self.inner.leader.as_ref().and_then(|leader| leader.cluster_state()) {
            return record.in_sync.iter().map(|node| node.name().into()).collect();
        }
        self.inner.mirrors.dirs()
    }

    /// Returns a report on each copy that was taken out of use since the last call.
    pub(crate) fn take_notices(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.inner.notices))
    }

    /// Returns the directory of the primary database.
    pub(crate) fn dir(&self) -> PathBuf {
        self.inner.primary().dir.clone()
    }

    /// Whether a read has found corruption in the database.
    pub(crate) fn is_damaged(&self) -> bool {
        self.inner.primary().is_damaged.load(Ordering::Relaxed)
    }

    /// Whether a sync has failed, so that it is unknown which changes are durable.
    pub(crate) fn has_failed_sync(&self) -> bool {
        self.inner.primary().sync_failed.load(Ordering::SeqCst)
    }

    /// Returns the error with which the store currently rejects writes, if any. Called periodically.
    pub(crate) fn write_error(&self) -> Option<Error> {
        // After a failed flush or compaction, RocksDB may refuse further writes. Set `write_failed`, so that
        // a test write below finds out.
        let primary = self.inner.primary();
        let errors = primary.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0);
        if errors != primary.errors.swap(errors, Ordering::Relaxed) {
            self.inner.write_failed.store(true, Ordering::Relaxed);
        }
        if !self.inner.write_failed.load(Ordering::Relaxed) {
            return None;
        }
        self.check_writable().err().filter(|e| e.kind() != Kind::TimedOut)
    }

    /// Tests whether the disk can write and sync a file. If it can, the store's errors come from this
    /// process's RocksDB state, not from the disk.
    pub(crate) fn disk_works(&self) -> bool {
        let path = self.dir().with_extension("trial");
        let write = move || {
            let mut file = File::create(&path)?;
            let written = file.write_all(&vec![1; TRIAL_BYTES]).and_then(|()| file.sync_all());
            std::fs::remove_file(&path).and(written)
        };
        self.queues
            .writes
            .submit(write, drop)
            .is_ok_and(|pending| pending.wait_for(DISK_WRITE_TIMEOUT).is_ok_and(|done| done.is_ok()))
    }

    /// Creates a mirror in `dir` while writes continue. Stops early if `should_continue` returns false. Returns whether
    /// the mirror is complete.
    pub(crate) fn create_mirror(&self, dir: &Path, should_continue: impl Fn() -> bool) -> Result<bool> {
        self.mirror_queues.check()?;
        // Before overwriting an old mirror, check that the whole primary database is readable. Even a stale
        // or damaged mirror may hold the only readable copy of some records.
        let current = dir.join("CURRENT");
        let has_old =
            self.mirror_queues.writes.submit(move || current.exists(), drop)?.wait_for(DISK_WRITE_TIMEOUT)?;
        if has_old && !self.verify(&should_continue)? {
            return Ok(false);
        }
        let (path, epochs) = (dir.to_owned(), self.inner.mirrors.epochs());
        let make = move || prepare_mirror_dir(&path, &epochs).and_then(|()| Mirror::open(&path, false));
        let mirror = Arc::new(self.mirror_queues.writes.submit(make, drop)?.wait_for(DISK_WRITE_TIMEOUT)??);
        self.inner.mirrors.add(&mirror);
        let done = self.copy_all(&mirror, should_continue);
        if !matches!(done, Ok(true)) {
            self.inner.mirrors.abort_creation(&mirror);
        }
        done
    }

    /// Checks that every record of the primary is readable. Returns false if the callback stopped the check.
    fn verify(&self, should_continue: impl Fn() -> bool) -> Result<bool> {
        let stopped = || Error::new(Kind::Interrupted, "the node is stopping");
        match self.each_in_snapshot(|_, _| should_continue().then_some(()).ok_or_else(stopped)) {
            Err(e) if e.kind() == Kind::Interrupted => Ok(false),
            read => read.map(|()| true),
        }
    }

    /// Copies all records to a new mirror in batches. New writes are forwarded to the mirror at the same
    /// time, so a key may be written there twice. That is harmless. This function always copies a key's
    /// current value, so it cannot overwrite a newer one.
    fn copy_all(&self, mirror: &Arc<Mirror>, should_continue: impl Fn() -> bool) -> Result<bool> {
        let (mut from, end) = (Vec::new(), [u8::MAX]);
        while should_continue() {
            mirror.await_queue_space(DISK_WRITE_TIMEOUT)?;
            // Read the records once before taking the write lock, to load them into RocksDB's cache. The
            // second read, under the lock, then does not make writers wait for the disk.
            self.scan(&from, &end, MIRROR_COPY_BATCH)?;
            let _write_guard = self.write_lock.acquire(|| self.check())?;
            let pairs = self.scan(&from, &end, MIRROR_COPY_BATCH)?;
            let mut batch = WriteBatch::default();
            pairs.iter().for_each(|(key, value)| batch.put(key, value));
            mirror.enqueue(batch.data().to_vec());
            match pairs.last() {
                Some((last, _)) if pairs.len() == MIRROR_COPY_BATCH => {
                    from = [last.as_slice(), &[0]].concat()
                }
                _ => {
                    let last = mirror.drain(DISK_WRITE_TIMEOUT)?;
                    // Sync the primary database before marking the mirror as complete.
                    //
                    // If the primary loses unsynced changes in a power cut, it normally recovers them by
                    // replaying the mirror's log. That works only for changes made after the mirror is
                    // complete, because the two logs differ before then. All earlier changes must therefore
                    // be durable in the primary.
                    let (_locked, primary) = (self.inner.lock_copies()?, self.inner.primary());
                    primary.flush_wal(true).map_err(io("metadata: sync"))?;
                    self.inner.mirrors.complete(mirror, primary.latest_sequence_number(), last)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Flushes the database and closes its mirrors. The next start then does not depend on the write-ahead log.
    pub(crate) fn close(&self) {
        if self.inner.leader.is_some() {
            // In a cluster, leave the database open. The replication layer owns it, and keeps using it after
            // this machine stops being the leader.
            return;
        }
        // If the flush fails, as on a full disk, the log remains and is replayed at the next start.
        let primary = self.inner.primary();
        if let Err(e) = primary.flush() {
            kos_types::log!(
                "fabricd: {}",
                io("metadata: the final flush failed, so the next start replays the log")(e)
            );
        }
        primary.mark_durable(primary.latest_sequence_number());
        self.inner.mirrors.close();
    }
}

/// Combines two sets of changes into one batch. `changes` comes from a metadata command, and `more` holds
/// changes to the shard index.
pub(crate) fn join(changes: Changes, more: Vec<Change>) -> Vec<Change> {
    changes.into_iter().chain(more).collect()
}
