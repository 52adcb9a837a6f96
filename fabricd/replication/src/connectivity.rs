//! Handles partial network partitions. If the leader cannot reach some machine, it looks for a
//! better-connected replica and transfers the leadership to it. That replica must reach all machines that the
//! leader reaches, and at least one more. The leader also has the voters probe each other with large frames.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{LeaderEvent, Reachability};
use kos_types::{Error, NodeId, Result, lock};

use crate::messages::{ReplicationMessage, ReplicationResponse};
use crate::replica::{ReplicaInner, unexpected};

/// The timeout for probing whether one machine is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for asking a peer to probe all machines.
const PROBE_ALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two searches for a better-connected leader.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How much earlier than a transfer may be due the searches begin, in microseconds. One confirmation takes this long.
pub(crate) const SEARCH_LEAD: u64 = PROBE_TIMEOUT.saturating_add(SEARCH_INTERVAL).as_micros() as u64;
/// The time between two rounds in which the voters probe each other.
const LINK_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The payload of a probe. It exceeds a jumbo frame, because a faulty link may drop only large frames.
const PROBE_PAYLOAD: &[u8] = &[0; 16 << 10];

/// The leader's rounds of probes between the voters.
#[derive(Default)]
pub(crate) struct LinkProbes {
    results: Reachability,
    started: Option<Instant>,
}

/// Decides whether consecutive searches prove that another machine is better connected than the leader.
///
/// One search proves nothing. When a machine returns from an outage, its peers regain contact at different times. A
/// transfer at that moment would cost the machine's fenced mounts their locks, which only this leader can give back.
#[derive(Debug, Default)]
pub(crate) struct SearchResults {
    /// The number of consecutive searches that have found a better machine.
    found: u32,
    /// Whether an earlier search found none. A machine is then more likely returning than partly cut off.
    has_found_none: bool,
}

impl SearchResults {
    /// Records the result of a search, and returns the machine that should take over.
    fn confirm(&mut self, better: Option<NodeId>) -> Option<NodeId> {
        self.has_found_none |= better.is_none();
        self.found = if better.is_some() { self.found.saturating_add(1) } else { 0 };
        better.filter(|_| self.found >= if self.has_found_none { 3 } else { 2 })
    }
}

impl ReplicaInner {
    /// Has `voters` probe each other in the background, if a round is due.
    pub(crate) fn probe_links(&self, voters: Vec<NodeId>) {
        let mut links = lock(&self.links);
        if links.started.is_some_and(|started| started.elapsed() < LINK_PROBE_INTERVAL) {
            return;
        }
        links.started = Some(Instant::now());
        drop(links);
        let inner = self.queues.inner();
        let round = move || {
            let Some(inner) = inner.upgrade() else { return };
            let reports = inner.collect_reports(&voters);
            lock(&inner.links).results.record(&reports);
        };
        if let Err(e) = thread::Builder::new().name("links".into()).spawn(round) {
            kos_types::log!("kos-replication: cannot start a thread to probe the links: {e}");
        }
    }

