//! Tracks which Raft voters cannot reach each other. Such a fault can prevent an election, or cut programs off from a
//! leader whose heartbeats still arrive.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use kos_types::NodeId;

/// A link counts as broken after this many consecutive rounds of failed probes, because a busy link can fail one.
const FAILED_ROUNDS_MAX: u32 = 3;

/// The results of the recent rounds of probes.
#[derive(Debug, Default)]
pub struct Reachability {
    /// The number of consecutive failed rounds for each pair of machines, with the lower ID first.
    failures: BTreeMap<[NodeId; 2], u32>,
}

impl Reachability {
    /// Records one round. `reports` lists the machines that each responding machine has reached. A machine without a
    /// report is down, which the health reports elsewhere.
    pub fn record(&mut self, reports: &BTreeMap<NodeId, BTreeSet<NodeId>>) {
        let mut failures = BTreeMap::new();
        for (&from, reached) in reports {
            for &to in reports.keys().filter(|to| **to != from && !reached.contains(to)) {
                let pair = [from.min(to), from.max(to)];
                failures.insert(pair, self.failures.get(&pair).map_or(1, |count| count.saturating_add(1)));
            }
        }
        self.failures = failures;
    }

    fn broken(&self) -> impl Iterator<Item = &[NodeId; 2]> {
        self.failures.iter().filter(|(_, count)| **count >= FAILED_ROUNDS_MAX).map(|(pair, _)| pair)
    }

    /// Returns the machine at fault, if several links are broken and they all share one machine.
    #[must_use]
    pub fn culprit(&self) -> Option<NodeId> {
        self.broken().nth(1)?.iter().copied().find(|node| self.broken().all(|pair| pair.contains(node)))
    }

    /// Describes the broken links.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let [first, second] = *self.broken().next()?;
        let link = match self.culprit() {
            Some(node) => format!("{} cannot exchange large frames with the other machines", node.name()),
            None => format!("{} and {} cannot exchange large frames", first.name(), second.name()),
        };
        Some(format!("{link}, so a failover could fail; check the firewall, the switch port and the MTU"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(reached: &[&[u16]]) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        (1..)
            .map(NodeId)
            .zip(reached.iter().map(|nodes| nodes.iter().copied().map(NodeId).collect()))
            .collect()
    }

    fn problem_after(rounds: &[&[&[u16]]]) -> Option<String> {
        let mut reachability = Reachability::default();
        rounds.iter().for_each(|reached| reachability.record(&round(reached)));
        reachability.problem()
    }

    #[test]
    fn lasting_faults_are_named_and_brief_ones_are_not() {
        let healthy: &[&[u16]] = &[&[2, 3], &[1, 3], &[1, 2]];
        let one_way: &[&[u16]] = &[&[2, 3], &[1], &[1, 2]];
        let one_port: &[&[u16]] = &[&[3], &[], &[1]];
        let third_is_down: &[&[u16]] = &[&[2], &[1]];
        assert!(
            problem_after(&[one_way; 3]).is_some_and(|text| text.starts_with("node-2 and node-3 cannot"))
        );
        assert!(problem_after(&[one_port; 3]).is_some_and(|text| text.starts_with("node-2 cannot")));
        assert_eq!(problem_after(&[one_way, one_way, healthy, one_way]), None);
        assert_eq!(problem_after(&[third_is_down; 3]), None);
    }
}
