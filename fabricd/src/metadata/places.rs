//! The candidate addresses of a replica's peers. They are tracked outside the cluster state, which cannot be
//! updated until a quorum of machines has found each other.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use kos_types::NodeId;

/// The number of candidate addresses per machine. A few suffice, because old addresses soon become useless.
const PLACES_MAX: usize = 4;

/// The candidate addresses of each machine, in the order in which they are tried.
#[derive(Debug, Default)]
pub(super) struct Places(BTreeMap<NodeId, VecDeque<SocketAddr>>);

impl Places {
    /// Makes `addr` the first choice for `node`, because the node has announced it or was reached there.
    pub(super) fn is_at(&mut self, node: NodeId, addr: SocketAddr) {
        let own = self.0.entry(node).or_default();
        own.retain(|other| *other != addr);
        own.push_front(addr);
        own.truncate(PLACES_MAX);
    }

    /// Adds an address that a third party has reported for `node`, as the last choice.
    pub(super) fn may_be_at(&mut self, node: NodeId, addr: SocketAddr) {
        let own = self.0.entry(node).or_default();
        if own.len() < PLACES_MAX && !own.contains(&addr) {
            own.push_back(addr);
        }
    }

    /// Records that `node` did not respond at `addr`, so that its next candidate is tried.
    pub(super) fn is_silent(&mut self, node: NodeId, addr: SocketAddr) {
        if let Some(own) = self.0.get_mut(&node).filter(|own| own.front() == Some(&addr)) {
            own.rotate_left(1);
        }
    }

    pub(super) fn of(&self, node: NodeId) -> Option<SocketAddr> {
        self.0.get(&node)?.front().copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.0.iter().flat_map(|(&node, own)| own.iter().map(move |&addr| (node, addr)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_machine_says_itself_comes_first_until_nobody_answers_there() {
        let (node, addr) = (NodeId(2), |n: u8| SocketAddr::from(([10, 0, 0, n], 7660)));
        let mut places = Places::default();
        places.may_be_at(node, addr(1));
        places.may_be_at(node, addr(2));
        assert_eq!(places.of(node), Some(addr(1)));
        places.is_silent(node, addr(2));
        assert_eq!(places.of(node), Some(addr(1)), "a different address failed");
        places.is_silent(node, addr(1));
        assert_eq!(places.of(node), Some(addr(2)));
        (3..9).for_each(|n| places.is_at(node, addr(n)));
        assert_eq!(places.of(node), Some(addr(8)));
        assert_eq!(places.all().count(), PLACES_MAX);
        places.may_be_at(node, addr(1));
        assert_eq!(places.all().count(), PLACES_MAX);
        assert_eq!(places.of(NodeId(3)), None);
    }
}
