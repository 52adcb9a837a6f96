//! The leader's lease. After a quorum has acknowledged a heartbeat, no other leader can be elected for a
//! short period. That period is the lease. During it, the leader can serve clients without contacting the
//! Raft voters.
//!
//! If the leader runs in a virtual machine, its clock can stop while the machine is paused. An expired lease
//! then looks valid. To detect this, each request includes a reading of the client's clock. If the client's
//! clock has advanced further than the leader's, the leader confirms its lease with a quorum before it
//! responds.
//!
//! Requests from the leader's own machine cannot reveal a pause, because they use the same clock.

use alloc::collections::BTreeMap;

use super::{LEASE, MS, PAUSE_THRESHOLD};

/// How long a sample of a client's clock stays usable. The leader compares such samples with its own clock to
/// detect that its machine was paused. Clocks drift by at most 0.1 ms per second. Over this period, the drift
/// is too small to be mistaken for a pause ([`PAUSE_THRESHOLD`]).
const CLOCK_SAMPLE_TTL: u64 = 60_000 * MS;

/// Tracks for how long the leader can be sure that no other leader exists.
#[derive(Debug, Default)]
pub struct LeaderLease {
    /// The send time of the newest heartbeat that a quorum has acknowledged.
    quorum_acked: Option<u64>,
    /// One clock sample per client machine. A sample pairs a reading of the client's clock with a reading of
    /// the leader's clock. The leader uses the samples to detect that its own machine was paused.
    clock_samples: BTreeMap<u64, ClockSample>,
}

#[derive(Debug, Clone, Copy)]
struct ClockSample {
    remote: u64,
    local: u64,
}

impl LeaderLease {
    /// Renews the lease: a quorum has acknowledged the heartbeat that was sent at time `sent`.
    pub(super) fn quorum_acked(&mut self, sent: u64) {
        self.quorum_acked = self.quorum_acked.max(Some(sent));
    }

    /// Decides how recent a heartbeat the leader needs before it may answer a request. This protects against
    /// a pause of the leader's machine, after which an expired lease can look valid. `machine` identifies the
    /// client. `sent` is the request's timestamp, taken from the client's clock.
    ///
    /// Returns a time on the leader's clock. A quorum must have acknowledged a heartbeat sent at or after
    /// that time.
    ///
    /// In two cases, the function forces a new heartbeat by returning the current time:
    ///
    /// - The client's clock has advanced further than the leader's clock, which suggests a pause.
    /// - There is no recent sample of the client's clock to compare with.
    pub(super) fn compare_clocks(&mut self, now: u64, machine: u64, sent: u64) -> u64 {
        let is_consistent = |sample: &&ClockSample| {
            now - sample.local < CLOCK_SAMPLE_TTL
                && sent.saturating_sub(sample.remote) <= now - sample.local + PAUSE_THRESHOLD
        };
        if let Some(sample) = self.clock_samples.get(&machine).filter(is_consistent) {
            return sample.local;
        }
        self.clock_samples.retain(|_, sample| now - sample.local < CLOCK_SAMPLE_TTL);
        self.clock_samples.insert(machine, ClockSample { remote: sent, local: now });
        now
    }

    /// Returns true if a quorum has acknowledged a heartbeat that was sent at or after `since`.
    pub(super) fn is_confirmed_since(&self, since: u64) -> bool {
        self.quorum_acked.is_some_and(|acked| acked >= since)
    }

    /// Returns the microseconds until the lease expires.
    #[must_use]
    pub fn remaining(&self, now: u64) -> u64 {
        self.quorum_acked.map_or(0, |acked| acked.saturating_add(LEASE).saturating_sub(now))
    }

    /// Returns true if the lease has not expired, so no other leader can exist.
    #[must_use]
    pub fn is_valid(&self, now: u64) -> bool {
        self.remaining(now) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_leader_reconfirms_lease_before_responding() {
        let mut lease = LeaderLease::default();
        assert!(!lease.is_valid(0));
        assert_eq!(lease.compare_clocks(1000 * MS, 7, 50 * MS), 1000 * MS, "the first clock sample");
        lease.quorum_acked(1000 * MS);
        assert!(lease.is_valid(1799 * MS) && !lease.is_valid(1800 * MS));
        assert_eq!(lease.compare_clocks(1500 * MS, 7, 550 * MS), 1000 * MS, "both clocks advanced");
        assert_eq!(lease.compare_clocks(1600 * MS, 7, 751 * MS), 1600 * MS, "the leader was paused");
        assert!(!lease.is_confirmed_since(1600 * MS), "no quorum has confirmed the leader since");
        assert_eq!(lease.compare_clocks(1700 * MS, 7, 800 * MS), 1600 * MS);
        assert_eq!(
            lease.compare_clocks(1600 * MS + CLOCK_SAMPLE_TTL, 7, 751 * MS + CLOCK_SAMPLE_TTL),
            1600 * MS + CLOCK_SAMPLE_TTL,
            "they may have drifted"
        );
    }
}
