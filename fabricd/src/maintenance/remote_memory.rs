//! Moves pinned and recently read stripes back into the memory of a cluster's nodes, and keeps the leader's
//! record of each share's usage up to date. A share is a named portion of the memory tier.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::read;
use kos_rpc::TierMove;
use kos_types::{Class, Error, Kind, Pin, Policy, Result, Share, StripeId};

use crate::committer::NodeState;
use crate::local::memory_pressure::LOW_WATERMARK;
use crate::storage::eviction::STRIPES_MAX;
use crate::sync::thread::{Stop, Worker};

/// The pause between two rounds.
const PERIOD: Duration = Duration::from_millis(200);
/// The pause after a failed round. It is also the minimum pause between two checks of which stripes the nodes
/// hold in memory.
const RETRY: Duration = Duration::from_secs(5);
/// After a check of the nodes' memory, the pause is extended by the check's duration times this factor, but
/// by at most `PAUSE_MAX`.
const PAUSE_TIMES: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// The number of stripes that one request moves. It is low so that a slow disk finishes within the timeout.
const MOVES_MAX: usize = 8;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("promoter", move |stop| {
        let nodes = node.stripes.pool.nodes();
        let (mut pause, mut surveyed, mut next_survey) = (PERIOD, Vec::new(), Instant::now());
        while stop.sleep(pause) {
            if !node.db.has_lease() {
                continue;
            }
            if let Err(e) = count_pinned(&node, stop) {
                kos_types::log!("fabricd: cannot count the pinned stripes: {e}; retrying in {RETRY:?}");
                pause = RETRY;
                continue;
            }
            if node.stripes.has_pending_checks() {
                continue;
            }
            let mut result =
                promote(&node, &node.stripes.lru.take_promotions(STRIPES_MAX), Pin::None, stop).map(drop);
            // Detect whether a node has restarted or shards were rebuilt. Either can change what the nodes
            // hold in memory, so all stripes must then be scanned again.
            let members = nodes.all();
            let runs =
                members.iter().map(|node| if node.accepts_shards() { node.status().incarnation } else { 0 });
            let current: Vec<_> = runs.chain([node.counters.rebuild_bytes.load(Ordering::Relaxed)]).collect();
            let began = Instant::now();
            if began >= next_survey {
                let checked = if current == surveyed {
                    recount_shares(&node, stop)
                } else {
                    surveyed.clear();
                    survey_all(&node, stop).map(|is_complete| {
                        if is_complete {
                            surveyed = current;
                        }
                    })
                };
                result = result.and(checked);
                next_survey = Instant::now() + RETRY + (began.elapsed() * PAUSE_TIMES).min(PAUSE_MAX);
            }
            pause = result.map_or_else(
                |e| {
                    kos_types::log!(
                        "fabricd: cannot move data back into the memory tier: {e}; retrying in {RETRY:?}"
                    );
                    RETRY
                },
                |()| PERIOD,
            );
        }
    })
}

/// Updates the usage of each share (named portion of the memory tier). Asks the nodes where the share's
/// unpinned stripes are, because the nodes may have moved some to disk.
fn recount_shares(node: &NodeState, stop: &Stop) -> Result<()> {
    let (shares, pinned) = (&node.stripes.pool.shares, &node.stripes.pool.pinned);
    let charged = shares.all().into_iter().flat_map(|(share, _)| shares.stripes(share));
    let ids: Vec<_> = charged.filter(|&id| !pinned.contains(id)).collect();
    ids.chunks(STRIPES_MAX)
        .take_while(|_| !stop.is_set())
        .try_for_each(|ids| node.stripes.move_remote(ids, None).map(drop))
}

/// Counts the pinned stripes of earlier leaders, unless that is done. Writes wait for this count, so it reads only
/// the metadata and does not depend on any node.
fn count_pinned(node: &NodeState, stop: &Stop) -> Result<()> {
    let record = &node.stripes.pool.pinned;
    if !record.is_complete() {
        scan_stripes(node, stop, |pinned, _| node.stripes.account_inherited(pinned))?;
        record.mark_complete();
    }
    Ok(())
}

