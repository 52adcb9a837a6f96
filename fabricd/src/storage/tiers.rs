//! The tiers a node keeps shards in: disk, and named memory with a hard budget.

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

/// Kept free for metadata, so that a full pool can still delete and commit.
const RESERVE_BYTES: u64 = 64 << 20;
/// Places that one append waits for in vain before it is given up: when two hang, it is rather what they share.
const SILENT_MAX: u32 = 2;

/// One directory of the disk tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceUsage {
    /// Its number.
    pub place: usize,
    /// Its path.
    pub dir: PathBuf,
    /// Why it takes no shards.
    pub failed: Option<Error>,
    /// Bytes of the shards in it.
    pub bytes_shards: u64,
    /// How long its reads, its writes and its syncs took.
    pub times: [DiskTimes; 3],
}

/// What the tiers that a reboot clears are in.
pub(crate) struct Volatile(Option<RamDir>);

impl Volatile {
    /// Mount it below the first state directory, or find it mounted.
    pub(crate) fn attach(first: &Path, ram_bytes: u64) -> Result<Self> {
        RamDir::attach(&first.join("ram"), ram_bytes).map(Self)
    }

    /// Whether a reboot took a shard: its number will be given out again.
    pub(crate) fn lost(&self, spot: &ShardLocation) -> bool {
        spot.tier == TierId::Memory && self.0.as_ref().is_none_or(|ram| ram.fresh)
    }
}

/// The stores of one node, and the other nodes.
pub(crate) struct Tiers {
    disk: Store,
    /// New shards go to its disks, too.
    keeps: bool,
    layout: RwLock<Arc<Layout>>,
    /// Since another list of state directories was taken not all stripes were judged.
    pub(crate) is_new: AtomicBool,
    ram: Option<(RamDir, Store)>,
    /// Bytes of memory set aside for what is pinned.
    kept: AtomicU64,
    /// Of memory.
    pub(crate) shares: MemoryShares,
    pub(crate) nodes: Nodes,
    /// Bytes of shards read, of each tier.
    bytes_read: [AtomicU64; TierId::ALL.len()],
}

impl Tiers {
    /// Open those of a node with these state directories; `live` is everything the index knows. One that is to go and has nothing
    /// any more is not opened: it may be gone.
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

    /// Go by another list of state directories: new ones are opened. Answers the errors of those that could not be.
    pub(crate) fn take(&self, disks: &Disks) -> Vec<Error> {
        let known: BTreeSet<usize> = self.disk.numbered().into_iter().map(|(place, _)| place).collect();
        let new = disks.all().iter().filter(|disk| disk.is_used()).flat_map(|disk| disk.places());
        self.is_new.store(true, Ordering::SeqCst);
        let add = |(place, dir): (usize, PathBuf)| self.disk.add(place, &dir).err();
        let refused = new.filter(|(place, _)| !known.contains(place)).filter_map(add).collect();
        *self.layout.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(Layout::of(disks));
        refused
    }

    /// Let go of places that the index does not name. Answers whether all of them are closed: not while anything is under way there.
    pub(crate) fn let_go(&self, places: &[usize]) -> bool {
        places.iter().all(|&place| self.disk.remove(place))
    }

    /// Write no shards to the disks here: they would be lost with the lead, and there is a node beside it for them.
    pub(crate) fn keep_no_more(&mut self) {
        self.keeps = false;
    }

    /// Where copies of sealed files are.
    pub(crate) fn copies(&self) -> Option<PathBuf> {
        self.ram.as_ref().map(|(dir, _)| dir.copies())
    }

    /// That of this node which a shard is in.
    fn store(&self, spot: &ShardLocation) -> Result<&Store> {
        match (spot.tier, &self.ram) {
            (TierId::Disk, _) => Ok(&self.disk),
            (TierId::Memory, Some((_, store))) => Ok(store),
            (TierId::Memory, None) => Err(Error::new(Kind::Io, "the memory tier is unavailable")),
            (TierId::Nodes, _) => Err(Error::new(Kind::Io, "the shard is on another node")),
        }
    }

    /// Write one shard here of a stripe whose other shards are at `beside`; to the place that has the fewest of them, beginning with number `first`.
    pub(crate) fn append(
        &self,
        target: Target,
        first: usize,
        beside: &[ShardLocation],
        parts: &[&[u8]],
    ) -> Result<ShardLocation> {
        self.append_where(target, first, beside, parts, |_| true)
    }

    /// The same, but only to places that `allowed` says.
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
                // The budget is used up, or no place of it is allowed.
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
        // The metadata is on the disk of the first place, and must go on when that one is full.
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

    /// Have those places first that have the fewest shards of a stripe, with what is lost together with them, and of these from
    /// another one on for each `first`.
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

    /// Whether a shard may go to memory: what is not pinned leaves alone what is set aside.
    fn may_use_memory(&self, target: Target, len: u64) -> Result<bool> {
        let kept = self.kept.load(Ordering::Relaxed);
        Ok(match target {
            Target::Disk => false,
            Target::Memory if kept > 0 => self.ram_free()? >= kept.saturating_add(len),
            Target::Memory | Target::Pinned => true,
        })
    }

    /// Set so many bytes of memory aside for what is pinned.
    pub(crate) fn keep(&self, bytes: u64) {
        self.kept.store(bytes, Ordering::Relaxed);
    }

    /// Bytes of memory set aside for what is pinned.
    pub(crate) fn kept(&self) -> u64 {
        self.kept.load(Ordering::Relaxed)
    }

    /// Places of a tier that take shards.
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

