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
//! `sealed_cache` caches sealed files. `split` converts a standalone node into a cluster member.

mod disks;
mod generation;
mod in_flight;
mod index;
mod leader_check;
mod sealed_cache;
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
use kos_replication::{Replica, ReplicaRole};
use kos_rpc::backups::{self, BackupChunk};
use kos_rpc::{
    Identity, LegacyReplicaState, ListenerDispatch, MachinePart, PeerAnnouncement, RemovalEpoch,
    SealedCacheAssignment, SealedCacheStatus, ShardIo, ShardName, ShardServer, ShardStatus, ShardStore, rack,
    save_leader_addr, saved_leader_addr, serve_shards,
};
use kos_store::fault;
use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, lock};

use crate::events::EventLog;
use crate::gpus;
use crate::machine;
use crate::maintenance;
use crate::metadata::cluster::{self, PeerConnections};
use crate::metadata::db::{self, MetadataStore, WriteThread};
use crate::metadata::group_sync::GroupSync;
use crate::node::NodeOptions;
use crate::status::DiskStatus;
use crate::storage::location::{ShardLocation, TargetTier, TierId};
use crate::storage::lru::Lru;
use crate::storage::nodes::RemoteNodes;
use crate::storage::shards::{self, ShardIndexEntry, Shards};
use crate::storage::tiers::{Tiers, VolatileStorage};
use crate::storage::writing::placement_rotation;
use crate::sync::thread::Worker;

use self::in_flight::InFlightWrites;
use self::sealed_cache::NodeSealedCache;
use self::unreadable::UnreadableShards;

/// The state that a shard node's request handlers and background workers share.
struct ShardNodeState {
    shards: Shards,
    db: Arc<MetadataStore>,
    sync: GroupSync,
    events: Arc<EventLog>,
    migration: Mutex<disks::MigrationState>,
    /// For each shard directory, the highest segment number that holds shards from before this process
    /// started.
    inherited_segments: HashMap<usize, u64>,
    /// Requests that write or free shards take this lock shared. Background moves (spill, drain, rebalance)
    /// take it exclusively.
    move_lock: RwLock<()>,
    /// Makes looking up and changing an index entry atomic. A retried request can race with the original, and
    /// freeing a location twice could destroy other shards.
    index_lock: Mutex<()>,
    owed: InFlightWrites,
    unreadable: UnreadableShards,
    /// The stripes that have unpinned shards in memory, which may be spilled to disk.
    lru: Lru,
    /// Changes whenever shards may have been lost, such as after a restart or a disk failure. The leader then
    /// reconciles the node's shards.
    generation: AtomicU64,
    /// This machine's metadata replica and its peer connections, once replication has started.
    member: RwLock<Option<(Arc<Replica>, Arc<PeerConnections>)>>,
    /// Another machine has reported that the cluster uses Raft, while this machine has no replica yet.
    is_met: AtomicBool,
    /// The first data directory.
    state: PathBuf,
    /// The cache of sealed files, or `None` if the node has no memory tier.
    near: Option<NodeSealedCache>,
}

/// A node that stores shards for a cluster. [`Self::close`] shuts it down and releases its memory tier.
pub struct ShardNode {
    inner: Arc<ShardNodeState>,
    workers: Vec<Worker>,
    server: Option<ShardServer>,
    /// Passes incoming connections that are meant for the leader to the leader in this process, if there is
    /// one.
    listener_dispatch: Arc<ListenerDispatch>,
}

impl fmt::Debug for ShardNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardStore").finish_non_exhaustive()
    }
}

