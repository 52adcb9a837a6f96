//! Spills the least recently used shards of a shard node to disk when its memory tier is nearly full.
//! Also moves shards in either direction when the leader asks for it.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use kos_rpc::{TierBytes, TierMove};
use kos_types::{Pin, Result, StripeId, lock};

use super::state::ShardNodeState;
use crate::storage::eviction::{HIGH_WATERMARK, LOW_WATERMARK};
use crate::storage::location::{ShardLocation, TargetTier, TierId};
use crate::storage::shards;
use crate::sync::thread::Worker;

/// Interval between checks of the memory tier's usage.
const PERIOD: Duration = Duration::from_millis(200);
/// Maximum number of stripes that are spilled in one batch. Their memory is freed when the batch ends.
const STRIPES_MAX: usize = 32;

pub(super) fn start(store: Arc<ShardNodeState>) -> Result<Worker> {
    Worker::start("spiller", move |stop| {
        while stop.sleep(PERIOD) {
            if let Err(e) = round(&store) {
                kos_types::log!(
                    "fabricd: cannot move data from the memory tier to disk: {e}; retrying in {PERIOD:?}"
                );
            }
        }
    })
}

/// Spills now if the memory tier has no room for a pinned shard, which cannot overflow to disk.
pub(super) fn make_room_for_pinned(store: &ShardNodeState, len: u64) -> Result<()> {
    while store.shards.tiers.ram_free()? < len {
        let turn = lock(&store.tier_moves);
        let ids = store.lru.oldest(STRIPES_MAX, None);
        if ids.is_empty() || store.shards.tiers.ram_free()? >= len {
            break;
        }
        move_batch(store, &ids, TierMove::Disk, &turn)?;
    }
    Ok(())
}

fn round(store: &ShardNodeState) -> Result<()> {
    let usage = || store.shards.tiers.ram_usage();
    let (mut used, total) = usage()?;
    if used <= total / 100 * HIGH_WATERMARK {
        return Ok(());
    }
    if let Some(cache) = &store.near {
        cache.shrink(used - total / 100 * LOW_WATERMARK);
        used = usage()?.0;
    }
    while used > total / 100 * LOW_WATERMARK {
        let turn = lock(&store.tier_moves);
        let ids = store.lru.oldest(STRIPES_MAX, None);
        if ids.is_empty() {
            break;
        }
        move_batch(store, &ids, TierMove::Disk, &turn)?;
        used = usage()?.0;
    }
    Ok(())
}

/// Returns the size of this node's shards of a stripe in each tier.
pub(super) fn tier_bytes(store: &ShardNodeState, id: StripeId) -> Result<TierBytes> {
    let mut bytes = TierBytes::default();
    for (.., shard) in shards::of_stripe(&store.db, id)? {
        *(if shard.tier == TierId::Memory { &mut bytes.memory } else { &mut bytes.disk }) +=
            shard.location.len;
    }
    Ok(bytes)
}

/// Moves this node's shards of the given stripes to a tier. A stripe stays on disk if it would fill the
/// memory tier beyond the low watermark.
pub(super) fn move_stripes(store: &ShardNodeState, ids: &[StripeId], to: TierMove) -> Result<()> {
    move_batch(store, ids, to, &lock(&store.tier_moves))
}

fn move_batch(
    store: &ShardNodeState,
    ids: &[StripeId],
    to: TierMove,
    _turn: &MutexGuard<'_, ()>,
) -> Result<()> {
    let (from, target) = match to {
        TierMove::Disk => (TierId::Memory, TargetTier::Disk),
        TierMove::Memory(_) => (TierId::Disk, TargetTier::Pinned),
    };
    // Writes wait only while the index is updated. If they fill the memory tier meanwhile, they go to disk.
    let exclude = || store.move_lock.write().unwrap_or_else(PoisonError::into_inner);
    let ((mut used, total), mut moving, mut replaced) =
        (store.shards.tiers.ram_usage()?, Vec::new(), Vec::new());
    for &id in BTreeSet::from_iter(ids) {
        let needed = tier_bytes(store, id)?.disk;
        if to == TierMove::Disk || used + needed <= total / 100 * LOW_WATERMARK {
            used += needed;
            moving.extend(shards::of_stripe(&store.db, id)?);
        }
    }
    let is_moved = |at: &ShardLocation| at.tier == from && store.shards.tiers.holds(at);
    let moved = store.shards.move_local(&moving, target, is_moved, |_| true, exclude, &mut replaced);
    let exclusive = exclude();
    let tracked = ids.iter().try_for_each(|&id| track(store, id, to == TierMove::Memory(Pin::Ram)));
    drop(exclusive);
    store.free_replaced(replaced).and(moved).and(tracked)
}

/// Records whether a stripe's in-memory shards may be spilled to disk. If `pins` is true, pins them in
/// memory. Otherwise adds the stripe to the LRU list, provided that it has such shards.
fn track(store: &ShardNodeState, id: StripeId, pins: bool) -> Result<()> {
    let mut in_memory = shards::of_stripe(&store.db, id)?;
    in_memory.retain(|(.., at)| at.tier == TierId::Memory && store.shards.tiers.holds(at));
    store.lru.remove(id);
    match in_memory.as_slice() {
        [] => {}
        all if pins => {
            store.db.write(all.iter().map(|(_, index, at)| (shards::key(id, *index), at.encode_pinned())))?
        }
        _ => store.lru.insert(id),
    }
    Ok(())
}
