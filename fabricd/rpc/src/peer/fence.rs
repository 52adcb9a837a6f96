//! Fences requests that remove shards.
//!
//! A request that timed out may still arrive, at a time when its shards are needed again. Each request therefore carries an epoch.
//! The epoch advances after a failed request, and a node refuses the epochs before the latest one that it has accepted.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use kos_types::{Error, Kind, Result};
use rustix::time::{ClockId, clock_gettime};

use super::message::RemovalEpoch;

/// The cluster id and the term of a leader that Raft has elected.
pub type ClusterTerm = (u64, u64);

/// Generates the fencing tokens for the leader's requests to remove shards from one node.
pub(super) struct RemovalEpochs {
    leadership: Option<ClusterTerm>,
    round: AtomicU64,
    /// The latest round that the node has accepted.
    accepted: AtomicU64,
}

impl RemovalEpochs {
    pub(super) fn new(leadership: Option<ClusterTerm>) -> Self {
        // Start the round at the monotonic clock. A leader recreates its clients within a term when the
        // membership changes, and its rounds must keep increasing.
        let now = clock_gettime(ClockId::Monotonic);
        let round = now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64;
        Self { leadership, round: AtomicU64::new(round), accepted: AtomicU64::new(0) }
    }

    /// Sends a request in the current epoch. A failure ends that epoch.
    pub(super) fn send(&self, request: impl FnOnce(Option<RemovalEpoch>) -> Result<()>) -> Result<()> {
        let round = self.round.load(Ordering::SeqCst);
        let sent = request(self.leadership.map(|(cluster, term)| RemovalEpoch { cluster, term, round }));
        if sent.is_ok() {
            self.accepted.fetch_max(round, Ordering::SeqCst);
        } else {
            self.round.fetch_max(round + 1, Ordering::SeqCst);
        }
        sent
    }

    /// Whether the node might still execute a failed request of this leader, or any request of an earlier leader.
    pub(super) fn needs_fence(&self) -> bool {
        self.leadership.is_some() && self.accepted.load(Ordering::SeqCst) < self.round.load(Ordering::SeqCst)
    }
}

/// The latest epoch that the node has accepted. It is not stored, because delayed requests end with the process's connections.
#[derive(Default)]
pub(super) struct RemovalFence(RwLock<Option<RemovalEpoch>>);

impl RemovalFence {
    /// Runs `remove` unless a later epoch was accepted. A new epoch first waits for the removals of earlier epochs.
    pub(super) fn run(&self, epoch: RemovalEpoch, remove: impl FnOnce() -> Result<()>) -> Result<()> {
        let is_new = |latest: Option<RemovalEpoch>| {
            latest.is_none_or(|latest| {
                latest.cluster != epoch.cluster || (latest.term, latest.round) < (epoch.term, epoch.round)
            })
        };
        let read = || self.0.read().unwrap_or_else(PoisonError::into_inner);
        let known = *read();
        if is_new(known) {
            let mut latest = self.0.write().unwrap_or_else(PoisonError::into_inner);
            if is_new(*latest) {
                *latest = Some(epoch);
            }
        }
        let latest = read();
        if *latest == Some(epoch) {
            remove()
        } else {
            Err(Error::new(Kind::Stale, "refusing to remove shards: a later request has superseded this one"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the round of a request that ends with this outcome.
    fn send(epochs: &RemovalEpochs, outcome: &Result<()>) -> u64 {
        let mut sent = None;
        let result = epochs.send(|epoch| {
            sent = epoch;
            outcome.clone()
        });
        assert_eq!(result, *outcome);
        sent.expect("an epoch").round
    }

    #[test]
    fn a_new_leader_and_a_failed_request_need_a_fence_in_a_later_round() {
        let epochs = RemovalEpochs::new(Some((7, 2)));
        assert!(epochs.needs_fence(), "the previous leader's requests may still arrive");
        let first = send(&epochs, &Ok(()));
        assert!(!epochs.needs_fence());
        assert_eq!(send(&epochs, &Err(Error::new(Kind::TimedOut, "no answer"))), first);
        assert!(epochs.needs_fence());
        assert!(send(&epochs, &Ok(())) > first);
        assert!(!epochs.needs_fence());
    }
}
