//! Rebalances disks by moving shards from the fullest disk to the emptiest. A shard is moved only if its
//! stripe stays evenly spread across the disks.

use kos_core::read;
use kos_rpc::ShardName;
use kos_types::Result;

use super::StorageLog;
use super::redundancy::can_place;
use super::stripes::Stripes;
use crate::local::location::TierId;
use crate::local::mover::ShardMove;
use crate::local::owner::RebalanceProgress;
use crate::local::shards;
use crate::storage::placement_view::PlacementView;

/// Maximum number of index entries that one rebalancing step scans. Each step ends with a sync.
const SHARDS_MAX: usize = 4096;

impl Stripes {
    /// Runs one rebalancing step, which scans part of the shard index and moves shards between disks. A shard
    /// is moved only if its stripe stays evenly spread.
    ///
    /// `from` lists the source shard directories, and `to` lists the destinations. `after` is the last index
    /// entry that the previous step scanned.
    pub(crate) fn rebalance(
        &self,
        (from, to): (&[usize], &[usize]),
        after: Option<ShardName>,
        log: &dyn StorageLog,
    ) -> Result<RebalanceProgress> {
        let (mut moves, mut locked, mut progress) =
            (Vec::new(), Vec::new(), RebalanceProgress { bytes: 0, last: None });
        let live = &self.pool.placement_view();
        for (id, index, location) in shards::after(&self.db, after, SHARDS_MAX)? {
            if progress.bytes >= self.repair_batch_bytes() {
                break;
            }
            progress.last = Some((id, index));
            // Skip a stripe that is being repaired. The next scan of the index can move its shards.
            if location.tier == TierId::Disk
                && from.contains(&location.shard_dir)
                && self.repairing().insert(id)
            {
                locked.push(id);
                if let Err(e) = self.prepare_move((id, index), (to, live), &mut moves, &mut progress.bytes) {
                    kos_types::log!("fabricd: cannot move stripe {:#x} off the fullest disk: {e}", id.0);
                }
            }
        }
        let put = self.commit_moves(moves, log);
        let mut repairing = self.repairing();
        for id in locked {
            repairing.remove(&id);
        }
        put.map(|()| progress)
    }

    fn prepare_move(
        &self,
        (id, index): ShardName,
        (to, live): (&[usize], &PlacementView),
        moves: &mut Vec<ShardMove>,
        bytes: &mut u64,
    ) -> Result<()> {
        let Some(record) = read::stripe(&*self.db, id)? else { return Ok(()) };
        let geometry = record.policy.geometry;
        // Skip the stripe if its shards divide evenly among the disks, such as six shards on three disks.
        // Every disk must then hold the same number of them, so any move would make the spread uneven.
        if geometry.n().is_multiple_of(live.disk) {
            return Ok(());
        }
        let good = self.intact_locations(id, geometry, self.defects.damaged(id))?;
        let mut others = good.clone();
        others[usize::from(index)] = None;
        let allowed = |at| {
            to.iter().any(|&place| at == (TierId::Disk, place)) && can_place(geometry, &others, live, at)
        };
        // Leave stripes with missing shards to the rebuilder.
        if good.iter().any(Option::is_none) || !to.iter().any(|&place| allowed((TierId::Disk, place))) {
            return Ok(());
        }
        self.move_shard((id, index), &good, allowed, moves, bytes)
    }
}
