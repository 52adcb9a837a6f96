//! Moves shards off overloaded or draining disks and nodes, and commits new copies of shards in a crash-safe order.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use kos_code::shard;
use kos_core::read;
use kos_rpc::ShardName;
use kos_types::{Geometry, NodeId, Result, StripeId, lock, map_unordered};

use super::StorageLog;
use super::decoding::damaged;
use super::protection::FailureDomains;
use super::redundancy::{can_place, excess};
use super::stripes::Stripes;
use crate::local::location::{Destination, ShardLocation, TierId};
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;
use crate::local::shards::{self, Stray};

impl Stripes {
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
            Some((node, _)) => self.pool.nodes().request_reconcile(node, one.id),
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

    /// Spreads a stripe more evenly. Picks a disk or node that holds too many of the stripe's shards, and
    /// copies one of them elsewhere. The copy is added to `moves`, for the caller to commit.
    pub(super) fn spread(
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
        // If the right machines are full, a shard still leaves a draining node, or one on which the stripe depends.
        let must_leave = good[usize::from(index)].is_some_and(|shard| {
            let from = shard.destination();
            from.0 == TierId::Nodes
                && (live.is_draining(from) || live.shards_in_domain(&good, from) > geometry.m())
        });
        let allowed = |at| {
            can_place(geometry, &others, live, at)
                || must_leave && live.shards_in_domain(&others, at) < geometry.m()
        };
        self.move_shard((id, index), &good, allowed, moves, bytes)
    }

    /// Copies one surviving shard of a lost stripe off a draining disk or node. The shard is still worth keeping,
    /// because the shards in the bit mask `bad` may come back.
    pub(super) fn evacuate_lost(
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
        let recoding = self.recoding.state_for(&domains);
        let allowed =
            |to| allowed(to) && domains.may_move(record.policy.geometry, &others, (&live, to), recoding);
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
