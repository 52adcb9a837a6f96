//! Repairs stripes: reconstructs data during degraded reads, rebuilds missing or damaged shards, and moves
//! shards off overloaded disks and nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_code::compress::Layout;
use kos_code::{shard, stripe};
use kos_core::{keys, read, record};
use kos_rpc::ShardName;
use kos_types::map_unordered;
use kos_types::{Class, Error, Geometry, Kind, NodeId, Pin, Policy, Result, StripeId, lock};

use super::StorageLog;
use super::protection::FailureDomains;
use super::redundancy::{self, can_place, excess};
use super::stripes::Stripes;
use crate::local::location::{Destination, ShardLocation, TierId};
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;
use crate::local::shards::{self, ShardIndexEntry, Stray};

/// Limits the size of one repair batch. [`Stripes::repair_batch`] syncs once it has read and written this
/// many bytes of shards for each machine.
pub(super) const REPAIR_BATCH_BYTES: u64 = 64 << 20;

/// The complete contents of a stripe, decoded from shards whose hashes were verified.
pub(crate) struct VerifiedStripe {
    geometry: Geometry,
    decoded: DecodedStripe,
}

impl VerifiedStripe {
    /// The total size of the stripe's data shards in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.decoded
            .payloads
            .iter()
            .take(self.geometry.k())
            .flatten()
            .map(|payload| payload.len() as u64)
            .sum()
    }

    /// Fills `out` with the stripe's user data, starting at offset `at`.
    pub(crate) fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        self.decoded.read(self.geometry, at, out)
    }
}

/// The payloads of a stripe's shards, by index. Parity shards may be absent if no repair was needed.
struct DecodedStripe {
    payloads: Vec<Option<Vec<u8>>>,
    layout: Layout,
}

impl DecodedStripe {
    /// Fills `out` with the stripe's user data, starting at offset `at`.
    fn read(&self, geometry: Geometry, at: usize, out: &mut [u8]) -> Result<()> {
        self.layout.read(at, out, |from, mut rest| {
            for piece in stripe::locate(geometry, self.layout.coded_len(), from, rest.len()) {
                let (part, after) = rest.split_at_mut(piece.len);
                let payload = self.payloads.get(piece.shard).and_then(Option::as_ref);
                let bytes = payload.and_then(|payload| payload.get(piece.at..piece.at + piece.len));
                part.copy_from_slice(bytes.ok_or_else(|| Error::new(Kind::Io, "decode: shards differ"))?);
                rest = after;
            }
            Ok(())
        })
    }
}

/// The outcome of repairing a batch of stripes.
#[derive(Default)]
pub(crate) struct RepairOutcome {
    /// Bytes read and written.
    pub(crate) bytes: u64,
    /// The stripes that could not be repaired, each with its error.
    pub(crate) failed: Vec<(StripeId, Error)>,
}

/// Returns a bit mask of the listed shard indexes.
fn shard_mask(shards: &[(u8, Error)]) -> u32 {
    shards.iter().fold(0, |bits, (index, _)| bits | 1 << index)
}

/// Returns a bit mask of the listed shards that are damaged or missing. A shard that only timed out may be
/// intact, and is excluded.
fn damaged(shards: &[(u8, Error)]) -> u32 {
    let known = shards.iter().filter(|(_, e)| e.kind() != Kind::TimedOut);
    known.fold(0, |bits, (index, _)| bits | 1 << index)
}

/// A `StorageLog` that does nothing. It is used when a read finds a damaged shard and repairs it immediately.
///
/// Such a repair needs no metadata commit, because the shard stays on this node. It needs no metadata sync
/// either. At worst, a crash makes the index point to the old copy again, which was damaged anyway.
struct NoLog;

impl StorageLog for NoLog {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn confirm_leadership(&self) -> Result<()> {
        Ok(())
    }

    fn move_shards(&self, _: Vec<(StripeId, u8, NodeId)>) -> Result<()> {
        Err(Error::new(Kind::Invalid, "repair: to another node"))
    }
}

