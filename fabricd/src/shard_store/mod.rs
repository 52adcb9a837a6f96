//! The shard node: the part of a cluster member that stores and serves shards.
//!
//! It consists of the storage tiers and a local index that maps each shard to its location. It does not know
//! which files the shards belong to: the leader decides which shards to store and to free. It also forwards
//! replication messages to the machine's metadata replica.
//!
//! Invariants:
//! - A shard is reported as synced only when both its data and its index entry are durable.
//! - When a shard moves to or between disks, its old copy is freed only after the updated index is durable.
//! - A deposed leader cannot remove shards (`leader_check`).
//!
//! `index` and `generation` open and validate the index, `disks` and `spill` move shards within the node, and
//! `near` caches sealed files. `split` converts a standalone node into a cluster member.

mod disks;
mod generation;
mod index;
mod leader_check;
mod near;
mod owed;
mod set_aside;
mod spill;
mod split;
mod unreadable;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use kos_code::shard::{self, HEADER_BYTES};
use kos_copies::{Member as Copy, Role};
use kos_rpc::backups::{self, BackupPiece};
use kos_rpc::{
    Here, Identity, Lobby, MachinePart, NearFile, NearStatus, RemovalEpoch, ShardHost, ShardName,
    ShardServer, ShardStatus, Shelf, TablesState, follow, followed, rack, serve_shards,
};
use kos_store::fault;
use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, lock};

use crate::events::Events;
use crate::gpus;
use crate::machine;
use crate::maintenance;
use crate::metadata::db::{self, By, Db};
use crate::metadata::group_sync::GroupSync;
use crate::metadata::leading::{self, Ways};
use crate::node::Options;
use crate::status::DiskStatus;
use crate::storage::location::{ShardLocation, Target, TierId};
use crate::storage::lru::Lru;
use crate::storage::nodes::Nodes;
use crate::storage::shards::{self, Indexed, Shards};
use crate::storage::tiers::{Tiers, Volatile};
use crate::storage::writing::first_place;
use crate::sync::thread::Worker;

use self::near::Near;
use self::owed::Owed;
use self::unreadable::Unreadable;

/// The state that a shard node's request handlers and background workers share.
struct Inner {
    shards: Shards,
    db: Arc<Db>,
    sync: GroupSync,
    events: Arc<Events>,
    moving: Mutex<disks::Moving>,
    /// For each shard directory, the highest segment number that holds shards from before this process
    /// started.
    old: HashMap<usize, u64>,
    /// Requests that write or free shards take this lock shared. Background moves (spill, drain, rebalance)
    /// take it exclusively.
    changing: RwLock<()>,
    /// Makes looking up and changing an index entry atomic. A retried request can race with the original, and
    /// freeing a location twice could destroy other shards.
    indexing: Mutex<()>,
    owed: Owed,
    unreadable: Unreadable,
    /// The stripes that have unpinned shards in memory, which may be spilled to disk.
    lru: Lru,
    /// Changes whenever shards may have been lost, such as after a restart or a disk failure. The leader then
    /// reconciles the node's shards.
    generation: AtomicU64,
    /// This machine's metadata replica and its peer connections, once replication has started.
    member: RwLock<Option<(Arc<Copy>, Arc<Ways>)>>,
    /// Another machine has reported that the cluster uses Raft, while this machine has no replica yet.
    is_met: AtomicBool,
    /// The first data directory.
    state: PathBuf,
    /// The cache of sealed files, or `None` if the node has no memory tier.
    near: Option<Near>,
}

/// A node that stores shards for a cluster. [`Self::close`] shuts it down and releases its memory tier.
pub struct ShardStore {
    inner: Arc<Inner>,
    workers: Vec<Worker>,
    server: Option<ShardServer>,
    /// Passes incoming connections that are meant for the leader to the leader in this process, if there is
    /// one.
    lobby: Arc<Lobby>,
}

impl fmt::Debug for ShardStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardStore").finish_non_exhaustive()
    }
}

