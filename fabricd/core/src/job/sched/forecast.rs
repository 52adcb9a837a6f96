//! Predicts when queued tasks can start, assuming that running tasks finish when expected.

use alloc::collections::BinaryHeap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::resources::ResourceVector;

/// A simulation of the nodes' free resources over time.
#[derive(Debug, Clone)]
pub(super) struct Forecast {
    pub(super) now_ms: u64,
    /// The free resources of each node at the simulated time `now_ms`.
    pub(super) free: Vec<ResourceVector>,
    /// Expected task completions as `(time, node, resources released)`, earliest first.
    pub(super) ends: BinaryHeap<Reverse<(u64, usize, ResourceVector)>>,
}

impl Forecast {
    /// Simulates starting one more task, and returns its start time, or `None` if that cannot be predicted. A
    /// task never starts before tasks that were simulated earlier.
    pub(super) fn start(
        &mut self,
        need: ResourceVector,
        takes_ms: Option<u64>,
        is_eligible: impl Fn(usize) -> bool,
    ) -> Option<u64> {
        let mut found = (0..self.free.len()).find(|&node| need.fits(&self.free[node]) && is_eligible(node));
        let node = loop {
            if let Some(node) = found {
                break node;
            }
            let Reverse((at_ms, node, amount)) = self.ends.pop()?;
            self.now_ms = self.now_ms.max(at_ms);
            self.free[node] += amount;
            found = Some(node).filter(|&node| need.fits(&self.free[node]) && is_eligible(node));
        };
        self.free[node] -= need;
        if let Some(takes_ms) = takes_ms {
            self.ends.push(Reverse((self.now_ms.saturating_add(takes_ms), node, need)));
        }
        Some(self.now_ms)
    }
}
