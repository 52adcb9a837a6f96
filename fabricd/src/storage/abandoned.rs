//! Protects shards after the metadata has been rolled back, either by `kos recover` or because the leader was
//! restored from a disk image.
//!
//! The newer metadata that the rollback discarded is called *abandoned*. It may reference shards that the
//! current metadata does not. Such shards are *set aside* instead of being freed: the node stops using them,
//! but keeps them for `kos rescue`.
//!
//! Stripe IDs are allocated in consecutively numbered ranges, called *batches*. A stripe's batch number
//! therefore shows whether it was written before or after a rollback.

use std::time::Duration;

use kos_core::record::StateRecord;
use kos_core::{Changes, MetadataRead, keys, read};
use kos_replication::set_aside::now;
use kos_replication::{Divergence, RECOVERY_TERMS};
use kos_rpc::ShardName;
use kos_types::{Kind, Result, StripeId};

use super::nodes::RemoteNode;
use super::reconcile::ReconcileOutcome;
use super::stripes::Stripes;
use crate::metadata::branch::Branch;
use crate::metadata::db::MetadataStore;

/// The database key under which the latest `kos recover` is recorded. A recovery can roll the metadata back
/// to an older state. The value has three fields:
/// - The highest batch that may have been used before the recovery. A batch is a numbered range of stripe
///   IDs.
/// - The time of the recovery.
/// - The ID of the recovered cluster.
const LAST_BATCH: &[u8] = b"r";
/// The database key that records the latest precautionary skip of stripe IDs.
///
/// A leader sometimes starts without proof that it has every acknowledged metadata change. Missing changes
/// may have allocated stripe IDs, so the leader skips ahead to avoid reusing them. Stripe IDs are allocated
/// in numbered ranges, called batches.
///
/// The value has four fields:
/// - The last batch that the leader knew to be in use.
/// - The last batch that it skipped.
/// - The time of the skip.
/// - The ID of the [`kos_replication::Lineage`]. Each such start begins a new branch of the metadata's
///   history, and this ID names the branch.
const LINEAGE: &[u8] = b"v";

/// The number of batches (ranges of stripe IDs) that are skipped after `kos recover`, so that no ID is used
/// twice. For scale: a leader uses one batch when it starts, and one more per million stripes.
const BATCHES_SKIPPED: u64 = 4096;
/// For this many seconds after `kos recover`, the leader does not free a shard that it finds on an unexpected
/// node. It saves the shard for `kos rescue` instead.
///
/// The shard may be valid, and the restored metadata outdated. A rebuild may have moved the shard after the
/// backup was taken.
const PLACEMENT_DOUBT_SECS: u64 = 7 * 24 * 3600;
/// For this many seconds after a possible metadata rollback, compaction avoids rewriting the stripes from
/// before the rollback. A machine or disk that is still offline may return with newer metadata, which may
/// reference those stripes.
const RETURN_SECS: u64 = 7 * 24 * 3600;
/// The maximum number of shards in one request to set shards aside. The receiving node copies each shard to
/// keep it for `kos rescue`. Copying takes time, so the limit is low.
const SHARDS_MAX: usize = 32;

fn fields<const N: usize>(tables: &impl MetadataRead, key: &[u8]) -> Result<Option<[u64; N]>> {
    Ok(tables.get(key)?.map(|value| std::array::from_fn(|nth| keys::field(&value, 8 * nth))))
}

/// Whether a stripe was written before the latest metadata recovery. If so, the metadata that the recovery
/// discarded may still reference the stripe.
pub(super) fn precedes_recovery(tables: &impl MetadataRead, id: StripeId) -> Result<bool> {
    Ok(fields(tables, LAST_BATCH)?.is_some_and(|[last]| id.batch() <= last))
}

/// Returns two metadata changes that skip a range of stripe IDs. The IDs are allocated in numbered ranges,
/// called batches.
///
/// - One change marks all batches up to the given one as used.
/// - The other stores a record of the skip. The `key` and `note` arguments are that record's key and value.
fn skip_to(state: StateRecord, batch: u64, key: &[u8], note: &[u64]) -> Changes {
    let note = note.iter().flat_map(|field| field.to_be_bytes()).collect();
    Changes::from([
        (keys::STATE.to_vec(), Some(StateRecord { batch, ..state }.encode())),
        (key.to_vec(), Some(note)),
    ])
}

