//! The shard node: the part of a cluster member that stores and serves shards.
//!
//! It consists of the storage tiers and a local index that maps each shard to its location. The node does not
//! know which files the shards belong to. The leader decides which shards to store and to free. The node also
//! forwards replication messages to the machine's metadata replica.
//!
//! Invariants:
//! - A shard is reported as synced only when both its data and its index entry are durable.
//! - When a shard moves to or between disks, its old copy is freed only after the updated index is durable.
//! - A deposed leader cannot remove shards. The `leader_check` module enforces this.
//!
//! This file starts and stops the node. The main submodules are:
//! - `state`: holds what the other submodules share.
//! - `handlers`: serves requests.
//! - `index` and `generation`: open and validate the index.
//! - `disks` and `spill`: move shards within the node.
//! - `strays`: examines the old shards of a disk that has returned.
//! - `cache_fill`: fills the cache of sealed (immutable) files.
//! - `split`: converts a standalone node into a cluster member.

mod cache_fill;
mod disks;
mod generation;
mod handlers;
mod in_flight;
mod index;
mod leader_check;
mod repair;
mod set_aside;
mod spare_memory;
mod spill;
mod split;
mod state;
mod stopped_peers;
mod strays;
mod unreadable;

use std::collections::HashMap;
use std::fmt;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use kos_replication::{Replica, ReplicaRole};
use kos_rpc::{Identity, ListenerDispatch, ShardName, ShardServer, ShardStore as _, serve_shards};
use kos_types::{Error, Kind, NodeId, Result};

use crate::events::EventLog;
use crate::local;
use crate::local::location::TierId;
use crate::local::lru::Lru;
use crate::local::shards::{self, Shards};
use crate::maintenance;
use crate::metadata::cluster;
use crate::metadata::group_sync::GroupSync;
use crate::options::NodeOptions;
use crate::status::DiskStatus;
use crate::sync::thread::Worker;

use self::in_flight::InFlightWrites;
use self::state::ShardNodeState;
use self::unreadable::UnreadableShards;
use crate::local::sealed_cache::NodeSealedCache;

/// A node that stores shards for a cluster. [`Self::close`] shuts it down and releases its memory tier.
pub struct ShardNode {
    inner: Arc<ShardNodeState>,
    workers: Vec<Worker>,
    server: Option<ShardServer>,
    /// Forwards incoming connections that are meant for the cluster's leader. When this process is the
    /// leader, its metadata server uses this to share the shard node's network listener.
    listener_dispatch: Arc<ListenerDispatch>,
}