    /// Returns the voters that each responding voter reaches. A round ends within `PROBE_ALL_TIMEOUT`.
    fn collect_reports(&self, voters: &[NodeId]) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        let report = |node: NodeId| {
            if node == self.node_id { Ok(self.probe_peers(voters)) } else { self.reached_by(node, voters) }
        };
        thread::scope(|scope| {
            let asked: Vec<_> =
                voters.iter().map(|&node| (node, scope.spawn(move || report(node)))).collect();
            let reports =
                asked.into_iter().filter_map(|(node, thread)| Some((node, thread.join().ok()?.ok()?)));
            reports.map(|(node, reached)| (node, reached.into_iter().collect())).collect()
        })
    }

    /// Asks the machine `node` which of the machines in `all` it reaches.
    fn reached_by(&self, node: NodeId, all: &[NodeId]) -> Result<Vec<NodeId>> {
        match self.call(node, ReplicationMessage::ProbePeers(all.to_vec()), &[], PROBE_ALL_TIMEOUT)?.0 {
            ReplicationResponse::Reached(reachable) => Ok(reachable),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) fn link_problem(&self) -> Option<String> {
        lock(&self.links).results.problem()
    }

    pub(crate) fn has_faulty_link(&self) -> bool {
        lock(&self.links).results.culprit() == Some(self.node_id)
    }

    pub(crate) fn forget_links(&self) {
        *lock(&self.links) = LinkProbes::default();
        *lock(&self.searches) = SearchResults::default();
    }

    /// Probes `nodes` in parallel, and returns the reachable ones.
    pub(crate) fn probe_peers(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let answers = |node: NodeId| {
            node == self.node_id
                || self
                    .call(node, ReplicationMessage::ProbePeers(Vec::new()), PROBE_PAYLOAD, PROBE_TIMEOUT)
                    .is_ok()
        };
        thread::scope(|scope| {
            let probes: Vec<_> =
                nodes.iter().map(|&node| (node, scope.spawn(move || answers(node)))).collect();
            probes
                .into_iter()
                .filter_map(|(node, probes)| probes.join().is_ok_and(|answers| answers).then_some(node))
                .collect()
        })
    }

    /// Looks in the background for a machine that would make a better leader. That machine must have an
    /// in-sync replica, and must reach more machines than this leader does. If there is such a machine, the
    /// leadership is transferred to it.
    ///
    /// `unreachable` lists the machines that this leader cannot reach.
    pub(crate) fn search_better_leader(
        &self,
        all: &BTreeSet<NodeId>,
        unreachable: &BTreeSet<NodeId>,
    ) -> Result<()> {
        let in_sync = self.cluster_state().map(|record| record.in_sync.clone()).unwrap_or_default();
        let handicap = |node: &NodeId| lock(&self.handicaps).get(node).copied();
        let others: Vec<_> = in_sync
            .into_iter()
            // A machine with a greater handicap would return the leadership at once.
            .filter(|node| handicap(node) <= handicap(&self.node_id))
            .filter(|node| *node != self.node_id && !unreachable.contains(node))
            .collect();
        if unreachable.is_empty() {
            *lock(&self.searches) = SearchResults::default();
        }
        if unreachable.is_empty() || others.is_empty() || self.is_searching.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let (all, unreachable) =
            (all.iter().copied().collect::<Vec<_>>(), unreachable.iter().copied().collect::<Vec<_>>());
        let inner = self.queues.inner();
        let search = move || {
            let confirmed = inner.upgrade().and_then(|inner| {
                let better = inner.find_better_leader(&others, &all, &unreachable);
                lock(&inner.searches).confirm(better)
            });
            if let Some(better) = confirmed {
                kos_types::log!(
                    "kos-replication: transferring the leadership to {}, which reaches more machines",
                    better.name()
                );
                inner.upgrade().inspect(|inner| inner.step_leader(LeaderEvent::BetterConnected(better)));
            }
            thread::sleep(SEARCH_INTERVAL);
            inner.upgrade().inspect(|inner| inner.is_searching.store(false, Ordering::SeqCst));
        };
        let spawned = thread::Builder::new().name("reach".into()).spawn(search);
        spawned.map(drop).map_err(|e| Error::io("metadata: thread", &e))
    }

    /// Searches the candidates in `others` for a machine that is better connected than this leader. It must
    /// reach all machines that the leader reaches, and at least one more.
    fn find_better_leader(
        &self,
        others: &[NodeId],
        all: &[NodeId],
        unreachable: &[NodeId],
    ) -> Option<NodeId> {
        let is_better = |node: &NodeId| {
            let Ok(reachable) = self.reached_by(*node, all) else { return false };
            let (found, missed): (Vec<_>, Vec<_>) =
                all.iter().copied().partition(|node| reachable.contains(node));
            let is_found: Vec<_> = found.into_iter().filter(|node| unreachable.contains(node)).collect();
            // The candidate is better if it reaches all machines that this leader reaches, and some more.
            // Probe those extra machines once more from this leader, because they may just have come back
            // online.
            !is_found.is_empty()
                && missed.iter().all(|node| unreachable.contains(node))
                && self.probe_peers(&is_found).is_empty()
        };
        others.iter().copied().find(is_better)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of the first search that leads to a transfer.
    fn first_transfer(are_better: &[bool]) -> Option<usize> {
        let mut searches = SearchResults::default();
        are_better.iter().position(|is_better| searches.confirm(is_better.then_some(NodeId(2))).is_some())
    }

    #[test]
    fn lasting_partition_causes_a_transfer() {
        assert_eq!(first_transfer(&[true, true]), Some(1));
        assert_eq!(first_transfer(&[false, true, true, true]), Some(3));
    }

    #[test]
    fn returning_machine_causes_no_transfer() {
        assert_eq!(first_transfer(&[true]), None);
        assert_eq!(first_transfer(&[true, false, true, true, false, true]), None);
    }
}
