//! A node's storage tiers, which are its disks and a tmpfs of fixed size. Chooses the shard directory for
//! each new shard, and reports space usage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use kos_rpc::Disks;
use kos_store::{Disk, DiskTimes, Location, Medium, PlaceStatus, Store, Usage};
use kos_types::{Error, Geometry, Kind, Result, Share};

use super::layout::{Layout, uneven};
use super::location::{PlaceId, ShardLocation, Target, TierId, WorkingPlaces};
use super::memory_shares::MemoryShares;
use super::memory_tier::RamDir;
use super::nodes::Nodes;

/// Disk space that is kept free for metadata, so that deletes and commits still work when the pool is full.
const RESERVE_BYTES: u64 = 64 << 20;
/// An append fails after this many shard directories have timed out. Two timeouts suggest a shared cause, so
/// further attempts would only add delay.
const SILENT_MAX: u32 = 2;

/// The status and usage of one shard directory on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceUsage {
    /// The shard directory's number.
    pub place: usize,
    /// The shard directory's path.
    pub dir: PathBuf,
    /// The reason why the directory accepts no shards, if it has failed or is stalled.
    pub failed: Option<Error>,
    /// The total size of the live shards in the directory.
    pub bytes_shards: u64,
    /// The latency statistics of reads, writes and syncs, in that order.
    pub times: [DiskTimes; 3],
}

/// The storage that a reboot clears: the tmpfs of the memory tier, if there is one.
pub(crate) struct Volatile(Option<RamDir>);

impl Volatile {
    /// Mounts the memory tier below the first data directory, or reuses the existing mount.
    pub(crate) fn attach(first: &Path, ram_bytes: u64) -> Result<Self> {
        RamDir::attach(&first.join("ram"), ram_bytes).map(Self)
    }

    /// Whether a shard was in a memory tier that no longer exists. Its index entry must be deleted, because
    /// its segment number will be reused.
    pub(crate) fn lost(&self, spot: &ShardLocation) -> bool {
        spot.tier == TierId::Memory && self.0.as_ref().is_none_or(|ram| ram.fresh)
    }
}

/// All storage that is available to a node: its disks, its memory tier and the other nodes.
pub(crate) struct Tiers {
    disk: Store,
    /// Whether new shards may be written to the local disks.
    keeps: bool,
    layout: RwLock<Arc<Layout>>,
    /// The disk list has changed, and the stripes have not all been reassessed yet.
    pub(crate) is_new: AtomicBool,
    ram: Option<(RamDir, Store)>,
    /// The bytes of memory that are reserved for buffered writes to pinned files.
    kept: AtomicU64,
    /// The usage and limits of the memory tier's shares.
    pub(crate) shares: MemoryShares,
    pub(crate) nodes: Nodes,
    /// The shard bytes read from each tier, indexed by `TierId`.
    bytes_read: [AtomicU64; TierId::ALL.len()],
}

impl Tiers {
    /// Opens the disk and memory stores. `live` lists every location in the shard index. A draining disk
    /// without shards is not opened, because it may already have been removed.
    pub(crate) fn open(
        disks: &Disks,
        volatile: Volatile,
        live: &[ShardLocation],
        nodes: Nodes,
    ) -> Result<Self> {
        let has_any = |place| live.iter().any(|spot| spot.at() == (TierId::Disk, place));
        let is_there =
            |disk: &&kos_rpc::disks::Disk| disk.is_used() || disk.places.iter().any(|&place| has_any(place));
        let places: Vec<_> = disks.all().iter().filter(is_there).flat_map(|disk| disk.places()).collect();
        let Volatile(ram) = volatile;
        let of = |tier| live.iter().filter(move |s| s.tier == tier).map(|s| (s.place, s.location));
        let ram = match ram {
            Some(dir) => {
                let store = Store::open(&dir.places(), of(TierId::Memory), Medium::Memory)?;
                Some((dir, store))
            }
            None => None,
        };
        let kept = AtomicU64::new(0);
        let disk = Store::open_numbered(&places, of(TierId::Disk), Medium::Disk)?;
        let (layout, (shares, bytes_read)) = (RwLock::new(Arc::new(Layout::of(disks))), Default::default());
        Ok(Self {
            disk,
            keeps: true,
            layout,
            is_new: AtomicBool::new(false),
            ram,
            kept,
            shares,
            nodes,
            bytes_read,
        })
    }