impl ShardStore {
    /// Opens the node's data directories, and initializes them if they are new.
    ///
    /// # Errors
    /// `Busy` if another process is using them; `Invalid` if they belong to another kind of node; `Io`.
    pub fn open(options: &Options) -> Result<Self> {
        let Some(first) = options.state.first() else {
            return Err(Error::new(Kind::Invalid, "open: no data directory was given"));
        };
        std::fs::create_dir_all(first).map_err(|e| Error::io("cannot create the data directory", &e))?;
        let events = Arc::new(Events::open(&first.join("log/events"))?);
        let (db, index) = index::open(options, first, &events)?;
        let db = Arc::new(db);
        let volatile = Volatile::attach(first, options.ram_bytes)?;
        let index = shards::without_lost(&db, index, &volatile, &events)?;
        let live: Vec<_> = index.iter().map(|&(_, _, spot)| spot).collect();
        let mut old = HashMap::new();
        for spot in live.iter().filter(|spot| spot.tier == TierId::Disk) {
            let last = old.entry(spot.place).or_insert(0);
            *last = spot.location.segment.max(*last);
        }
        let disks = index::listed(options)?;
        let tiers = Tiers::open(&disks, volatile, &live, Nodes::default())?;
        for failed in tiers.failed() {
            events.add("failed", &failed.to_string());
        }
        let has_memory = tiers.copies().is_some();
        let near = has_memory.then(|| Near::open(kos_rpc::near::dir(first), Arc::clone(&events)));
        let lru = Lru::default();
        shards::leaving(&db)?.into_iter().for_each(|id| lru.insert(id));
        let generation = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        let generation = (generation.tv_sec as u64) << 20 | (generation.tv_nsec as u64) >> 10;
        let inner = Arc::new(Inner {
            shards: Shards::new(tiers, Arc::clone(&db)),
            db,
            sync: GroupSync::default(),
            events: Arc::clone(&events),
            moving: Mutex::default(),
            old,
            changing: RwLock::default(),
            indexing: Mutex::default(),
            owed: Owed::default(),
            unreadable: Unreadable::default(),
            lru,
            generation: AtomicU64::new(generation),
            member: RwLock::default(),
            is_met: AtomicBool::new(false),
            state: first.clone(),
            near: near.transpose()?,
        });
        // Free truncated or missing shards now. They are left out of listings, so the leader would never free
        // them.
        let lost = index.iter().filter(|shard| inner.shards.tiers.has_lost(&shard.2));
        let lost: Vec<ShardName> = lost.map(|shard| (shard.0, shard.1)).collect();
        if !lost.is_empty() {
            events.add(
                "lost",
                &format!("{} shards were damaged by a power failure, or their files are missing", lost.len()),
            );
            inner.free(&lost)?;
        }
        let disks = maintenance::disks::start(&inner, disks, Arc::default())?;
        let own = Arc::clone(&inner);
        let workers = vec![
            spill::start(Arc::clone(&inner))?,
            near::start(Arc::clone(&inner))?,
            set_aside::start(&inner)?,
            generation::start(&inner.shards.tiers.places(), move |raiser| {
                raiser.raise(&own.db, own.shards.tiers.places(), || own.sync_index())
            })?,
            disks,
        ];
        events.add("start", &format!("this node stores {} shards", index.len() - lost.len()));
        Ok(Self { inner, workers, server: None, lobby: Arc::default() })
    }

    /// Converts a standalone node's data directory into a shard node with a metadata replica, if such a
    /// conversion is pending.
    ///
    /// # Errors
    /// `Io`; the next call resumes the conversion.
    pub fn split(options: &Options) -> Result<()> {
        split::run(options, (index::MARK.to_vec(), Some(index::FORMAT.to_vec())))
    }

    /// Starts serving shard requests from other machines on `listener`.
    ///
    /// # Errors
    /// `Invalid` if `identity` does not belong to a node; `Io`.
    pub fn serve(&mut self, listener: TcpListener, identity: &Identity) -> Result<()> {
        self.server =
            Some(serve_shards(listener, identity, Arc::clone(&self.inner), Arc::clone(&self.lobby))?);
        Ok(())
    }

    /// Starts this machine's metadata replica, and returns it with a channel of its role changes. Other
    /// machines reach it at `addr` once the node is serving.
    ///
    /// # Errors
    /// `Invalid` if `identity` does not belong to a node; `Io`.
    pub fn join_copies(&self, identity: Identity, addr: SocketAddr) -> Result<(Arc<Copy>, Receiver<Role>)> {
        let (member, ways, roles) = leading::start(&self.inner.state, identity, addr)?;
        let own = Some((Arc::clone(&member), ways));
        *self.inner.member.write().unwrap_or_else(PoisonError::into_inner) = own;
        Ok((member, roles))
    }

