//! Rebalances disks by moving shards from the fullest disk to the emptiest, as long as each stripe stays
//! evenly spread.

use kos_core::read;
use kos_rpc::ShardName;
use kos_types::Result;

use super::Log;
use super::location::{TierId, WorkingPlaces};
use super::redundancy::has_room;
use super::repair::{HEAL_BYTES, Move};
use super::shards;
use super::stripes::Stripes;

/// Maximum number of index entries that one rebalancing step scans. Each step ends with a sync.
const SHARDS_MAX: usize = 4096;

/// The result of one rebalancing step.
pub(crate) struct Evened {
    /// Bytes read and written.
    pub(crate) bytes: u64,
    /// The last shard that was scanned, or `None` at the end of the index.
    pub(crate) last: Option<ShardName>,
}

impl Stripes {
    /// Runs one rebalancing step, scanning the index after the entry `after`. Moves shards from the shard
    /// directories `from` to the directories `to` if their stripes stay evenly spread.
    pub(crate) fn even(
        &self,
        (from, to): (&[usize], &[usize]),
        after: Option<ShardName>,
        log: &dyn Log,
    ) -> Result<Evened> {
        let (mut moves, mut mine, mut evened) = (Vec::new(), Vec::new(), Evened { bytes: 0, last: None });
        let live = &self.tiers().live();
        for (id, index, spot) in shards::after(&self.db, after, SHARDS_MAX)? {
            if evened.bytes >= HEAL_BYTES {
                break;
            }
            evened.last = Some((id, index));
            // A stripe that is being repaired is left for the next pass.
            if spot.tier == TierId::Disk && from.contains(&spot.place) && self.repairing().insert(id) {
                mine.push(id);
                if let Err(e) = self.prepare_move((id, index), (to, live), &mut moves, &mut evened.bytes) {
                    kos_types::log!("fabricd: cannot move stripe {:#x} off the fullest disk: {e}", id.0);
                }
            }
        }
        let put = self.put(moves, log);
        let mut repairing = self.repairing();
        for id in mine {
            repairing.remove(&id);
        }
        put.map(|()| evened)
    }

    fn prepare_move(
        &self,
        (id, index): ShardName,
        (to, live): (&[usize], &WorkingPlaces),
        moves: &mut Vec<Move>,
        bytes: &mut u64,
    ) -> Result<()> {
        let Some(record) = read::stripe(&*self.db, id)? else { return Ok(()) };
        let geometry = record.policy.geometry;
        // If the shards divide evenly among the disks, any move would put too many of them on one disk.
        if geometry.n().is_multiple_of(live.disk) {
            return Ok(());
        }
        let good = self.good(id, geometry, self.defects.damaged(id))?;
        let mut others = good.clone();
        others[usize::from(index)] = None;
        let allowed =
            |at| to.iter().any(|&place| at == (TierId::Disk, place)) && has_room(geometry, &others, live, at);
        // Leave stripes with missing shards to the rebuilder.
        if good.iter().any(Option::is_none) || !to.iter().any(|&place| allowed((TierId::Disk, place))) {
            return Ok(());
        }
        self.move_shard((id, index), &good, allowed, moves, bytes)
    }
}