/// Counts each unpinned stripe in memory towards its share, and moves pinned stripes into memory. Returns false if
/// a pinned stripe is still on disk.
fn survey_all(node: &NodeState, stop: &Stop) -> Result<bool> {
    let mut is_complete = true;
    scan_stripes(node, stop, |pinned, in_shares| {
        node.stripes.move_remote(in_shares, None)?;
        is_complete &= promote(node, pinned, Pin::Ram, stop)?;
        Ok(())
    })?;
    Ok(is_complete)
}

/// Finds the stripes that may be in memory. For each page of them, `act` receives the pinned stripes, and the other stripes that
/// count towards a share while they are in memory.
fn scan_stripes(
    node: &NodeState,
    stop: &Stop,
    mut act: impl FnMut(&[StripeId], &[StripeId]) -> Result<()>,
) -> Result<()> {
    let is_pinned = |policy: Policy| policy.class != Class::Disk && policy.pin == Pin::Ram;
    let is_in_share =
        |policy: Policy| policy.class != Class::Disk && !is_pinned(policy) && policy.share != Share::NONE;
    let check_stop =
        || if stop.is_set() { Err(Error::new(Kind::Interrupted, "the server is stopping")) } else { Ok(()) };
    let scanned = node.stripes.for_each_range_with(
        |kind| is_pinned(kind.policy) || is_in_share(kind.policy),
        check_stop,
        |records| {
            records.chunks(STRIPES_MAX).try_for_each(|page| {
                let ids = |selects: &dyn Fn(Policy) -> bool| {
                    Vec::from_iter(
                        page.iter().filter(|(_, stripe)| selects(stripe.policy)).map(|(id, _)| *id),
                    )
                };
                check_stop().and_then(|()| act(&ids(&is_pinned), &ids(&is_in_share)))
            })
        },
    );
    if stop.is_set() { Ok(()) } else { scanned }
}

/// Moves stripes into memory as far as there is room. Returns false if any of them stays on disk.
fn promote(node: &NodeState, ids: &[StripeId], pin: Pin, stop: &Stop) -> Result<bool> {
    let (stripes, pool, mut is_complete) = (&node.stripes, &node.stripes.pool, true);
    let found = stripes.move_remote(ids, None)?;
    // A pinned stripe is included even if it is in memory, because a rebuilt shard has to be pinned again.
    let wanted: Vec<_> =
        ids.iter().zip(found).filter(|(_, bytes)| bytes.disk > 0 || pin == Pin::Ram).collect();
    for batch in wanted.chunks(MOVES_MAX).take_while(|_| !stop.is_set()) {
        let (mut moving, mut planned) = (Vec::new(), 0);
        for &(&id, bytes) in batch {
            let Some(stripe) = read::stripe(&*node.db, id)? else { continue };
            let fits = |(used, total): (u64, u64)| used + planned + bytes.disk <= total / 100 * LOW_WATERMARK;
            let (used, total) = pool.ram_usage()?;
            let has_room = fits((used + pool.pinned_reservation(), total))
                && (pin == Pin::Ram || fits(pool.shares.usage(stripe.policy.share)));
            // Leave a stripe on disk if it is missing shards. In memory, it could lose further shards when a
            // node reboots.
            if bytes.disk == 0 || has_room && stripes.has_all_shards(id)? {
                moving.push(id);
                planned += bytes.disk;
            } else {
                is_complete = false;
            }
        }
        let left: u64 =
            stripes.move_remote(&moving, Some(TierMove::Memory(pin)))?.iter().map(|bytes| bytes.disk).sum();
        node.counters.recalled_bytes.fetch_add(planned.saturating_sub(left), Ordering::Relaxed);
        is_complete &= left == 0;
    }
    Ok(is_complete)
}
