//! The topology: everything about the disks and nodes on which the redundancy of a stripe depends.
//!
//! The table of defects is trustworthy only for the topology from which its last complete assessment started. No
//! event has to announce a change, because health and the assessor both compare that topology with the current one.

use std::sync::Arc;
use std::time::Instant;

use kos_types::{NodeId, Result, lock};

use super::nodes::NodeCondition;
use super::stripes::Stripes;
use crate::local::hung_disks::{self, DirCondition};
use crate::local::layout::DiskTopology;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Topology {
    /// The version of the member list.
    members: u64,
    nodes: Vec<(NodeId, NodeCondition)>,
    /// The failure domains and drains of a standalone node's disks.
    layout: Arc<DiskTopology>,
    dirs: Vec<DirCondition>,
    /// How many stalls of the metadata's disk have ended. A commit that timed out may have completed with them.
    metadata_stalls: u64,
}

impl Topology {
    /// Says which check is pending, given the topology of the last complete assessment.
    fn pending_check(&self, assessed: Option<&Self>) -> Option<&'static str> {
        let Some(assessed) = assessed else {
            return Some("the new leader is still checking the redundancy of the data");
        };
        if self == assessed {
            None
        } else if self.members != assessed.members {
            Some("nodes were added or removed, and kosfs is checking which shards to move")
        } else if self.nodes != assessed.nodes {
            Some("a node has changed its state and is being checked for missing shards")
        } else if self.layout != assessed.layout {
            Some("disks were added or are draining, and kosfs is checking which shards to move")
        } else {
            Some("a disk has changed its state and is being checked for missing shards")
        }
    }
}

impl Stripes {
    pub(crate) fn topology(&self) -> Topology {
        let set = self.pool.nodes().current();
        Topology {
            members: set.version,
            nodes: set.nodes.iter().map(|node| (node.client.node(), node.health().condition())).collect(),
            layout: self.pool.local().map(|local| local.tiers.layout()).unwrap_or_default(),
            dirs: hung_disks::conditions(&self.pool.statuses(), Instant::now(), false),
            metadata_stalls: hung_disks::ended_stalls(&self.db.status()),
        }
    }

    /// Says why the table of defects may be incomplete, or returns `None` if it describes the current topology.
    pub(crate) fn pending_assessment(&self) -> Option<&'static str> {
        let current = self.topology();
        current.pending_check(lock(&self.assessed).as_ref())
    }

    /// Whether shards may be missing without the leader's knowledge.
    pub(crate) fn has_pending_checks(&self) -> bool {
        self.pool.nodes().has_unlisted() || self.pending_assessment().is_some()
    }

    /// Runs `scan`, which returns whether it has assessed every stripe, and records the topology from before the
    /// scan. A change during the scan therefore leaves the assessment outdated.
    pub(crate) fn record_assessment(&self, scan: impl FnOnce() -> Result<bool>) -> Result<()> {
        let topology = self.topology();
        let nodes: Vec<_> =
            self.pool.nodes().all().iter().map(|node| (Arc::clone(node), node.health())).collect();
        if scan()? {
            nodes.into_iter().for_each(|(node, before)| node.mark_reassessed(before));
            *lock(&self.assessed) = Some(topology);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::nodes::NodeHealth;

    #[test]
    fn any_difference_from_the_assessed_topology_leaves_a_check_pending() {
        let assessed = Topology {
            members: 1,
            nodes: vec![(NodeId(2), NodeHealth::default().condition())],
            layout: Arc::default(),
            dirs: Vec::new(),
            metadata_stalls: 0,
        };
        assert_eq!(assessed.pending_check(Some(&assessed)), None);
        assert!(assessed.pending_check(None).is_some());
        let changes: [fn(&mut Topology); 5] = [
            |topology| topology.members += 1,
            |topology| topology.nodes.clear(),
            |topology| topology.layout = Arc::new(DiskTopology::of(&kos_rpc::Disks::initial(&["/a".into()]))),
            |topology| topology.dirs.push(DirCondition::default()),
            |topology| topology.metadata_stalls += 1,
        ];
        for change in changes {
            let mut current = assessed.clone();
            change(&mut current);
            assert!(current.pending_check(Some(&assessed)).is_some(), "{current:?}");
        }
    }
}
