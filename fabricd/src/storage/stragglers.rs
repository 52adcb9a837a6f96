//! Decides how long to wait for slow nodes when shards are synced to disk. A slow node's disk may be hung, so
//! the wait must be limited. Otherwise the commit that needs the sync would block all later changes.

use std::time::Duration;

/// The maximum time that a sync waits for a slow but reachable node. The sync waits this long only if it
/// cannot succeed without that node's shards.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer a sync waits for slow nodes once enough shards are durable on the other nodes.
const STRAGGLER_GRACE: Duration = Duration::from_secs(2);

/// Tracks how long one sync has waited for its remaining nodes.
#[derive(Default)]
pub(super) struct Stragglers {
    waited: Duration,
    /// How long the sync had been running when it stopped needing the slow nodes. It stops needing them once
    /// enough shards are durable on other nodes. `None` until then.
    dispensable_since: Option<Duration>,
}

impl Stragglers {
    /// Records the elapsed time, and whether the sync could succeed without the remaining nodes.
    pub(super) fn update(&mut self, waited: Duration, dispensable: bool) {
        self.waited = waited;
        self.dispensable_since = dispensable.then(|| self.dispensable_since.unwrap_or(waited));
    }

    /// Whether the slow nodes have taken so long that they count as stalled. Later syncs should not wait for
    /// stalled nodes.
    ///
    /// A timer starts once this sync could succeed without the slow nodes. They count as stalled when that
    /// timer reaches `STRAGGLER_GRACE`.
    pub(super) fn have_stalled(&self) -> bool {
        self.dispensable_since.is_some_and(|since| self.waited >= since + STRAGGLER_GRACE)
    }

    /// Whether the sync should keep waiting for a node. `has_stalled` says that the node has recently delayed
    /// another sync.
    pub(super) fn is_awaited(&self, has_stalled: bool) -> bool {
        let is_spared = self.have_stalled() || self.dispensable_since.is_some() && has_stalled;
        !is_spared && self.waited < SYNC_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a sync by passing each pair to `Stragglers::update`. The times are in seconds. Returns two
    /// answers:
    /// 1. Whether the sync would keep waiting for a node that has not stalled before.
    /// 2. Whether it would keep waiting for a node that has stalled before.
    fn awaited(updates: &[(u64, bool)]) -> [bool; 2] {
        let mut stragglers = Stragglers::default();
        updates
            .iter()
            .for_each(|&(secs, dispensable)| stragglers.update(Duration::from_secs(secs), dispensable));
        [false, true].map(|has_stalled| stragglers.is_awaited(has_stalled))
    }

    #[test]
    fn required_node_is_awaited_until_timeout() {
        assert_eq!(awaited(&[]), [true, true]);
        assert_eq!(awaited(&[(29, false)]), [true, true]);
        assert_eq!(awaited(&[(30, false)]), [false, false]);
    }

    #[test]
    fn dispensable_node_gets_grace_period_only_once() {
        assert_eq!(awaited(&[(5, false), (6, true), (7, true)]), [true, false]);
        assert_eq!(awaited(&[(5, false), (6, true), (8, true)]), [false, false]);
    }

    #[test]
    fn node_required_again_after_other_failure_is_awaited() {
        assert_eq!(awaited(&[(1, true), (4, false)]), [true, true]);
    }
}
