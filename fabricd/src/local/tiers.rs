//! A node's storage tiers, which are its disks and a tmpfs of fixed size. Chooses the shard directory for
//! each new shard, and reports space usage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use kos_core::placement::{Domain, Machine, Pool, weighted_order};
use kos_rpc::Disks;
use kos_store::{Disk, DiskLatency, Location, Medium, ShardDirStatus, Store, Usage};
use kos_types::{Error, Kind, NodeId, Result, lock};

use super::layout::{DiskTopology, find_imbalance};
use super::location::{Destination, ShardLocation, TargetTier, TierId};
use super::memory_tier::RamDir;
use super::reserve::{self, FLUSH_MARGIN_BYTES, RESERVE_BYTES_MIN, ReserveWatchers};

/// The maximum number of timeouts while writing one shard. After a timeout, the write tries another
/// directory. Two timeouts suggest a shared cause, so trying more directories would only add delay.
const TIMEOUTS_MAX: u32 = 2;

/// The disks count as unprobed if no round of probes has ended for this long. A round normally takes two seconds.
const PROBE_AGE_MAX: Duration = Duration::from_secs(30);

/// Returns the data directory that contains a shard directory.
pub(crate) fn data_dir_of(shard_dir: &Path) -> &Path {
    shard_dir.ancestors().nth(2).unwrap_or_else(|| Path::new(""))
}

/// The status and usage of one shard directory on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardDirUsage {
    /// The shard directory's number.
    pub number: usize,
    /// The shard directory's path.
    pub dir: PathBuf,
    /// The reason why the directory accepts no shards, if it has failed or is stalled.
    pub failed: Option<Error>,
    /// The total size of the live shards in the directory.
    pub bytes_shards: u64,
    /// The latency statistics of reads, writes and syncs, in that order.
    pub times: [DiskLatency; 3],
}

/// The storage that a reboot clears: the tmpfs of the memory tier, if there is one.
pub(crate) struct VolatileStorage(Option<RamDir>);

impl VolatileStorage {
    /// Mounts the memory tier, or reuses the existing mount. The mount point is the subdirectory `ram` of the
    /// node's first data directory.
    pub(crate) fn attach(first: &Path, ram_bytes: u64) -> Result<Self> {
        RamDir::attach(&first.join("ram"), ram_bytes).map(Self)
    }

    /// Whether a shard was lost because the tmpfs that held it is gone, for example after a reboot.
    ///
    /// The caller must delete the index entry of a lost shard. A new segment file will reuse the old file's
    /// number, so the entry would point to unrelated data.
    pub(crate) fn lost(&self, shard: &ShardLocation) -> bool {
        shard.tier == TierId::Memory && self.0.as_ref().is_none_or(|ram| ram.fresh)
    }
}

/// The shard bytes that were read from each tier since startup.
#[derive(Default)]
pub(crate) struct BytesRead([AtomicU64; TierId::ALL.len()]);

