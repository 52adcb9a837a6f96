//! Spills the least recently used shards of a shard node to disk when its memory tier is nearly full.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use kos_types::Result;

use super::Inner;
use crate::storage::eviction::{HIGH, LOW};
use crate::storage::shards;
use crate::sync::thread::Worker;

/// Interval between checks of the memory tier's usage.
const PERIOD: Duration = Duration::from_millis(200);
/// Maximum number of stripes that are spilled in one batch. Shard writes and frees are blocked during a
/// batch.
const STRIPES_MAX: usize = 32;

pub(super) fn start(store: Arc<Inner>) -> Result<Worker> {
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

fn round(store: &Inner) -> Result<()> {
    let usage = || store.shards.tiers.ram_usage();
    let (mut used, total) = usage()?;
    if used <= total / 100 * HIGH {
        return Ok(());
    }
    if let Some(near) = &store.near {
        near.shrink(used - total / 100 * LOW);
        used = usage()?.0;
    }
    while used > total / 100 * LOW {
        let mut ids = store.lru.oldest(STRIPES_MAX, None);
        if ids.is_empty() {
            break;
        }
        ids.sort_unstable();
        let nothing_changes = store.changing.write().unwrap_or_else(PoisonError::into_inner);
        let mut moving = Vec::new();
        for &id in &ids {
            moving.extend(shards::of_stripe(&store.db, id)?);
        }
        let left = store.shards.to_disk(&moving)?;
        drop(nothing_changes);
        // Free the copies in memory only after the updated index is durable.
        store.sync_index()?;
        left.iter().try_for_each(|spot| store.shards.tiers.free(spot))?;
        ids.iter().for_each(|&id| store.lru.remove(id));
        used = usage()?.0;
    }
    Ok(())
}
