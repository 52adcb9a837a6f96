//! Keeps stored times meaningful when the wall clock is set, or when a leader with another clock takes over.
//!
//! A *timer* is a stored time that stands for a duration, such as the start of an attempt that has a time limit. The
//! leader stores a reading of its clock, the *mark*, beside the timers. When the clock no longer continues from the
//! mark, the leader moves all timers by the same *step*, so that each keeps the time that it had left.
//!
//! A time that is not stored in the metadata, or that only schedules periodic work, is checked with [`age`] instead.

use core::time::Duration;

/// The mark is renewed before any command that comes this long after it, and at this interval while timers run.
const MARK_PERIOD_SECS: i64 = 30;
/// The greatest distance from the mark to a later command, including the rounding of both times.
pub(crate) const MARK_AGE_SECS_MAX: i64 = MARK_PERIOD_SECS + 2;
/// A smaller difference between the wall clock and the monotonic clock can come from the delay between two readings.
const STEP_SECS_MIN: u64 = 5;
/// A new leader believes its clock if that is this close to the mark. A greater distance comes from a wrong clock or
/// from a long time without a leader. The two cannot be told apart, so timers do not count either.
pub(crate) const TAKEOVER_SECS_MAX: u64 = 120;

/// Returns the earliest stored time that is too far ahead of `now` to come from a correct clock.
#[must_use]
pub const fn future_from(now: u64) -> u64 {
    now.saturating_add(TAKEOVER_SECS_MAX)
}

/// Returns the seconds since a stored time, or `None` if that time lies in the future. One of the two clocks was then
/// wrong, so the age is unknown.
#[must_use]
pub const fn age(stored: u64, now: u64) -> Option<u64> {
    if stored >= future_from(now) { None } else { Some(now.saturating_sub(stored)) }
}

/// Simultaneous readings of the leader's two clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// Seconds since 1970.
    pub wall_secs: i64,
    pub monotonic: Duration,
}

impl ClockReading {
    const fn secs_until(self, now: Self) -> i64 {
        now.monotonic.saturating_sub(self.monotonic).as_secs().cast_signed()
    }

    /// Returns the wall-clock time of `now`, without any step that the clock has made since this reading.
    #[must_use]
    pub const fn steady_secs(self, now: Self) -> i64 {
        let expected = self.wall_secs.saturating_add(self.secs_until(now));
        if expected.abs_diff(now.wall_secs) < STEP_SECS_MIN { now.wall_secs } else { expected }
    }

    /// Whether a mark that was stored at this reading is still good at `now`.
    #[must_use]
    pub const fn covers(self, now: Self) -> bool {
        self.secs_until(now) < MARK_PERIOD_SECS && self.steady_secs(now) == now.wall_secs
    }
}

/// One moment, in seconds since 1970 on the clock that set the timers and on the current clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockStep {
    pub from: i64,
    pub to: i64,
}

impl ClockStep {
    /// Converts a time to the current clock. `ahead_max` is how far in the future such a time can be when it is stored.
    /// A later time stays as it is, because it comes from a leader of a release that does not renew the mark.
    pub(crate) const fn convert(self, secs: i64, ahead_max: u64) -> i64 {
        if secs > self.from.saturating_add_unsigned(ahead_max.saturating_add(STEP_SECS_MIN)) {
            return secs;
        }
        secs.saturating_add(self.to.saturating_sub(self.from))
    }
}
