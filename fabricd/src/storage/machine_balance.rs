//! Moves shards from fuller machines to emptier ones. `kos_core::placement` chooses the moves.

use kos_code::{shard, stripe};
use kos_core::placement::Domain;
use kos_core::{MetadataRead as _, keys, read, record};
use kos_rpc::ShardName;
use kos_types::{Class, Geometry, NodeId, Result, StripeId, map_unordered};

use super::StorageLog;
use super::redundancy::can_place;
use super::stripes::Stripes;
use crate::local::mover::ShardMove;

/// The most stripes that one step examines, and the most that it moves a shard of for each machine.
const SCANNED_MAX: usize = 8192;
const MOVED_MAX: usize = 64;

/// A shard, and the machine to which it should move.
type PlannedMove = (ShardName, Domain);

/// The outcome of one step of balancing.
pub(crate) struct BalanceStep {
    /// The bytes that were read and written.
    pub(crate) bytes: u64,
    /// The stripe with which to continue, or `None` after the last one.
    pub(crate) next: Option<StripeId>,
}

impl Stripes {
    /// Examines the stripes from `first` on, and moves at most one shard of each.
    pub(crate) fn balance_machines(&self, first: StripeId, log: &dyn StorageLog) -> Result<BalanceStep> {
        let (mut planned, next) = self.plan_balance(first)?;
        // A stripe that is being repaired can move in the next pass.
        planned.retain(|((id, _), _)| self.repairing().insert(*id));
        let (mut moves, mut bytes, mut result) = (Vec::new(), 0, Ok(()));
        for copied in map_unordered(&planned, self.repair_threads(), |&(shard, to)| self.copy_to(shard, to)) {
            match copied {
                Ok((copies, copied_bytes)) => {
                    moves.extend(copies);
                    bytes += copied_bytes;
                }
                Err(e) => result = Err(e),
            }
        }
        let committed = if moves.is_empty() { Ok(()) } else { self.commit_moves(moves, log) };
        let mut repairing = self.repairing();
        for ((id, _), _) in &planned {
            repairing.remove(id);
        }
        // A shard that cannot be read must not keep the later stripes from moving.
        if let Err(e) = result {
            kos_types::log!("fabricd: cannot move a shard to an emptier machine: {e}");
        }
        committed.map(|()| BalanceStep { bytes, next })
    }

    /// Returns the shards to move with their destinations, and the stripe with which to continue.
    fn plan_balance(&self, first: StripeId) -> Result<(Vec<PlannedMove>, Option<StripeId>)> {
        let (nodes, machines) = (self.pool.nodes(), self.repair_machines());
        let (domains, bytes_max) = (nodes.domains(), self.repair_batch_bytes());
        let (mut pool, mut planned, mut bytes, mut next) = (nodes.disk_pool(&domains), Vec::new(), 0, None);
        for (key, value) in
            self.db.scan(&keys::stripe(first), &keys::prefix_end(keys::STRIPES), SCANNED_MAX)?
        {
            if planned.len() >= MOVED_MAX * machines || bytes >= bytes_max {
                break;
            }
            let (id, record) = (StripeId(keys::field(&key, 1)), record::Stripe::decode(&value)?);
            let code = record.policy.geometry;
            next = id.0.checked_add(1).map(StripeId);
            // A shard of another class may be in memory, and its move would put it into the memory of the destination.
            if record.policy.class != Class::Disk || self.defects.contains(id) {
                continue;
            }
            let holders: Vec<_> =
                (0..).take(code.n()).map(|index| domains.of(record.placement.node(index))).collect();
            let shard_bytes = stored_bytes(code, record.len);
            if let Some((index, to)) = pool.plan_move(code, &holders, shard_bytes) {
                planned.push(((id, index as u8), to));
                bytes += 2 * shard_bytes;
            }
        }
        Ok((planned, next))
    }

    /// Copies a shard of a complete stripe to a machine. Returns the copy, and the bytes that were read and written.
    fn copy_to(&self, (id, index): ShardName, to: Domain) -> Result<(Vec<ShardMove>, u64)> {
        let (mut moves, mut bytes) = (Vec::new(), 0);
        let Some(record) = read::stripe(&*self.db, id)? else { return Ok((moves, bytes)) };
        let (code, live) = (record.policy.geometry, &self.pool.placement_view());
        let good = self.intact_locations(id, code, self.defects.damaged(id))?;
        let mut others = good.clone();
        others[usize::from(index)] = None;
        let allowed =
            |at: (_, usize)| live.domains.of(NodeId(at.1 as u16)) == to && can_place(code, &others, live, at);
        if good.iter().all(Option::is_some) {
            self.move_shard((id, index), &good, allowed, &mut moves, &mut bytes)?;
        }
        Ok((moves, bytes))
    }
}

/// Returns the size of a stripe's shards without compression.
fn stored_bytes(code: Geometry, len: u64) -> u64 {
    shard::stored_len(stripe::shard_len(code, len as usize)) as u64
}
