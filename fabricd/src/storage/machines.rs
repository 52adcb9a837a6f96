//! Groups the nodes that run on one machine, and therefore fail together. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kos_rpc::MemberEntry;
use kos_types::NodeId;

/// Maps each additional node of a machine (see `kos up --nodes`) to that machine's lowest-numbered node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Machines(Arc<BTreeMap<NodeId, NodeId>>);

impl Machines {
    /// Groups the members into machines by IP address.
    ///
    /// There are two exceptions, in which a node counts as a separate machine: it has a loopback address, or
    /// all members share one address. Stripes are then still spread so that they survive the failure of a
    /// node.
    pub(crate) fn new(members: &[MemberEntry]) -> Self {
        let (mut first_at, mut additional) = (BTreeMap::new(), BTreeMap::new());
        for member in members.iter().filter(|member| !member.addr.ip().is_loopback()) {
            let first = *first_at.entry(member.addr.ip()).or_insert(member.id);
            additional.extend((first != member.id).then_some((NodeId(member.id), NodeId(first))));
        }
        if first_at.len() > 1 { Self(Arc::new(additional)) } else { Self::default() }
    }

    /// Returns the lowest-numbered node of the machine on which `node` runs.
    pub(crate) fn of(&self, node: NodeId) -> NodeId {
        self.0.get(&node).copied().unwrap_or(node)
    }

    /// Counts the machines on which the given distinct nodes run.
    pub(crate) fn count(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        if self.0.is_empty() {
            nodes.count()
        } else {
            nodes.map(|node| self.of(node)).collect::<BTreeSet<_>>().len()
        }
    }
}
