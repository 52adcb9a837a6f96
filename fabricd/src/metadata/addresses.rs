//! Tracks the addresses at which the other cluster machines might be reached. The replicated cluster state is
//! not enough for this. Updating it needs a quorum, and machines must find each other before they can form a
//! quorum.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use kos_types::NodeId;

/// The number of candidate addresses per machine. A few suffice, because old addresses soon become useless.
const ADDRESSES_MAX: usize = 4;

/// The candidate addresses of each machine, in the order in which they are tried.
#[derive(Debug, Default)]
pub(super) struct PeerAddresses(BTreeMap<NodeId, VecDeque<SocketAddr>>);

impl PeerAddresses {
    /// Moves this address to the front of the node's list, so that it is tried first. Called when the node
    /// has announced the address, or was reached at it.
    pub(super) fn confirm(&mut self, node: NodeId, addr: SocketAddr) {
        let candidates = self.0.entry(node).or_default();
        candidates.retain(|other| *other != addr);
        candidates.push_front(addr);
        candidates.truncate(ADDRESSES_MAX);
    }

    /// Adds an address to the end of the node's list, so that it is tried last. Called for addresses that
    /// were learned from a source other than the node itself.
    pub(super) fn add_candidate(&mut self, node: NodeId, addr: SocketAddr) {
        let candidates = self.0.entry(node).or_default();
        if candidates.len() < ADDRESSES_MAX && !candidates.contains(&addr) {
            candidates.push_back(addr);
        }
    }

    /// Records that `node` did not respond at `addr`, so that its next candidate is tried.
    pub(super) fn mark_unreachable(&mut self, node: NodeId, addr: SocketAddr) {
        if let Some(candidates) = self.0.get_mut(&node).filter(|candidates| candidates.front() == Some(&addr))
        {
            candidates.rotate_left(1);
        }
    }

    pub(super) fn preferred(&self, node: NodeId) -> Option<SocketAddr> {
        self.0.get(&node)?.front().copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.0.iter().flat_map(|(&node, candidates)| candidates.iter().map(move |&addr| (node, addr)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmed_address_is_preferred_until_unreachable() {
        let (node, addr) = (NodeId(2), |n: u8| SocketAddr::from(([10, 0, 0, n], 7660)));
        let mut addresses = PeerAddresses::default();
        addresses.add_candidate(node, addr(1));
        addresses.add_candidate(node, addr(2));
        assert_eq!(addresses.preferred(node), Some(addr(1)));
        addresses.mark_unreachable(node, addr(2));
        assert_eq!(addresses.preferred(node), Some(addr(1)), "a different address failed");
        addresses.mark_unreachable(node, addr(1));
        assert_eq!(addresses.preferred(node), Some(addr(2)));
        (3..9).for_each(|n| addresses.confirm(node, addr(n)));
        assert_eq!(addresses.preferred(node), Some(addr(8)));
        assert_eq!(addresses.all().count(), ADDRESSES_MAX);
        addresses.add_candidate(node, addr(1));
        assert_eq!(addresses.all().count(), ADDRESSES_MAX);
        assert_eq!(addresses.preferred(NodeId(3)), None);
    }
}
