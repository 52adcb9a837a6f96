//! Shards that only metadata abandoned by a recovery may reference. They are set aside instead of freed.

use std::time::Duration;

use kos_copies::set_aside::now;
use kos_core::record::State;
use kos_core::{Tables, keys, read};
use kos_rpc::ShardName;
use kos_types::{Kind, Result};

use super::nodes::OtherNode;
use super::stripes::Stripes;
use crate::metadata::db::Db;

/// The key of the last batch of stripe ids that the abandoned metadata may have used, followed by the time of the recovery.
const LAST_BATCH: &[u8] = b"r";
/// A recovery skips this many batches. A leader opens one when it starts, and one for each million stripes.
const BATCHES_SKIPPED: u64 = 4096;
/// For this many seconds after a recovery, surplus shards of known stripes are set aside too. A restored backup does not know
/// where a rebuild has moved them.
const PLACEMENT_DOUBT_SECS: u64 = 7 * 24 * 3600;
/// The number of shards that a node copies for one request.
const SHARDS_MAX: usize = 32;

/// Records a recovery. Stripe ids of the abandoned metadata are not used again, so new shards cannot replace its shards.
pub(crate) fn note_recovery(db: &Db) -> Result<()> {
    let state = read::state(db)?;
    let batch = state.batch + BATCHES_SKIPPED;
    db.write([
        (keys::STATE.to_vec(), Some(State { batch, ..state }.encode())),
        (LAST_BATCH.to_vec(), Some([batch, now()].map(u64::to_be_bytes).concat())),
    ])
}

impl Stripes {
    /// Removes surplus shards from a node. Shards from before the last recovery are set aside if they may still be needed.
    pub(super) fn release(&self, node: &OtherNode, shards: &[ShardName], limit: Duration) -> Result<()> {
        let Some(recovery) = self.db.get(LAST_BATCH)? else { return node.client.free(shards, limit) };
        let (last_batch, is_recent) =
            (keys::field(&recovery, 0), now() < keys::field(&recovery, 8) + PLACEMENT_DOUBT_SECS);
        let (mut abandoned, mut surplus) = (Vec::new(), Vec::new());
        for &(id, index) in shards {
            if id.batch() <= last_batch && (is_recent || read::stripe(&*self.db, id)?.is_none()) {
                abandoned.push((id, index));
            } else {
                surplus.push((id, index));
            }
        }
        node.client.free(&surplus, limit)?;
        match abandoned.chunks(SHARDS_MAX).try_for_each(|shards| node.client.set_aside(shards, limit)) {
            // The comparison must finish, or the shards that the node lacks are never rebuilt. The next one tries again.
            Err(e) if e.kind() != Kind::TimedOut => {
                let name = node.client.node().name();
                kos_types::log!("fabricd: {name} cannot set shards aside, so they stay in place: {e}");
                Ok(())
            }
            done => done,
        }
    }
}
