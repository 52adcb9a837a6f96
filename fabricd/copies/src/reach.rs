//! Handles partial network partitions: if the leader cannot reach a machine, it transfers the leadership to a
//! replica that can, provided that the replica also reaches all machines that the leader does.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kos_core::cluster::Event;
use kos_types::{Error, NodeId, Result};

use crate::member::{Inner, unexpected};
use crate::messages::{Answer, Message};

/// The timeout for probing whether one machine is reachable.
const REACH_LIMIT: Duration = Duration::from_millis(500);
/// The timeout for asking a peer to probe all machines.
const REACHES_LIMIT: Duration = Duration::from_secs(2);
/// The minimum time between two searches for a better-connected leader.
const PAUSE: Duration = Duration::from_secs(2);

impl Inner {
    /// Probes `nodes` in parallel, and returns the reachable ones.
    pub(crate) fn reaches(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let answers = |node: NodeId| {
            node == self.own || self.ask(node, Message::Reaches(Vec::new()), &[], REACH_LIMIT).is_ok()
        };
        thread::scope(|scope| {
            let asked: Vec<_> =
                nodes.iter().map(|&node| (node, scope.spawn(move || answers(node)))).collect();
            asked
                .into_iter()
                .filter_map(|(node, asked)| asked.join().is_ok_and(|answers| answers).then_some(node))
                .collect()
        })
    }

    /// Starts a background search for an in-sync replica that reaches more machines than this leader, and
    /// transfers the leadership to it. `silent` lists the machines that the leader cannot reach.
    pub(crate) fn look_for_better(&self, all: &BTreeSet<NodeId>, silent: &BTreeSet<NodeId>) -> Result<()> {
        let in_sync = self.record().map(|record| record.in_sync.clone()).unwrap_or_default();
        let others: Vec<_> =
            in_sync.into_iter().filter(|node| *node != self.own && !silent.contains(node)).collect();
        if silent.is_empty() {
            self.found_no_better.store(false, Ordering::SeqCst);
        }
        if silent.is_empty() || others.is_empty() || self.looks.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let (all, silent) =
            (all.iter().copied().collect::<Vec<_>>(), silent.iter().copied().collect::<Vec<_>>());
        let inner = self.lines.inner();
        let look = move || {
            if let Some(better) =
                inner.upgrade().and_then(|inner| inner.confirmed(inner.better(&others, &all, &silent)))
            {
                kos_types::log!(
                    "kos-copies: transferring the leadership to {}, which reaches more machines",
                    better.name()
                );
                inner.upgrade().inspect(|inner| inner.lead(Event::Better(better)));
            }
            thread::sleep(PAUSE);
            inner.upgrade().inspect(|inner| inner.looks.store(false, Ordering::SeqCst));
        };
        let looking = thread::Builder::new().name("reach".into()).spawn(look);
        looking.map(drop).map_err(|e| Error::io("metadata: thread", &e))
    }

    /// A machine that returns from an outage becomes reachable for its peers at slightly different times. If the previous search
    /// found no better leader, the next search must therefore confirm this result.
    fn confirmed(&self, better: Option<NodeId>) -> Option<NodeId> {
        let may_be_returning = self.found_no_better.swap(better.is_none(), Ordering::SeqCst);
        better.filter(|_| !may_be_returning)
    }

    /// Returns a machine of `others` that reaches every machine that this leader reaches, and at least one
    /// that the leader does not.
    fn better(&self, others: &[NodeId], all: &[NodeId], silent: &[NodeId]) -> Option<NodeId> {
        let reaches = |node: NodeId| match self.ask(node, Message::Reaches(all.to_vec()), &[], REACHES_LIMIT)
        {
            Ok((Answer::Reached(there), _)) => Ok(there),
            Ok((other, _)) => Err(unexpected(&other)),
            Err(e) => Err(e),
        };
        let is_better = |node: &NodeId| {
            let Ok(there) = reaches(*node) else { return false };
            let (found, missed): (Vec<_>, Vec<_>) =
                all.iter().copied().partition(|node| there.contains(node));
            let is_found: Vec<_> = found.into_iter().filter(|node| silent.contains(node)).collect();
            // Probe the unreachable machines again from here, because they may just have come back.
            !is_found.is_empty()
                && missed.iter().all(|node| silent.contains(node))
                && self.reaches(&is_found).is_empty()
        };
        others.iter().copied().find(is_better)
    }
}
