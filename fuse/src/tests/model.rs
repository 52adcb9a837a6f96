//! An in-memory implementation of `Fabric`, which replaces the storage node in tests. It runs the real
//! metadata state machine, and stores stripes in a map.
//!
//! A stripe is freed as soon as nothing references it. This exposes races between reading a stripe and
//! freeing it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::{CommandEffect, InMemoryMetadata, apply, initialise, policy, read};
use kos_types::fabric::{self, Files as _};
use kos_types::{
    Attr, Command, Dirent, Error, ExtentMap, Fabric, Ino, Kind, Op, Origin, Policy, Reply, Result, Seal,
    Sharing, Snapshot, SpaceUsage, StripeId, limits,
};

use crate::file::now;

/// The simulated cache of sealed (immutable) files returns this byte instead of the real data. A test can
/// thus tell whether a read used the cache.
pub(super) const CACHED_BYTE: u8 = 0xc0;
/// The capacity of the simulated pool.
const POOL_BYTES: u64 = 1 << 40;

struct Inner {
    tables: InMemoryMetadata,
    stripes: BTreeMap<StripeId, Vec<u8>>,
    next_stripe: u64,
}

/// An in-memory `Fabric`, with fields that inject faults and count calls.
pub(super) struct ModelFabric {
    inner: RwLock<Inner>,
    /// If true, reservations and stripe writes fail with `NoSpace`.
    pub(super) full: AtomicBool,
    /// The delay in milliseconds that is added to every commit, stripe read and stripe write.
    pub(super) delay_millis: AtomicU64,
    /// The number of calls that are currently being delayed.
    pub(super) waiting: AtomicU64,
    /// The inode number of a file whose commits should fail with `QuotaExceeded`. The value 0 disables this
    /// fault.
    pub(super) refused_ino: AtomicU64,
    /// The number of further commits that fail with `Stale`, as they do after a change of the leader.
    pub(super) stale_commits: AtomicU64,
    /// Bytes that have been reserved and not yet released.
    pub(super) reserved: AtomicI64,
    /// The number of calls to `sync`.
    pub(super) syncs: AtomicU64,
    /// Whether to report that the filesystem has other mounts.
    pub(super) shared: AtomicBool,
    /// Whether sealed (immutable) files are served from a simulated cache. Every byte read from that cache
    /// has the value [`CACHED_BYTE`].
    pub(super) caches_sealed: AtomicBool,
}

impl Default for ModelFabric {
    fn default() -> Self {
        let mut tables = InMemoryMetadata::default();
        tables.write(initialise(now()));
        let inner = RwLock::new(Inner { tables, stripes: BTreeMap::new(), next_stripe: 1 });
        Self {
            inner,
            full: AtomicBool::default(),
            stale_commits: AtomicU64::default(),
            delay_millis: AtomicU64::default(),
            waiting: AtomicU64::default(),
            refused_ino: AtomicU64::default(),
            reserved: AtomicI64::default(),
            syncs: AtomicU64::default(),
            shared: AtomicBool::default(),
            caches_sealed: AtomicBool::default(),
        }
    }
}

