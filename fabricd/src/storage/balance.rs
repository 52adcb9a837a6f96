//! Evens out how full disks are: where the spread of a stripe leaves a choice, shards go from the fullest disk to the emptiest.

use kos_core::read;
use kos_rpc::ShardName;
use kos_types::Result;

use super::Log;
use super::location::{TierId, WorkingPlaces};
use super::redundancy::has_room;
use super::repair::{HEAL_BYTES, Move};
use super::shards;
use super::stripes::Stripes;

/// Shards looked at between two syncs.
const SHARDS_MAX: usize = 4096;

/// How far one step came.
pub(crate) struct Evened {
    /// Bytes read and written.
    pub(crate) bytes: u64,
    /// The last shard that was looked at; none at the end of the index.
    pub(crate) last: Option<ShardName>,
}

impl Stripes {
    /// Move shards behind `after` from some places of the disk tier to others, where their stripes stay as well spread.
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
            // One that is under repair is seen to in the next pass.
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
        // Each disk has its full share: there is nothing to choose.
        if geometry.n().is_multiple_of(live.disk) {
            return Ok(());
        }
        let good = self.good(id, geometry, self.defects.damaged(id))?;
        let mut others = good.clone();
        others[usize::from(index)] = None;
        let allowed =
            |at| to.iter().any(|&place| at == (TierId::Disk, place)) && has_room(geometry, &others, live, at);
        // What lacks any is the rebuilder's.
        if good.iter().any(Option::is_none) || !to.iter().any(|&place| allowed((TierId::Disk, place))) {
            return Ok(());
        }
        self.move_shard((id, index), &good, allowed, moves, bytes)
    }
}
