//! Handles the requests that the leader, the other members and mounts send to a shard node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_code::shard::{self, HEADER_BYTES};
use kos_rpc::TierTraffic;
use kos_rpc::backups::{self, BackupChunk};
use kos_rpc::{
    LegacyReplicaState, MachinePart, PeerAnnouncement, RemovalEpoch, RepairReport, RepairTask,
    SealedCacheAssignment, SealedCacheStatus, ShardDigest, ShardIo, ShardName, ShardStatus, ShardStore,
    StripeRange, TierBytes, TierMove, rack, save_leader_addr, saved_leader_addr,
};
use kos_store::fault;
use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, StripeId, lock};

use super::state::ShardNodeState;
use super::{leader_check, spill};
use crate::gpus;
use crate::local::location::{ShardLocation, TargetTier, TierId, coalesce, placement_rotation};
use crate::local::memory_pressure;
use crate::local::reader::ShardReader as _;
use crate::local::shards::{self, ShardIndexEntry};
use crate::machine;
use crate::metadata::db::WriteThread;

impl ShardNodeState {
    /// Prepares a shard for a sync and returns its location, or `None` if the shard is missing or damaged.
    ///
    /// A shard that was written before this process started is verified and written again. This is necessary
    /// because a sync covers only this process's writes, and a power failure may have torn the earlier write.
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

    /// Writes a shard to the memory tier or to a disk, without recording it in the index.
    fn append(&self, name: ShardName, target: TargetTier, bytes: &[u8]) -> Result<ShardLocation> {
        let (tiers, rotation) = (&self.shards.tiers, placement_rotation(name));
        // All of the memory tier fails together, so a write to it need not look up the stripe's other shards. If
        // this attempt fails, the next one falls back to a disk or returns the error.
        if target != TargetTier::Disk
            && let Ok(new) =
                tiers.append_where(target, rotation, &[], &[bytes], |(tier, _)| tier == TierId::Memory)
        {
            return Ok(new);
        }
        let siblings: Vec<ShardLocation> = self.siblings(name)?.into_iter().map(|shard| shard.2).collect();
        tiers.append(target, rotation, &siblings, &[bytes])
    }

