//! Records when remote mounts were fenced, which means that the leader revoked their sessions. A fenced mount
//! may have lost its buffered writes. Jobs that were running on its machine at that time may therefore have
//! incomplete output.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kos_types::{NodeId, SessionId};

use super::RETAINED_SESSIONS_MAX;

#[derive(Default)]
pub(super) struct FenceHistory {
    /// For each node, the last time that a mount on its machine was fenced.
    by_node: BTreeMap<NodeId, Instant>,
    /// The time of the last fence that could not be attributed to a node. If a fenced mount never connected
    /// to this leader, the leader does not know where the mount runs.
    last_unknown: Option<Instant>,
    /// Fenced sessions for which the leader does not know where the mount runs. A session is removed when its
    /// mount reconnects and so reveals its node.
    unknown: BTreeSet<SessionId>,
}

impl FenceHistory {
    /// Records that a mount on `node` was fenced.
    pub(super) fn add(&mut self, node: Option<NodeId>, now: Instant) {
        self.by_node.extend(node.map(|node| (node, now)));
    }

    /// Records the fencing of a session whose mount never connected to this leader.
    pub(super) fn add_unknown(&mut self, session: SessionId, now: Instant) {
        self.last_unknown = Some(now);
        self.unknown.insert(session);
        if self.unknown.len() > RETAINED_SESSIONS_MAX {
            self.unknown.pop_first();
        }
    }

    /// Records that the mount of `session` has reconnected from `node`. The leader may have fenced the
    /// session earlier without knowing where the mount ran. If so, it now records a fence for this node.
    pub(super) fn returned(&mut self, session: SessionId, node: Option<NodeId>, now: Instant) {
        if self.unknown.remove(&session) {
            self.add(node, now);
        }
    }

    /// Whether a mount on `node` was recently fenced. `time` says how far back to look.
    ///
    /// The leader does not always know on which node a fenced mount ran. Such a mount is assumed to have run
    /// on `node`, unless a mount is currently connected from there.
    pub(super) fn was_fenced_within(
        &self,
        node: NodeId,
        is_mounted: bool,
        (time, now): (Duration, Instant),
    ) -> bool {
        let last = self.by_node.get(&node).copied().max(self.last_unknown.filter(|_| !is_mounted));
        last.is_some_and(|last| now.saturating_duration_since(last) < time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fence_counts_for_unmounted_nodes_and_its_returning_owner() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let lately = (5 * second, start + second);
        let mut losses = FenceHistory::default();
        losses.add_unknown(SessionId(7), start);
        losses.returned(SessionId(8), Some(NodeId(2)), start);
        assert!(
            !losses.was_fenced_within(NodeId(2), true, lately)
                && losses.was_fenced_within(NodeId(3), false, lately)
        );
        losses.returned(SessionId(7), Some(NodeId(3)), start);
        assert!(losses.was_fenced_within(NodeId(3), true, lately));
        assert!(
            !losses.was_fenced_within(NodeId(3), true, (second / 2, start + second)),
            "before the job began"
        );
    }
}
