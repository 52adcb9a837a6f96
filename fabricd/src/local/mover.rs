//! Copies shards between the tiers and disks of one node.
//!
//! [`Shards::copy_stripe`] copies every shard that is spilled or promoted, on a standalone node and on a cluster
//! member. A member commits the copies here, because it has only the shard index. A standalone node commits them
//! with `Stripes::commit_moves`, which also maintains the stripe records and the repair queue.

use kos_store::fault;
use kos_types::sizing::Sizing;
use kos_types::{Error, Kind, Result, StripeId, map_unordered};

use super::location::{Destination, ShardLocation, TargetTier, TierId};
use super::shards::{self, ShardIndexEntry, Shards};
use crate::local::location::placement_rotation;
use crate::local::reader::ShardReader as _;

/// When shards are moved to disk, a sync runs each time this many bytes have been written.
const MOVE_BYTES: u64 = 64 << 20;
/// The fewest stripes for which a stopping node starts a further thread, which needs syncs of its own.
const EVACUATED_STRIPES_MIN: usize = 64;

/// A shard move that is not committed yet. The new copy has been written, but the shard index does not point
/// to it.
#[derive(Clone, Copy)]
pub(crate) struct ShardMove {
    pub(crate) id: StripeId,
    pub(crate) index: u8,
    pub(crate) old: Option<ShardLocation>,
    pub(crate) new: ShardLocation,
    /// True if the old shard was missing or damaged, and false if it is only being relocated.
    pub(crate) is_repair: bool,
}

/// Receives a shard that failed verification, with its stored bytes or its read error. Returns whether to copy the
/// shard anyway, or an error to stop the move.
pub(crate) type OnDamage<'a> = dyn Fn(ShardIndexEntry, Result<&[u8]>) -> Result<bool> + 'a;

/// Says which shards to move, and where.
pub(crate) struct MovePlan<'a> {
    pub(crate) to: TargetTier,
    /// Selects the shards to move by their current location.
    pub(crate) selects: &'a dyn Fn(&ShardLocation) -> bool,
    /// Selects the permitted destinations.
    pub(crate) allows: &'a dyn Fn(Destination) -> bool,
    pub(crate) on_damage: &'a OnDamage<'a>,
}

impl Shards {
    /// Copies the selected local shards of one stripe, and adds the copies to `moves`. Returns the bytes copied.
    ///
    /// Each shard is verified first. The original is freed after the move, so a transient read fault must not end up
    /// in the copy.
    pub(crate) fn copy_stripe(
        &self,
        stripe: &[ShardIndexEntry],
        plan: &MovePlan<'_>,
        moves: &mut Vec<ShardMove>,
    ) -> Result<u64> {
        let mut bytes = 0;
        let mut siblings: Vec<_> =
            stripe.iter().map(|shard| shard.2).filter(|at| !(plan.selects)(at)).collect();
        for &(id, index, old) in stripe.iter().filter(|shard| (plan.selects)(&shard.2)) {
            // The buffer is bounded: a shard has at most 4 MiB plus its header and checksum table.
            let mut data = vec![0; old.location.len as usize];
            let read = self.tiers.read(&old, 0, &mut data);
            // If the shard was freed meanwhile, its range may already hold other data.
            if self.locate(id, index)? != Some(old) {
                continue;
            }
            let is_intact = read.is_ok() && super::reader::verify_stored((id, index), &data).is_ok();
            if is_intact || (plan.on_damage)((id, index, old), read.map(|()| data.as_slice()))? {
                let first = placement_rotation((id, index));
                let new = self.tiers.append_where(plan.to, first, &siblings, &[&data], plan.allows)?;
                siblings.push(new);
                bytes += old.location.len;
                moves.push(ShardMove { id, index, old: Some(old), new, is_repair: false });
            }
        }
        Ok(bytes)
    }

