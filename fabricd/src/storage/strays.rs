//! Handles *stray* shards: copies in this node's own tiers that the shard index does not list.
//!
//! A disk returns with strays if its shards were rebuilt, or a backup was restored, while it was missing. A
//! failed move leaves strays too. A stray may be the last good copy of its shard, so it is freed only under
//! the rules for the surplus shards of other nodes.

use std::path::Path;

use kos_core::read;
use kos_types::{Result, lock};

use super::safety::SurplusDecision;
use super::stripes::Stripes;
use super::{StorageLog, abandoned};
use crate::local::location::TierId;
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;
use crate::local::shards::{Shards, Stray};

impl Stripes {
    /// Handles a stray, which is a copy of a shard that the index does not list. The stray is freed, put back
    /// into use, or saved below `data_dir` for `kos rescue`. If its stripe may need it later, it is queued
    /// again.
    pub(crate) fn resolve_stray(
        &self,
        local: &Shards,
        stray: Stray,
        data_dir: &Path,
        log: &dyn StorageLog,
    ) -> Result<()> {
        let Stray { name: (id, index), location, .. } = stray;
        if !self.repairing().insert(id) {
            lock(&local.strays).push_back(stray);
            return Ok(());
        }
        let decision = self.decide_stray(local, stray, data_dir).and_then(|decision| {
            if decision == SurplusDecision::Free {
                // Sync the metadata before freeing this copy. A power cut could otherwise undo the change
                // that made the copy unnecessary.
                self.db.check_writable().and_then(|()| log.sync())?;
            }
            Ok((decision, local.locate(id, index)?))
        });
        let resolved = match decision {
            // Keep this copy, because the index now points to it. The commit that moved the shard here
            // reported an error, but has taken effect after all.
            Ok((_, current)) if current == Some(location) => Ok(()),
            Ok((SurplusDecision::Free, _)) => {
                self.pool.free(&[location]);
                Ok(())
            }
            Ok((SurplusDecision::Adopt, old)) => {
                self.publish_moves(vec![ShardMove { id, index, old, new: location, is_repair: false }], log)
            }
            kept => {
                lock(&local.strays).push_back(Stray { is_new: stray.is_new && kept.is_err(), ..stray });
                kept.map(drop)
            }
        };
        self.repairing().remove(&id);
        resolved
    }

    /// Decides whether to free, use or keep a copy of a shard that the index does not list. If only `kos
    /// rescue` can use the copy, saves it below `data_dir` and returns `Free`.
    fn decide_stray(&self, local: &Shards, stray: Stray, data_dir: &Path) -> Result<SurplusDecision> {
        let Stray { name, location, is_doubtful, is_new } = stray;
        let Some(stripe) = read::stripe(&*self.db, name.0)? else {
            if abandoned::precedes_recovery(&*self.db, name.0)? {
                local.copy_aside(name, location, data_dir)?;
            }
            return Ok(SurplusDecision::Free);
        };
        let mut decision = self.decide_surplus(location, name, &stripe, &self.pool.placement_view())?;
        if decision == SurplusDecision::Keep && is_new {
            // Check the stripe for damage that no read has found yet, and then decide again. This extra copy
            // may be able to replace a damaged shard.
            self.confirm_shards(name, &self.intact_locations(name.0, stripe.policy.geometry, 0)?)?;
            decision = self.decide_surplus(location, name, &stripe, &self.pool.placement_view())?;
        }
        let blocks_drain = location.tier == TierId::Disk && local.tiers.is_draining(location.shard_dir);
        Ok(match decision {
            SurplusDecision::Keep if blocks_drain && local.check(name.0, name.1).is_ok() => {
                SurplusDecision::Free
            }
            SurplusDecision::Adopt if is_doubtful || !local.is_intact_at(name, location, &stripe) => {
                SurplusDecision::Keep
            }
            decision => decision,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kos_types::StripeId;
    use kos_types::limits::BLOCK_BYTES;

    use super::*;
    use crate::events::EventLog;
    use crate::local::location::TargetTier;
    use crate::local::shards::key;

    use crate::storage::pool::{Backend, Pool};

    #[test]
    fn hung_moves_leave_their_unused_copies_as_strays_before_garbage_is_collected() {
        let dir = tempfile::tempdir().expect("a directory");
        let dirs = [dir.path().to_owned()];
        let db = Arc::new(crate::metadata::open(&dirs, false, |_| ()).expect("opens"));
        let events = Arc::new(EventLog::open(&dirs[0].join("log/events")).expect("opens"));
        let opened = Shards::open(&db, Vec::new(), &kos_rpc::Disks::initial(&dirs), (&dirs[0], 0), &events);
        let local = Arc::new(opened.expect("opens").0);
        let stripes = Stripes::new(
            Pool::new(Backend::Local(Arc::clone(&local))),
            Arc::clone(&db),
            Arc::default(),
            events,
        )
        .expect("opens");
        let (id, copy) = (StripeId(1), || {
            local.tiers.append(TargetTier::Disk, 0, &[], &[&[1; BLOCK_BYTES]]).expect("appends")
        });
        let [landed, lost] =
            [0, 1].map(|index| ShardMove { id, index, old: Some(copy()), new: copy(), is_repair: false });
        lock(&stripes.unsettled_moves).extend([landed, lost]);
        db.write([(key(id, 0), landed.new.encode()), (key(id, 1), lost.old.expect("a copy").encode())])
            .expect("writes");

        stripes.collect(&[], |_| db.write([(key(id, 0), None), (key(id, 1), None)])).expect("collects");
        stripes.settle_moves().expect("settles");
        let strays: Vec<_> = lock(&local.strays).iter().map(|stray| Some(stray.location)).collect();
        assert_eq!(strays, [Some(lost.new), landed.old]);
    }
}
