//! Shards that only metadata abandoned by a recovery may reference. They are set aside instead of freed.

use std::time::Duration;

use kos_core::record::State;
use kos_core::{Tables, keys, read};
use kos_rpc::ShardName;
use kos_types::Result;

use super::nodes::OtherNode;
use super::stripes::Stripes;
use crate::metadata::db::Db;

/// The key of the last batch of stripe ids that the abandoned metadata may have used.
const LAST_BATCH: &[u8] = b"r";
/// A recovery skips this many batches. A leader opens one when it starts, and one for each million stripes.
const BATCHES_SKIPPED: u64 = 4096;
/// The number of shards that a node copies for one request.
const SHARDS_MAX: usize = 32;

/// Records a recovery. Stripe ids of the abandoned metadata are not used again, so new shards cannot replace its shards.
pub(crate) fn note_recovery(db: &Db) -> Result<()> {
    let state = read::state(db)?;
    let batch = state.batch + BATCHES_SKIPPED;
    db.write([
        (keys::STATE.to_vec(), Some(State { batch, ..state }.encode())),
        (LAST_BATCH.to_vec(), Some(batch.to_be_bytes().to_vec())),
    ])
}

impl Stripes {
    /// Removes surplus shards from a node. Shards of unknown stripes from before the last recovery are set aside.
    pub(super) fn release(&self, node: &OtherNode, shards: &[ShardName], limit: Duration) -> Result<()> {
        let last_batch = self.db.get(LAST_BATCH)?.map(|bytes| keys::field(&bytes, 0));
        let (mut abandoned, mut surplus) = (Vec::new(), Vec::new());
        for &(id, index) in shards {
            if Some(id.batch()) <= last_batch && read::stripe(&*self.db, id)?.is_none() {
                abandoned.push((id, index));
            } else {
                surplus.push((id, index));
            }
        }
        node.client.free(&surplus, limit)?;
        abandoned.chunks(SHARDS_MAX).try_for_each(|shards| node.client.set_aside(shards, limit))
    }
}