impl ShardNode {
    /// Opens the node's data directories, and initializes them if they are new.
    ///
    /// # Errors
    /// `Busy` if another process is using them; `Invalid` if they belong to another kind of node; `Io`.
    pub fn open(options: &NodeOptions) -> Result<Self> {
        let Some(first) = options.data_dirs.first() else {
            return Err(Error::new(Kind::Invalid, "open: no data directory was given"));
        };
        std::fs::create_dir_all(first).map_err(|e| Error::io("cannot create the data directory", &e))?;
        let events = Arc::new(EventLog::open(&first.join("log/events"))?);
        let (db, index) = index::open(options, first, &events)?;
        let db = Arc::new(db);
        let volatile = VolatileStorage::attach(first, options.ram_bytes)?;
        let index = shards::without_lost(&db, index, &volatile, &events)?;
        let live: Vec<_> = index.iter().map(|&(_, _, location)| location).collect();
        let mut old = HashMap::new();
        for location in live.iter().filter(|location| location.tier == TierId::Disk) {
            let last = old.entry(location.shard_dir).or_insert(0);
            *last = location.location.segment.max(*last);
        }
        let disks = index::disk_list(options)?;
        let tiers = Tiers::open(&disks, volatile, &live, RemoteNodes::default())?;
        for failed in tiers.failed() {
            events.add("failed", &failed.to_string());
        }
        let has_memory = tiers.cache_dir().is_some();
        let cache = has_memory
            .then(|| NodeSealedCache::open(kos_rpc::sealed_cache_paths::dir(first), Arc::clone(&events)));
        let lru = Lru::default();
        shards::spillable_stripes(&db)?.into_iter().for_each(|id| lru.insert(id));
        let generation = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        let generation = (generation.tv_sec as u64) << 20 | (generation.tv_nsec as u64) >> 10;
        let inner = Arc::new(ShardNodeState {
            shards: Shards::new(tiers, Arc::clone(&db)),
            db,
            sync: GroupSync::default(),
            events: Arc::clone(&events),
            migration: Mutex::default(),
            inherited_segments: old,
            move_lock: RwLock::default(),
            index_lock: Mutex::default(),
            owed: InFlightWrites::default(),
            unreadable: UnreadableShards::default(),
            lru,
            generation: AtomicU64::new(generation),
            member: RwLock::default(),
            is_met: AtomicBool::new(false),
            state: first.clone(),
            near: cache.transpose()?,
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
            sealed_cache::start(Arc::clone(&inner))?,
            set_aside::start(&inner)?,
            generation::start(&inner.shards.tiers.shard_dirs(), move |raiser| {
                raiser.raise(&own.db, own.shards.tiers.shard_dirs(), || own.sync_index())
            })?,
            disks,
        ];
        events.add("start", &format!("this node stores {} shards", index.len() - lost.len()));
        Ok(Self { inner, workers, server: None, listener_dispatch: Arc::default() })
    }

    /// Converts a standalone node's data directory into a shard node with a metadata replica, if such a
    /// conversion is pending.
    ///
    /// # Errors
    /// `Io`; the next call resumes the conversion.
    pub fn convert_standalone(options: &NodeOptions) -> Result<()> {
        split::run(options, (index::MARK.to_vec(), Some(index::FORMAT.to_vec())))
    }

    /// Starts serving shard requests from other machines on `listener`.
    ///
    /// # Errors
    /// `Invalid` if `identity` does not belong to a node; `Io`.
    pub fn serve(&mut self, listener: TcpListener, identity: &Identity) -> Result<()> {
        self.server = Some(serve_shards(
            listener,
            identity,
            Arc::clone(&self.inner),
            Arc::clone(&self.listener_dispatch),
        )?);
        Ok(())
    }

    /// Starts this machine's metadata replica, and returns it with a channel of its role changes. Other
    /// machines reach it at `addr` once the node is serving.
    ///
    /// # Errors
    /// `Invalid` if `identity` does not belong to a node; `Io`.
    pub fn start_replica(
        &self,
        identity: Identity,
        addr: SocketAddr,
    ) -> Result<(Arc<Replica>, Receiver<ReplicaRole>)> {
        let (member, peers, roles) = cluster::start(&self.inner.state, identity, addr)?;
        let own = Some((Arc::clone(&member), peers));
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
    pub fn listener_dispatch(&self) -> Arc<ListenerDispatch> {
        Arc::clone(&self.listener_dispatch)
    }

    /// Whether another machine has reported that the cluster uses Raft, while this machine has no replica
    /// yet.
    #[must_use]
    pub fn is_met(&self) -> bool {
        self.inner.is_met.load(Ordering::Relaxed)
    }

    /// Whether the cluster has continued without this machine, which must therefore rejoin it.
    #[must_use]
    pub fn must_rejoin(&self) -> bool {
        self.inner.peer_connections().is_some_and(|peers| peers.is_excluded())
    }

    /// Returns the last known address of another machine.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.inner.peer_connections()?.address(node)
    }

    /// Stops serving requests and releases the metadata replica, so that the replica can shut down.
    pub fn stop_replica(&mut self) {
        self.server = None;
        self.inner.member.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Shuts down for an immediate restart. The memory tier stays mounted, so the next process finds its
    /// shards.
    ///
    /// # Errors
    /// `Io`.
    pub fn close_for_restart(self) -> Result<()> {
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
        inner.near.as_ref().map_or(Ok(()), NodeSealedCache::clear)?;
        inner.shards.evacuate_memory()?;
        inner.db.close();
        Ok(())
    }
}

impl ShardNodeState {
    /// Blocks background moves of shards until the returned guard is dropped.
    fn move_lock(&self) -> RwLockReadGuard<'_, ()> {
        self.move_lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this machine's metadata replica and its peer connections.
    fn replica_and_peers(&self) -> Result<(Arc<Replica>, Arc<PeerConnections>)> {
        let copy = self.member.read().unwrap_or_else(PoisonError::into_inner).clone();
        copy.ok_or_else(|| Error::new(Kind::Unsupported, "this node has no metadata replica"))
    }

    fn peer_connections(&self) -> Option<Arc<PeerConnections>> {
        self.replica_and_peers().ok().map(|(_, peers)| peers)
    }

    fn sync_index(&self) -> Result<()> {
        self.sync
            .run(|| self.db.begin_sync(), |syncing| self.db.sync(syncing))
            .map_err(db::timeout_as_io_error)
    }

    /// Returns a location of the shard that a sync will make durable, or `None` if the shard is missing or
    /// damaged.
    ///
    /// A sync covers only this process's writes, and a power failure may have torn earlier ones. A shard from
    /// an earlier process is therefore verified and written again.
    fn syncable(&self, (id, index): ShardName) -> Result<Option<ShardLocation>> {
        let is_old = |location: &ShardLocation| {
            location.tier == TierId::Disk
                && self
                    .inherited_segments
                    .get(&location.shard_dir)
                    .is_some_and(|&last| location.location.segment <= last)
        };
        let location = self.shards.locate(id, index)?.filter(|location| self.shards.tiers.holds(location));
        let Some(old) = location.filter(is_old) else { return Ok(location) };
        if self.shards.check(id, index).is_err() {
            return Ok(None);
        }
        let mut bytes = vec![0; old.location.len as usize];
        self.shards.tiers.read(&old, 0, &mut bytes)?;
        self.put((id, index), (Class::Disk, Pin::None), &bytes)?;
        self.shards.locate(id, index)
    }

    /// Returns the other shards of the same stripe that this node stores.
    fn siblings(&self, (id, index): ShardName) -> Result<Vec<ShardIndexEntry>> {
        let mut all = shards::of_stripe(&self.db, id)?;
        all.retain(|shard| shard.1 != index);
        Ok(all)
    }
}

impl ShardIo for ShardNodeState {
    fn put(&self, name: ShardName, durability: (Class, Pin), bytes: &[u8]) -> Result<()> {
        let header =
            bytes.first_chunk::<HEADER_BYTES>().ok_or_else(|| Error::new(Kind::Invalid, "put: too short"))?;
        let header = shard::decode_header(header)?;
        if (header.stripe, header.index) != name {
            return Err(Error::new(Kind::Invalid, "put: the header belongs to another shard"));
        }
        let _in_flight = self.owed.begin();
        if let Some(cache) = self.near.as_ref().filter(|_| TargetTier::from(durability) != TargetTier::Disk) {
            cache.make_space_for_shard(self.shards.tiers.ram_usage()?, bytes.len() as u64);
        }
        let _move_guard = self.move_lock();
        let siblings: Vec<ShardLocation> = self.siblings(name)?.into_iter().map(|shard| shard.2).collect();
        let new = self.shards.tiers.append(
            TargetTier::from(durability),
            placement_rotation(name),
            &siblings,
            &[bytes],
        )?;
        let is_pinned = new.tier == TierId::Memory && durability.1 == Pin::Ram;
        let record = if is_pinned { new.encode_pinned() } else { new.encode() };
        // Sync the replacement before the index points to it. The old shard may be the last good copy, so one
        // of the two must survive a power failure.
        let replaces_durable =
            self.shards.locate(name.0, name.1)?.is_some_and(|old| old.tier == TierId::Disk);
        if replaces_durable && new.tier == TierId::Disk {
            let synced = self.shards.tiers.sync(&BTreeSet::from([new.shard_dir]));
            synced.into_iter().try_for_each(|(_, synced)| synced)?;
        }
        let old = {
            let _index_guard = lock(&self.index_lock);
            let old = self.shards.locate(name.0, name.1)?;
            // If this write fails, the index may point to either copy, so both stay until the next start.
            self.db.write_by(WriteThread::Caller, [(shards::key(name.0, name.1), record)])?;
            old
        };
        self.shards.invalidate(name.0, name.1);
        self.unreadable.remove(name);
        if replaces_durable {
            self.sync_index()?;
        }
        if let Some(old) = old {
            self.shards.tiers.free(&old)?;
        }
        if new.tier == TierId::Memory && !is_pinned {
            self.lru.insert(name.0);
        }
        Ok(())
    }

    fn read(&self, name: ShardName, at: u64, out: &mut [u8]) -> Result<()> {
        self.shards.read_stored(name, at, out, |location| {
            if location.tier == TierId::Memory {
                self.lru.touch_in_memory(name.0);
            }
        })
    }

    fn leader_addr(&self) -> Option<SocketAddr> {
        self.peer_connections().map_or_else(|| saved_leader_addr(&self.state), |peers| peers.leader())
    }
}

impl ShardStore for ShardNodeState {
    fn sync(&self, shards: &[ShardName]) -> Result<Vec<ShardName>> {
        let (mut places, mut missing) = (BTreeSet::new(), Vec::new());
        let mut found = Vec::new();
        for &name in shards {
            match self.syncable(name)? {
                Some(location) => found.push((name, location)),
                None => missing.push(name),
            }
        }
        let on_disk = found.iter().filter(|(_, location)| location.tier == TierId::Disk);
        places.extend(on_disk.map(|(_, location)| location.shard_dir));
        for (place, synced) in self.shards.tiers.sync(&places) {
            if synced.is_err() {
                let lost =
                    found.iter().filter(|(_, location)| location.destination() == (TierId::Disk, place));
                missing.extend(lost.map(|(name, _)| *name));
            }
        }
        self.sync_index()?;
        fault::at(fault::NODE_SYNCED).map_err(|e| Error::io("sync", &e))?;
        Ok(missing)
    }

    fn free(&self, shards: &[ShardName]) -> Result<()> {
        let _move_guard = self.move_lock();
        let mut locations = Vec::with_capacity(shards.len());
        let index_guard = lock(&self.index_lock);
        for name in BTreeSet::from_iter(shards) {
            locations.extend(self.shards.locate(name.0, name.1)?);
        }
        self.db.write(shards.iter().map(|name| (shards::key(name.0, name.1), None)))?;
        drop(index_guard);
        for name in shards {
            self.shards.invalidate(name.0, name.1);
            self.unreadable.remove(*name);
            if self.siblings(*name)?.is_empty() {
                self.lru.remove(name.0);
            }
        }
        locations.iter().try_for_each(|location| self.shards.tiers.free(location))
    }

    fn set_aside(&self, shards: &[ShardName]) -> Result<()> {
        self.move_aside(shards)
    }

    fn list_set_aside(&self) -> Vec<String> {
        kos_replication::set_aside::describe_all(&self.state, kos_rpc::cluster_files::REPLICA_DIR)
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
            let is_there = |shard: &&ShardIndexEntry| {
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
        self.replica_and_peers()
            .map_or(Ok(()), |(member, _)| leader_check::check(epoch, member.cluster_state().as_deref()))
    }

    fn status(&self) -> Result<ShardStatus> {
        let usage = self.shards.tiers.local_usage()?;
        let (ram_used, ram_total) = self.shards.tiers.ram_usage()?;
        Ok(ShardStatus {
            incarnation: self.generation.load(Ordering::Relaxed),
            pid: std::process::id(),
            bytes_total: usage.bytes_total,
            bytes_free: usage.bytes_free,
            ram_total,
            ram_used,
            // The cast is safe: a store has at most 32 shard directories.
            failed_dirs: self.shards.tiers.failed().len() as u32,
        })
    }

    fn oldest_write_age(&self) -> Duration {
        self.owed.oldest_age()
    }

    fn describe(&self, part: MachinePart) -> String {
        let tiers = &self.shards.tiers;
        match part {
            MachinePart::Cpu => machine::cpu(),
            MachinePart::Memory => machine::memory(tiers.ram_usage(), Vec::new()),
            MachinePart::Disks => machine::disks(tiers.shard_dirs()),
            MachinePart::Gpus => gpus::usage_text(&self.state),
            MachinePart::Rack => rack(&self.state).unwrap_or_default(),
        }
    }

    fn drain_gpu(&self, minor: u32, drains: bool) -> Result<()> {
        gpus::drain(&self.state, minor, drains)
    }

    fn legacy_replica(&self) -> Result<LegacyReplicaState> {
        if self.peer_connections().is_some() {
            return Err(Error::new(
                Kind::Unsupported,
                "this machine's metadata replica already uses the newer cluster protocol",
            ));
        }
        crate::migrate::describe_replica(&self.state)
    }

    fn handle_replica_message(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        self.replica_and_peers()?.0.handle_message(message, data)
    }

    fn exchange_peers(&self, peer: &PeerAnnouncement) -> Result<PeerAnnouncement> {
        self.replica_and_peers().map(|(_, peers)| peers.exchange_announcement(peer)).inspect_err(|_| {
            // A sender that knows no cluster is only probing whether this version supports the protocol.
            self.is_met.fetch_or(!peer.clusters.is_empty(), Ordering::Relaxed);
        })
    }

    fn set_leader_addr(&self, first: SocketAddr) -> Result<()> {
        save_leader_addr(&self.state, first)
            .map_err(|e| Error::io("cannot save the address of the leader", &e))
    }

    fn update_sealed_cache(&self, files: Option<Vec<SealedCacheAssignment>>) -> Result<SealedCacheStatus> {
        let cache = self.near.as_ref();
        let cache =
            cache.ok_or_else(|| Error::new(Kind::Unsupported, "cache: this node has no memory tier"))?;
        cache.update(files, self.shards.tiers.ram_usage()?)
    }

    fn read_cache_chunk(&self, seal: Seal, at: u64, out: &mut [u8]) -> Result<u32> {
        let cache = self.near.as_ref();
        cache
            .ok_or_else(|| Error::new(Kind::NotFound, "cache: this node has no memory tier"))?
            .read_block(seal, at, out)
    }

    fn backup(&self, piece: BackupChunk, bytes: &[u8]) -> Result<()> {
        backups::put(&self.state, piece, bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use kos_code::compress::Layout;
    use kos_rpc::MemberList;
    use kos_types::{Geometry, StripeId};
    use tempfile::TempDir;

    use super::*;

    fn options(dir: &TempDir) -> NodeOptions {
        let state = vec![dir.path().to_owned()];
        NodeOptions {
            data_dirs: state,
            ram_bytes: 0,
            resumes: false,
            accepts_loss: false,
            cluster: MemberList::default(),
        }
    }

    /// Stores shard 0 of each stripe in `ids`. Consecutive ids go to different shard directories.
    fn put(store: &ShardNode, ids: std::ops::Range<u64>) {
        let payload = vec![7; 4096];
        for id in ids.map(StripeId) {
            let (header, table) =
                shard::frame(id, 0, Geometry::DEFAULT, &Layout::plain(4 * payload.len()), &payload)
                    .expect("seals");
            let bytes = [&header[..], &payload, &table].concat();
            store.inner.put((id, 0), (Class::Disk, Pin::None), &bytes).expect("keeps");
        }
    }

    #[test]
    fn a_drained_disk_keeps_an_unreadable_shard_until_it_is_freed() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let state = dirs.iter().map(|dir| dir.path().to_owned()).collect();
        let options = NodeOptions { data_dirs: state, ..options(&dirs[0]) };
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..2);
        let mut disks = kos_rpc::Disks::initial(&options.data_dirs);
        let places: HashMap<_, _> = disks.all()[1].shard_dirs().collect();
        let index = || shards::all(&store.inner.db).expect("the index");
        let (id, _, location) =
            index().into_iter().find(|shard| places.contains_key(&shard.2.shard_dir)).expect("a shard");
        let segment = places[&location.shard_dir].join("seg-0000000000000000.kos");
        let file = std::fs::File::options().write(true).open(&segment).expect("a segment");
        file.write_all_at(&[0; 512], 5000).expect("damages it");

        let generation = || store.inner.generation.load(Ordering::Relaxed);
        let (before, began) = (generation(), std::time::Instant::now());
        disks.start_drain(dirs[1].path());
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
    fn listing_continues_past_missing_shards() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..4);
        let list = |store: &ShardNode, after| store.inner.list(after, 2).expect("lists");
        let names = |ids: [u64; 2]| ids.map(|id| (StripeId(id), 0));
        assert_eq!(list(&store, None), names([0, 1]));
        assert_eq!(list(&store, None), names([0, 1]), "the same again");
        store.close().expect("closes");
        // Without its lock file, the shard directory looks like an unmounted disk.
        std::fs::remove_file(options.shard_dirs()[1].join("lock")).expect("removes");
        let store = ShardNode::open(&options).expect("opens");
        assert_eq!(list(&store, None), names([0, 2]));
        assert_eq!(list(&store, Some((StripeId(2), 0))), [(StripeId(3), 0)]);
        store.close().expect("closes");
    }

    #[test]
    fn concurrent_frees_leave_other_shards_intact() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = ShardNode::open(&options(&dir)).expect("opens");
        put(&store, 0..1000);
        let names: Vec<ShardName> = (10..1000).map(|id| (StripeId(id), 0)).collect();
        let barrier = std::sync::Barrier::new(4);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    barrier.wait();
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
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..20);
        store.inner.free(&[(StripeId(3), 0)]).expect("frees");
        let names = store.inner.list(None, 100).expect("lists");
        store.close().expect("closes");
        let assert_whole = || {
            let store = ShardNode::open(&options).expect("opens");
            assert_eq!(store.inner.list(None, 100).expect("lists"), names);
            names.iter().for_each(|&(id, index)| _ = store.inner.shards.check(id, index).expect("intact"));
            store.close().expect("closes");
        };
        std::fs::write(index.join("CURRENT"), "damage").expect("writes");
        assert_whole();
        std::fs::remove_dir_all(&index).expect("removes");
        assert_whole();

        // A disk that is not mounted stops the rebuild, and nothing is lost.
        let (lock, away) = (options.shard_dirs()[1].join("lock"), dir.path().join("away"));
        std::fs::remove_dir_all(&index).and_then(|()| std::fs::rename(&lock, &away)).expect("moves");
        let refused = ShardNode::open(&options).expect_err("a disk is missing");
        assert!(refused.to_string().contains("mount its disk"), "{refused}");
        std::fs::rename(&away, &lock).expect("moves");
        assert_whole();
    }