    /// Returns the status of each data directory.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskStatus> {
        maintenance::disks::status(&self.inner.shards.tiers, &self.inner.db)
    }

    /// Returns the dispatcher from which a leader in this process receives its incoming connections.
    #[must_use]
    pub fn lobby(&self) -> Arc<Lobby> {
        Arc::clone(&self.lobby)
    }

    /// Whether another machine has reported that the cluster uses Raft, while this machine has no replica
    /// yet.
    #[must_use]
    pub fn is_met(&self) -> bool {
        self.inner.is_met.load(Ordering::Relaxed)
    }

    /// Whether the cluster has continued without this machine, which must therefore rejoin it.
    #[must_use]
    pub fn is_left(&self) -> bool {
        self.inner.ways().is_some_and(|ways| ways.is_left())
    }

    /// Returns the last known address of another machine.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.inner.ways()?.address(node)
    }

    /// Stops serving requests and releases the metadata replica, so that the replica can shut down.
    pub fn leave_copies(&mut self) {
        self.server = None;
        self.inner.member.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Shuts down for an immediate restart. The memory tier stays mounted, so the next process finds its
    /// shards.
    ///
    /// # Errors
    /// `Io`.
    pub fn hand_over(self) -> Result<()> {
        drop(self.server);
        drop(self.workers);
        self.inner.sync_index()?;
        self.inner.db.close();
        Ok(())
    }

    /// Shuts down cleanly: moves all shards from memory to disk and releases the memory tier.
    ///
    /// # Errors
    /// `Io` or `NoSpace`. The memory tier then stays mounted, and the next start finds it.
    pub fn close(self) -> Result<()> {
        drop(self.server);
        drop(self.workers);
        let mut inner =
            Arc::into_inner(self.inner).ok_or_else(|| Error::new(Kind::Busy, "close: the node is in use"))?;
        inner.sync_index()?;
        // Delete the cached copies first. Otherwise one copy that an application still has open would keep
        // the memory of all of them allocated.
        inner.near.as_ref().map_or(Ok(()), Near::end)?;
        inner.shards.leave_memory()?;
        inner.db.close();
        Ok(())
    }
}

impl Inner {
    /// Blocks background moves of shards until the returned guard is dropped.
    fn changing(&self) -> RwLockReadGuard<'_, ()> {
        self.changing.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this machine's metadata replica and its peer connections.
    fn copy(&self) -> Result<(Arc<Copy>, Arc<Ways>)> {
        let copy = self.member.read().unwrap_or_else(PoisonError::into_inner).clone();
        copy.ok_or_else(|| Error::new(Kind::Unsupported, "this node has no metadata replica"))
    }

    fn ways(&self) -> Option<Arc<Ways>> {
        self.copy().ok().map(|(_, ways)| ways)
    }

    fn sync_index(&self) -> Result<()> {
        self.sync.run(|| self.db.begin_sync(), |syncing| self.db.sync(syncing)).map_err(db::unanswered)
    }

    /// Returns a location of the shard that a sync will make durable, or `None` if the shard is missing or
    /// damaged.
    ///
    /// A sync covers only this process's writes, and a power failure may have torn earlier ones. A shard from
    /// an earlier process is therefore verified and written again.
    fn syncable(&self, (id, index): ShardName) -> Result<Option<ShardLocation>> {
        let is_old = |spot: &ShardLocation| {
            spot.tier == TierId::Disk
                && self.old.get(&spot.place).is_some_and(|&last| spot.location.segment <= last)
        };
        let spot = self.shards.spot(id, index)?.filter(|spot| self.shards.tiers.holds(spot));
        let Some(old) = spot.filter(is_old) else { return Ok(spot) };
        if self.shards.check(id, index).is_err() {
            return Ok(None);
        }
        let mut bytes = vec![0; old.location.len as usize];
        self.shards.tiers.read(&old, 0, &mut bytes)?;
        self.put((id, index), (Class::Disk, Pin::None), &bytes)?;
        self.shards.spot(id, index)
    }

    /// Returns the other shards of the same stripe that this node stores.
    fn beside(&self, (id, index): ShardName) -> Result<Vec<Indexed>> {
        let mut all = shards::of_stripe(&self.db, id)?;
        all.retain(|shard| shard.1 != index);
        Ok(all)
    }
}