/// Returns the metadata changes that record a run of `kos recover`.
///
/// The changes also skip ahead in the stripe IDs, because the discarded metadata may have used the next IDs
/// already. Reusing them would overwrite its shards. `skipped` is the number of batches (ranges of stripe
/// IDs) to skip.
pub(crate) fn recovery(tables: &impl MetadataRead, skipped: u64, cluster: u64) -> Result<Changes> {
    let (state, mut branch) = (read::state(tables)?, Branch::read(tables)?);
    let batch = state.batch + skipped;
    branch.recovered = now().max(branch.recovered + 1);
    Ok(branch.added_to(skip_to(state, batch, LAST_BATCH, &[batch, now(), cluster])))
}

/// Records in the metadata that this cluster was restored by `kos recover`. Returns false, and does nothing,
/// if there was no recovery or it is already recorded.
pub(crate) fn record_recovery(db: &MetadataStore) -> Result<bool> {
    let Some(record) = db.leadership().and_then(kos_replication::LeaderHandle::cluster_state) else {
        return Ok(false);
    };
    // Check whether the cluster has been recovered with `kos recover`. After a recovery, shards that only the
    // discarded metadata references must be kept. Release 0.1.0 deleted such shards, so ignore its
    // recoveries.
    //
    // Later releases advance the election term by `RECOVERY_TERMS` in a recovery. A lower term therefore
    // identifies a recovery by release 0.1.0.
    let is_recovered = !record.before.is_empty() && record.term(0) >= RECOVERY_TERMS;
    if !is_recovered || fields(db, LAST_BATCH)?.is_some_and(|[_, _, cluster]| cluster == record.id) {
        return Ok(false);
    }
    db.write(recovery(db, BATCHES_SKIPPED, record.id)?)?;
    Ok(true)
}

/// Skips ahead in the stripe IDs if the metadata may have been rolled back. Otherwise, new stripes could
/// reuse the IDs of existing shards.
///
/// A rollback is possible when a leader starts without proof that its metadata is the newest. Such a start
/// begins a new branch of the metadata history, called a [`kos_replication::Lineage`]. The IDs are skipped
/// once for each new branch.
///
/// Stripe IDs are allocated in ranges, called batches. The number of batches to skip is the number of seconds
/// since the previous skip, modulo `BATCHES_SKIPPED`. Using the clock has two benefits:
/// - Two starts from the same disk image happen at different times, so they get different batches.
/// - A node that keeps restarting skips at most one batch per second.
pub(crate) fn record_lineage(db: &MetadataStore) -> Result<()> {
    let Some(lead) = db.leadership() else { return Ok(()) };
    let (id, [_, _, time, noted]) =
        (lead.replica_db()?.lineage()?.id, fields(db, LINEAGE)?.unwrap_or_default());
    if id == noted {
        return Ok(());
    }
    let state = read::state(db)?;
    let (opened, batch) = (state.batch, state.batch + now().abs_diff(time) % BATCHES_SKIPPED);
    let mut branch = Branch::read(db)?;
    branch.restarted = now().max(branch.restarted + 1);
    db.write(branch.added_to(skip_to(state, batch, LINEAGE, &[opened, batch, now(), id])))
}

/// Whether another machine may hold metadata changes that this leader lacks. That can happen if the leader's
/// metadata was rolled back.
///
/// The `divergence` argument says whether any member has reported such changes. While that is unknown, the
/// result depends on `age`, the number of seconds since the possible rollback. It is true until `RETURN_SECS`
/// have passed.
const fn may_have_diverged(divergence: Divergence, age: u64) -> bool {
    match divergence {
        Divergence::None => false,
        Divergence::Unknown => age < RETURN_SECS,
        Divergence::Found => true,
    }
}

