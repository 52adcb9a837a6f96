//! Reports stalled disks. If a disk stays stalled for too long, has its shards rebuilt on the other disks.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_store::PlaceStatus;
use kos_types::{Result, patience};

use crate::committer::NodeState;
use crate::sync::thread::Worker;

/// Interval between checks for stalled disks.
const PERIOD: Duration = Duration::from_millis(500);
/// The shards of a directory that is stalled for longer than this are rebuilt. A controller reset or a path
/// failover takes less time.
const GRACE: Duration = Duration::from_mins(1);

/// The last known state of a shard directory, so that each stall is reported and handled only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Seen {
    silences: u64,
    silent: bool,
    /// The directory has exceeded the grace period, and its stripes are queued for rebuilding.
    lost: bool,
}

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("listener", move |stop| {
        let (mut dirs, mut all) = (Vec::new(), Vec::new());
        let mut metadata = Seen::default();
        let mut judge = false;
        while stop.sleep(PERIOD) {
            let what = "Changes and fsync fail until it has answered";
            // When the metadata disk recovers, a commit that had timed out may complete. Its stripes still
            // need a redundancy check.
            let answered = look(&node, &mut metadata, &node.db.status(), what);
            let statuses = node.stripes.tiers().statuses();
            all = of_places(&dirs, &all, &statuses);
            dirs = statuses.iter().map(|status| status.dir.clone()).collect();
            let what = "Reads go around it and shards go elsewhere; it is used again when it has answered";
            let back = all.iter_mut().zip(&statuses).map(|(seen, status)| look(&node, seen, status, what));
            judge |= back.fold(answered, |any, back| any | back);
            judge |= take_lost(&mut all, &statuses, Instant::now());
            if judge {
                match node.stripes.rejudge_where(|_| true, || !stop.is_set()) {
                    Ok(()) => judge = false,
                    Err(e) => {
                        kos_types::log!(
                            "fabricd: cannot check the stripes on unresponsive disks: {e}; retrying"
                        );
                    }
                }
            }
            let is_known = !judge && !all.iter().any(|seen| seen.silent);
            let silences = if is_known { all.iter().map(|seen| seen.silences).sum() } else { u64::MAX };
            node.silences_known.store(silences, Ordering::Relaxed);
        }
    })
}

/// Returns the tracked state for each directory in `statuses`. `dirs` and `all` are from the previous round,
/// and are matched by path because disks can be added and removed.
fn of_places(dirs: &[PathBuf], all: &[Seen], statuses: &[PlaceStatus]) -> Vec<Seen> {
    let seen = |status: &PlaceStatus| {
        let before = dirs.iter().position(|dir| *dir == status.dir).and_then(|at| all.get(at).copied());
        // A lower stall count means that the directory was removed and added again, so reset its state.
        before.filter(|seen| seen.silences <= status.silences).unwrap_or_default()
    };
    statuses.iter().map(seen).collect()
}

/// Logs an event when a disk stalls or recovers. `what` describes the consequences of a stall. Returns true
/// if the disk has just recovered.
fn look(node: &NodeState, seen: &mut Seen, status: &PlaceStatus, what: &str) -> bool {
    let dir = status.dir.display();
    let new = status.silences - seen.silences;
    seen.silences = status.silences;
    if new > 0 {
        node.counters.place_silences.fetch_add(new, Ordering::Relaxed);
    }
    if new > 0 && !seen.silent {
        let all = format!("{dir}: its disk does not answer. {what}. Look at the disk (dmesg)");
        node.events.add("silent", &all);
    }
    let silent = status.silent_since.is_some();
    let back = (seen.silent || new > 0) && !silent;
    seen.silent = silent;
    if back {
        seen.lost = false;
        node.events.add("answers", &format!("{dir}: its disk has answered and is used again"));
    }
    back
}

/// Marks the directories that have been stalled for longer than `GRACE` as out. Returns true if it marked
/// any.
///
/// Does nothing while most directories are stalled: the cause is then something that they share, and there is
/// nowhere to rebuild their shards.
fn take_lost(all: &mut [Seen], statuses: &[PlaceStatus], now: Instant) -> bool {
    let since = |status: &PlaceStatus| status.silent_since.map(|since| now.saturating_duration_since(since));
    if 2 * statuses.iter().filter_map(since).count() > statuses.len() {
        return false;
    }
    let mut any = false;
    for (seen, status) in all.iter_mut().zip(statuses) {
        if !seen.lost && since(status).is_some_and(|silent| silent >= patience(GRACE)) {
            seen.lost = true;
            any = true;
        }
    }
    any
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_lost_once_and_not_while_most_are_silent() {
        let now = Instant::now() + 2 * GRACE;
        let status = |silent: Option<Duration>| PlaceStatus {
            dir: "a".into(),
            failed: None,
            silent_since: silent.map(|silent| now - silent),
            silences: 1,
        };
        let lost = |silent: &[Option<Duration>], all: &mut [Seen]| {
            let statuses: Vec<_> = silent.iter().copied().map(status).collect();
            take_lost(all, &statuses, now)
        };
        let all = &mut [Seen::default(); 3];
        assert!(!lost(&[None, Some(GRACE / 2), None], all), "it may only be a reset");
        assert!(!lost(&[Some(GRACE), Some(GRACE), None], all), "most are stalled");
        assert!(lost(&[None, Some(GRACE), None], all));
        assert!(!lost(&[None, Some(2 * GRACE), None], all), "already marked out");
        assert_eq!(all.map(|seen| seen.lost), [false, true, false]);
    }

    #[test]
    fn what_was_seen_of_a_place_stays_with_it() {
        let status =
            |dir: &str, silences| PlaceStatus { dir: dir.into(), failed: None, silent_since: None, silences };
        let seen = |silences| Seen { silences, ..Seen::default() };
        let (dirs, all) = (["a", "b", "c"].map(PathBuf::from), [1, 2, 3].map(seen));
        let now = [status("b", 2), status("c", 0), status("d", 4)];
        assert_eq!(of_places(&dirs, &all, &now), [seen(2), seen(0), seen(0)]);
    }
}
