//! The leader's lease: no other leader can be elected while a quorum has recently acknowledged a heartbeat,
//! so the leader can serve without contacting the voters.
//!
//! A virtual machine's clock can stop while the machine is paused, which makes an expired lease look valid.
//! Each request therefore carries its sender's clock. If that clock has advanced further than the leader's,
//! the leader confirms its lease with a quorum before it responds. Only requests from the paused machine
//! itself cannot reveal the pause.

use alloc::collections::BTreeMap;

use super::{LEASE, MS, STOOD};

/// How long a clock sample stays usable. Clocks drift by at most 0.1 ms per second, so the drift over this
/// time stays well below [`STOOD`].
const MET: u64 = 60_000 * MS;

/// Tracks for how long the leader can be sure that no other leader exists.
#[derive(Debug, Default)]
pub struct Lease {
    /// The send time of the newest heartbeat that a quorum has acknowledged.
    heard: Option<u64>,
    /// For each client machine, a reading of its clock paired with the leader's clock.
    met: BTreeMap<u64, Met>,
}

#[derive(Debug, Clone, Copy)]
struct Met {
    its: u64,
    own: u64,
}

impl Lease {
    /// Renews the lease: a quorum has acknowledged the heartbeat that was sent at time `sent`.
    pub(super) fn heard(&mut self, sent: u64) {
        self.heard = self.heard.max(Some(sent));
    }

    /// Compares clocks for a request that `machine` sent at time `sent` on its own clock. Returns the time
    /// since which a quorum must have confirmed the leader before the response may be sent.
    pub(super) fn meet(&mut self, now: u64, machine: u64, sent: u64) -> u64 {
        let knows = |met: &&Met| now - met.own < MET && sent.saturating_sub(met.its) <= now - met.own + STOOD;
        if let Some(met) = self.met.get(&machine).filter(knows) {
            return met.own;
        }
        self.met.retain(|_, met| now - met.own < MET);
        self.met.insert(machine, Met { its: sent, own: now });
        now
    }

    /// Returns true if a quorum has acknowledged a heartbeat that was sent at or after `since`.
    pub(super) fn is_since(&self, since: u64) -> bool {
        self.heard.is_some_and(|heard| heard >= since)
    }

    /// Returns the microseconds until the lease expires.
    #[must_use]
    pub fn left(&self, now: u64) -> u64 {
        self.heard.map_or(0, |heard| heard.saturating_add(LEASE).saturating_sub(now))
    }

    /// Returns true if the lease has not expired, so no other leader can exist.
    #[must_use]
    pub fn lasts(&self, now: u64) -> bool {
        self.left(now) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_stood_still_is_heard_anew_before_it_answers() {
        let mut lease = Lease::default();
        assert!(!lease.lasts(0));
        assert_eq!(lease.meet(1000 * MS, 7, 50 * MS), 1000 * MS, "the first clock sample");
        lease.heard(1000 * MS);
        assert!(lease.lasts(1799 * MS) && !lease.lasts(1800 * MS));
        assert_eq!(lease.meet(1500 * MS, 7, 550 * MS), 1000 * MS, "both clocks advanced");
        assert_eq!(lease.meet(1600 * MS, 7, 751 * MS), 1600 * MS, "the leader was paused");
        assert!(!lease.is_since(1600 * MS), "no quorum has confirmed the leader since");
        assert_eq!(lease.meet(1700 * MS, 7, 800 * MS), 1600 * MS);
        assert_eq!(lease.meet(1600 * MS + MET, 7, 751 * MS + MET), 1600 * MS + MET, "they may have drifted");
    }
}