    #[test]
    fn truncated_shard_is_freed_at_startup() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..2);
        store.close().expect("closes");
        let torn = options.shard_dirs()[0].join("seg-0000000000000000.kos");
        let file = std::fs::File::options().write(true).open(&torn).expect("a segment");
        file.set_len(file.metadata().expect("its size").len() - 1).expect("tears it");
        let store = ShardNode::open(&options).expect("opens");
        assert!(!torn.exists(), "nothing else was in it");
        assert_eq!(shards::all(&store.inner.db).expect("the index").len(), 1);
        store.close().expect("closes");
    }

    #[test]
    fn sync_reports_torn_shard_as_missing() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = options(&dir);
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..2);
        drop(store);
        // Simulate a power failure that preserved the index and the file's size, but not all of its data.
        let [torn, whole] = [0, 1].map(|place| options.shard_dirs()[place].join("seg-0000000000000000.kos"));
        let file = std::fs::File::options().write(true).open(torn).expect("a segment");
        file.write_all_at(&[0; 512], 5000).expect("tears it");
        let store = ShardNode::open(&options).expect("opens");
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
            let store = ShardNode::open(&options).expect("opens");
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
        let store = ShardNode::open(&options).expect("opens");
        put(&store, 0..3);
        let segment = options.shard_dirs()[1].join("seg-0000000000000000.kos");
        std::fs::File::create(segment).expect("truncates the segment");
        let names = store.inner.list(None, 100).expect("lists");
        let error = store.inner.set_aside(&names).expect_err("one shard is unreadable");
        assert_eq!(error.kind(), Kind::Io, "{error}");
        assert_eq!(store.inner.list(None, 100).expect("lists"), [(StripeId(1), 0)]);
        let items = kos_replication::set_aside::list(&dir.path().join(kos_rpc::cluster_files::REPLICA_DIR))
            .expect("lists");
        let found = crate::rescue::shards::ScannedShards::scan(
            vec![items[0].path.join("seg-0000000000000000.kos")],
            &|_| (),
        );
        assert_eq!(found.stripes().collect::<Vec<_>>(), [StripeId(0), StripeId(2)]);
        store.close().expect("closes");
    }
}