impl ModelFabric {
    fn inner(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn inner_mut(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait(&self) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let start = Instant::now();
        // Reload the delay in each iteration, so that a test can release waiting calls by lowering it.
        while start.elapsed() < Duration::from_millis(self.delay_millis.load(Ordering::Relaxed)) {
            thread::sleep(Duration::from_millis(1));
        }
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the number of stored stripes.
    pub(super) fn stripes(&self) -> usize {
        self.inner().stripes.len()
    }

    /// Returns the unlinked inodes that have not been deleted yet.
    pub(super) fn orphans(&self) -> Vec<Ino> {
        read::orphans(&self.inner().tables).expect("orphans")
    }
}

impl Fabric for ModelFabric {
    fn propose(&self, op: Op) -> Result<Reply> {
        if let Op::Commit { ino, .. } = op {
            self.wait();
            if self.refused_ino.load(Ordering::Relaxed) == ino.0 {
                return Err(Error::new(Kind::QuotaExceeded, "model: refused"));
            }
            if self
                .stale_commits
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .is_ok()
            {
                return Err(Error::new(Kind::Stale, "model: the leader does not know the stripes"));
            }
        }
        let mut inner = self.inner_mut();
        let applied = apply(
            &inner.tables,
            &Command { now: now(), origin: Origin::default(), op, placements: Vec::new() },
        )?;
        inner.tables.write(applied.changes);
        for CommandEffect::Free(stripe) in applied.effects {
            inner.stripes.remove(&stripe);
        }
        Ok(applied.reply)
    }

    fn sync(&self) -> Result<()> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn usage(&self) -> Result<SpaceUsage> {
        let used: usize = self.inner().stripes.values().map(Vec::len).sum();
        let free = if self.full.load(Ordering::Relaxed) { 0 } else { POOL_BYTES - used as u64 };
        Ok(SpaceUsage { bytes_total: POOL_BYTES, bytes_free: free, inodes_used: 1 })
    }

    fn shared(&self) -> bool {
        self.shared.load(Ordering::Relaxed)
    }
}

impl fabric::Files for ModelFabric {
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr> {
        read::lookup(&self.inner().tables, parent, name)
    }

    fn attr(&self, ino: Ino) -> Result<Attr> {
        Ok(read::inode(&self.inner().tables, ino)?.attr)
    }

    fn parent(&self, dir: Ino) -> Result<Ino> {
        read::parent(&self.inner().tables, dir)
    }

    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        read::list(&self.inner().tables, dir, after, max)
    }

    fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        read::readlink(&self.inner().tables, ino)
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        read::xattr(&self.inner().tables, ino, name)
    }

    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        read::xattrs(&self.inner().tables, ino)
    }

    fn policy(&self, ino: Ino) -> Result<Policy> {
        policy::of(&self.inner().tables, ino)
    }

    fn sharing(&self, ino: Ino) -> Result<Sharing> {
        policy::sharing(&self.inner().tables, ino)
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        read::extents(&self.inner().tables, ino, off, len)
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        kos_core::snapshots(&self.inner().tables)
    }
}

impl fabric::Stripes for ModelFabric {
    fn reserve(&self, _ino: Ino, bytes: u64, _grows: u64) -> Result<()> {
        if self.full.load(Ordering::Relaxed) {
            return Err(Error::new(Kind::NoSpace, "model: full"));
        }
        self.reserved.fetch_add(bytes.cast_signed(), Ordering::Relaxed);
        Ok(())
    }

    fn release(&self, _ino: Ino, bytes: u64) {
        self.reserved.fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
    }

    fn write_stripe(&self, _policy: Policy, data: &[u8]) -> Result<StripeId> {
        assert!((1..=limits::STRIPE_BYTES_MAX).contains(&data.len()), "stripe of {} bytes", data.len());
        self.wait();
        if self.full.load(Ordering::Relaxed) {
            return Err(Error::new(Kind::NoSpace, "model: full"));
        }
        let mut inner = self.inner_mut();
        let id = StripeId::in_batch(0, inner.next_stripe).expect("a test writes fewer stripes");
        inner.next_stripe += 1;
        inner.stripes.insert(id, data.to_vec());
        Ok(id)
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        self.wait();
        let inner = self.inner();
        let data =
            inner.stripes.get(&stripe).ok_or_else(|| Error::new(Kind::NotFound, "model: stripe is gone"))?;
        out.copy_from_slice(&data[at as usize..at as usize + out.len()]);
        Ok(())
    }
}

impl fabric::Locks for ModelFabric {}

impl fabric::Jobs for ModelFabric {}

impl fabric::SealedCacheAccess for ModelFabric {
    fn seal(&self, ino: Ino) -> Option<Seal> {
        let inner = self.inner();
        let attr = read::inode(&inner.tables, ino).expect("an open file").attr;
        read::seal(&inner.tables, &attr).expect("its seal")
    }

    fn read_cached(&self, ino: Ino, off: u64, out: &mut [u8]) -> bool {
        let size = self.attr(ino).expect("an open file").size;
        assert!(off + out.len() as u64 <= size, "all of it is inside the file");
        let has = self.caches_sealed.load(Ordering::Relaxed);
        if has {
            out.fill(CACHED_BYTE);
        }
        has
    }
}
