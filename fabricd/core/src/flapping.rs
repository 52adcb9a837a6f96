//! Remembers a machine's recent losses of contact, so that a machine whose link flaps is not trusted anew at each return.
//!
//! An outage counts only if the same process returns. A restart says nothing about the link, and the machine's own jobs
//! may have caused it. All times are on the leader's monotonic clock.

use core::time::Duration;

/// A shorter silence can come from load.
const OUTAGE_MIN: Duration = Duration::from_secs(5);
/// A machine's outages are forgotten once it has been reachable for this long.
const STABLE_TIME: Duration = Duration::from_mins(5);
/// A machine gets tasks at once after this many outages.
const TOLERATED_OUTAGES: u32 = 2;
const BACKOFF_MIN: Duration = Duration::from_secs(15);
const BACKOFF_MAX: Duration = Duration::from_mins(2);

/// The outages that a machine has returned from since it was last stable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutageHistory {
    count: u32,
    total: Duration,
    returned_at: Duration,
}

impl OutageHistory {
    fn as_of(self, time: Duration) -> Self {
        if time.saturating_sub(self.returned_at) < STABLE_TIME { self } else { Self::default() }
    }

    /// Records that the machine has returned at `now`, after being silent for `silence`.
    pub fn record_return(&mut self, now: Duration, silence: Duration) {
        if silence >= OUTAGE_MIN {
            let earlier = self.as_of(now.saturating_sub(silence));
            *self = Self {
                count: earlier.count.saturating_add(1),
                total: earlier.total + silence,
                returned_at: now,
            };
        }
    }

    /// Returns how much longer the machine should get no new tasks.
    #[must_use]
    pub fn backoff_left(self, now: Duration) -> Duration {
        let Some(doublings) = self.count.checked_sub(TOLERATED_OUTAGES + 1) else { return Duration::ZERO };
        let backoff = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(BACKOFF_MAX);
        (self.returned_at + backoff).saturating_sub(now)
    }

    /// Whether a loss of contact at `time` follows a recent one.
    #[must_use]
    pub fn is_unstable(self, time: Duration) -> bool {
        self.as_of(time).count > 0
    }

    /// Returns how long a machine that has been silent for `silence` counts as absent. That includes its recent outages.
    #[must_use]
    pub fn absence(self, now: Duration, silence: Duration) -> Duration {
        if silence < OUTAGE_MIN {
            return silence;
        }
        self.as_of(now.saturating_sub(silence)).total + silence
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOWN: Duration = Duration::from_secs(9);
    const CYCLE: Duration = Duration::from_secs(13);

    fn flapped(times: u32) -> OutageHistory {
        let mut history = OutageHistory::default();
        for nth in 1..=times {
            history.record_return(nth * CYCLE, DOWN);
        }
        history
    }

    #[test]
    fn backoff_begins_with_the_third_outage_and_is_bounded() {
        let backoff = |times| flapped(times).backoff_left(times * CYCLE).as_secs();
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 100].map(backoff), [0, 0, 0, 15, 30, 60, 120, 120]);
        assert_eq!(flapped(3).backoff_left(3 * CYCLE + BACKOFF_MIN), Duration::ZERO);
    }

    #[test]
    fn absence_adds_up_across_returns() {
        assert_eq!(flapped(70).absence(71 * CYCLE, DOWN), 71 * DOWN);
        assert_eq!(flapped(1).absence(CYCLE + 2 * STABLE_TIME, 2 * STABLE_TIME), DOWN + 2 * STABLE_TIME);
    }

    #[test]
    fn stable_machine_is_forgiven() {
        let mut history = flapped(10);
        let stable = 10 * CYCLE + STABLE_TIME;
        assert!(history.is_unstable(11 * CYCLE) && !history.is_unstable(stable));
        assert_eq!(history.absence(stable + DOWN, DOWN), DOWN);
        history.record_return(stable + DOWN, DOWN);
        assert_eq!(history.backoff_left(stable + DOWN), Duration::ZERO);
    }

    #[test]
    fn short_silence_is_no_outage() {
        let short = Duration::from_secs(3);
        let mut history = flapped(2);
        assert_eq!(history.absence(3 * CYCLE, short), short);
        history.record_return(3 * CYCLE, short);
        assert_eq!(history, flapped(2));
    }
}