    fn layout(&self) -> Arc<Layout> {
        Arc::clone(&self.layout.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Applies a new disk list and opens the added shard directories. Returns the errors for those that could
    /// not be opened.
    pub(crate) fn take(&self, disks: &Disks) -> Vec<Error> {
        let known: BTreeSet<usize> = self.disk.numbered().into_iter().map(|(place, _)| place).collect();
        let new = disks.all().iter().filter(|disk| disk.is_used()).flat_map(|disk| disk.places());
        self.is_new.store(true, Ordering::SeqCst);
        let add = |(place, dir): (usize, PathBuf)| self.disk.add(place, &dir).err();
        let refused = new.filter(|(place, _)| !known.contains(place)).filter_map(add).collect();
        *self.layout.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(Layout::of(disks));
        refused
    }

    /// Closes shard directories that the index no longer references. Returns false if one of them is still in
    /// use.
    pub(crate) fn let_go(&self, places: &[usize]) -> bool {
        places.iter().all(|&place| self.disk.remove(place))
    }

    /// Stops writing shards to the leader's own disk tier. They would become unavailable at a failover, so
    /// the colocated shard node stores them instead.
    pub(crate) fn keep_no_more(&mut self) {
        self.keeps = false;
    }

    /// Returns the directory of the sealed-file cache, or `None` if there is no memory tier.
    pub(crate) fn copies(&self) -> Option<PathBuf> {
        self.ram.as_ref().map(|(dir, _)| dir.copies())
    }

    /// Returns the local store, disk or memory, that holds a shard.
    fn store(&self, spot: &ShardLocation) -> Result<&Store> {
        match (spot.tier, &self.ram) {
            (TierId::Disk, _) => Ok(&self.disk),
            (TierId::Memory, Some((_, store))) => Ok(store),
            (TierId::Memory, None) => Err(Error::new(Kind::Io, "the memory tier is unavailable")),
            (TierId::Nodes, _) => Err(Error::new(Kind::Io, "the shard is on another node")),
        }
    }

    /// Writes a shard to the local shard directory that holds the fewest other shards of its stripe. `first`
    /// rotates the choice among equally good directories.
    pub(crate) fn append(
        &self,
        target: Target,
        first: usize,
        beside: &[ShardLocation],
        parts: &[&[u8]],
    ) -> Result<ShardLocation> {
        self.append_where(target, first, beside, parts, |_| true)
    }

    /// Writes a shard like `append`, but only to a shard directory that `allowed` accepts.
    pub(crate) fn append_where(
        &self,
        target: Target,
        first: usize,
        beside: &[ShardLocation],
        parts: &[&[u8]],
        allowed: impl Fn(PlaceId) -> bool,
    ) -> Result<ShardLocation> {
        let order = |tier| {
            let mut places = self.working(tier);
            places.retain(|&place| allowed((tier, place)));
            self.sort(&mut places, tier, first, beside);
            places
        };
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if let (true, Some((_, store))) = (self.may_use_memory(target, len as u64)?, &self.ram) {
            match append(store, &order(TierId::Memory), parts) {
                Ok((place, location)) => return Ok(ShardLocation { tier: TierId::Memory, place, location }),
                // The memory tier is full or none of its directories is allowed, so fall back to disk.
                Err(e) if e.kind() == Kind::NoSpace => (),
                Err(e) => return Err(e),
            }
        }
        if target == Target::Pinned {
            return Err(Error::new(Kind::NoSpace, "write: the file is pinned, and the memory tier is full"));
        }
        let disks = self.disks()?;
        if Usage::of(&disks).bytes_free < RESERVE_BYTES + len as u64 {
            return Err(Error::new(Kind::NoSpace, "write: the data directories are full"));
        }
        let mut places = order(TierId::Disk);
        // The disk of shard directory 0 also holds the metadata, so shards must not fill it completely.
        if let Some(own) = disks.iter().find(|disk| disk.places.contains(&0))
            && own.usage.bytes_free < RESERVE_BYTES + len as u64
        {
            places.retain(|place| !own.places.contains(place));
            if places.is_empty() {
                return Err(Error::new(Kind::NoSpace, "write: the data directories are full"));
            }
        }
        if places.is_empty() {
            return Err(Error::new(
                Kind::Io,
                "write: no data directory accepts writes; see the daemon's log",
            ));
        }
        let (place, location) = append(&self.disk, &places, parts)?;
        Ok(ShardLocation { tier: TierId::Disk, place, location })
    }

    /// Sorts shard directories by preference for a new shard. Failure domains with the fewest shards of the
    /// stripe come first, and `first` rotates the order among ties.
    fn sort(&self, places: &mut [usize], tier: TierId, first: usize, beside: &[ShardLocation]) {
        let layout = self.layout();
        let unit = |place| if tier == TierId::Disk { layout.unit(place) } else { place };
        let units: Vec<_> =
            places.iter().map(|&place| unit(place)).collect::<BTreeSet<_>>().into_iter().collect();
        let held = |is_it: &dyn Fn(usize) -> bool| {
            beside.iter().filter(|spot| spot.tier == tier && is_it(spot.place)).count()
        };
        places.rotate_left(first.checked_rem(places.len()).unwrap_or(0));
        places.sort_by_cached_key(|&place| {
            let own = unit(place);
            let at = units.iter().position(|unit| *unit == own).unwrap_or(0);
            let turn = (at + units.len() - first % units.len()) % units.len();
            (held(&|other| unit(other) == own), turn, held(&|other| other == place))
        });
    }

    /// Whether a shard may be written to memory. An unpinned shard must not use the memory that is reserved
    /// for pinned files.
    fn may_use_memory(&self, target: Target, len: u64) -> Result<bool> {
        let kept = self.kept.load(Ordering::Relaxed);
        Ok(match target {
            Target::Disk => false,
            Target::Memory if kept > 0 => self.ram_free()? >= kept.saturating_add(len),
            Target::Memory | Target::Pinned => true,
        })
    }

    /// Sets the bytes of memory that are reserved for buffered writes to pinned files.
    pub(crate) fn keep(&self, bytes: u64) {
        self.kept.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of memory that are reserved for buffered writes to pinned files.
    pub(crate) fn kept(&self) -> u64 {
        self.kept.load(Ordering::Relaxed)
    }

    /// Returns the shard directories of a local tier that accept new shards.
    fn working(&self, tier: TierId) -> Vec<usize> {
        match (tier, &self.ram) {
            (TierId::Disk, _) if !self.keeps => Vec::new(),
            (TierId::Disk, _) => {
                let layout = self.layout();
                self.disk.working().into_iter().filter(|&place| !layout.is_left(place)).collect()
            }
            (TierId::Memory, Some((_, store))) => store.working(),
            (TierId::Memory, None) | (TierId::Nodes, _) => Vec::new(),
        }
    }

    /// Returns the local shard directories that accept shards for `target`.
    pub(crate) fn places_here(&self, target: Target) -> impl Iterator<Item = PlaceId> {
        // Unpinned shards can overflow from memory to disk.
        let tiers = [Some(target.tier()), (target == Target::Memory).then_some(TierId::Disk)];
        tiers.into_iter().flatten().flat_map(|tier| self.working(tier).into_iter().map(move |at| (tier, at)))
    }

    /// Returns a snapshot of the disks and nodes that currently accept shards.
    pub(crate) fn live(&self) -> WorkingPlaces {
        let layout = self.layout();
        let disk: BTreeSet<_> =
            self.working(TierId::Disk).into_iter().map(|place| layout.unit(place)).collect();
        WorkingPlaces {
            disk: disk.len(),
            memory: self.working(TierId::Memory).len(),
            apart: layout.dirs() > 1,
            layout,
            others: self.nodes.working(),
            only_others: self.nodes.only_others(),
            drained: self.nodes.drained(),
            silent: self.nodes.silent().into_iter().collect(),
            members: self.nodes.members(),
        }
    }

    /// Returns the default erasure code: 2+2 for exactly two nodes (or two data directories of a standalone
    /// node), so that either can fail, and 4+2 otherwise.
    pub(crate) fn geometry(&self) -> Geometry {
        let places = match self.nodes.all().len() {
            0 => self.layout().dirs().max(1),
            _ => self.nodes.places(),
        };
        if places == 2 { Geometry::OF_TWO } else { Geometry::DEFAULT }
    }

    /// Returns the default erasure code for a write now. A larger cluster falls back to 2+2 while at most two
    /// of its nodes accept shards.
    pub(crate) fn geometry_now(&self) -> Geometry {
        let is_reduced = self.nodes.places() > 2 && self.live().nodes() <= 2;
        if is_reduced { Geometry::OF_TWO } else { self.geometry() }
    }

    /// Whether a shard appears to exist. Its data is not read.
    pub(crate) fn holds(&self, spot: &ShardLocation) -> bool {
        if spot.tier == TierId::Nodes {
            return self.nodes.holds(spot);
        }
        self.store(spot).is_ok_and(|store| store.holds(spot.place, spot.location))
    }

    /// Whether a local shard is definitely lost, because its segment file is missing or too short.
    pub(crate) fn has_lost(&self, spot: &ShardLocation) -> bool {
        self.store(spot).is_ok_and(|store| store.has_lost(spot.place, spot.location))
    }

    pub(crate) fn read(&self, spot: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        self.bytes_read[spot.tier as usize].fetch_add(out.len() as u64, Ordering::Relaxed);
        if spot.tier == TierId::Nodes {
            return self.nodes.read(spot, at, out);
        }
        self.store(spot)?.read(spot.place, spot.location, at, out)
    }

    /// Returns each tier's metric name and the shard bytes read from it since startup.
    pub(crate) fn bytes_read(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TierId::ALL.iter().map(|&(tier, name)| (name, self.bytes_read[tier as usize].load(Ordering::Relaxed)))
    }

    /// Frees a local shard.
    pub(crate) fn free(&self, spot: &ShardLocation) -> Result<()> {
        self.store(spot)?.free(spot.place, spot.location)
    }

    /// Makes all appends to the given shard directories on disk durable. Returns one result per directory.
    pub(crate) fn sync(&self, places: &BTreeSet<usize>) -> Vec<(usize, Result<()>)> {
        self.disk.sync_all(places.iter().copied())
    }

    /// Returns the local disks that are not being drained.
    fn disks(&self) -> Result<Vec<Disk>> {
        let (mut disks, layout) = (self.disk.disks()?, self.layout());
        disks.retain(|disk| !disk.places.iter().all(|&place| layout.is_left(place)));
        Ok(disks)
    }

    /// Returns the space on this node's disks, excluding the reserve for metadata.
    pub(crate) fn own_usage(&self) -> Result<Usage> {
        let usage = Usage::of(&self.disks()?);
        Ok(Usage { bytes_free: usage.bytes_free.saturating_sub(RESERVE_BYTES), ..usage })
    }

    /// Returns the disk space of this node and of all nodes that accept shards. A disk that several nodes
    /// share counts once.
    pub(crate) fn usage(&self) -> Result<Usage> {
        let mut known: BTreeSet<u64> = self.disks()?.iter().map(|disk| disk.device).collect();
        let mut is_new = |device: Option<u64>| device.is_none_or(|device| known.insert(device));
        let others = self.nodes.all().iter().filter(|node| node.takes_shards() && is_new(node.device));
        let others = others.map(|node| node.status());
        Ok(others.fold(self.own_usage()?, |all, other| Usage {
            bytes_total: all.bytes_total.saturating_add(other.bytes_total),
            bytes_free: all.bytes_free.saturating_add(other.bytes_free),
        }))
    }

    /// Returns the used and total bytes of the local memory tier.
    pub(crate) fn ram_usage(&self) -> Result<(u64, u64)> {
        let Some((_, store)) = &self.ram else { return Ok((0, 0)) };
        let usage = store.usage()?;
        Ok((usage.bytes_total - usage.bytes_free, usage.bytes_total))
    }

    /// Returns the used and total bytes of the memory tiers of this node and all reachable nodes.
    pub(crate) fn pool_ram_usage(&self) -> Result<(u64, u64)> {
        let others = self.nodes.all().iter().filter(|node| node.answers()).map(|node| node.status());
        Ok(others
            .fold(self.ram_usage()?, |(used, total), other| (used + other.ram_used, total + other.ram_total)))
    }

    /// Returns the raw bytes that new stripes can still occupy in memory. In a cluster, each stripe is spread
    /// evenly over the nodes, so the node with the least free memory sets the limit.
    pub(crate) fn ram_for_stripes(&self) -> Result<u64> {
        if !self.nodes.only_others() {
            return self.ram_free();
        }
        let nodes = self.nodes.all().iter().filter(|node| node.takes_shards()).map(|node| node.status());
        let free: Vec<u64> = nodes.map(|node| node.ram_total.saturating_sub(node.ram_used)).collect();
        Ok(free.iter().min().map_or(0, |least| least.saturating_mul(free.len() as u64)))
    }

    /// Returns the used bytes and the limit of a share, or of the whole memory tier for `Share::NONE`.
    pub(crate) fn usage_of(&self, share: Share) -> Result<(u64, u64)> {
        if share == Share::NONE { self.ram_usage() } else { Ok(self.shares.usage(share)) }
    }

    /// Bytes free in the memory tier.
    pub(crate) fn ram_free(&self) -> Result<u64> {
        self.ram_usage().map(|(used, total)| total - used)
    }

    /// Returns the shard directories of the fullest and of the emptiest disk, if the two need rebalancing.
    pub(crate) fn uneven(&self, goes_on: bool) -> Result<Option<(Vec<usize>, Vec<usize>)>> {
        Ok(uneven(&self.disks()?, goes_on).map(|(from, to)| (from.places.clone(), to.places.clone())))
    }

    /// Whether a shard directory on disk is being drained.
    pub(crate) fn is_left(&self, place: usize) -> bool {
        self.layout().is_left(place)
    }

    /// Returns the usage of each shard directory on disk.
    pub(crate) fn places(&self) -> Vec<PlaceUsage> {
        let live = |place| self.disk.segments(place).map_or(0, |all| all.iter().map(|s| s.bytes_live).sum());
        let usage = |(place, status): (usize, PlaceStatus)| PlaceUsage {
            place,
            dir: status.dir,
            failed: status.failed,
            bytes_shards: live(place),
            times: self.disk.times(place),
        };
        self.disk.numbered().into_iter().map(usage).collect()
    }

    /// Returns the health of each shard directory on disk.
    pub(crate) fn statuses(&self) -> Vec<PlaceStatus> {
        self.disk.places()
    }

    /// Returns the error of each shard directory that has failed or is stalled.
    pub(crate) fn failed(&self) -> Vec<Error> {
        self.statuses().into_iter().filter_map(|place| place.failed).collect()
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

fn append(store: &Store, places: &[usize], parts: &[&[u8]]) -> Result<(usize, Location)> {
    let mut last = Error::new(Kind::NoSpace, "append: no data directory accepts writes");
    let mut silent = 0;
    for &place in places {
        match store.append(place, parts) {
            Ok(location) => return Ok((place, location)),
            Err(e) => last = e,
        }
        silent += u32::from(last.kind() == Kind::TimedOut);
        if silent >= SILENT_MAX {
            break;
        }
    }
    Err(last)
}