    /// Moves shards within this node, and updates the index. The list must be sorted by stripe.
    ///
    /// The old locations are added to `replaced`, even if a later shard fails. The caller must sync the index
    /// and free them.
    ///
    /// `exclude` returns a guard that keeps other threads from changing the index. A shard that they free or
    /// replace while it is being copied is skipped.
    pub(crate) fn move_local<G>(
        &self,
        shards: &[ShardIndexEntry],
        plan: &MovePlan<'_>,
        exclude: impl Fn() -> G,
        replaced: &mut Vec<ShardLocation>,
    ) -> Result<()> {
        let (mut moves, mut bytes) = (Vec::new(), 0);
        let copied = shards.chunk_by(|a, b| a.0 == b.0).try_for_each(|stripe| {
            bytes += self.copy_stripe(stripe, plan, &mut moves)?;
            if bytes < MOVE_BYTES {
                return Ok(());
            }
            bytes = 0;
            self.commit_copies(&std::mem::take(&mut moves), &exclude, replaced)
        });
        self.commit_copies(&moves, &exclude, replaced).and(copied)
    }

    /// Decides whether a shard that failed verification may be copied to the tier `to`. This is the rule for nodes
    /// that cannot rebuild the shard themselves.
    ///
    /// A damaged shard is not promoted. It does move to disk, because it must not block a spill or a shutdown, and its
    /// intact blocks remain useful until it is rebuilt. A second read must first confirm that the original has the
    /// same damage.
    pub(crate) fn may_copy_damaged(
        &self,
        (id, index, at): ShardIndexEntry,
        read: &[u8],
        to: TargetTier,
    ) -> Result<bool> {
        if to != TargetTier::Disk {
            return Ok(false);
        }
        let mut again = vec![0; read.len()];
        let reread = self.tiers.read(&at, 0, &mut again);
        if self.locate(id, index)? != Some(at) {
            return Ok(false);
        }
        reread?;
        if again != read {
            return Err(Error::new(Kind::Io, "two reads of a shard differ, so it is not moved"));
        }
        Ok(true)
    }

    /// Syncs new copies of shards, and points the index at them.
    fn commit_copies<G>(
        &self,
        moves: &[ShardMove],
        exclude: impl Fn() -> G,
        replaced: &mut Vec<ShardLocation>,
    ) -> Result<()> {
        let on_disk = moves.iter().filter(|one| one.new.tier == TierId::Disk).map(|one| one.new.shard_dir);
        if let Err(e) = self.sync_dirs(&on_disk.collect()).and_then(|()| self.db.check_writable()) {
            return moves.iter().map(|one| self.tiers.free(&one.new)).fold(Err(e), Result::and);
        }
        let (_excluded, mut current) = (exclude(), Vec::new());
        for one in moves {
            if self.locate(one.id, one.index)? == one.old {
                current.push(one);
            } else {
                replaced.push(one.new);
            }
        }
        self.db.write(current.iter().map(|one| (shards::key(one.id, one.index), one.new.encode())))?;
        for one in current {
            self.invalidate(one.id, one.index);
            replaced.extend(one.old);
        }
        Ok(())
    }

    /// Moves all shards from memory to disk, and then closes the memory tier. This ensures that a reboot
    /// after a clean shutdown loses nothing.
    pub(crate) fn evacuate_memory(&mut self) -> Result<()> {
        fault::at(fault::MOVE).map_err(|e| Error::io("move to disk", &e))?;
        let index = shards::partly_in_memory(&self.db)?;
        let (stripes, threads) =
            (Vec::from_iter(index.chunk_by(|a, b| a.0 == b.0)), Sizing::local().evacuation_threads);
        let evacuate = |part: &&[&[ShardIndexEntry]]| {
            let plan = MovePlan {
                to: TargetTier::Disk,
                selects: &|at| at.tier == TierId::Memory,
                allows: &|_| true,
                on_damage: &|shard, read| self.may_copy_damaged(shard, read?, TargetTier::Disk),
            };
            self.move_local(&part.concat(), &plan, || (), &mut Vec::new())
        };
        let parts =
            Vec::from_iter(stripes.chunks(stripes.len().div_ceil(threads).max(EVACUATED_STRIPES_MIN)));
        map_unordered(&parts, threads, evacuate).into_iter().collect::<Result<()>>()?;
        self.db.sync_now()?;
        self.tiers.close_ram()
    }
}
