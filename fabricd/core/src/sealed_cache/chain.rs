//! Arranges nodes in a chain when they fetch the same sealed file at the same time. Each node in the chain
//! receives the data from the previous node.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, NodeId};

use super::{CacheableFile, SealedCachePlanner, TrackedFile};

/// The number of consecutive speed checks that a node must fail before it is treated as slow.
///
/// Nodes that fetch the same file form a chain, in which each node fetches from the previous node. A node
/// fails a check if it is less than half as fast as the previous node. A slow node is moved to the end of the
/// chain.
const SLOW_MAX: u8 = 2;

impl TrackedFile {
    /// Returns true if `node` fetches from `source`, directly or through other nodes.
    fn is_fed_by(&self, node: NodeId, source: NodeId) -> bool {
        let mut at = Some(node);
        for _ in 0..=self.entries.len() {
            match at {
                Some(found) if found == source => return true,
                Some(found) => at = self.entries.get(&found).and_then(|entry| entry.from),
                None => return false,
            }
        }
        true
    }
}

impl SealedCachePlanner {
    /// Removes the cache entry of `node`. Nodes that were fetching the file from `node` switch to the source
    /// that `node` was using.
    pub(super) fn unlink(&mut self, ino: Ino, node: NodeId) {
        let Some(tracked) = self.files.get_mut(&ino) else { return };
        let Some(removed) = tracked.entries.remove(&node) else { return };
        for entry in tracked.entries.values_mut().filter(|entry| entry.from == Some(node)) {
            entry.from = removed.from;
        }
    }

    /// Chooses the peer from which `node` fetches the file. Among the peers that are not already sending the
    /// file to another node, it picks the peer with the most cached bytes.
    pub(super) fn choose_source(&mut self, ino: Ino, node: NodeId) {
        let Some(tracked) = self.files.get(&ino) else { return };
        let CacheableFile { seal, size, .. } = tracked.file;
        let busy: BTreeSet<NodeId> = tracked
            .entries
            .iter()
            .filter(|&(&receiver, _)| receiver != node && self.cached_bytes(receiver, seal) < size)
            .filter_map(|(_, entry)| entry.from)
            .collect();
        let free = tracked
            .entries
            .keys()
            .filter(|&&other| !busy.contains(&other) && !tracked.is_fed_by(other, node));
        // Fetch from the available peer that has cached the most bytes. Peers that fetch the same file pass
        // its data along a chain. On a tie, `max_by_key` picks the last peer, so the new node joins the end
        // of that chain.
        let from = free.max_by_key(|&&other| self.cached_bytes(other, seal)).copied();
        if let Some(entry) = self.files.get_mut(&ino).and_then(|tracked| tracked.entries.get_mut(&node)) {
            entry.from = from;
        }
    }

    /// Keeps slow nodes from delaying other nodes. Nodes that fetch the same file pass its data along a
    /// chain. This function moves each slow node to the end of its chain.
    ///
    /// Call this every few seconds. Returns true if any node moved.
    pub fn demote_slow_nodes(&mut self) -> bool {
        let mut slow = Vec::new();
        for (&ino, tracked) in &mut self.files {
            let CacheableFile { seal, size, .. } = tracked.file;
            for (node, entry) in &mut tracked.entries {
                let cached =
                    self.nodes.get(node).and_then(|node| node.cached.get(&seal)).copied().unwrap_or(0);
                entry.gained = cached.saturating_sub(core::mem::replace(&mut entry.fetched, cached));
            }
            let gained: BTreeMap<NodeId, (u64, u64)> =
                tracked.entries.iter().map(|(&node, entry)| (node, (entry.fetched, entry.gained))).collect();
            let feeds: BTreeSet<NodeId> = tracked.entries.values().filter_map(|entry| entry.from).collect();
            for (&node, entry) in &mut tracked.entries {
                let source = entry.from.and_then(|from| gained.get(&from)).filter(|(done, _)| *done < size);
                let is_slow =
                    source.is_some_and(|(_, source)| entry.gained < source / 2) && entry.fetched < size;
                entry.slow_checks = if is_slow { entry.slow_checks + 1 } else { 0 };
                if entry.slow_checks >= SLOW_MAX {
                    entry.slow_checks = 0;
                    slow.extend(feeds.contains(&node).then_some((ino, node)));
                }
            }
        }
        let any = !slow.is_empty();
        slow.into_iter().for_each(|(ino, node)| self.move_to_end(ino, node));
        any
    }

    fn move_to_end(&mut self, ino: Ino, node: NodeId) {
        let Some(tracked) = self.files.get_mut(&ino) else { return };
        let from = tracked.entries.get(&node).and_then(|entry| entry.from);
        for entry in tracked.entries.values_mut().filter(|entry| entry.from == Some(node)) {
            entry.from = from;
        }
        self.choose_source(ino, node);
    }
}