impl BytesRead {
    pub(crate) fn add(&self, tier: TierId, bytes: u64) {
        self.0[tier as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn of(&self, tier: TierId) -> u64 {
        self.0[tier as usize].load(Ordering::Relaxed)
    }
}

/// A node's disks and its memory tier.
pub(crate) struct Tiers {
    disk: Store,
    layout: RwLock<Arc<DiskTopology>>,
    /// When the last round of probes ended.
    probed_at: Mutex<Instant>,
    ram: Option<(RamDir, Store)>,
    /// The bytes of memory that are reserved for buffered writes to pinned files.
    pub(crate) pinned_reservation: AtomicU64,
    pub(crate) bytes_read: BytesRead,
    reserves: ReserveWatchers,
}

impl Tiers {
    /// Opens the disk and memory stores. `live` lists the locations of all shards in the shard index. Other
    /// data is deleted, except in the shard directories on disk that `retaining` lists. The directories in
    /// `refused` count as failed.
    ///
    /// A disk is skipped if it is being drained and has no shards left, because it may already have been
    /// removed.
    pub(crate) fn open(
        disks: &Disks,
        volatile: VolatileStorage,
        live: &[ShardLocation],
        retaining: &[usize],
        refused: &BTreeMap<usize, Error>,
    ) -> Result<Self> {
        let has_any = |shard_dir| live.iter().any(|shard| shard.destination() == (TierId::Disk, shard_dir));
        let is_there = |disk: &&kos_rpc::disks::Disk| {
            disk.is_active() || disk.shard_dirs.iter().any(|&shard_dir| has_any(shard_dir))
        };
        let shard_dirs: Vec<_> =
            disks.all().iter().filter(is_there).flat_map(|disk| disk.shard_dirs()).collect();
        let VolatileStorage(ram) = volatile;
        let of = |tier| live.iter().filter(move |s| s.tier == tier).map(|s| (s.shard_dir, s.location));
        let ram = match ram {
            Some(dir) => {
                let store = Store::open(&dir.shard_dirs(), of(TierId::Memory), Medium::Memory)?;
                Some((dir, store))
            }
            None => None,
        };
        let pinned_reservation = AtomicU64::new(0);
        let reserves = ReserveWatchers::default();
        reserves.watch(disks)?;
        let disk = Store::open_numbered(&shard_dirs, of(TierId::Disk), retaining, refused, Medium::Disk)?;
        let layout = RwLock::new(Arc::new(DiskTopology::of(disks)));
        Ok(Self {
            disk,
            layout,
            probed_at: Mutex::new(Instant::now()),
            ram,
            pinned_reservation,
            bytes_read: BytesRead::default(),
            reserves,
        })
    }

    pub(crate) fn layout(&self) -> Arc<DiskTopology> {
        Arc::clone(&self.layout.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Applies a new disk list and opens the added shard directories. Returns the errors for those that could
    /// not be opened.
    pub(crate) fn apply_disk_list(&self, disks: &Disks) -> Vec<Error> {
        let known: BTreeSet<usize> =
            self.disk.numbered_statuses().into_iter().map(|(shard_dir, _)| shard_dir).collect();
        let new = disks.all().iter().filter(|disk| disk.is_active()).flat_map(|disk| disk.shard_dirs());
        let add = |(shard_dir, dir): (usize, PathBuf)| self.disk.add(shard_dir, &dir).err();
        let refused = new.filter(|(shard_dir, _)| !known.contains(shard_dir)).filter_map(add);
        let refused = refused.chain(self.reserves.watch(disks).err()).collect();
        *self.layout.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(DiskTopology::of(disks));
        refused
    }

    /// Closes shard directories that the index no longer references. Returns false if one of them is still in
    /// use.
    pub(crate) fn close_dirs(&self, shard_dirs: &[usize]) -> bool {
        shard_dirs.iter().all(|&shard_dir| self.disk.remove(shard_dir))
    }

    pub(super) const fn disk_store(&self) -> &Store {
        &self.disk
    }

    pub(super) fn note_probe_round(&self) {
        *lock(&self.probed_at) = Instant::now();
    }

    /// Whether a failed disk could have gone unnoticed, because the disks have not been probed recently.
    pub(crate) fn is_unprobed(&self) -> bool {
        lock(&self.probed_at).elapsed() > PROBE_AGE_MAX
    }

    /// Whether the disk of a shard directory has failed a probe.
    pub(crate) fn has_failed_disk(&self, shard_dir: usize) -> bool {
        self.disk.probe_failure(shard_dir).is_some()
    }

    /// Returns the store of the memory tier, if there is one.
    pub(crate) fn memory(&self) -> Option<&Store> {
        self.ram.as_ref().map(|(_, store)| store)
    }

    pub(crate) const fn has_memory_tier(&self) -> bool {
        self.ram.is_some()
    }

    /// Returns the local store, disk or memory, that holds a shard.
    fn store(&self, shard: &ShardLocation) -> Result<&Store> {
        match (shard.tier, &self.ram) {
            (TierId::Disk, _) => Ok(&self.disk),
            (TierId::Memory, Some((_, store))) => Ok(store),
            (TierId::Memory, None) => Err(Error::new(Kind::Io, "the memory tier is unavailable")),
            (TierId::Nodes, _) => Err(Error::new(Kind::Io, "the shard is on another node")),
        }
    }

    /// Writes a shard to a local shard directory. It chooses the directory with the fewest shards of the same
    /// stripe, and draws among equally good disks by their free space. `first` is the seed of that draw.
    pub(crate) fn append(
        &self,
        target: TargetTier,
        first: usize,
        siblings: &[ShardLocation],
        parts: &[&[u8]],
    ) -> Result<ShardLocation> {
        self.append_where(target, first, siblings, parts, |_| true)
    }

    /// Writes a shard like `append`, but only to a shard directory that `allowed` accepts.
    pub(crate) fn append_where(
        &self,
        target: TargetTier,
        first: usize,
        siblings: &[ShardLocation],
        parts: &[&[u8]],
        allowed: impl Fn(Destination) -> bool,
    ) -> Result<ShardLocation> {
        let order = |tier, disks: &[Disk]| {
            let mut shard_dirs = self.working(tier);
            shard_dirs.retain(|&shard_dir| allowed((tier, shard_dir)));
            self.sort(&mut shard_dirs, (tier, disks), first, siblings);
            shard_dirs
        };
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if let (true, Some((_, store))) = (self.may_use_memory(target, len as u64)?, &self.ram) {
            match append(store, &order(TierId::Memory, &[]), parts) {
                Ok((shard_dir, location)) => {
                    return Ok(ShardLocation { tier: TierId::Memory, shard_dir, location });
                }
                // The memory tier is full or none of its directories is allowed, so fall back to disk.
                Err(e) if e.kind() == Kind::NoSpace => (),
                Err(e) => return Err(e),
            }
        }
        if target == TargetTier::Pinned {
            return Err(Error::new(Kind::NoSpace, "write: the file is pinned, and the memory tier is full"));
        }
        let mut disks = self.disks_beyond_reserve(FLUSH_MARGIN_BYTES)?;
        // A cluster's leader draws the machine from the stripe's ID too, and this draw must not repeat that one.
        weighted_order(&mut disks, !(first as u64), |disk| disk.usage.bytes_free);
        let mut shard_dirs = order(TierId::Disk, &disks);
        let is_short = |disk: &&Disk| disk.usage.bytes_free < len as u64;
        let short: Vec<usize> =
            disks.iter().filter(is_short).flat_map(|disk| disk.shard_dirs.clone()).collect();
        shard_dirs.retain(|shard_dir| !short.contains(shard_dir));
        if shard_dirs.is_empty() && !short.is_empty() {
            return Err(Error::new(Kind::NoSpace, "write: the data directories are full"));
        }
        if shard_dirs.is_empty() {
            return Err(Error::new(
                Kind::Io,
                "write: no data directory accepts writes; see the daemon's log",
            ));
        }
        let (shard_dir, location) = append(&self.disk, &shard_dirs, parts)?;
        Ok(ShardLocation { tier: TierId::Disk, shard_dir, location })
    }

    /// Sorts shard directories by preference for a new shard. It prefers the failure domains with the fewest
    /// shards of the same stripe, and then follows the order of `disks`. `first` is a round-robin offset that breaks ties.
    fn sort(
        &self,
        shard_dirs: &mut [usize],
        (tier, disks): (TierId, &[Disk]),
        first: usize,
        siblings: &[ShardLocation],
    ) {
        let layout = self.layout();
        let domain =
            |shard_dir| if tier == TierId::Disk { layout.failure_domain(shard_dir) } else { shard_dir };
        let domains: Vec<_> = shard_dirs
            .iter()
            .map(|&shard_dir| domain(shard_dir))
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        let held = |is_it: &dyn Fn(usize) -> bool| {
            siblings.iter().filter(|shard| shard.tier == tier && is_it(shard.shard_dir)).count()
        };
        shard_dirs.rotate_left(first.checked_rem(shard_dirs.len()).unwrap_or(0));
        shard_dirs.sort_by_cached_key(|&shard_dir| {
            let own = domain(shard_dir);
            let at = domains.iter().position(|domain| *domain == own).unwrap_or(0);
            let turn = (at + domains.len() - first % domains.len()) % domains.len();
            let disk = disks.iter().position(|disk| disk.shard_dirs.contains(&shard_dir));
            (held(&|other| domain(other) == own), disk, turn, held(&|other| other == shard_dir))
        });
    }

    /// Whether a shard may be written to memory. An unpinned shard must not use the memory that is reserved
    /// for pinned files.
    fn may_use_memory(&self, target: TargetTier, len: u64) -> Result<bool> {
        let pinned_reservation = self.pinned_reservation.load(Ordering::Relaxed);
        Ok(match target {
            TargetTier::Disk => false,
            TargetTier::Memory if pinned_reservation > 0 => {
                self.ram_free()? >= pinned_reservation.saturating_add(len)
            }
            TargetTier::Memory | TargetTier::Pinned => true,
        })
    }

    /// Returns the shard directories of a local tier that accept new shards.
    pub(crate) fn working(&self, tier: TierId) -> Vec<usize> {
        match (tier, &self.ram) {
            (TierId::Disk, _) => {
                let layout = self.layout();
                self.disk
                    .writable_dirs()
                    .into_iter()
                    .filter(|&shard_dir| !layout.is_draining(shard_dir))
                    .collect()
            }
            (TierId::Memory, Some((_, store))) => store.writable_dirs(),
            (TierId::Memory, None) | (TierId::Nodes, _) => Vec::new(),
        }
    }

    /// Returns the local directories that can store a new shard, given the tier that the shard is meant for.
    pub(crate) fn local_destinations(&self, target: TargetTier) -> impl Iterator<Item = Destination> {
        // Unpinned shards can overflow from memory to disk.
        let tiers = [Some(target.tier()), (target == TargetTier::Memory).then_some(TierId::Disk)];
        tiers.into_iter().flatten().flat_map(|tier| self.working(tier).into_iter().map(move |at| (tier, at)))
    }

    /// Whether a shard appears to exist. Its data is not read.
    pub(crate) fn holds(&self, shard: &ShardLocation) -> bool {
        self.store(shard).is_ok_and(|store| store.holds(shard.shard_dir, shard.location))
    }

    /// Whether a local shard is definitely lost, because its segment file is missing or too short.
    pub(crate) fn has_lost(&self, shard: &ShardLocation) -> bool {
        self.store(shard).is_ok_and(|store| store.has_lost(shard.shard_dir, shard.location))
    }

    pub(crate) fn read(&self, shard: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        self.bytes_read.add(shard.tier, out.len() as u64);
        self.store(shard)?.read(shard.shard_dir, shard.location, at, out)
    }

    /// Returns the ranges on disk that startup kept although the shard index did not list them.
    pub(crate) fn retained(&self) -> Vec<ShardLocation> {
        let on_disk = |(shard_dir, location)| ShardLocation { tier: TierId::Disk, shard_dir, location };
        self.disk.retained().into_iter().map(on_disk).collect()
    }

    /// Frees a local shard.
    pub(crate) fn free(&self, shard: &ShardLocation) -> Result<()> {
        self.store(shard)?.free(shard.shard_dir, shard.location)
    }

    /// Makes all appends to the given shard directories on disk durable. Returns one result per directory.
    pub(crate) fn sync(&self, shard_dirs: &BTreeSet<usize>) -> Vec<(usize, Result<()>)> {
        self.disk.sync_all(shard_dirs.iter().copied())
    }

    /// Returns the local disks that are not being drained.
    fn disks(&self) -> Result<Vec<Disk>> {
        let (mut disks, layout) = (self.disk.disks()?, self.layout());
        disks.retain(|disk| !disk.shard_dirs.iter().all(|&shard_dir| layout.is_draining(shard_dir)));
        Ok(disks)
    }

    /// Like [`Self::disks`], but the reserve for metadata does not count as free, except for `margin` bytes of it.
    fn disks_beyond_reserve(&self, margin: u64) -> Result<Vec<Disk>> {
        let mut disks = self.disks()?;
        for disk in &mut disks {
            // The first disk holds a database even before its reserve has been measured.
            let least = if disk.shard_dirs.contains(&0) { RESERVE_BYTES_MIN } else { 0 };
            let reserve = reserve::bytes_on(disk.device).unwrap_or(least);
            disk.usage.bytes_free = disk.usage.bytes_free.saturating_sub(reserve.saturating_sub(margin));
        }
        Ok(disks)
    }

    /// Returns the space on this node's disks, excluding the reserve for metadata.
    pub(crate) fn usage(&self) -> Result<Usage> {
        Ok(Usage::of(&self.disks_beyond_reserve(0)?))
    }

    /// Describes the working data directories to `kos_core::placement`, each as one machine that is identified by its
    /// failure domain. Returns `None` unless there are several. Directories that share a disk each get a part of it.
    pub(crate) fn disk_pool(&self) -> Result<Option<Pool>> {
        let layout = self.layout();
        if layout.dirs() < 2 {
            return Ok(None);
        }
        let (working, mut machines) = (self.working(TierId::Disk), Vec::new());
        for Disk { shard_dirs, usage, .. } in self.disks_beyond_reserve(0)? {
            let usable = shard_dirs.iter().filter(|dir| working.contains(dir));
            let domains = BTreeSet::from_iter(usable.map(|&dir| NodeId(layout.failure_domain(dir) as u16)));
            let parts = domains.len() as u64;
            machines.extend(domains.into_iter().map(|id| Machine {
                domain: Domain { rack: id, machine: id },
                free: usage.bytes_free / parts,
                total: usage.bytes_total / parts,
            }));
        }
        Ok((machines.len() > 1).then(|| machines.into_iter().collect()))
    }

    /// Returns the used and total bytes of the local memory tier.
    pub(crate) fn ram_usage(&self) -> Result<(u64, u64)> {
        let Some((_, store)) = &self.ram else { return Ok((0, 0)) };
        let usage = store.usage()?;
        Ok((usage.bytes_total - usage.bytes_free, usage.bytes_total))
    }

    /// Bytes free in the memory tier.
    pub(crate) fn ram_free(&self) -> Result<u64> {
        self.ram_usage().map(|(used, total)| total - used)
    }

    /// Returns the shard directories of the fullest and of the emptiest disk, if the two need rebalancing.
    pub(crate) fn imbalance(&self, in_progress: bool) -> Result<Option<(Vec<usize>, Vec<usize>)>> {
        Ok(find_imbalance(&self.disks()?, in_progress)
            .map(|(from, to)| (from.shard_dirs.clone(), to.shard_dirs.clone())))
    }

    /// Whether a shard directory on disk is being drained.
    pub(crate) fn is_draining(&self, shard_dir: usize) -> bool {
        self.layout().is_draining(shard_dir)
    }

    /// Returns the usage of each shard directory on disk.
    pub(crate) fn shard_dirs(&self) -> Vec<ShardDirUsage> {
        let live =
            |shard_dir| self.disk.segments(shard_dir).map_or(0, |all| all.iter().map(|s| s.bytes_live).sum());
        let usage = |(shard_dir, status): (usize, ShardDirStatus)| ShardDirUsage {
            number: shard_dir,
            dir: status.dir,
            failed: status.failed,
            bytes_shards: live(shard_dir),
            times: self.disk.times(shard_dir),
        };
        self.disk.numbered_statuses().into_iter().map(usage).collect()
    }

    /// Returns the health of each shard directory on disk.
    pub(crate) fn statuses(&self) -> Vec<ShardDirStatus> {
        self.disk.shard_dirs()
    }

    /// Returns the error of each shard directory that has failed or is stalled.
    pub(crate) fn failed(&self) -> Vec<Error> {
        self.statuses().into_iter().filter_map(|shard_dir| shard_dir.failed).collect()
    }

    /// Closes and unmounts the memory tier. Its shards must already have been moved to disk.
    pub(crate) fn close_ram(&mut self) -> Result<()> {
        match self.ram.take() {
            Some((dir, store)) => {
                drop(store);
                dir.detach()
            }
            None => Ok(()),
        }
    }
}

fn append(store: &Store, shard_dirs: &[usize], parts: &[&[u8]]) -> Result<(usize, Location)> {
    let mut last = Error::new(Kind::NoSpace, "append: no data directory accepts writes");
    let mut timeouts = 0;
    for &shard_dir in shard_dirs {
        match store.append(shard_dir, parts) {
            Ok(location) => return Ok((shard_dir, location)),
            Err(e) => last = e,
        }
        timeouts += u32::from(last.kind() == Kind::TimedOut);
        if timeouts >= TIMEOUTS_MAX {
            break;
        }
    }
    Err(last)
}
