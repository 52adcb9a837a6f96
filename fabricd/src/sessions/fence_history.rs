//! Records when remote mounts were fenced, which means that the leader revoked their sessions. A fenced mount
//! may have lost its buffered writes. Jobs that were running on its machine at that time may therefore have
//! incomplete output.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kos_types::{NodeId, SessionId};

use super::retention::RETAINED_SESSIONS_MAX;

#[derive(Default)]
pub(super) struct FenceHistory {
    /// For each node, the last time that a mount on its machine was fenced.
    by_node: BTreeMap<NodeId, Instant>,
    /// When the leader last fenced a mount (revoked its session) without knowing the mount's node. The node
    /// is unknown if the mount never connected to this leader.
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

    /// Called when a session's mount has reconnected, which reveals the mount's node. If the leader fenced
    /// (revoked) that session while the node was unknown, this now records the fence for the node.
    pub(super) fn returned(&mut self, session: SessionId, node: Option<NodeId>, now: Instant) {
        if self.unknown.remove(&session) {
            self.add(node, now);
        }
    }

    /// Whether the leader recently fenced a mount on the given node, which means that it revoked the mount's
    /// session. The `time` argument says how far back to look.
    ///
    /// The leader may also have fenced a mount without knowing its node. Such a fence counts for every node
    /// that currently has no connected mount.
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
