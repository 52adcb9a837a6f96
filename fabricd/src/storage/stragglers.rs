//! Decides how long a shard sync waits for slow nodes. Their disks may be hung, and a waiting commit delays
//! all later changes.

use std::time::Duration;

/// Timeout for syncing a reachable node whose shards are indispensable.
pub(super) const SYNC_LIMIT: Duration = Duration::from_secs(30);
/// How much longer a sync waits for slow nodes once enough shards are durable on the other nodes.
const SPARE_LIMIT: Duration = Duration::from_secs(2);

/// Tracks how long one sync has waited for its remaining nodes.
#[derive(Default)]
pub(super) struct Stragglers {
    waited: Duration,
    /// The elapsed time at which the remaining nodes became dispensable, or `None` while they are needed.
    needless: Option<Duration>,
}

impl Stragglers {
    /// Records the elapsed time, and whether the sync could succeed without the remaining nodes.
    pub(super) fn look(&mut self, waited: Duration, can_lack: bool) {
        self.waited = waited;
        self.needless = can_lack.then(|| self.needless.unwrap_or(waited));
    }

    /// Whether dispensable nodes have delayed this sync for so long that later syncs should not wait for
    /// them.
    pub(super) fn have_stalled(&self) -> bool {
        self.needless.is_some_and(|since| self.waited >= since + SPARE_LIMIT)
    }

    /// Whether the sync should keep waiting for a node. `has_stalled` says that the node has recently delayed
    /// another sync.
    pub(super) fn is_awaited(&self, has_stalled: bool) -> bool {
        let is_spared = self.have_stalled() || self.needless.is_some() && has_stalled;
        !is_spared && self.waited < SYNC_LIMIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `(elapsed seconds, dispensable)` updates. Returns whether the sync still waits for a node that
    /// has not stalled before, and for one that has.
    fn awaited(looks: &[(u64, bool)]) -> [bool; 2] {
        let mut stragglers = Stragglers::default();
        looks.iter().for_each(|&(secs, can_lack)| stragglers.look(Duration::from_secs(secs), can_lack));
        [false, true].map(|has_stalled| stragglers.is_awaited(has_stalled))
    }

    #[test]
    fn who_is_needed_is_waited_for_until_the_limit() {
        assert_eq!(awaited(&[]), [true, true]);
        assert_eq!(awaited(&[(29, false)]), [true, true]);
        assert_eq!(awaited(&[(30, false)]), [false, false]);
    }

    #[test]
    fn who_is_not_needed_has_two_seconds_from_then_on_and_only_once() {
        assert_eq!(awaited(&[(5, false), (6, true), (7, true)]), [true, false]);
        assert_eq!(awaited(&[(5, false), (6, true), (8, true)]), [false, false]);
    }

    #[test]
    fn who_is_needed_again_as_another_one_failed_is_waited_for() {
        assert_eq!(awaited(&[(1, true), (4, false)]), [true, true]);
    }
}
