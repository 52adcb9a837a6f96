//! Records when remote mounts were fenced and may have lost their buffered writes. A job that was running on
//! such a machine may have incomplete output.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kos_types::{NodeId, SessionId};

use super::KEPT_MAX;

#[derive(Default)]
pub(super) struct Losses {
    /// When a mount on each node was last fenced.
    at: BTreeMap<NodeId, Instant>,
    /// When a mount was last fenced whose node is unknown, because it never connected to this leader.
    of_unknown: Option<Instant>,
    /// The fenced sessions whose node is unknown. The node becomes known if the mount returns.
    unknown: BTreeSet<SessionId>,
}

impl Losses {
    /// Records that a mount on `node` was fenced.
    pub(super) fn add(&mut self, node: Option<NodeId>, now: Instant) {
        self.at.extend(node.map(|node| (node, now)));
    }

    /// Records the fencing of a session whose mount never connected to this leader.
    pub(super) fn add_unknown(&mut self, session: SessionId, now: Instant) {
        self.of_unknown = Some(now);
        self.unknown.insert(session);
        if self.unknown.len() > KEPT_MAX {
            self.unknown.pop_first();
        }
    }

    /// Handles the return of the mount that had `session`. If it was fenced while its node was unknown,
    /// attributes that fence to `node`.
    pub(super) fn returned(&mut self, session: SessionId, node: Option<NodeId>, now: Instant) {
        if self.unknown.remove(&session) {
            self.add(node, now);
        }
    }

    /// Whether a mount on `node` was fenced within the last `time`. If the node has no mount now, the fencing
    /// of an unknown mount counts too.
    pub(super) fn any(&self, node: NodeId, is_mounted: bool, (time, now): (Duration, Instant)) -> bool {
        let last = self.at.get(&node).copied().max(self.of_unknown.filter(|_| !is_mounted));
        last.is_some_and(|last| now.saturating_duration_since(last) < time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_that_nobody_knew_counts_for_who_has_none_and_for_who_comes_back_with_it() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let lately = (5 * second, start + second);
        let mut losses = Losses::default();
        losses.add_unknown(SessionId(7), start);
        losses.returned(SessionId(8), Some(NodeId(2)), start);
        assert!(!losses.any(NodeId(2), true, lately) && losses.any(NodeId(3), false, lately));
        losses.returned(SessionId(7), Some(NodeId(3)), start);
        assert!(losses.any(NodeId(3), true, lately));
        assert!(!losses.any(NodeId(3), true, (second / 2, start + second)), "before the job began");
    }
}
