//! Reports stalled disks, and decides when a disk has stayed stalled for so long that its shards count as missing.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_store::ShardDirStatus;
use kos_types::{Kind, Result, scaled_timeout};

use crate::events::EventLog;
use crate::sync::thread::Worker;

/// Interval between checks for stalled disks.
const PERIOD: Duration = Duration::from_millis(500);
/// How long a shard directory may be stalled before its shards are rebuilt elsewhere. This is long enough to
/// ride out a controller reset or a multipath failover.
const GRACE: Duration = Duration::from_mins(1);

/// The last known state of a shard directory, so that each stall is reported only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct DirStallState {
    stall_count: u64,
    is_stalled: bool,
}

/// What decides whether a shard directory's shards are available. A stall counts only once it has ended, or has
/// outlasted `GRACE`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DirCondition {
    dir: PathBuf,
    is_open: bool,
    has_failed: bool,
    ended_stalls: u64,
    is_out: bool,
}

/// Describes each shard directory. Without peers, no directory is out while most are stalled: they then have a
/// common cause, and there is nowhere to rebuild their shards.
pub(crate) fn conditions(statuses: &[ShardDirStatus], now: Instant, has_peers: bool) -> Vec<DirCondition> {
    let stalled = statuses.iter().filter(|status| status.stalled_since.is_some()).count();
    let can_rebuild = has_peers || 2 * stalled <= statuses.len();
    let is_overdue = |since| now.saturating_duration_since(since) >= scaled_timeout(GRACE);
    let condition = |status: &ShardDirStatus| DirCondition {
        dir: status.dir.clone(),
        is_open: status.is_open,
        has_failed: status.failed.as_ref().is_some_and(|e| e.kind() != Kind::TimedOut),
        ended_stalls: ended_stalls(status),
        is_out: can_rebuild && status.stalled_since.is_some_and(is_overdue),
    };
    statuses.iter().map(condition).collect()
}

pub(crate) fn ended_stalls(status: &ShardDirStatus) -> u64 {
    status.stall_count.saturating_sub(status.stalled_since.is_some().into())
}

/// Whether a standalone node is still waiting for a stalled disk to respond.
pub(crate) fn is_awaited(statuses: &[ShardDirStatus], now: Instant) -> bool {
    let mut all = statuses.iter().zip(conditions(statuses, now, false));
    all.any(|(status, condition)| status.stalled_since.is_some() && !condition.is_out)
}

/// A node whose disks are watched. A cluster's leader has only the disk of its metadata.
pub(crate) trait DiskObserver: Send + Sync + 'static {
    fn event_log(&self) -> &EventLog;

    /// Returns the health of the metadata's disk, if this observer reports it, and of each shard directory.
    fn statuses(&self) -> (Option<ShardDirStatus>, Vec<ShardDirStatus>);

    /// Called after each round, with the health of each shard directory.
    fn observe(&self, _statuses: &[ShardDirStatus]) {}

    fn count_stalls(&self, _new: u64) {}
}

pub(crate) fn start<O: DiskObserver>(node: Arc<O>) -> Result<Worker> {
    Worker::start("listener", move |stop| {
        let (mut dirs, mut all) = (Vec::new(), Vec::new());
        let mut metadata = DirStallState::default();
        while stop.sleep(PERIOD) {
            let (database, statuses) = node.statuses();
            if let Some(status) = database {
                report_changes(
                    &*node,
                    &mut metadata,
                    &status,
                    "Changes and fsync fail until it has answered",
                );
            }
            all = carry_over(&dirs, &all, &statuses);
            dirs = statuses.iter().map(|status| status.dir.clone()).collect();
            let what = "Reads go around it and shards go elsewhere; it is used again when it has answered";
            for (seen, status) in all.iter_mut().zip(&statuses).filter(|(_, status)| status.is_open) {
                report_changes(&*node, seen, status, what);
            }
            node.observe(&statuses);
        }
    })
}

/// Looks up the stall state that each current shard directory had in the previous round. Directories are
/// matched by path, because disks can be added and removed between rounds.
///
/// - `dirs`: the directories' paths in the previous round.
/// - `all`: their stall states in that round, in the same order.
/// - `statuses`: the current directories.
fn carry_over(dirs: &[PathBuf], all: &[DirStallState], statuses: &[ShardDirStatus]) -> Vec<DirStallState> {
    let seen = |status: &ShardDirStatus| {
        let before = dirs.iter().position(|dir| *dir == status.dir).and_then(|at| all.get(at).copied());
        // Reset the saved state if the directory's stall count has gone down. That means that the directory
        // was removed and added again.
        before.filter(|seen| seen.stall_count <= status.stall_count).unwrap_or_default()
    };
    statuses.iter().map(seen).collect()
}

/// Logs an event when a disk stalls or recovers. `what` describes the consequences of a stall.
fn report_changes(node: &impl DiskObserver, seen: &mut DirStallState, status: &ShardDirStatus, what: &str) {
    let dir = status.dir.display();
    let new = status.stall_count - seen.stall_count;
    seen.stall_count = status.stall_count;
    node.count_stalls(new);
    if new > 0 && !seen.is_stalled {
        let all = format!("{dir}: its disk does not answer. {what}. Look at the disk (dmesg)");
        node.event_log().add("silent", &all);
    }
    let stalled = status.stalled_since.is_some();
    let recovered = (seen.is_stalled || new > 0) && !stalled;
    seen.is_stalled = stalled;
    if recovered {
        node.event_log().add("answers", &format!("{dir}: its disk has answered and is used again"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_changes_the_conditions_only_when_it_ends_or_outlasts_the_grace() {
        let now = Instant::now() + 2 * GRACE;
        let status = |stalled: &Option<Duration>| ShardDirStatus {
            dir: "a".into(),
            failed: stalled.map(|_| kos_types::Error::new(Kind::TimedOut, "the disk does not answer")),
            is_open: true,
            stalled_since: stalled.map(|stalled| now - stalled),
            stall_count: stalled.is_some().into(),
        };
        let statuses = |stalled: [Option<Duration>; 3]| stalled.each_ref().map(status);
        let of = |stalled| conditions(&statuses(stalled), now, false);
        let healthy = of([None; 3]);
        assert_eq!(of([None, Some(GRACE / 2), None]), healthy, "it may only be a reset");
        assert_eq!(of([Some(GRACE), Some(GRACE), None]), healthy, "most are stalled");
        assert_ne!(of([None, Some(GRACE), None]), healthy);
        assert_eq!(of([None, Some(2 * GRACE), None]), of([None, Some(GRACE), None]));
        let recovered = statuses([None; 3]).map(|status| ShardDirStatus { stall_count: 1, ..status });
        assert_ne!(conditions(&recovered, now, false), healthy);
        assert_eq!(
            [GRACE / 2, GRACE].map(|time| is_awaited(&statuses([None, Some(time), None]), now)),
            [true, false]
        );
    }

    #[test]
    fn stall_state_follows_its_directory() {
        let status = |dir: &str, stall_count| ShardDirStatus {
            dir: dir.into(),
            failed: None,
            is_open: true,
            stalled_since: None,
            stall_count,
        };
        let seen = |stall_count| DirStallState { stall_count, ..DirStallState::default() };
        let (dirs, all) = (["a", "b", "c"].map(PathBuf::from), [1, 2, 3].map(seen));
        let now = [status("b", 2), status("c", 0), status("d", 4)];
        assert_eq!(carry_over(&dirs, &all, &now), [seen(2), seen(0), seen(0)]);
    }
}