impl Stripes {
    /// Checks the redundancy of every stripe at startup. Also initializes the LRU list and the memory
    /// accounting. `index` lists the locations of all local shards, sorted by stripe ID.
    pub(crate) fn assess_all(&self, index: &[ShardIndexEntry]) -> Result<()> {
        let live = &self.pool.placement_view();
        let mut rest = index;
        self.db.each(keys::STRIPES, |key, value| {
            let id = StripeId(keys::field(key, 1));
            let stripe @ record::Stripe { policy, placement, .. } = record::Stripe::decode(value)?;
            let geometry = policy.geometry;
            // Skip index entries that have no stripe record. They belong to deleted stripes that are still
            // waiting for garbage collection.
            rest = &rest[rest.partition_point(|shard| shard.0 < id)..];
            let mut good = vec![None; geometry.n()];
            for &(_, index, location) in rest.iter().take_while(|shard| shard.0 == id) {
                if let Some(slot) = good.get_mut(usize::from(index)) {
                    *slot = Some(location).filter(|location| self.pool.holds(location));
                }
            }
            for (index, slot) in (0..).zip(&mut good).filter(|_| !self.pool.is_local()) {
                *slot = super::remote_shards::placed(&stripe, (id, index))
                    .filter(|location| self.pool.holds(location));
            }
            if policy.pin == Pin::Ram && policy.class != Class::Disk {
                if good.iter().flatten().any(|location| location.tier == TierId::Disk) {
                    self.lru.queue_pinned(id);
                }
            } else if good.iter().flatten().any(|location| location.tier == TierId::Memory) {
                self.lru.insert(id);
            }
            self.account_memory(id, policy, good.iter().flatten());
            self.defects
                .update(id, |_| Ok(redundancy::assess_committed(geometry, &placement, &good, 0, live)))
        })
    }

    /// Reassesses a stripe's redundancy and updates the repair queue. The callback receives the current bit
    /// mask of damaged shards, and returns the new mask.
    pub(crate) fn reassess(&self, id: StripeId, damage: impl FnOnce(u32) -> u32) -> Result<()> {
        self.defects.update(id, |damaged| {
            let Some(record) = read::stripe(&*self.db, id)? else { return Ok(None) };
            let (geometry, damaged) = (record.policy.geometry, damage(damaged));
            let good = self.intact_locations(id, geometry, damaged)?;
            self.account_memory(id, record.policy, good.iter().flatten());
            Ok(redundancy::assess_committed(
                geometry,
                &record.placement,
                &good,
                damaged,
                &self.pool.placement_view(),
            ))
        })
    }

