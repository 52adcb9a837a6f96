//! Moves pinned and recently read stripes back into the memory of a cluster's nodes, and keeps the leader's
//! record of each share's usage up to date. A share is a named portion of the memory tier.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::record::Stripe;
use kos_core::{MetadataRead as _, keys, read};
use kos_rpc::TierMove;
use kos_types::{Class, Pin, Result, Share, StripeId};

use crate::committer::NodeState;
use crate::storage::eviction::{LOW_WATERMARK, STRIPES_MAX};
use crate::sync::thread::{Stop, Worker};

/// The pause between two rounds.
const PERIOD: Duration = Duration::from_millis(200);
/// The pause after a failed round, and the minimum pause between two surveys of the nodes' memory.
const RETRY: Duration = Duration::from_secs(5);
/// The pause after a survey also lasts this many times as long as the survey did, up to `PAUSE_MAX`.
const PAUSE_TIMES: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// The number of stripes that one request moves. It is low so that a slow disk finishes within the timeout.
const MOVES_MAX: usize = 8;

/// Starts the worker. It exits immediately on a standalone node.
pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("promoter", move |stop| {
        let nodes = &node.stripes.tiers().nodes;
        let (mut pause, mut surveyed, mut next_survey) = (PERIOD, Vec::new(), Instant::now());
        while nodes.is_colocated() && stop.sleep(pause) {
            if !node.db.has_lease() || nodes.has_unreconciled() {
                continue;
            }
            let mut result =
                promote(&node, &node.stripes.lru.take_promotions(STRIPES_MAX), Pin::None, stop).map(drop);
            // A node's memory may have changed if it has restarted, or if it has received rebuilt shards.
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

/// Asks the nodes about the stripes that are charged to a share, because the nodes may have spilled some.
fn recount_shares(node: &NodeState, stop: &Stop) -> Result<()> {
    let shares = &node.stripes.tiers().shares;
    let ids: Vec<_> = shares.all().into_iter().flat_map(|(share, _)| shares.stripes(share)).collect();
    ids.chunks(STRIPES_MAX)
        .take_while(|_| !stop.is_set())
        .try_for_each(|ids| node.stripes.move_remote(ids, None).map(drop))
}

/// Scans all stripes, charges those in memory to their shares, and loads the pinned ones. Returns false if a
/// pinned stripe is still on disk.
fn survey_all(node: &NodeState, stop: &Stop) -> Result<bool> {
    let (mut from, end, mut is_complete) = (keys::STRIPES.to_vec(), keys::prefix_end(keys::STRIPES), true);
    while !stop.is_set() {
        let page = node.db.scan(&from, &end, STRIPES_MAX)?;
        let Some((last, _)) = page.last() else { break };
        from = [last.as_slice(), &[0]].concat();
        let (mut pinned, mut charged) = (Vec::new(), Vec::new());
        for (key, value) in &page {
            let (id, policy) = (StripeId(keys::field(key, 1)), Stripe::decode(value)?.policy);
            match (policy.class, policy.pin) {
                (Class::Disk, _) => {}
                (_, Pin::Ram) => pinned.push(id),
                _ => charged.extend((policy.share != Share::NONE).then_some(id)),
            }
        }
        node.stripes.move_remote(&charged, None)?;
        is_complete &= promote(node, &pinned, Pin::Ram, stop)?;
    }
    Ok(is_complete)
}

/// Moves stripes into memory as far as there is room. Returns false if any of them stays on disk.
fn promote(node: &NodeState, ids: &[StripeId], pin: Pin, stop: &Stop) -> Result<bool> {
    let (stripes, tiers, mut is_complete) = (&node.stripes, node.stripes.tiers(), true);
    let found = stripes.move_remote(ids, None)?;
    // A pinned stripe is included even if it is in memory, because a rebuilt shard has to be pinned again.
    let wanted: Vec<_> =
        ids.iter().zip(found).filter(|(_, bytes)| bytes.disk > 0 || pin == Pin::Ram).collect();
    for batch in wanted.chunks(MOVES_MAX).take_while(|_| !stop.is_set()) {
        let (mut moving, mut planned) = (Vec::new(), 0);
        for &(&id, bytes) in batch {
            let Some(stripe) = read::stripe(&*node.db, id)? else { continue };
            let fits = |(used, total): (u64, u64)| used + planned + bytes.disk <= total / 100 * LOW_WATERMARK;
            let (used, total) = tiers.ram_usage()?;
            let has_room = fits((used + tiers.pinned_reservation(), total))
                && (pin == Pin::Ram || fits(tiers.shares.usage(stripe.policy.share)));
            // A stripe that lacks shards stays on disk, where a reboot cannot take more of them.
            if bytes.disk == 0 || has_room && !stripes.defects.lacks_shards(id) {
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
