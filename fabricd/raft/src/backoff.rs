//! Adaptive timeouts for Raft. They grow when Raft makes no progress because a disk is slow or a machine is
//! overloaded. Times are in microseconds.

use std::time::Duration;

/// How long this machine waits after casting a vote before it may start another election. This is the initial
/// delay, which doubles after each failed election. It is shorter than any Raft election timeout, so it does
/// not slow down a failover on fast disks.
const INITIAL_ELECTION_DELAY: u64 = 500_000;
/// The maximum number of times that the election delay doubles, which caps it at 8 s.
const ELECTION_DOUBLINGS: u32 = 4;
/// How long an election's result must last for the election to count as successful, in microseconds.
///
/// After each vote, this machine waits for a backoff delay. `STABLE` counts from when that delay ends. If the
/// machine votes in a newer term before the period is over, the earlier election has failed.
const STABLE: u64 = 3_000_000;
/// The base delay before an overloaded machine may start an election, counted from the leader's last message.
/// The actual delay is this value times `overload_factor - 1`. The overload factor is 1 on a machine that is
/// not overloaded, so such a machine has no extra delay.
const OVERLOAD_DELAY: u64 = 1_000_000;

/// Delays this machine's next election, and doubles the delay after each election that failed.
#[derive(Debug, Default)]
pub(crate) struct ElectionBackoff {
    term: Option<u64>,
    doublings: u32,
    until: u64,
    /// When a leader last sent entries or a heartbeat.
    leader_contact: u64,
}

impl ElectionBackoff {
    /// Records that this machine's vote in the given term has reached the disk. Also starts the delay before
    /// this machine may begin another election.
    ///
    /// The delay starts only after the disk write, so that slow disks do not use it up. The other machines
    /// need about as long to write their own votes.
    pub(crate) fn voted(&mut self, now: u64, term: u64) {
        if self.term.replace(term).is_some_and(|before| before != term) {
            let has_failed = now < self.until + STABLE;
            self.doublings = if has_failed { ELECTION_DOUBLINGS.min(self.doublings + 1) } else { 0 };
        }
        self.until = now + (INITIAL_ELECTION_DELAY << self.doublings);
    }

    pub(crate) const fn leader_made_contact(&mut self, now: u64) {
        self.leader_contact = now;
    }

    /// Returns true if this machine may start an election now.
    ///
    /// An overloaded machine waits longer before it assumes that the leader has failed. The leader's
    /// heartbeats may have arrived, and may only be waiting for CPU time.
    pub(crate) const fn allows_election(&self, now: u64, overload_factor: u32) -> bool {
        now >= self.until && now >= self.leader_contact + (overload_factor as u64 - 1) * OVERLOAD_DELAY
    }
}

/// An adaptive timeout for calls to one machine. It is short while the machine responds quickly, so that a
/// lost request is soon retried.
#[derive(Debug)]
pub(crate) struct AdaptiveTimeout {
    min: Duration,
    max: Duration,
    current: Duration,
}

impl AdaptiveTimeout {
    pub(crate) const fn new(least: Duration, most: Duration) -> Self {
        Self { min: least, max: most, current: least }
    }

    pub(crate) const fn get(&self) -> Duration {
        self.current
    }

    /// Adapts the timeout to the duration of a finished call, whether the call succeeded or not.
    pub(crate) fn observe(&mut self, after: Duration) {
        self.current = (2 * after).max(self.current * 3 / 4).clamp(self.min, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits until the backoff allows an election, waits another `pause` microseconds, and votes in a new
    /// term. Returns the resulting election delay in milliseconds.
    fn elect(backoff: &mut ElectionBackoff, pause: u64) -> u64 {
        let now = backoff.until + pause;
        assert!(backoff.allows_election(now, 1));
        backoff.voted(now, backoff.term.unwrap_or(0) + 1);
        assert!(!backoff.allows_election(backoff.until - 1, 1));
        (backoff.until - now) / 1000
    }

    #[test]
    fn the_wait_doubles_after_each_failed_election_and_resets_after_a_stable_term() {
        let mut backoff = ElectionBackoff::default();
        assert_eq!([(); 6].map(|()| elect(&mut backoff, 0)), [500, 1000, 2000, 4000, 8000, 8000]);
        assert_eq!(elect(&mut backoff, STABLE), 500);
    }

    #[test]
    fn the_winner_of_an_election_does_not_count_as_another_one() {
        let mut backoff = ElectionBackoff::default();
        backoff.voted(0, 7);
        backoff.voted(100, 7);
        assert!(backoff.allows_election(100 + INITIAL_ELECTION_DELAY, 1));
    }

    #[test]
    fn only_an_overloaded_machine_waits_longer_for_its_leader() {
        let mut backoff = ElectionBackoff::default();
        backoff.leader_made_contact(100);
        assert!(backoff.allows_election(100, 1));
        assert!(!backoff.allows_election(99 + 3 * OVERLOAD_DELAY, 4));
        assert!(backoff.allows_election(100 + 3 * OVERLOAD_DELAY, 4));
    }

    #[test]
    fn the_call_limit_follows_the_latency() {
        let ms = Duration::from_millis;
        let mut limit = AdaptiveTimeout::new(ms(100), ms(1000));
        let timeouts = [(); 5].map(|()| {
            limit.observe(limit.get());
            limit.get().as_millis()
        });
        assert_eq!(timeouts, [200, 400, 800, 1000, 1000]);
        (0..10).for_each(|_| limit.observe(ms(300)));
        assert_eq!(limit.get(), ms(600));
        (0..10).for_each(|_| limit.observe(ms(1)));
        assert_eq!(limit.get(), ms(100));
    }
}
