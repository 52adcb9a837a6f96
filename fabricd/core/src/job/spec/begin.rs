//! Slurm's `--begin`, the earliest time at which a job may start, and `--deadline`. All times are in UTC; Slurm's
//! commands convert local times before they store them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::units::digits;
use kos_types::{utc, utc_secs};

const DAY_SECS: u64 = 86_400;
const DELAY_SECS_MAX: u64 = 3650 * DAY_SECS;
const UNITS: [(&str, u64); 5] =
    [("seconds", 1), ("minutes", 60), ("hours", 3600), ("days", DAY_SECS), ("weeks", 7 * DAY_SECS)];

/// A start time as the user wrote it. All values are in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// A delay after the submission.
    After(u64),
    /// The next occurrence of a time of day, given in seconds after midnight.
    TimeOfDay(u64),
    /// An absolute time, in seconds since the Unix epoch.
    At(u64),
}

impl Begin {
    /// Parses a value such as `now+2hours`, `16:00`, `tomorrow` or `2027-01-20T12:34`.
    ///
    /// # Errors
    /// Returns a message that quotes the invalid value and lists the accepted forms.
    pub fn parse(text: &str) -> Result<Self, String> {
        let begin = match (text, text.strip_prefix("now+")) {
            (_, Some(span)) => delay(span).map(Self::After),
            ("now" | "today", _) => Some(Self::After(0)),
            ("midnight" | "tomorrow", _) => Some(Self::TimeOfDay(DAY_SECS)),
            ("noon", _) => Some(Self::TimeOfDay(DAY_SECS / 2)),
            _ => clock(text).map(Self::TimeOfDay).or_else(|| date(text).map(Self::At)),
        };
        begin.ok_or_else(|| format!("{text}: expected a time such as now+2hours, 16:00 or 2027-01-20T12:34"))
    }

    /// Returns the start time for a request that was made at `now`. Both are seconds since the Unix epoch.
    #[must_use]
    pub const fn unix_secs(self, now: u64) -> u64 {
        match self {
            Self::After(secs) => now + secs,
            Self::TimeOfDay(secs) if secs >= now % DAY_SECS => now - now % DAY_SECS + secs,
            Self::TimeOfDay(secs) => now - now % DAY_SECS + DAY_SECS + secs,
            Self::At(secs) => secs,
        }
    }
}

fn delay(text: &str) -> Option<u64> {
    let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let (_, unit) = UNITS.iter().find(|(name, _)| name.starts_with(unit))?;
    digits(count)?.checked_mul(*unit).filter(|&secs| secs <= DELAY_SECS_MAX)
}

fn numbers(text: &str, separator: char) -> Option<Vec<u64>> {
    text.split(separator).map(digits).collect()
}

fn clock(text: &str) -> Option<u64> {
    match numbers(text, ':')?[..] {
        [hour @ ..24, minute @ ..60] => Some(hour * 3600 + minute * 60),
        [hour @ ..24, minute @ ..60, second @ ..60] => Some(hour * 3600 + minute * 60 + second),
        _ => None,
    }
}

fn date(text: &str) -> Option<u64> {
    let (date, time) = text.trim_end_matches('Z').split_once('T').unwrap_or((text, "0:0"));
    let [year @ 1970..=9999, month @ 1..=12, day @ 1..=31] = numbers(date, '-')?[..] else { return None };
    let midnight = utc_secs([year, month, day, 0, 0, 0].map(u64::cast_signed));
    // Reject a date that does not exist, such as February 30. Formatting its timestamp gives a different date
    // from the input.
    utc(midnight).starts_with(date).then_some(midnight.cast_unsigned() + clock(time)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_times_are_resolved_against_the_submission() {
        let at = |text| Begin::parse(text).ok().map(|begin| begin.unix_secs(3600));
        let valid = ["now+5", "now+2hours", "02:00", "00:30", "tomorrow", "1970-01-03T00:01:01"];
        assert_eq!(valid.map(at), [3605, 10_800, 7200, 88_200, 86_400, 172_861].map(Some));
        assert_eq!(["", "now+", "now+1year", "24:00", "2027-02-30", "now+99999weeks"].map(at), [None; 6]);
    }
}
