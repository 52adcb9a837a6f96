//! When mounts of other machines were given up, and lost what they had buffered: a job that ends there then may lack its files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kos_types::{NodeId, SessionId};

use super::KEPT_MAX;

#[derive(Default)]
pub(super) struct Losses {
    /// The last one of each node.
    at: BTreeMap<NodeId, Instant>,
    /// The last one of a mount that only an earlier leader knew.
    of_unknown: Option<Instant>,
    /// Such mounts, which say whose they are if they come back.
    unknown: BTreeSet<SessionId>,
}

impl Losses {
    /// A mount of this node was given up.
    pub(super) fn add(&mut self, node: Option<NodeId>, now: Instant) {
        self.at.extend(node.map(|node| (node, now)));
    }

    /// One was that has not come to this leader.
    pub(super) fn add_unknown(&mut self, session: SessionId, now: Instant) {
        self.of_unknown = Some(now);
        self.unknown.insert(session);
        if self.unknown.len() > KEPT_MAX {
            self.unknown.pop_first();
        }
    }

    /// A mount is back that had this session.
    pub(super) fn returned(&mut self, session: SessionId, node: Option<NodeId>, now: Instant) {
        if self.unknown.remove(&session) {
            self.add(node, now);
        }
    }

    /// Whether one of this node was given up in the last `time`, or may have been: it has no mount now.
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