impl Shelf for Inner {
    fn put(&self, name: ShardName, kept: (Class, Pin), bytes: &[u8]) -> Result<()> {
        let header =
            bytes.first_chunk::<HEADER_BYTES>().ok_or_else(|| Error::new(Kind::Invalid, "put: too short"))?;
        let header = shard::decode_header(header)?;
        if (header.stripe, header.index) != name {
            return Err(Error::new(Kind::Invalid, "put: the header belongs to another shard"));
        }
        let _owing = self.owed.begin();
        if let Some(near) = self.near.as_ref().filter(|_| Target::from(kept) != Target::Disk) {
            near.make_way(self.shards.tiers.ram_usage()?, bytes.len() as u64);
        }
        let _nothing_moves = self.changing();
        let beside: Vec<ShardLocation> = self.beside(name)?.into_iter().map(|shard| shard.2).collect();
        let new = self.shards.tiers.append(Target::from(kept), first_place(name), &beside, &[bytes])?;
        let stays = new.tier == TierId::Memory && kept.1 == Pin::Ram;
        let record = if stays { new.encode_pinned() } else { new.encode() };
        // Sync the replacement before the index points to it. The old shard may be the last good copy, so one
        // of the two must survive a power failure.
        let replaces_durable = self.shards.spot(name.0, name.1)?.is_some_and(|old| old.tier == TierId::Disk);
        if replaces_durable && new.tier == TierId::Disk {
            let synced = self.shards.tiers.sync(&BTreeSet::from([new.place]));
            synced.into_iter().try_for_each(|(_, synced)| synced)?;
        }
        let old = {
            let _alone = lock(&self.indexing);
            let old = self.shards.spot(name.0, name.1)?;
            // If this write fails, the index may point to either copy, so both stay until the next start.
            self.db.write_by(By::Caller, [(shards::key(name.0, name.1), record)])?;
            old
        };
        self.shards.forget(name.0, name.1);
        self.unreadable.remove(name);
        if replaces_durable {
            self.sync_index()?;
        }
        if let Some(old) = old {
            self.shards.tiers.free(&old)?;
        }
        if new.tier == TierId::Memory && !stays {
            self.lru.insert(name.0);
        }
        Ok(())
    }

    fn read(&self, name: ShardName, at: u64, out: &mut [u8]) -> Result<()> {
        self.shards.read_stored(name, at, out, |spot| {
            if spot.tier == TierId::Memory {
                self.lru.used_in_memory(name.0);
            }
        })
    }

    fn first(&self) -> Option<SocketAddr> {
        self.ways().map_or_else(|| followed(&self.state), |ways| ways.leader())
    }
}

impl ShardHost for Inner {
    fn sync(&self, shards: &[ShardName]) -> Result<Vec<ShardName>> {
        let (mut places, mut missing) = (BTreeSet::new(), Vec::new());
        let mut found = Vec::new();
        for &name in shards {
            match self.syncable(name)? {
                Some(spot) => found.push((name, spot)),
                None => missing.push(name),
            }
        }
        let on_disk = found.iter().filter(|(_, spot)| spot.tier == TierId::Disk);
        places.extend(on_disk.map(|(_, spot)| spot.place));
        for (place, synced) in self.shards.tiers.sync(&places) {
            if synced.is_err() {
                let lost = found.iter().filter(|(_, spot)| spot.at() == (TierId::Disk, place));
                missing.extend(lost.map(|(name, _)| *name));
            }
        }
        self.sync_index()?;
        fault::at(fault::KEPT).map_err(|e| Error::io("sync", &e))?;
        Ok(missing)
    }

    fn free(&self, shards: &[ShardName]) -> Result<()> {
        let _nothing_moves = self.changing();
        let mut spots = Vec::with_capacity(shards.len());
        let alone = lock(&self.indexing);
        for name in BTreeSet::from_iter(shards) {
            spots.extend(self.shards.spot(name.0, name.1)?);
        }
        self.db.write(shards.iter().map(|name| (shards::key(name.0, name.1), None)))?;
        drop(alone);
        for name in shards {
            self.shards.forget(name.0, name.1);
            self.unreadable.remove(*name);
            if self.beside(*name)?.is_empty() {
                self.lru.remove(name.0);
            }
        }
        spots.iter().try_for_each(|spot| self.shards.tiers.free(spot))
    }

    fn set_aside(&self, shards: &[ShardName]) -> Result<()> {
        self.move_aside(shards)
    }

    fn list_set_aside(&self) -> Vec<String> {
        kos_copies::set_aside::describe_all(&self.state, kos_rpc::site::COPY)
    }

