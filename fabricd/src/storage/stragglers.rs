//! Decides how long a shard sync waits for slow nodes. The wait must be limited, because a slow node's disk
//! may be hung. While a commit waits for the sync, it delays all later changes.

use std::time::Duration;

/// How long a sync waits for a reachable node if the sync cannot succeed without that node's shards.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer a sync waits for slow nodes once enough shards are durable on the other nodes.
const STRAGGLER_GRACE: Duration = Duration::from_secs(2);

/// Tracks how long one sync has waited for its remaining nodes.
#[derive(Default)]
pub(super) struct Stragglers {
    waited: Duration,
    /// When enough shards became durable for the sync to succeed without the nodes that have not answered.
    /// Measured from the start of the sync. `None` while those nodes are still needed.
    dispensable_since: Option<Duration>,
}

impl Stragglers {
    /// Records the elapsed time, and whether the sync could succeed without the remaining nodes.
    pub(super) fn update(&mut self, waited: Duration, dispensable: bool) {
        self.waited = waited;
        self.dispensable_since = dispensable.then(|| self.dispensable_since.unwrap_or(waited));
    }

    /// Whether the grace period for slow nodes has expired. The period lasts `STRAGGLER_GRACE`, and starts
    /// once the sync could succeed without those nodes. If it has expired, later syncs should not wait for
    /// them.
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

    /// Passes each pair to `Stragglers::update`, with the time in seconds. Returns whether the sync would
    /// keep waiting in two cases: first for a node with no earlier stall, and then for a node that has
    /// stalled before.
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
