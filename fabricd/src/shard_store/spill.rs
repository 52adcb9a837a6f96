//! Spills the least recently used shards of a shard node to disk when its memory tier is nearly full.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use kos_types::Result;

use super::ShardNodeState;
use crate::storage::eviction::{HIGH_WATERMARK, LOW_WATERMARK};
use crate::storage::location::{TargetTier, TierId};
use crate::storage::shards;
use crate::sync::thread::Worker;

/// Interval between checks of the memory tier's usage.
const PERIOD: Duration = Duration::from_millis(200);
/// Maximum number of stripes that are spilled in one batch. Shard writes and frees are blocked during a
/// batch.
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
        let mut ids = store.lru.oldest(STRIPES_MAX, None);
        if ids.is_empty() {
            break;
        }
        ids.sort_unstable();
        let exclusive = store.move_lock.write().unwrap_or_else(PoisonError::into_inner);
        let mut moving = Vec::new();
        for &id in &ids {
            moving.extend(shards::of_stripe(&store.db, id)?);
        }
        let mut replaced = Vec::new();
        let moved = store.shards.move_local(
            &moving,
            TargetTier::Disk,
            |at| at.tier == TierId::Memory,
            |_| true,
            &mut replaced,
        );
        drop(exclusive);
        moved.and(store.free_replaced(replaced))?;
        ids.iter().for_each(|&id| store.lru.remove(id));
        used = usage()?.0;
    }
    Ok(())
}