    fn list(&self, after: Option<ShardName>, max: usize) -> Result<Vec<ShardName>> {
        let (mut found, mut last) = (Vec::new(), None);
        // Fill the page completely, because a short page tells the caller that the listing has ended.
        while found.len() < max {
            let page = shards::after(&self.db, last.or(after), max - found.len())?;
            let Some(&(id, index, _)) = page.last() else { break };
            last = Some((id, index));
            // Leave out shards that are missing, unreadable or on a stalled disk, so that the leader rebuilds
            // them.
            let is_there = |shard: &&Indexed| {
                self.shards.tiers.holds(&shard.2) && !self.unreadable.contains((shard.0, shard.1))
            };
            found.extend(page.iter().filter(is_there).map(|shard| (shard.0, shard.1)));
        }
        Ok(found)
    }

    fn list_unreadable(&self) -> Vec<ShardName> {
        self.unreadable.all()
    }

    fn check_leader(&self, epoch: RemovalEpoch) -> Result<()> {
        // A node that is about to switch from the older protocol to Raft has no cluster state to check against.
        self.copy().map_or(Ok(()), |(member, _)| leader_check::check(epoch, member.record().as_deref()))
    }

    fn status(&self) -> Result<ShardStatus> {
        let usage = self.shards.tiers.own_usage()?;
        let (ram_used, ram_total) = self.shards.tiers.ram_usage()?;
        Ok(ShardStatus {
            start: self.generation.load(Ordering::Relaxed),
            pid: std::process::id(),
            bytes_total: usage.bytes_total,
            bytes_free: usage.bytes_free,
            ram_total,
            ram_used,
            // The cast is safe: a store has at most 32 shard directories.
            places_failed: self.shards.tiers.failed().len() as u32,
        })
    }

    fn owed(&self) -> Duration {
        self.owed.longest()
    }

    fn describe(&self, part: MachinePart) -> String {
        let tiers = &self.shards.tiers;
        match part {
            MachinePart::Cpu => machine::cpu(),
            MachinePart::Memory => machine::memory(tiers.ram_usage(), Vec::new()),
            MachinePart::Disks => machine::disks(tiers.places()),
            MachinePart::Gpus => gpus::now(&self.state),
            MachinePart::Rack => rack(&self.state).unwrap_or_default(),
        }
    }

    fn drain_gpu(&self, minor: u32, drains: bool) -> Result<()> {
        gpus::drain(&self.state, minor, drains)
    }

    fn legacy_replica(&self) -> Result<TablesState> {
        if self.ways().is_some() {
            return Err(Error::new(
                Kind::Unsupported,
                "this machine's metadata replica already uses the newer cluster protocol",
            ));
        }
        crate::migrate::describe_replica(&self.state)
    }

    fn member(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        self.copy()?.0.hear(message, data)
    }

    fn meet(&self, there: &Here) -> Result<Here> {
        self.copy().map(|(_, ways)| ways.meet(there)).inspect_err(|_| {
            // A sender that knows no cluster is only probing whether this version supports the protocol.
            self.is_met.fetch_or(!there.clusters.is_empty(), Ordering::Relaxed);
        })
    }

    fn follow(&self, first: SocketAddr) -> Result<()> {
        follow(&self.state, first).map_err(|e| Error::io("cannot save the address of the leader", &e))
    }

    fn near(&self, files: Option<Vec<NearFile>>) -> Result<NearStatus> {
        let near = self.near.as_ref();
        let near =
            near.ok_or_else(|| Error::new(Kind::Unsupported, "cache: this node has no memory tier"))?;
        near.tell(files, self.shards.tiers.ram_usage()?)
    }

    fn piece(&self, seal: Seal, at: u64, out: &mut [u8]) -> Result<u32> {
        let near = self.near.as_ref();
        near.ok_or_else(|| Error::new(Kind::NotFound, "cache: this node has no memory tier"))?
            .piece(seal, at, out)
    }