impl fmt::Debug for ShardNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardNode").finish_non_exhaustive()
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
        let disks = index::disk_list(options)?;
        let (shards, index) = Shards::open(&db, index, &disks, (first, options.ram_bytes), &events)?;
        let (tiers, live) = (&shards.tiers, index.iter().map(|&(.., location)| location));
        let mut old = HashMap::new();
        for location in live.chain(tiers.retained()).filter(|location| location.tier == TierId::Disk) {
            let last = old.entry(location.shard_dir).or_insert(0);
            *last = location.location.segment.max(*last);
        }
        let cache = tiers
            .has_memory_tier()
            .then(|| NodeSealedCache::open(kos_rpc::sealed_cache_paths::dir(first), Arc::clone(&events)));
        let lru = Lru::default();
        shards::spillable_stripes(&db)?.into_iter().for_each(|id| lru.insert(id));
        let generation = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        let generation = (generation.tv_sec as u64) << 20 | (generation.tv_nsec as u64) >> 10;
        let conditions = local::hung_disks::conditions(&tiers.statuses(), Instant::now(), true);
        let inner = Arc::new(ShardNodeState {
            shards,
            db,
            sync: GroupSync::default(),
            events: Arc::clone(&events),
            migration: Mutex::default(),
            inherited_segments: old,
            move_lock: RwLock::default(),
            tier_moves: Mutex::default(),
            index_lock: Mutex::default(),
            owed: InFlightWrites::default(),
            unfreed: Mutex::default(),
            unreadable: UnreadableShards::default(),
            lru,
            spilled_bytes: AtomicU64::new(0),
            repairs: repair::NodeRepairs::new(first.clone()),
            generation: AtomicU64::new(generation),
            dir_conditions: Mutex::new(conditions),
            member: RwLock::default(),
            stopped_peers: stopped_peers::StoppedPeers::default(),
            is_met: AtomicBool::new(false),
            has_moved: AtomicBool::new(false),
            state: first.clone(),
            near: cache.transpose()?,
        });
        // Free truncated or missing shards now. The leader would never free them, because this node omits
        // them when it lists its shards.
        let lost = index.iter().filter(|shard| inner.shards.tiers.has_lost(&shard.2));
        let lost: Vec<ShardName> = lost.map(|shard| (shard.0, shard.1)).collect();
        if !lost.is_empty() {
            events.add(
                "lost",
                &format!("{} shards were damaged by a power failure, or their files are missing", lost.len()),
            );
            inner.free(&lost)?;
        }
        if let Err(e) = crate::migrate::foreign_shards::absorb_leader_shards(&*inner, first) {
            events.add(
                "disk",
                &format!(
                    "cannot move a former leader's shards to this node: {e}; the next start tries again"
                ),
            );
        }
        let disks = local::disks::start(&inner, disks, Arc::default())?;
        let [own, spilling] = [(); 2].map(|()| Arc::clone(&inner));
        let workers = vec![
            local::spill::Spiller::start(Arc::clone(&events), move |spiller| {
                spiller.shrink(&*spilling, "memory").map(drop)
            })?,
            cache_fill::start(Arc::clone(&inner))?,
            maintenance::set_aside::expire_in(
                vec![first.clone(), first.join(kos_rpc::cluster_files::REPLICA_DIR)],
                Arc::clone(&events),
            )?,
            spare_memory::start(Arc::clone(&inner))?,
            local::strays::start(Arc::clone(&inner))?,
            local::balance::start(Arc::clone(&inner))?,
            local::failed_disks::start(&inner, Arc::default())?,
            local::first_dir::start(&inner, first)?,
            local::hung_disks::start(Arc::clone(&inner))?,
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

    /// Starts this machine's metadata replica. Returns the replica, and a channel that reports when its Raft
    /// role changes. Other machines can reach the replica at `addr` once [`Self::serve`] has been called.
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
        local::disks::status(&self.inner.shards.tiers)
    }

    /// Returns the dispatcher for this node's network listener. If this process becomes the leader, it uses
    /// the dispatcher to receive the connections that are meant for the leader.
    #[must_use]
    pub fn listener_dispatch(&self) -> Arc<ListenerDispatch> {
        Arc::clone(&self.listener_dispatch)
    }

    /// Whether this machine has learned from a peer that the cluster has switched to Raft. This is recorded
    /// only while the machine has no Raft replica of its own.
    #[must_use]
    pub fn is_met(&self) -> bool {
        self.inner.is_met.load(Ordering::Relaxed)
    }

    /// Whether the node must restart, because another data directory has replaced its failed first one.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.inner.has_moved.load(Ordering::Relaxed)
    }

    /// Like [`Self::has_moved`], but first probes the first data directory, and replaces it if it has failed.
    #[must_use]
    pub fn leaves_first_dir(&self) -> bool {
        self.has_moved() || local::first_dir::fail_over(&*self.inner, &self.inner.state)
    }

    /// Whether this machine must rejoin the cluster, because the other machines have continued without it.
    #[must_use]
    pub fn must_rejoin(&self) -> bool {
        self.inner.peer_connections().is_some_and(|peers| peers.is_excluded())
    }

    /// Returns the last known address of another machine.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.inner.peer_connections()?.address(node)
    }

    /// Tells the other machines that this node is stopping cleanly, so that they wait longer before they rebuild its
    /// shards.
    pub fn announce_stop(&self) {
        self.inner.peer_connections().inspect(|peers| peers.announce_stop());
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
        // Delete the cached copies before unmounting the memory tier. If an application still has one copy
        // open, the tmpfs stays alive, and every file left in it would keep using memory.
        inner.near.as_ref().map_or(Ok(()), NodeSealedCache::clear)?;
        inner.shards.evacuate_memory()?;
        inner.db.close();
        Ok(())
    }
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod tests;
