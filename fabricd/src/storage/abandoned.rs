//! Protects shards after the metadata has gone back in time, through a recovery or a leader restored from a
//! disk image. The abandoned, newer metadata may reference shards that the current metadata does not. Such
//! shards are set aside for `kos rescue` instead of being freed.

use std::time::Duration;

use kos_core::record::StateRecord;
use kos_core::{Changes, MetadataRead, keys, read};
use kos_replication::set_aside::now;
use kos_replication::{Divergence, RECOVERY_TERMS};
use kos_rpc::ShardName;
use kos_types::{Kind, Result};

use super::nodes::RemoteNode;
use super::reconcile::ReconcileOutcome;
use super::stripes::Stripes;
use crate::metadata::db::MetadataStore;

/// The key of the recovery record. Its value holds the last batch of stripe ids that the abandoned metadata
/// may have used, the time of the recovery, and the id of the recovered cluster.
const LAST_BATCH: &[u8] = b"r";
/// The key of the record written at the start of the current [`kos_replication::Lineage`]. Its value holds the
/// last batch of stripe ids that was opened, the last batch that was skipped, the time, and the lineage's id.
const LINEAGE: &[u8] = b"v";
/// The number of stripe id batches that a recovery skips, to avoid reusing ids. A leader opens one batch when
/// it starts, and one per million stripes.
const BATCHES_SKIPPED: u64 = 4096;
/// For this many seconds after a recovery, surplus shards of known stripes are set aside too. A restored backup does not know
/// where a rebuild has moved them.
const PLACEMENT_DOUBT_SECS: u64 = 7 * 24 * 3600;
/// For this many seconds after the metadata may have gone back in time, compaction assumes that abandoned
/// metadata exists on a machine or disk that has not returned yet.
const RETURN_SECS: u64 = 7 * 24 * 3600;
/// Maximum number of shards in one set-aside request. The node has to copy each of them.
const SHARDS_MAX: usize = 32;

fn fields<const N: usize>(tables: &impl MetadataRead, key: &[u8]) -> Result<Option<[u64; N]>> {
    Ok(tables.get(key)?.map(|value| std::array::from_fn(|nth| keys::field(&value, 8 * nth))))
}

/// Returns the metadata changes that skip all stripe id batches up to `batch` and store `note` under `key`.
fn skip_to(state: StateRecord, batch: u64, key: &[u8], note: &[u64]) -> Changes {
    let note = note.iter().flat_map(|field| field.to_be_bytes()).collect();
    Changes::from([
        (keys::STATE.to_vec(), Some(StateRecord { batch, ..state }.encode())),
        (key.to_vec(), Some(note)),
    ])
}

/// The changes that record a recovery. They skip stripe ids, so that new shards cannot replace those of the abandoned metadata.
pub(crate) fn recovery(state: StateRecord, skipped: u64, cluster: u64) -> Changes {
    let batch = state.batch + skipped;
    skip_to(state, batch, LAST_BATCH, &[batch, now(), cluster])
}

/// If this cluster was created by a recovery that no leader has recorded yet, records it and returns true.
pub(crate) fn record_recovery(db: &MetadataStore) -> Result<bool> {
    let Some(record) = db.leadership().and_then(kos_replication::LeaderHandle::cluster_state) else {
        return Ok(false);
    };
    // Ignore a recovery by release 0.1.0, recognizable because it skipped no terms. It has already deleted
    // the abandoned shards.
    let is_recovered = !record.before.is_empty() && record.term(0) >= RECOVERY_TERMS;
    if !is_recovered || fields(db, LAST_BATCH)?.is_some_and(|[_, _, cluster]| cluster == record.id) {
        return Ok(false);
    }
    db.write(recovery(read::state(db)?, BATCHES_SKIPPED, record.id))?;
    Ok(true)
}

/// Skips stripe ids if a new lineage has begun: the metadata may be older than the shards.
///
/// The number of skipped batches follows the clock. Two starts from the same disk image therefore use different batches, and a
/// node that restarts in a loop uses at most one for each second.
pub(crate) fn record_lineage(db: &MetadataStore) -> Result<()> {
    let Some(lead) = db.leadership() else { return Ok(()) };
    let (id, [_, _, time, noted]) =
        (lead.replica_db()?.lineage()?.id, fields(db, LINEAGE)?.unwrap_or_default());
    if id == noted {
        return Ok(());
    }
    let state = read::state(db)?;
    let (opened, batch) = (state.batch, state.batch + now().abs_diff(time) % BATCHES_SKIPPED);
    db.write(skip_to(state, batch, LINEAGE, &[opened, batch, now(), id]))
}

/// Whether abandoned metadata may exist, `age` seconds after the current lineage began.
const fn may_have_diverged(divergence: Divergence, age: u64) -> bool {
    match divergence {
        Divergence::None => false,
        Divergence::Unknown => age < RETURN_SECS,
        Divergence::Found => true,
    }
}

impl Stripes {
    /// Returns the last batch of stripe ids whose live stripes abandoned metadata may reference too.
    pub(crate) fn last_shared_batch(&self) -> Result<Option<u64>> {
        let db = &*self.db;
        let recovery =
            fields(db, LAST_BATCH)?.and_then(|[last, time]| (now() < time + RETURN_SECS).then_some(last));
        let (Some(lead), Some([opened, _, time])) = (db.leadership(), fields(db, LINEAGE)?) else {
            return Ok(recovery);
        };
        let unreachable = self.tiers().nodes.unreachable();
        let divergence = lead.divergence(|node| unreachable.contains(&node))?;
        Ok(recovery.max(may_have_diverged(divergence, now().saturating_sub(time)).then_some(opened)))
    }

    /// Removes unreferenced shards from a node: sets aside those that abandoned metadata may need, and frees
    /// the others. Shards that cannot be classified until every machine has responded are reported as
    /// undecided.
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
            let unreachable = self.tiers().nodes.unreachable();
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
                // Reconciliation must finish despite this error, or the node's missing shards would never be
                // rebuilt. The next reconciliation tries again.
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
        outcome.undecided.extend(doubtful);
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