    fn backup(&self, piece: BackupPiece, bytes: &[u8]) -> Result<()> {
        backups::put(&self.state, piece, bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use kos_code::compress::Layout;
    use kos_rpc::Cluster;
    use kos_types::{Geometry, StripeId};
    use tempfile::TempDir;

    use super::*;

    fn options(dir: &TempDir) -> Options {
        let state = vec![dir.path().to_owned()];
        Options { state, ram_bytes: 0, resumes: false, accepts_loss: false, cluster: Cluster::default() }
    }

    /// Stores shard 0 of each stripe in `ids`. Consecutive ids go to different shard directories.
    fn put(store: &ShardStore, ids: std::ops::Range<u64>) {
        let payload = vec![7; 4096];
        for id in ids.map(StripeId) {
            let (header, table) =
                shard::seal(id, 0, Geometry::DEFAULT, &Layout::plain(4 * payload.len()), &payload)
                    .expect("seals");
            let bytes = [&header[..], &payload, &table].concat();
            store.inner.put((id, 0), (Class::Disk, Pin::None), &bytes).expect("keeps");
        }
    }

    #[test]
    fn a_drained_disk_keeps_an_unreadable_shard_until_it_is_freed() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let state = dirs.iter().map(|dir| dir.path().to_owned()).collect();
        let options = Options { state, ..options(&dirs[0]) };
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..2);
        let mut disks = kos_rpc::Disks::begun(&options.state);
        let places: HashMap<_, _> = disks.all()[1].places().collect();
        let index = || shards::all(&store.inner.db).expect("the index");
        let (id, _, spot) =
            index().into_iter().find(|shard| places.contains_key(&shard.2.place)).expect("a shard");
        let segment = places[&spot.place].join("seg-0000000000000000.kos");
        let file = std::fs::File::options().write(true).open(&segment).expect("a segment");
        file.write_all_at(&[0; 512], 5000).expect("damages it");

        let generation = || store.inner.generation.load(Ordering::Relaxed);
        let (before, began) = (generation(), std::time::Instant::now());
        disks.leave(dirs[1].path());
        disks.write().expect("writes");
        while generation() == before {
            assert!(began.elapsed() < Duration::from_mins(1), "the drain does not report the shard");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(index().len() == 2 && segment.exists());
        assert_eq!(store.inner.list_unreadable(), [(id, 0)]);
        assert!(!store.inner.list(None, 9).expect("lists").contains(&(id, 0)), "the leader must rebuild it");
        store.inner.free(&[(id, 0)]).expect("frees");
        assert_eq!((index().len(), store.inner.list_unreadable()), (1, Vec::new()));
        store.close().expect("closes");
    }

    #[test]
    fn a_list_goes_on_behind_what_is_gone() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..4);
        let list = |store: &ShardStore, after| store.inner.list(after, 2).expect("lists");
        let names = |ids: [u64; 2]| ids.map(|id| (StripeId(id), 0));
        assert_eq!(list(&store, None), names([0, 1]));
        assert_eq!(list(&store, None), names([0, 1]), "the same again");
        store.close().expect("closes");
        // Without its lock file, the shard directory looks like an unmounted disk.
        std::fs::remove_file(options.places()[1].join("lock")).expect("removes");
        let store = ShardStore::open(&options).expect("opens");
        assert_eq!(list(&store, None), names([0, 2]));
        assert_eq!(list(&store, Some((StripeId(2), 0))), [(StripeId(3), 0)]);
        store.close().expect("closes");
    }

    #[test]
    fn shards_that_several_free_at_once_take_no_others_with_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = ShardStore::open(&options(&dir)).expect("opens");
        put(&store, 0..1000);
        let names: Vec<ShardName> = (10..1000).map(|id| (StripeId(id), 0)).collect();
        let all_are_there = std::sync::Barrier::new(4);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    all_are_there.wait();
                    store.inner.free(&names).expect("frees");
                });
            }
        });
        assert_eq!(store.inner.list(None, 100).expect("lists").len(), 10);
        (0..10).for_each(|id| store.inner.read((StripeId(id), 0), 0, &mut [0; 16]).expect("reads"));
        store.close().expect("closes");
    }

    #[test]
    fn a_damaged_or_missing_index_is_rebuilt_from_the_segments() {
        let dir = tempfile::tempdir().expect("a directory");
        let (options, index) = (options(&dir), dir.path().join("meta"));
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..20);
        store.inner.free(&[(StripeId(3), 0)]).expect("frees");
        let names = store.inner.list(None, 100).expect("lists");
        store.close().expect("closes");
        let assert_whole = || {
            let store = ShardStore::open(&options).expect("opens");
            assert_eq!(store.inner.list(None, 100).expect("lists"), names);
            names.iter().for_each(|&(id, index)| _ = store.inner.shards.check(id, index).expect("intact"));
            store.close().expect("closes");
        };
        std::fs::write(index.join("CURRENT"), "damage").expect("writes");
        assert_whole();
        std::fs::remove_dir_all(&index).expect("removes");
        assert_whole();

        // A disk that is not mounted stops the rebuild, and nothing is lost.
        let (lock, away) = (options.places()[1].join("lock"), dir.path().join("away"));
        std::fs::remove_dir_all(&index).and_then(|()| std::fs::rename(&lock, &away)).expect("moves");
        let refused = ShardStore::open(&options).expect_err("a disk is missing");
        assert!(refused.to_string().contains("mount its disk"), "{refused}");
        std::fs::rename(&away, &lock).expect("moves");
        assert_whole();
    }

    #[test]
    fn what_a_power_cut_has_torn_is_given_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..2);
        store.close().expect("closes");
        let torn = options.places()[0].join("seg-0000000000000000.kos");
        let file = std::fs::File::options().write(true).open(&torn).expect("a segment");
        file.set_len(file.metadata().expect("its size").len() - 1).expect("tears it");
        let store = ShardStore::open(&options).expect("opens");
        assert!(!torn.exists(), "nothing else was in it");
        assert_eq!(shards::all(&store.inner.db).expect("the index").len(), 1);
        store.close().expect("closes");
    }

    #[test]
    fn a_sync_says_of_no_torn_shard_that_it_is_stable() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..2);
        drop(store);
        // Simulate a power failure that preserved the index and the file's size, but not all of its data.
        let [torn, whole] = [0, 1].map(|place| options.places()[place].join("seg-0000000000000000.kos"));
        let file = std::fs::File::options().write(true).open(torn).expect("a segment");
        file.write_all_at(&[0; 512], 5000).expect("tears it");
        let store = ShardStore::open(&options).expect("opens");
        let names = [0, 1].map(|id| (StripeId(id), 0));
        assert_eq!(store.inner.sync(&names).expect("syncs"), names[..1]);
        assert!(!whole.exists(), "it is in a file that was synced");
        assert_eq!(store.inner.sync(&names[1..]).expect("syncs"), []);
        store.close().expect("closes");
    }

    #[test]
    fn index_from_an_old_image_is_rebuilt_and_keeps_newer_shards() {
        let dir = tempfile::tempdir().expect("a directory");
        let (options, index, image) = (options(&dir), dir.path().join("meta"), dir.path().join("image"));
        let run = |ids| {
            let store = ShardStore::open(&options).expect("opens");
            put(&store, ids);
            let count = store.inner.list(None, 100).expect("lists").len() as u64;
            (0..count).for_each(|id| _ = store.inner.shards.check(StripeId(id), 0).expect("intact"));
            store.close().expect("closes");
            count
        };
        run(0..10);
        assert!(
            std::process::Command::new("cp").arg("-a").args([&index, &image]).status().expect("cp").success()
        );
        run(10..20);
        let rebuilt = dir.path().join("index.damaged");
        assert!(!rebuilt.exists(), "a current index is not rebuilt");
        std::fs::remove_dir_all(&index).and_then(|()| std::fs::rename(&image, &index)).expect("restores");
        assert_eq!(run(20..20), 20);
        std::fs::remove_dir_all(&rebuilt).expect("the old index");
        assert!(run(20..21) == 21 && !rebuilt.exists(), "the rebuilt index is current");
    }

    #[test]
    fn unreadable_shard_stays_while_the_rest_of_its_batch_is_set_aside() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardStore::open(&options).expect("opens");
        put(&store, 0..3);
        let segment = options.places()[1].join("seg-0000000000000000.kos");
        std::fs::File::create(segment).expect("truncates the segment");
        let names = store.inner.list(None, 100).expect("lists");
        let error = store.inner.set_aside(&names).expect_err("one shard is unreadable");
        assert_eq!(error.kind(), Kind::Io, "{error}");
        assert_eq!(store.inner.list(None, 100).expect("lists"), [(StripeId(1), 0)]);
        let items = kos_copies::set_aside::list(&dir.path().join(kos_rpc::site::COPY)).expect("lists");
        let found = crate::rescue::shards::Shards::find(
            vec![items[0].path.join("seg-0000000000000000.kos")],
            &|_| (),
        );
        assert_eq!(found.stripes().collect::<Vec<_>>(), [StripeId(0), StripeId(2)]);
        store.close().expect("closes");
    }
}