    /// Places of this node that take such shards.
    pub(crate) fn places_here(&self, target: Target) -> impl Iterator<Item = PlaceId> {
        // What memory cannot take goes to disk, but for what is pinned.
        let tiers = [Some(target.tier()), (target == Target::Memory).then_some(TierId::Disk)];
        tiers.into_iter().flatten().flat_map(|tier| self.working(tier).into_iter().map(move |at| (tier, at)))
    }

    /// How many places of each tier take shards.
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

    /// What new stripes are coded with where nobody says it: losing any one node, or the state directory of one alone,
    /// loses none of them.
    pub(crate) fn geometry(&self) -> Geometry {
        let places = match self.nodes.all().len() {
            0 => self.layout().dirs().max(1),
            _ => self.nodes.places(),
        };
        if places == 2 { Geometry::OF_TWO } else { Geometry::DEFAULT }
    }

    /// The default code for a write now. While at most two nodes take shards, it survives the loss of either one.
    pub(crate) fn geometry_now(&self) -> Geometry {
        let is_reduced = self.nodes.places() > 2 && self.live().nodes() <= 2;
        if is_reduced { Geometry::OF_TWO } else { self.geometry() }
    }

    /// Whether the bytes of a shard are there, as far as can be told without reading them.
    pub(crate) fn holds(&self, spot: &ShardLocation) -> bool {
        if spot.tier == TierId::Nodes {
            return self.nodes.holds(spot);
        }
        self.store(spot).is_ok_and(|store| store.holds(spot.place, spot.location))
    }

    /// Whether a shard of this node was lost for good.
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

    /// Bytes of shards read since the start, of each tier by the name of its count.
    pub(crate) fn bytes_read(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TierId::ALL.iter().map(|&(tier, name)| (name, self.bytes_read[tier as usize].load(Ordering::Relaxed)))
    }

    /// Give up a shard of this node.
    pub(crate) fn free(&self, spot: &ShardLocation) -> Result<()> {
        self.store(spot)?.free(spot.place, spot.location)
    }

    /// Everything appended to these places of the disk tier is on stable storage; an answer for each.
    pub(crate) fn sync(&self, places: &BTreeSet<usize>) -> Vec<(usize, Result<()>)> {
        self.disk.sync_all(places.iter().copied())
    }

    /// The disks that take shards, where they work.
    fn disks(&self) -> Result<Vec<Disk>> {
        let (mut disks, layout) = (self.disk.disks()?, self.layout());
        disks.retain(|disk| !disk.places.iter().all(|&place| layout.is_left(place)));
        Ok(disks)
    }

    /// Space on the disks of this node, without what is kept for metadata.
    pub(crate) fn own_usage(&self) -> Result<Usage> {
        let usage = Usage::of(&self.disks()?);
        Ok(Usage { bytes_free: usage.bytes_free.saturating_sub(RESERVE_BYTES), ..usage })
    }

    /// The same with those of all nodes that answer. A disk that several nodes are on counts once.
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

    /// Bytes used and bytes there are of the memory tier.
    pub(crate) fn ram_usage(&self) -> Result<(u64, u64)> {
        let Some((_, store)) = &self.ram else { return Ok((0, 0)) };
        let usage = store.usage()?;
        Ok((usage.bytes_total - usage.bytes_free, usage.bytes_total))
    }

    /// The same summed over this node and all others that answer.
    pub(crate) fn pool_ram_usage(&self) -> Result<(u64, u64)> {
        let others = self.nodes.all().iter().filter(|node| node.answers()).map(|node| node.status());
        Ok(others
            .fold(self.ram_usage()?, |(used, total), other| (used + other.ram_used, total + other.ram_total)))
    }

    /// Coded bytes that new stripes can still put into memory. A cluster's leader has no tier of its own, and spreads each stripe
    /// evenly over the nodes, so the fullest tier decides.
    pub(crate) fn ram_for_stripes(&self) -> Result<u64> {
        if !self.nodes.only_others() {
            return self.ram_free();
        }
        let nodes = self.nodes.all().iter().filter(|node| node.takes_shards()).map(|node| node.status());
        let free: Vec<u64> = nodes.map(|node| node.ram_total.saturating_sub(node.ram_used)).collect();
        Ok(free.iter().min().map_or(0, |least| least.saturating_mul(free.len() as u64)))
    }

    /// Bytes used and bytes there are of a share, and without one of the whole tier.
    pub(crate) fn usage_of(&self, share: Share) -> Result<(u64, u64)> {
        if share == Share::NONE { self.ram_usage() } else { Ok(self.shares.usage(share)) }
    }

    /// Bytes free in the memory tier.
    pub(crate) fn ram_free(&self) -> Result<u64> {
        self.ram_usage().map(|(used, total)| total - used)
    }

    /// Places of the fullest disk and of the emptiest one, where they are to become more alike.
    pub(crate) fn uneven(&self, goes_on: bool) -> Result<Option<(Vec<usize>, Vec<usize>)>> {
        Ok(uneven(&self.disks()?, goes_on).map(|(from, to)| (from.places.clone(), to.places.clone())))
    }

    /// Whether a place of the disk tier is to have no shards.
    pub(crate) fn is_left(&self, place: usize) -> bool {
        self.layout().is_left(place)
    }

    /// What each directory of the disk tier holds.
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

    /// How each directory of the disk tier is.
    pub(crate) fn statuses(&self) -> Vec<PlaceStatus> {
        self.disk.places()
    }

    /// Why places take no more writes, of each that does not.
    pub(crate) fn failed(&self) -> Vec<Error> {
        self.statuses().into_iter().filter_map(|place| place.failed).collect()
    }

    /// Close the stores and give the memory back: its shards have moved.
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
