//! What the node knows about its cluster from the Raft state.

use kos_core::cluster::VERSION;

use super::Node;
use crate::storage::nodes::OtherNode;

/// The cluster version that every release supports.
const FIRST_VERSION: u32 = 1;

impl Node {
    /// Returns the cluster version in force, which decides the messages and formats that may be used. The call does no I/O.
    ///
    /// A node without other machines uses the newest version. A cluster that does not use Raft stays at version 1.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        match self.state.db.leadership() {
            Some(lead) => lead.record().map_or(FIRST_VERSION, |record| record.version),
            None if self.has_other_machines() || self.nodes().is_beside() => FIRST_VERSION,
            None => VERSION,
        }
    }

    /// Returns true if a drained machine can be switched off: it has no shards, no metadata replica and no vote.
    pub(super) fn is_removable(&self, node: &OtherNode) -> bool {
        node.may_go() && !self.state.db.leadership().is_some_and(|lead| lead.depends_on(node.client.node()))
    }
}
