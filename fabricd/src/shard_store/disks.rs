//! Disk management on a shard node. The node itself moves shards off draining disks, and from its fullest
//! disk to its emptiest. The leader rebuilds the shards of a failed disk.

use std::cell::Cell;
use std::collections::HashSet;
use std::path::Path;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_rpc::ShardName;
use kos_store::ShardDirStatus;
use kos_types::{Result, lock};

use super::state::ShardNodeState;
use crate::events::EventLog;
use crate::local::first_dir;
use crate::local::hung_disks::{self, DiskObserver};
use crate::local::location::{Destination, ShardLocation, TargetTier, TierId};
use crate::local::mover::MovePlan;
use crate::local::owner::{RebalanceProgress, ShardOwner};
use crate::local::shards::{self, ShardIndexEntry, Shards, Stray};
use crate::sync::thread::Stop;

/// Shards are moved between disks in batches. These constants limit how many index entries a batch scans and
/// how many bytes it moves.
const SHARDS_MAX: usize = 1024;
const BYTES_MAX: u64 = 16 << 20;
/// The worker moves shards for this long at a time. It then checks whether the list of disks has changed.
const ROUND: Duration = Duration::from_secs(2);
/// Interval between retries of a drain that is stuck.
const PERIOD: Duration = Duration::from_secs(10);

/// The progress of draining the node's disks.
#[derive(Default)]
pub(super) struct MigrationState {
    /// The last shard that was scanned. The next step continues after it.
    after: Option<ShardName>,
    /// Set if a disk's drain is stuck because some shards are unreadable. The value is the time at which the
    /// last attempt ended.
    stuck_at: Option<Instant>,
}

impl ShardOwner for ShardNodeState {
    const HAS_PEERS: bool = true;

    fn shards(&self) -> &Shards {
        &self.shards
    }

    fn events(&self) -> &EventLog {
        &self.events
    }

    fn sync_index(&self) -> Result<()> {
        Self::sync_index(self)
    }

    fn on_disk_failed(&self, dir: &Path) {
        if dir == self.state && first_dir::fail_over(self, dir) {
            self.has_moved.store(true, Ordering::Relaxed);
        }
    }

    fn redistribute(&self, stop: &Stop) -> Result<()> {
        let (mut drain, began, from) = (lock(&self.migration), Instant::now(), self.draining_dirs());
        let is_due = !from.is_empty() && drain.stuck_at.is_none_or(|at| at.elapsed() >= PERIOD);
        while is_due && began.elapsed() < ROUND && !stop.is_set() {
            drain.after = self.step(&from, |_| true, drain.after)?.last;
            if drain.after.is_none() {
                drain.stuck_at = (!self.unreadable.is_empty()).then(Instant::now);
                break;
            }
        }
        Ok(())
    }

    fn may_rebalance(&self) -> bool {
        self.draining_dirs().is_empty()
    }

    fn rebalance(
        &self,
        (from, to): (&[usize], &[usize]),
        after: Option<ShardName>,
    ) -> Result<RebalanceProgress> {
        self.step(from, |(_, dir)| to.contains(&dir), after)
    }

    fn settle_moves(&self) -> Result<()> {
        self.free_replaced(Vec::new())
    }

    fn resolve_stray(&self, stray: Stray) -> Result<()> {
        let is_adopted =
            self.examine_stray(stray).inspect_err(|_| lock(&self.shards.strays).push_back(stray))?;
        self.generation.fetch_add(is_adopted.into(), Ordering::Relaxed);
        Ok(())
    }
}

impl DiskObserver for ShardNodeState {
    fn event_log(&self) -> &EventLog {
        &self.events
    }

    fn statuses(&self) -> (Option<ShardDirStatus>, Vec<ShardDirStatus>) {
        (None, self.shards.tiers.statuses())
    }

    /// A new generation makes the leader compare this node's shards with the metadata.
    fn observe(&self, statuses: &[ShardDirStatus]) {
        let (current, mut known) =
            (hung_disks::conditions(statuses, Instant::now(), true), lock(&self.dir_conditions));
        if *known != current {
            *known = current;
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl ShardNodeState {
    /// Returns the shard directories that a drain has yet to empty.
    fn draining_dirs(&self) -> Vec<usize> {
        let tiers = &self.shards.tiers;
        let dirs = tiers.shard_dirs().into_iter().filter(|dir| tiers.is_draining(dir.number));
        dirs.filter(|dir| dir.bytes_shards > 0 || dir.failed.is_some()).map(|dir| dir.number).collect()
    }

    /// Moves one batch of shards to other disks. `from` lists the source directories, and `after` is the
    /// index entry at which the previous batch ended.
    fn step(
        &self,
        from: &[usize],
        allowed: impl Fn(Destination) -> bool,
        after: Option<ShardName>,
    ) -> Result<RebalanceProgress> {
        let is_moved =
            |location: &ShardLocation| location.tier == TierId::Disk && from.contains(&location.shard_dir);
        let (mut batch, mut bytes, mut last) = (Vec::new(), 0, None);
        let is_list_changed = Cell::new(false);
        let list_unreadable = |(id, index, location): ShardIndexEntry| {
            if self.shards.tiers.is_draining(location.shard_dir) && self.unreadable.insert((id, index)) {
                is_list_changed.set(true);
            }
        };
        for shard @ (id, index, location) in shards::after(&self.db, after, SHARDS_MAX)? {
            last = Some((id, index));
            if !is_moved(&location) {
                batch.push(shard);
            } else if self.shards.tiers.holds(&location) {
                batch.push(shard);
                bytes += location.location.len;
            } else {
                list_unreadable(shard);
            }
            if bytes >= BYTES_MAX {
                break;
            }
        }
        let plan = MovePlan {
            to: TargetTier::Disk,
            selects: &is_moved,
            allows: &allowed,
            on_damage: &|shard, _| {
                list_unreadable(shard);
                Ok(false)
            },
        };
        let mut replaced = Vec::new();
        // Requests to write or free shards wait only while the index is updated.
        let exclude = || self.move_lock.write().unwrap_or_else(PoisonError::into_inner);
        let moved = self.shards.move_local(&batch, &plan, exclude, &mut replaced);
        let left: HashSet<_> = replaced.iter().collect();
        for &(id, index, _) in batch.iter().filter(|shard| left.contains(&shard.2)) {
            is_list_changed.set(self.unreadable.remove((id, index)) | is_list_changed.get());
        }
        if is_list_changed.get() {
            // Tell the leader about the unreadable shards by incrementing the `generation` counter. When the
            // leader sees a new value, it asks this node to list its shards. The list omits unreadable
            // shards, so the leader rebuilds them.
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
        let bytes = replaced.iter().map(|old| 2 * old.location.len).sum();
        self.free_replaced(replaced).and(moved).map(|()| RebalanceProgress { bytes, last })
    }
}
