//! Finds missing and damaged shards, and rebuilds them in the background or during a read.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kos_code::{shard, stripe};
use kos_core::{keys, read, record};
use kos_types::{Class, Error, Geometry, Kind, NodeId, Pin, Policy, Result, StripeId, map_unordered};

use super::decoding::{DecodedStripe, damaged, shard_mask};
use super::stripes::Stripes;
use super::{StorageLog, redundancy};
use crate::local::location::{ShardLocation, TierId};
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;
use crate::local::shards::ShardIndexEntry;

/// A batch of repairs starts no further stripe after this time, so that programs do not share slow links with it for
/// long. A shorter time wastes the links, most of which are idle while the last stripes of a batch finish.
const BATCH_TIME_MAX: Duration = Duration::from_secs(12);

/// The outcome of repairing a batch of stripes.
#[derive(Default)]
pub(crate) struct RepairOutcome {
    /// Bytes read and written.
    pub(crate) bytes: u64,
    /// The number of stripes that were examined.
    pub(crate) stripes: u64,
    /// The stripes that could not be repaired, each with its error.
    pub(crate) failed: Vec<(StripeId, Error)>,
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

    /// Whether a stripe exists, and none of its shards is missing, damaged or unreachable.
    pub(crate) fn has_all_shards(&self, id: StripeId) -> Result<bool> {
        let Some(record) = read::stripe(&*self.db, id)? else { return Ok(false) };
        let (good, live) = (
            self.intact_locations(id, record.policy.geometry, self.defects.damaged(id))?,
            self.pool.placement_view(),
        );
        Ok(good.iter().all(|shard| shard.is_some_and(|shard| !live.is_unreachable(&shard))))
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

    /// Repairs the given stripes. Missing shards are rebuilt. If a stripe has all its shards but is unevenly
    /// spread, one shard is moved instead.
    ///
    /// If a stripe cannot be improved now, it is taken off the repair queue and retried later.
    pub(crate) fn repair_batch(&self, ids: &[StripeId], log: &dyn StorageLog) -> RepairOutcome {
        let (total, bytes_max, began) = (AtomicU64::new(0), self.repair_batch_bytes(), Instant::now());
        let prepared = map_unordered(ids, self.repair_threads(), |&id| {
            if total.load(Ordering::Relaxed) >= bytes_max || began.elapsed() > BATCH_TIME_MAX {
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
        let mut outcome = RepairOutcome { bytes: total.into_inner(), ..RepairOutcome::default() };
        let (mut moves, mut locked) = (Vec::new(), Vec::new());
        for (id, own_moves, result) in prepared.into_iter().flatten() {
            locked.push(id);
            outcome.stripes += 1;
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
}
