//! Room in memory: what was used least lately moves to disk before the budget or a share of it is used up, and what
//! is pinned or read comes back when there is room.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_types::{Kind, Result, Share};

use crate::committer::NodeState;
use crate::storage::eviction::{BYTES_MAX, HIGH, LOW, spill};
use crate::storage::location::Target;
use crate::storage::memory_shares::ShareUsage;
use crate::sync::thread::{Stop, Worker};

/// Time between looks at how much memory is used.
const PERIOD: Duration = Duration::from_millis(200);
/// What could not be moved is tried again after so long: a disk may have room again.
const RETRY: Duration = Duration::from_secs(10);
/// Bytes moved in a second.
const BYTES_PER_SEC: u64 = 512 << 20;
/// Between two events that say the same.
const SAY: Duration = Duration::from_mins(1);

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("spiller", move |stop| {
        let mut said = None;
        let mut pause = PERIOD;
        let mut size = None;
        while stop.sleep(pause) {
            // Shares can be percentages of the tier, which `kos up --tier-ram` resizes.
            let now = node.stripes.tiers().ram_usage().ok().map(|(_, total)| total);
            if std::mem::replace(&mut size, now) != now {
                node.share_memory();
            }
            pause = match round(&node, stop, &mut said) {
                Ok(()) => PERIOD,
                Err(e) => {
                    node.events.add(
                        "unspilled",
                        &format!("cannot move data from the memory tier to disk: {e}; retrying in {RETRY:?}"),
                    );
                    RETRY
                }
            };
        }
    })
}

fn round(node: &NodeState, stop: &Stop, said: &mut Option<Instant>) -> Result<()> {
    let mut shares = node.stripes.tiers().shares.all().into_iter();
    let kept = shares.try_for_each(|(share, ShareUsage { name, .. })| {
        shrink(node, stop, said, share, &format!("share {name} of memory")).map(drop)
    });
    // Also when a share could not be kept: a full disk is helped by what leaves it.
    if !shrink(node, stop, said, Share::NONE, "memory")? {
        recall(node, stop)?;
    }
    kept
}

/// Bring a share, or without one the whole tier, from above the high mark to the low one; false when it is below.
fn shrink(
    node: &NodeState,
    stop: &Stop,
    said: &mut Option<Instant>,
    share: Share,
    name: &str,
) -> Result<bool> {
    let usage = || node.stripes.tiers().usage_of(share);
    let (mut used, total) = usage()?;
    let low = total / 100 * LOW;
    if used <= total / 100 * HIGH {
        return Ok(false);
    }
    if share == Share::NONE && node.copies.shrink(used - low) > 0 {
        used = usage()?.0;
    }
    while used > low {
        let start = Instant::now();
        let Some(bytes) = spill(&node.stripes, node, share, used - low)? else { break };
        if bytes > 0 && said.is_none_or(|when| when.elapsed() >= SAY) {
            let what = "moving the least recently used data to disk";
            node.events.add("spilling", &format!("{used} of {total} bytes of {name} are used: {what}"));
            *said = Some(start);
        }
        if !rest(stop, start, bytes) {
            break;
        }
        used = usage()?.0;
    }
    Ok(true)
}

/// Move what is pinned, or was read on disk, to memory, as far as the low mark.
fn recall(node: &NodeState, stop: &Stop) -> Result<()> {
    loop {
        let (used, total) = node.stripes.tiers().ram_usage()?;
        let low = total / 100 * LOW;
        // What writers of pinned files were promised is not there for others.
        let used = used + node.stripes.tiers().kept();
        let Some(id) = (used < low).then(|| node.stripes.lru.take_wanted(1)) else { break };
        if id.is_empty() {
            break;
        }
        let start = Instant::now();
        let bytes = match node.stripes.relocate(&id, Target::Pinned, BYTES_MAX, node) {
            Ok((bytes, _)) => bytes,
            // What has no room stays where it is.
            Err(e) if e.kind() == Kind::NoSpace => 0,
            Err(e) => return Err(e),
        };
        node.counters.recalled_bytes.fetch_add(bytes, Ordering::Relaxed);
        if !rest(stop, start, bytes) {
            break;
        }
    }
    Ok(())
}

/// Keep to the rate; false when the worker is to end.
fn rest(stop: &Stop, start: Instant, bytes: u64) -> bool {
    let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SEC as f64);
    stop.sleep(pause.saturating_sub(start.elapsed()))
}