    /// Leaves out the shards that are missing, unreadable or on a stalled disk, so that the leader rebuilds them.
    fn usable<'a>(&'a self, entries: &'a [ShardIndexEntry]) -> impl Iterator<Item = ShardName> + 'a {
        let is_usable = |shard: &&ShardIndexEntry| {
            self.shards.tiers.holds(&shard.2) && !self.unreadable.contains((shard.0, shard.1))
        };
        entries.iter().filter(is_usable).map(|shard| (shard.0, shard.1))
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
        if durability.1 == Pin::Ram {
            // A pinned shard cannot overflow to disk.
            memory_pressure::make_room(self, bytes.len() as u64)?;
        }
        let _move_guard = self.move_lock();
        let new = self.append(name, TargetTier::from(durability), bytes)?;
        let is_pinned = new.tier == TierId::Memory && durability.1 == Pin::Ram;
        let record = if is_pinned { new.encode_pinned() } else { new.encode() };
        // If the new shard replaces a shard on disk, sync it before the index points to it. Otherwise a power
        // failure could lose both versions, and the old one may have been the last good copy.
        let replaces_durable =
            self.shards.locate(name.0, name.1)?.is_some_and(|old| old.tier == TierId::Disk);
        if replaces_durable && new.tier == TierId::Disk {
            let synced = self.shards.tiers.sync(&BTreeSet::from([new.shard_dir]));
            synced
                .into_iter()
                .try_for_each(|(_, synced)| synced)
                .or_else(|e| self.shards.tiers.free(&new).and(Err(e)))?;
        }
        let old = {
            let _index_guard = lock(&self.index_lock);
            let old = self.shards.locate(name.0, name.1)?;
            // If this index write fails, return without freeing either copy of the shard. The index could
            // then point to the old copy or to the new one. The next startup frees whichever copy is
            // unreferenced.
            self.db.write_by(
                WriteThread::Caller,
                self.shards.mark_if_absent(old).into_iter().chain([(shards::key(name.0, name.1), record)]),
            )?;
            old
        };
        self.shards.invalidate(name.0, name.1);
        self.unreadable.remove(name);
        if replaces_durable {
            self.free_replaced(Vec::from_iter(old))?;
        } else if let Some(old) = old {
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

    fn note_mount_request(&self) {
        self.repairs.note_mount_request();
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
        let marks = locations.iter().filter_map(|&location| self.shards.mark_if_absent(Some(location)));
        self.db.write(marks.chain(shards.iter().map(|name| (shards::key(name.0, name.1), None))))?;
        drop(index_guard);
        for name in shards {
            self.shards.invalidate(name.0, name.1);
            self.unreadable.remove(*name);
            if self.siblings(*name)?.is_empty() {
                self.lru.remove(name.0);
            }
        }
        coalesce(locations).iter().try_for_each(|location| self.free_deleted(location))
    }

    fn set_aside(&self, shards: &[ShardName]) -> Result<()> {
        self.move_aside(shards)
    }

    fn move_to_tier(&self, stripes: &[StripeId], to: Option<TierMove>) -> Result<Vec<TierBytes>> {
        to.map_or(Ok(()), |to| spill::move_stripes(self, stripes, to))?;
        stripes.iter().map(|&id| spill::tier_bytes(self, id)).collect()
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
            found.extend(self.usable(&page));
        }
        Ok(found)
    }

    fn digest(&self, from: StripeRange) -> Result<Option<(StripeRange, ShardDigest)>> {
        let Some((id, ..)) = shards::after(&self.db, from.listing_start(), 1)?.pop() else { return Ok(None) };
        let range = StripeRange::of(id);
        Ok(Some((range, self.usable(&shards::in_range(&self.db, range)?).collect())))
    }

    fn note_stop(&self, node: NodeId) {
        self.stopped_peers.note_stop(node);
    }

    fn has_stopped(&self, node: NodeId) -> bool {
        self.stopped_peers.contains(node)
    }

    fn repair(&self, task: RepairTask) -> Result<RepairReport> {
        self.repairs.run(task, &self.shards, self)
    }

    fn list_unreadable(&self) -> Vec<ShardName> {
        self.unreadable.all()
    }

    fn check_leader(&self, epoch: RemovalEpoch) -> Result<()> {
        // Check that the sender is the current leader. If this node has no Raft replica yet, it cannot tell
        // who the leader is, and accepts the request. That happens while a cluster migrates to Raft.
        self.replica_and_peers()
            .map_or(Ok(()), |(member, _)| leader_check::check(epoch, member.cluster_state().as_deref()))
    }

    fn status(&self) -> Result<ShardStatus> {
        let usage = self.shards.tiers.usage()?;
        let (ram_used, ram_total) = self.shards.tiers.ram_usage()?;
        Ok(ShardStatus {
            incarnation: self.generation.load(Ordering::Relaxed),
            pid: std::process::id(),
            bytes_total: usage.bytes_total,
            bytes_free: usage.bytes_free,
            ram_total,
            ram_used,
            // The cast is safe: a store has at most 32 shard directories.
            // Without recent probes, some disk may have failed.
            failed_dirs: self.shards.tiers.failed().len().max(self.shards.tiers.is_unprobed().into()) as u32,
        })
    }

    fn traffic(&self) -> TierTraffic {
        TierTraffic {
            spilled: self.spilled_bytes.load(Ordering::Relaxed),
            read_from_disk: self.shards.tiers.bytes_read.of(TierId::Disk),
            read_from_memory: self.shards.tiers.bytes_read.of(TierId::Memory),
        }
    }

    fn oldest_write_age(&self) -> Duration {
        self.owed.oldest_age()
    }

    fn describe(&self, part: MachinePart) -> String {
        let tiers = &self.shards.tiers;
        match part {
            MachinePart::Version => kos_rpc::version::text().to_owned(),
            MachinePart::Crashes => serde_json::json!(kos_types::crash_guard::recent()).to_string(),
            MachinePart::Transports => serde_json::json!(kos_rpc::peer_transports()).to_string(),
            MachinePart::Panics => crate::maintenance::panics::describe(),
            MachinePart::Replica => serde_json::json!(crate::status::ReplicaCondition {
                lacks_space: crate::local::reserve::check_growth(&self.state).is_err(),
                is_learner: self.replica_and_peers().is_ok_and(|(replica, _)| replica.is_learner()),
            })
            .to_string(),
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
        if let Some(&(sender, _)) = peer.machines.first() {
            self.stopped_peers.note_start(sender);
        }
        self.replica_and_peers().map(|(_, peers)| peers.exchange_announcement(peer)).inspect_err(|_| {
            // This machine has no Raft replica yet, so it could not answer the peer's announcement. Still,
            // record whether the announcement contains a cluster ID. An ID means that the cluster has
            // switched to Raft. Without an ID, the peer was only testing whether this node supports Raft.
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
        self.release_spares_for(files.iter().flatten().map(|file| file.bytes).fold(0, u64::saturating_add))?;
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
