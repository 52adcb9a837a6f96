//! Prevents a delayed request from removing shards that are needed again.
//!
//! A removal request that timed out may still reach the node later. Each request therefore carries a fencing
//! token (`RemovalEpoch`). Once a node has accepted a token, it rejects requests with older tokens.
//!
//! A token consists of the cluster ID, the leader's term and a counter (`round`). The leader increments the
//! counter after a failed request.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use kos_types::{Error, Kind, Result};
use rustix::time::{ClockId, clock_gettime};

use super::message::RemovalEpoch;

/// Identifies a leader elected through Raft: (cluster ID, term).
pub type ClusterTerm = (u64, u64);

/// Generates fencing tokens on the leader, for one storage node. Each request to remove shards carries a
/// token, so that the node can reject delayed requests.
pub(super) struct RemovalEpochs {
    leadership: Option<ClusterTerm>,
    round: AtomicU64,
    /// The highest value of the `round` counter that the node has acknowledged.
    accepted: AtomicU64,
}

impl RemovalEpochs {
    pub(super) fn new(leadership: Option<ClusterTerm>) -> Self {
        // Start the `round` counter at the monotonic clock's value. The counter must never decrease within a
        // term. Starting at zero would break that rule, because the leader recreates this object whenever the
        // membership changes.
        let now = clock_gettime(ClockId::Monotonic);
        let round = now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64;
        Self { leadership, round: AtomicU64::new(round), accepted: AtomicU64::new(0) }
    }

    /// Passes the current fencing token (`RemovalEpoch`) to the `request` callback. A request that has failed may
    /// still reach the node later. Subsequent requests therefore get a newer token, which makes the node reject
    /// the old one.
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

    /// Returns true if the storage node has not acknowledged the current fencing token. In that case, a
    /// delayed request to remove shards could still take effect. An earlier leader may have sent such a
    /// request. A failed request from this leader may also still arrive.
    pub(super) fn needs_fence(&self) -> bool {
        self.leadership.is_some() && self.accepted.load(Ordering::SeqCst) < self.round.load(Ordering::SeqCst)
    }
}

/// The newest fencing token that this node has accepted. It is kept only in memory: a restart closes all
/// connections, which discards any delayed requests.
#[derive(Default)]
pub(super) struct RemovalFence(RwLock<Option<RemovalEpoch>>);

impl RemovalFence {
    /// Runs a shard removal, unless its fencing token (`epoch`) is outdated. A token is outdated once this
    /// node has accepted a newer one. Before accepting a new token, waits for the removals that are still
    /// running under older tokens.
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

    /// Simulates a request that ends with `outcome`, and returns the `round` counter of its fencing token.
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
