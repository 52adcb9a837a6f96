//! Arranges the nodes that are fetching the same sealed file into chains, in which each node feeds the next.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, NodeId};

use super::{File, Known, Near};

/// A node moves to the end of its chain after this many consecutive checks at less than half of its source's
/// speed.
const SLOW_MAX: u8 = 2;

impl Known {
    /// Returns true if `node` fetches from `source`, directly or through other nodes.
    fn is_fed_by(&self, node: NodeId, source: NodeId) -> bool {
        let mut at = Some(node);
        for _ in 0..=self.copies.len() {
            match at {
                Some(found) if found == source => return true,
                Some(found) => at = self.copies.get(&found).and_then(|copy| copy.from),
                None => return false,
            }
        }
        true
    }
}

impl Near {
    /// Removes a node's cache entry, and reconnects the nodes that it fed to its own source.
    pub(super) fn leave(&mut self, ino: Ino, node: NodeId) {
        let Some(known) = self.files.get_mut(&ino) else { return };
        let Some(gone) = known.copies.remove(&node) else { return };
        for copy in known.copies.values_mut().filter(|copy| copy.from == Some(node)) {
            copy.from = gone.from;
        }
    }

    /// Chooses the source for a node's cache entry: the node with the most cached bytes among the nodes that
    /// are not feeding another.
    pub(super) fn link(&mut self, ino: Ino, node: NodeId) {
        let Some(known) = self.files.get(&ino) else { return };
        let File { seal, size, .. } = known.file;
        let busy: BTreeSet<NodeId> = known
            .copies
            .iter()
            .filter(|&(&taker, _)| taker != node && self.done(taker, seal) < size)
            .filter_map(|(_, copy)| copy.from)
            .collect();
        let free =
            known.copies.keys().filter(|&&other| !busy.contains(&other) && !known.is_fed_by(other, node));
        // On a tie this picks the last node, so that a chain grows at its end.
        let from = free.max_by_key(|&&other| self.done(other, seal)).copied();
        if let Some(copy) = self.files.get_mut(&ino).and_then(|known| known.copies.get_mut(&node)) {
            copy.from = from;
        }
    }

    /// Moves nodes that slow down their successors to the end of their chains. Call this every few seconds.
    /// Returns true if any node moved.
    pub fn judge(&mut self) -> bool {
        let mut slow = Vec::new();
        for (&ino, known) in &mut self.files {
            let File { seal, size, .. } = known.file;
            for (node, copy) in &mut known.copies {
                let has = self.nodes.get(node).and_then(|node| node.has.get(&seal)).copied().unwrap_or(0);
                copy.gained = has.saturating_sub(core::mem::replace(&mut copy.done, has));
            }
            let gained: BTreeMap<NodeId, (u64, u64)> =
                known.copies.iter().map(|(&node, copy)| (node, (copy.done, copy.gained))).collect();
            let feeds: BTreeSet<NodeId> = known.copies.values().filter_map(|copy| copy.from).collect();
            for (&node, copy) in &mut known.copies {
                let source = copy.from.and_then(|from| gained.get(&from)).filter(|(done, _)| *done < size);
                let is_slow = source.is_some_and(|(_, source)| copy.gained < source / 2) && copy.done < size;
                copy.slow = if is_slow { copy.slow + 1 } else { 0 };
                if copy.slow >= SLOW_MAX {
                    copy.slow = 0;
                    slow.extend(feeds.contains(&node).then_some((ino, node)));
                }
            }
        }
        let any = !slow.is_empty();
        slow.into_iter().for_each(|(ino, node)| self.put_last(ino, node));
        any
    }

    fn put_last(&mut self, ino: Ino, node: NodeId) {
        let Some(known) = self.files.get_mut(&ino) else { return };
        let from = known.copies.get(&node).and_then(|copy| copy.from);
        for copy in known.copies.values_mut().filter(|copy| copy.from == Some(node)) {
            copy.from = from;
        }
        self.link(ino, node);
    }
}
