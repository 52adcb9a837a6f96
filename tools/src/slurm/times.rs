//! Points in time, which Slurm's commands read and print in the user's time zone. A time that ends in `Z` is in UTC.

use std::mem::MaybeUninit;
use std::time::{SystemTime, UNIX_EPOCH};

use kos_core::job::spec::Begin;
use kos_view::status::unix_seconds;

const DAY_SECS: u64 = 86_400;
const UNITS: [(&str, u64); 5] =
    [("seconds", 1), ("minutes", 60), ("hours", 3600), ("days", DAY_SECS), ("weeks", 7 * DAY_SECS)];

/// Returns the seconds since the Unix epoch, which is the unit of all times here.
pub(super) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Returns by how many seconds the user's clock is ahead of UTC at a given time.
#[expect(unsafe_code, reason = "the standard library knows no time zones")]
fn offset(time: u64) -> i64 {
    let (time, mut parts) = (time.cast_signed(), MaybeUninit::<libc::tm>::uninit());
    // SAFETY: both pointers are valid, and no thread of this program changes the environment.
    let parts = unsafe { libc::localtime_r(&raw const time, parts.as_mut_ptr()) };
    // SAFETY: the result is null if the year is out of range, and otherwise points to the initialized structure.
    unsafe { parts.as_ref() }.map_or(0, |parts| parts.tm_gmtoff)
}

/// Returns what the user's clock shows at a time, as if that were UTC.
fn to_clock(time: u64) -> u64 {
    time.saturating_add_signed(offset(time))
}

/// The reverse of [`to_clock`]. The second lookup corrects for a change of the offset between the two times.
fn from_clock(clock: u64) -> u64 {
    clock.saturating_add_signed(-offset(clock.saturating_add_signed(-offset(clock))))
}

pub(super) fn local(time: u64) -> String {
    kos_types::utc(to_clock(time).cast_signed())
}

/// Returns the time that a value of `--begin` or `--deadline` means.
pub(super) fn resolve(text: &str, now: u64) -> Result<u64, String> {
    Ok(match Begin::parse(text)? {
        begin if text.ends_with('Z') || matches!(begin, Begin::After(_)) => begin.unix_secs(now),
        begin => from_clock(begin.unix_secs(to_clock(now))),
    })
}

/// Rewrites a value of `--begin` or `--deadline` so that it does not depend on the time zone. A delay stays a delay,
/// because the leader's clock may differ from this machine's.
pub(super) fn in_utc(text: &str, now: u64) -> Result<String, String> {
    Ok(match Begin::parse(text)? {
        Begin::After(_) => text.to_owned(),
        _ => kos_types::utc(resolve(text, now)?.cast_signed()) + "Z",
    })
}

/// Parses a time argument of `sacct`, such as `today`.
pub(super) fn parse_time(text: &str, now: u64) -> Result<u64, String> {
    let time = match (text, text.strip_prefix("now-")) {
        (_, Some(ago)) => span(ago).and_then(|ago| now.checked_sub(ago)),
        ("now", _) => Some(now),
        ("today" | "midnight", _) => Some(from_clock(to_clock(now) / DAY_SECS * DAY_SECS)),
        _ if text.ends_with('Z') => date(text),
        _ => date(text).map(from_clock),
    };
    time.ok_or_else(|| {
        format!("error: Invalid time {text}: use YYYY-MM-DD[THH:MM[:SS]], today, now or now-2days")
    })
}

fn span(text: &str) -> Option<u64> {
    let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    count.parse::<u64>().ok()?.checked_mul(UNITS.iter().find(|(name, _)| name.starts_with(unit))?.1)
}

fn date(text: &str) -> Option<u64> {
    let text = text.trim_end_matches('Z');
    let omitted = match text.len() {
        10 => "T00:00:00",
        16 => ":00",
        19 => "",
        _ => return None,
    };
    let full = format!("{text}{omitted}");
    // Reject dates that do not exist, by checking that the parsed time formats back to the same text.
    unix_seconds(&full).filter(|secs| kos_types::utc(secs.cast_signed()) == full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_and_relative_times_are_parsed() {
        let parse = |text| parse_time(text, 900_000).ok();
        assert_eq!(["now-1hour", "now-5", "1970-01-01T00:02Z"].map(parse), [896_400, 899_995, 120].map(Some));
        assert_eq!(parse("1970-01-05").map(local).as_deref(), Some("1970-01-05T00:00:00"));
        assert_eq!(parse("today").map(local), Some(format!("{}T00:00:00", &local(900_000)[..10])));
        assert_eq!(["", "now-1year", "2026-02-30", "01/02"].map(parse), [None; 4]);
    }
}