impl Stripes {
    /// Determines which stripes `kos rescue` may need after a metadata rollback. The rollback discarded newer
    /// metadata, which may still reference existing stripes.
    ///
    /// Stripe IDs are allocated in numbered ranges, called batches. Returns the highest batch that may
    /// contain such a stripe. Returns `None` if no discarded metadata is expected to exist.
    pub(crate) fn last_shared_batch(&self) -> Result<Option<u64>> {
        let db = &*self.db;
        let recovery =
            fields(db, LAST_BATCH)?.and_then(|[last, time]| (now() < time + RETURN_SECS).then_some(last));
        let (Some(lead), Some([opened, _, time])) = (db.leadership(), fields(db, LINEAGE)?) else {
            return Ok(recovery);
        };
        let unreachable = self.pool.nodes().unreachable();
        let divergence = lead.divergence(|node| unreachable.contains(&node))?;
        Ok(recovery.max(may_have_diverged(divergence, now().saturating_sub(time)).then_some(opened)))
    }

    /// Removes shards from a node because the metadata does not reference them. Each shard has one of three
    /// outcomes:
    /// - Normally, it is freed.
    /// - After a metadata rollback, the discarded metadata may still reference it. The node then keeps it for
    ///   `kos rescue`.
    /// - Sometimes the leader cannot tell which case applies until every machine has responded. The shard
    ///   then stays in place, and is added to `outcome.undecided`.
    pub(super) fn release(
        &self,
        node: &RemoteNode,
        shards: &[ShardName],
        limit: Duration,
        outcome: &mut ReconcileOutcome,
    ) -> Result<()> {
        let (db, current) = (&*self.db, read::state(&*self.db)?.batch);
        let (recovery, lineage) = (fields(db, LAST_BATCH)?, fields(db, LINEAGE)?);
        let (mut abandoned, mut doubtful, mut surplus) = (Vec::new(), Vec::new(), Vec::new());
        for &(id, index) in shards {
            let (batch, is_unknown) = (id.batch(), read::stripe(db, id)?.is_none());
            let precedes_recovery = recovery.is_some_and(|[last, time]| {
                batch <= last && (is_unknown || now() < time + PLACEMENT_DOUBT_SECS)
            });
            let was_never_opened = batch > current
                || lineage.is_some_and(|[opened, skipped]| opened < batch && batch <= skipped);
            if precedes_recovery || was_never_opened {
                abandoned.push((id, index));
            } else if is_unknown && lineage.is_some_and(|[opened, _]| batch <= opened) {
                doubtful.push((id, index));
            } else {
                surplus.push((id, index));
            }
        }
        if let Some(lead) = db.leadership().filter(|_| !doubtful.is_empty()) {
            let unreachable = self.pool.nodes().unreachable();
            match lead.divergence(|node| unreachable.contains(&node))? {
                Divergence::None => surplus.append(&mut doubtful),
                Divergence::Found => abandoned.append(&mut doubtful),
                Divergence::Unknown => {}
            }
        }
        if !surplus.is_empty() {
            node.client.free(&surplus, limit)?;
            outcome.freed += surplus.len() as u64;
        }
        let mut failure = None;
        for shards in abandoned.chunks(SHARDS_MAX) {
            match node.client.set_aside(shards, limit) {
                // Remember this error but continue. The caller is comparing the node's shards with the
                // metadata. If that comparison were aborted, the node's missing shards would never be found
                // and rebuilt. The next comparison retries the failed request.
                Err(e) if !matches!(e.kind(), Kind::TimedOut | Kind::Stale) => failure = Some(e),
                Err(e) => return Err(e),
                Ok(()) => outcome.freed += shards.len() as u64,
            }
        }
        if let Some(e) = failure {
            let name = node.client.node().name();
            let what = format!("{name} cannot set some shards aside, so they stay in place: {e}");
            self.events.add("set-aside", &what);
        }
        outcome.postpone(&doubtful);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_member_delays_compaction_for_a_week_and_a_set_aside_replica_until_it_expires() {
        let at = |age| {
            [Divergence::None, Divergence::Unknown, Divergence::Found]
                .map(|found| may_have_diverged(found, age))
        };
        assert_eq!(at(RETURN_SECS - 1), [false, true, true]);
        assert_eq!(at(RETURN_SECS), [false, false, true]);
    }
}