    /// Updates the recorded memory usage of a stripe's shards. The usage is charged to the stripe's share,
    /// which is a named portion of the memory tier.
    pub(crate) fn account_memory<'a>(
        &self,
        id: StripeId,
        policy: Policy,
        locations: impl IntoIterator<Item = &'a ShardLocation>,
    ) {
        // In a cluster, leave the stripe's recorded memory use unchanged, because a remote location does not
        // show whether the shard is in memory. The module `remote_memory` keeps that record.
        if !self.pool.is_local() {
            return;
        }
        let in_memory = locations.into_iter().filter(|location| location.tier == TierId::Memory);
        self.pool.shares.set_stripe_bytes(
            policy.share,
            id,
            in_memory.map(|location| location.location.len).sum(),
        );
    }

    /// Removes the recorded memory usage of a stripe that was deleted or discarded.
    pub(super) fn release_memory(&self, id: StripeId, policy: Policy) {
        if policy.pin == Pin::Ram {
            self.pool.pinned.set(id, 0);
        }
        self.pool.shares.set_stripe_bytes(policy.share, id, 0);
    }

    /// Returns the locations of a stripe's intact shards. Element `i` is the location of shard `i`. It is
    /// `None` if that shard is missing, or if bit `i` is set in `damaged`.
    pub(crate) fn intact_locations(
        &self,
        id: StripeId,
        geometry: Geometry,
        damaged: u32,
    ) -> Result<Vec<Option<ShardLocation>>> {
        let good = |location: &ShardLocation, index| damaged >> index & 1 == 0 && self.pool.holds(location);
        let location = |index| Ok(self.pool.locate(id, index)?.filter(|location| good(location, index)));
        (0..).take(geometry.n()).map(location).collect()
    }

    /// Verifies every shard of a stripe, and queues damaged shards for rebuilding. Returns the bytes read.
    pub(crate) fn scrub(&self, id: StripeId, geometry: Geometry) -> Result<u64> {
        let (mut bytes, mut checked) = (0, 0);
        let mut bad = Vec::new();
        for index in (0..).take(geometry.n()) {
            match self.verify_shard(id, index) {
                Ok(len) => (bytes, checked) = (bytes + len, checked + 1),
                // Skip the shard, because its disk or node is not responding. The next scrub checks it.
                Err(e) if e.kind() == Kind::TimedOut => {}
                Err(e) => bad.push((index, e)),
            }
        }
        self.counters.scrub_shards.fetch_add(checked + bad.len() as u64, Ordering::Relaxed);
        self.counters.scrub_bytes.fetch_add(bytes, Ordering::Relaxed);
        // Return if no shard is bad. Also return if the stripe was deleted during the scrub, because its
        // shards are then expected to be missing.
        if bad.is_empty() || read::stripe(&*self.db, id)?.is_none() {
            return Ok(bytes);
        }
        let new = shard_mask(&bad) & !self.defects.damaged(id);
        self.counters.scrub_bad.fetch_add(bad.len() as u64, Ordering::Relaxed);
        self.counters.shards_bad.fetch_add(u64::from(new.count_ones()), Ordering::Relaxed);
        self.reassess(id, |damaged| damaged | shard_mask(&bad))?;
        for (index, error) in bad {
            self.events.add("damaged", &format!("stripe {:#x} shard {index}: {error}; found by scrub", id.0));
        }
        Ok(bytes)
    }

    /// Decodes a stripe without using the shards in `bad`. Any other shard that cannot be read is added to
    /// `bad`.
    fn decode(&self, id: StripeId, geometry: Geometry, bad: &mut Vec<(u8, Error)>) -> Result<DecodedStripe> {
        let mut layout = None;
        let mut payloads = vec![None; geometry.n()];
        let mut good = 0;
        for (index, payload) in (0..).zip(&mut payloads) {
            if good == geometry.k() || shard_mask(bad) >> index & 1 != 0 {
                continue;
            }
            match self.pool.read_whole(id, index) {
                Ok((found, shard_layout)) => {
                    *payload = Some(found);
                    layout = Some(shard_layout);
                    good += 1;
                }
                Err(e) => bad.push((index, e)),
            }
        }
        // Reconstruction is unnecessary if all data shards were read and no shard needs repair.
        if !bad.is_empty() || payloads.iter().take(geometry.k()).any(Option::is_none) {
            stripe::reconstruct(geometry, &mut payloads)?;
        }
        let layout = layout.ok_or_else(|| Error::new(Kind::Io, "decode: no shard"))?;
        Ok(DecodedStripe { payloads, layout })
    }

    /// Reads a whole stripe, and verifies the hash of every shard that it uses.
    pub(crate) fn read_verified(&self, id: StripeId) -> Result<VerifiedStripe> {
        let geometry = self.load_record(id)?.policy.geometry;
        let mut bad = Vec::new();
        let decoded = self.decode(id, geometry, &mut bad);
        if !bad.is_empty() {
            self.load_record(id)?;
            self.reassess(id, |known| known | damaged(&bad))?;
        }
        Ok(VerifiedStripe { geometry, decoded: decoded? })
    }

    /// Serves a read by reconstructing the stripe without the shard that failed. Damaged shards are repaired
    /// immediately on a standalone node, and queued for rebuilding in a cluster.
    pub(crate) fn read_degraded(
        &self,
        id: StripeId,
        at: usize,
        out: &mut [u8],
        failed: (u8, Error),
    ) -> Result<()> {
        let record = self.load_record(id)?;
        let geometry = record.policy.geometry;
        let mut bad = vec![failed];
        let decoded = match self.decode(id, geometry, &mut bad) {
            Ok(decoded) => decoded,
            Err(e) => {
                self.load_record(id)?;
                if damaged(&bad) != shard_mask(&bad) {
                    // Some shards only timed out, so the stripe may become readable again and is not reported
                    // as lost.
                    return Err(Error::new(
                        Kind::TimedOut,
                        format!("read: too few disks or nodes answer: {e}"),
                    ));
                }
                self.counters.stripes_lost.fetch_add(1, Ordering::Relaxed);
                let what = format!("stripe {:#x} is lost and cannot be read: {e}; bad shards: {bad:?}", id.0);
                self.events.add("lost", &what);
                self.reassess(id, |known| known | damaged(&bad))?;
                return Err(Error::new(Kind::Io, "read: more shards lost than parity covers"));
            }
        };
        decoded.read(geometry, at, out)?;
        bad.retain(|(_, e)| e.kind() != Kind::TimedOut);
        if bad.is_empty() {
            return Ok(());
        }
        if !self.pool.is_local() {
            // In a cluster, only queue the stripe for a background rebuild. The repaired shard may have to go
            // to another node, and that requires a metadata commit.
            return self.reassess(id, |known| known | damaged(&bad));
        }
        let fresh = self.repairing().insert(id);
        if fresh {
            self.counters.shards_bad.fetch_add(bad.len() as u64, Ordering::Relaxed);
            let repaired = self.repair(id, record, &bad, &decoded);
            self.repairing().remove(&id);
            for (index, error) in bad {
                let what = format!("stripe {:#x} shard {index}: {error}", id.0);
                match &repaired {
                    Ok(()) => self.events.add("repaired", &format!("{what}; repaired")),
                    Err(e) => self.events.add("unrepaired", &format!("{what}; repair failed: {e}")),
                }
            }
        }
        Ok(())
    }

    /// Immediately replaces the shards in `bad` with their reconstructed contents.
    fn repair(
        &self,
        id: StripeId,
        record: record::Stripe,
        bad: &[(u8, Error)],
        decoded: &DecodedStripe,
    ) -> Result<()> {
        self.reassess(id, |known| known | damaged(bad))?;
        let mut moves = Vec::new();
        let written = self.rewrite(id, record, bad, decoded, &mut moves);
        // Update the shard index without syncing it. If a power failure undoes the update, the index points
        // to the old shards again. That loses nothing, because those shards were already damaged.
        self.commit_moves(moves, &NoLog)?;
        written
    }

    /// Writes the reconstructed contents of the shards in `bad` to new locations, and adds them to `moves`.
    fn rewrite(
        &self,
        id: StripeId,
        record: record::Stripe,
        bad: &[(u8, Error)],
        decoded: &DecodedStripe,
        moves: &mut Vec<ShardMove>,
    ) -> Result<()> {
        let good = self.intact_locations(id, record.policy.geometry, shard_mask(bad))?;
        let mut siblings: Vec<ShardLocation> = good.into_iter().flatten().collect();
        for &(index, _) in bad {
            let Some(payload) = decoded.payloads.get(usize::from(index)).and_then(Option::as_ref) else {
                continue;
            };
            let old = self.pool.locate(id, index)?;
            // Allow the new shard to go to disk even if the stripe is pinned to memory. If memory is full, a
            // shard on disk is better than a missing shard.
            let policy = Policy { pin: Pin::None, ..record.policy };
            let new = self.append((id, index), policy, &decoded.layout, &siblings, payload)?;
            siblings.push(new);
            moves.push(ShardMove { id, index, old, new, is_repair: true });
        }
        Ok(())
    }

    /// Commits shard moves in a crash-safe order. First syncs the new copies, then updates and syncs the
    /// index, and only then frees the old copies. If a stripe was deleted during the move, its new copies are
    /// freed.
    pub(crate) fn commit_moves(&self, moves: Vec<ShardMove>, log: &dyn StorageLog) -> Result<()> {
        let new: Vec<ShardLocation> = moves.iter().map(|m| m.new).collect();
        if let Err(e) = self.pool.nodes().fence(&new).and_then(|()| self.sync_all(&new)) {
            new.into_iter().try_for_each(|location| self.retire(location))?;
            return Err(e);
        }
        self.publish_moves(moves, log)
    }

    /// Points the metadata at new copies that are already durable, and then frees the old copies.
    pub(super) fn publish_moves(&self, mut moves: Vec<ShardMove>, log: &dyn StorageLog) -> Result<()> {
        let dead = {
            let _collecting_waits = self.repairing();
            // Look up each shard's old location again. An earlier move whose commit hung may have taken
            // effect since the location was read.
            let refresh = |one: &mut ShardMove| self.pool.locate(one.id, one.index).map(|old| one.old = old);
            let ready = self.settle_moves().and_then(|()| moves.iter_mut().try_for_each(refresh));
            ready.inspect_err(|_| moves.iter().for_each(|one| self.free_later(one, false)))?;
            self.update_index(&moves, log).inspect_err(|_| {
                moves.iter().for_each(|one| self.invalidate_moved(one));
                lock(&self.unsettled_moves).extend(&moves);
            })?
        };
        log.sync()
            .inspect_err(|_| moves.iter().for_each(|one| self.free_later(one, !dead.contains(&one.id))))?;
        let (mut replaced, mut result) = (Vec::new(), Ok(()));
        for ShardMove { id, index, old, new, is_repair: repairs } in moves {
            if dead.contains(&id) {
                self.pool.free(&[new]);
                continue;
            }
            // Free the shard's old copy, unless the new copy has the same location. That happens when a shard
            // is rewritten on the same remote node. In that case the node has already replaced the old copy.
            if old != Some(new) {
                replaced.extend(old);
            }
            let count = if repairs { &self.counters.shards_repaired } else { &self.counters.shards_moved };
            count.fetch_add(1, Ordering::Relaxed);
            result = self.reassess(id, |damaged| damaged & !(1 << index)).and(result);
        }
        map_unordered(&replaced, self.repair_threads(), |&location| self.retire(location))
            .into_iter()
            .fold(result, Result::and)
    }

    /// Cleans up after shard moves whose commit reported an error but may still have taken effect. Each such
    /// move has left two copies. The copy that the index does not reference is queued to be freed.
    ///
    /// Fails while the commit still hangs. The caller must hold the `repairing` lock.
    pub(crate) fn settle_moves(&self) -> Result<()> {
        let mut moves = lock(&self.unsettled_moves);
        while let Some(one) = moves.last() {
            self.db.check_writable()?;
            self.invalidate_moved(one);
            self.free_later(one, self.pool.locate(one.id, one.index)? == Some(one.new));
            moves.pop();
        }
        Ok(())
    }

    fn invalidate_moved(&self, one: &ShardMove) {
        self.invalidate(one.id);
        self.pool.invalidate(one.id, one.index);
    }

    /// Hands the unused copy of a moved shard to a background worker, which frees it once that is safe.
    fn free_later(&self, one: &ShardMove, took_effect: bool) {
        let Some(unused) = (if took_effect { one.old } else { Some(one.new) }) else { return };
        match unused.as_remote() {
            Some((node, _)) => self.pool.nodes().request_reconcile(node),
            None => self
                .pool
                .local()
                .iter()
                .for_each(|local| lock(&local.strays).push_back(Stray::new((one.id, one.index), unused))),
        }
    }

    /// Updates the shard index and the stripe records with the shards' new locations. Returns the stripes
    /// that were skipped because they have been deleted. The caller must keep garbage collection from
    /// running.
    fn update_index(&self, moves: &[ShardMove], log: &dyn StorageLog) -> Result<BTreeSet<StripeId>> {
        let mut dead = BTreeSet::new();
        let mut records = Vec::with_capacity(moves.len());
        let mut to_nodes = Vec::new();
        for ShardMove { id, index, old, new, .. } in moves {
            let Some(record) = read::stripe(&*self.db, *id)? else {
                dead.insert(*id);
                continue;
            };
            if let Some(local) = self.pool.local() {
                records.push((shards::key(*id, *index), new.encode()));
                // If the old copy's disk is missing or stalled, the copy cannot be freed now. Mark its directory
                // as absent, so that the copy is examined if the disk returns.
                records.extend(local.mark_if_absent(*old));
            } else if let Some((node, _)) =
                new.as_remote().filter(|(node, _)| record.placement.node(*index) != *node)
            {
                to_nodes.push((*id, *index, node));
            }
        }
        if to_nodes.is_empty() {
            self.db.write(records)?;
        } else {
            self.move_to_nodes(to_nodes, log)?;
        }
        for ShardMove { id, index, new, .. } in moves {
            self.pool.invalidate(*id, *index);
            if new.tier == TierId::Memory && !dead.contains(id) {
                self.lru.insert(*id);
            }
        }
        Ok(dead)
    }

    /// Commits the placement changes for shards that have moved to a different node.
    fn move_to_nodes(&self, shards: Vec<(StripeId, u8, NodeId)>, log: &dyn StorageLog) -> Result<()> {
        log.move_shards(shards.clone())?;
        let mut orphans = Vec::new();
        for (id, index, node) in shards {
            self.invalidate(id);
            // If the stripe was deleted during the move, garbage collection would miss the new copy, because the
            // stripe's record still named the old node.
            if read::stripe(&*self.db, id)?.is_none() {
                orphans.push(ShardLocation::remote(node, (id, index)));
            }
        }
        self.pool.free(&orphans);
        Ok(())
    }

    /// Repairs the given stripes. Missing shards are rebuilt. If a stripe has all its shards but is unevenly
    /// spread, one shard is moved instead.
    ///
    /// If a stripe cannot be improved now, it is taken off the repair queue and retried later.
    pub(crate) fn repair_batch(&self, ids: &[StripeId], log: &dyn StorageLog) -> RepairOutcome {
        let (total, bytes_max) = (AtomicU64::new(0), REPAIR_BATCH_BYTES * self.repair_machines() as u64);
        let prepared = map_unordered(ids, self.repair_threads(), |&id| {
            if total.load(Ordering::Relaxed) >= bytes_max {
                return None;
            }
            if !self.repairing().insert(id) {
                // Postpone this stripe, because another thread, such as a reader, is already repairing it.
                self.defects.park(id);
                return None;
            }
            let (mut moves, mut bytes) = (Vec::new(), 0);
            let result = self.prepare_repair(id, &mut moves, &mut bytes);
            total.fetch_add(bytes, Ordering::Relaxed);
            if moves.is_empty() {
                self.defects.park(id);
            }
            Some((id, moves, result))
        });
        let mut outcome = RepairOutcome { bytes: total.into_inner(), failed: Vec::new() };
        let (mut moves, mut locked) = (Vec::new(), Vec::new());
        for (id, own_moves, result) in prepared.into_iter().flatten() {
            locked.push(id);
            moves.extend(own_moves);
            outcome.failed.extend(result.err().map(|e| (id, e)));
        }
        if let Err(e) = self.commit_moves(moves, log) {
            for &id in &locked {
                self.defects.park(id);
                outcome.failed.push((id, e.clone()));
            }
        }
        let mut repairing = self.repairing();
        for id in locked {
            repairing.remove(&id);
        }
        outcome
    }

    fn prepare_repair(&self, id: StripeId, moves: &mut Vec<ShardMove>, bytes: &mut u64) -> Result<()> {
        let Some(record) = read::stripe(&*self.db, id)? else {
            self.defects.forget(id);
            return Ok(());
        };
        let geometry = record.policy.geometry;
        let mut bad = self.bad_shards(id, geometry)?;
        if bad.is_empty() {
            return self.spread(id, geometry, moves, bytes);
        }
        if geometry.n() - bad.len() < geometry.k() {
            self.evacuate_lost((id, geometry), shard_mask(&bad), moves, bytes)?;
            return Err(Error::new(Kind::Io, format!("lost: {} of {geometry} shards", bad.len())));
        }
        if self.rebuild_on_nodes(id, record.policy, &bad, moves, bytes)? {
            return Ok(());
        }
        let decoded = self.decode(id, geometry, &mut bad)?;
        // Add only newly found damage to the bad-shard metric. Known damage was already counted by the reads
        // that found it.
        let new = damaged(&bad) & !self.defects.damaged(id);
        self.counters.shards_bad.fetch_add(u64::from(new.count_ones()), Ordering::Relaxed);
        let one = shard::stored_len(stripe::shard_len(geometry, decoded.layout.coded_len()));
        *bytes += (one * (geometry.k() + bad.len())) as u64;
        self.rewrite(id, record, &bad, &decoded, moves)
    }

    /// Lets other nodes rebuild the shards in `bad`, and adds the new shards to `moves`. Returns whether any
    /// shard was rebuilt. If some are left, the stripe stays in the repair queue.
    fn rebuild_on_nodes(
        &self,
        id: StripeId,
        policy: Policy,
        bad: &[(u8, Error)],
        moves: &mut Vec<ShardMove>,
        bytes: &mut u64,
    ) -> Result<bool> {
        let good = self.intact_locations(id, policy.geometry, shard_mask(bad))?;
        let (mut intact, before): (Vec<_>, _) = (good.into_iter().flatten().collect(), moves.len());
        // As in `rewrite`, a shard on disk is better than a missing shard.
        let policy = Policy { pin: Pin::None, ..policy };
        for &(index, _) in bad {
            let old = self.pool.locate(id, index)?;
            let Some(new) = self.rebuild_on_node((id, index), policy, &intact, |_| true, bytes) else {
                break;
            };
            intact.push(new);
            moves.push(ShardMove { id, index, old, new, is_repair: true });
        }
        Ok(moves.len() > before)
    }

    /// Returns the stripe's missing and damaged shards. A shard that is marked as damaged is read again,
    /// because the error may have been transient.
    fn bad_shards(&self, id: StripeId, geometry: Geometry) -> Result<Vec<(u8, Error)>> {
        let damaged = self.defects.damaged(id);
        let mut bad = Vec::new();
        let mut intact = 0;
        for (index, location) in (0..).zip(self.intact_locations(id, geometry, 0)?) {
            if location.is_none() {
                bad.push((index, Error::new(Kind::Io, "shard: missing")));
            } else if damaged >> index & 1 != 0 {
                match self.pool.read_whole(id, index) {
                    Ok(_) => intact |= 1 << index,
                    Err(e) => bad.push((index, e)),
                }
            }
        }
        self.reassess(id, |damaged| damaged & !intact)?;
        Ok(bad)
    }

    /// Spreads a stripe more evenly. Picks a disk or node that holds too many of the stripe's shards, and
    /// copies one of them elsewhere. The copy is added to `moves`, for the caller to commit.
    fn spread(
        &self,
        id: StripeId,
        geometry: Geometry,
        moves: &mut Vec<ShardMove>,
        bytes: &mut u64,
    ) -> Result<()> {
        let live = &self.pool.placement_view();
        let good = self.intact_locations(id, geometry, 0)?;
        let Some(index) = excess(geometry, &good, live) else { return Ok(()) };
        let mut others = good.clone();
        others[usize::from(index)] = None;
        self.move_shard((id, index), &good, |at| can_place(geometry, &others, live, at), moves, bytes)
    }

    /// Copies one surviving shard of a lost stripe off a draining disk or node. The shard is still worth keeping,
    /// because the shards in the bit mask `bad` may come back.
    fn evacuate_lost(
        &self,
        (id, geometry): (StripeId, Geometry),
        bad: u32,
        moves: &mut Vec<ShardMove>,
        bytes: &mut u64,
    ) -> Result<()> {
        let live = &self.pool.placement_view();
        let good = self.intact_locations(id, geometry, bad)?;
        let must_leave =
            |shard: &Option<ShardLocation>| shard.is_some_and(|at| live.is_draining(at.destination()));
        let Some((index, _)) = (0..).zip(&good).find(|(_, shard)| must_leave(shard)) else { return Ok(()) };
        self.move_shard((id, index), &good, |at| can_place(geometry, &good, live, at), moves, bytes)
    }

    /// Copies a shard to a new location, and adds the copy to `moves`. The `allowed` callback says which
    /// destinations may be used. `good` holds the locations of the stripe's intact shards.
    pub(super) fn move_shard(
        &self,
        (id, index): ShardName,
        good: &[Option<ShardLocation>],
        allowed: impl Fn(Destination) -> bool,
        moves: &mut Vec<ShardMove>,
        bytes: &mut u64,
    ) -> Result<()> {
        let Some(old) = good.get(usize::from(index)).copied().flatten() else { return Ok(()) };
        let record = self.load_record(id)?;
        let siblings: Vec<ShardLocation> = good.iter().flatten().copied().collect();
        let (live, mut others) = (self.pool.placement_view(), good.to_vec());
        others[usize::from(index)] = None;
        let domains = FailureDomains::of(&live);
        let is_recoding_done = self.recoding.is_done_for(&domains);
        let allowed = |to| {
            allowed(to) && domains.may_move(record.policy.geometry, &others, (&live, to), is_recoding_done)
        };
        if !self.pool.has_destination(record.policy.into(), allowed) {
            return Ok(());
        }
        if self.pool.nodes().source(&old).is_some()
            && let Some(new) = self.rebuild_on_node((id, index), record.policy, &siblings, allowed, bytes)
        {
            moves.push(ShardMove { id, index, old: Some(old), new, is_repair: false });
            return Ok(());
        }
        let (payload, layout) = match self.pool.read_whole(id, index) {
            Ok(whole) => whole,
            Err(e) => {
                // Record the damage, so that the next attempt rebuilds the shard instead of moving it.
                let found = [(index, e)];
                self.reassess(id, |known| known | damaged(&found))?;
                let [(_, e)] = found;
                return Err(e);
            }
        };
        let (header, table) = shard::frame(id, index, record.policy.geometry, &layout, &payload)?;
        let parts: [&[u8]; 3] = [&header, &payload, &table];
        let policy = record.policy;
        let new = self.pool.append((id, index), policy, policy.into(), &siblings, &parts, allowed)?;
        *bytes += 2 * shard::stored_len(payload.len()) as u64;
        moves.push(ShardMove { id, index, old: Some(old), new, is_repair: false });
        Ok(())
    }
}
