//! Parses the points in time that `sacct` accepts. They are in UTC.

use kos_view::status::unix_seconds;

const DAY_SECS: u64 = 86_400;
const UNITS: [(&str, u64); 5] =
    [("seconds", 1), ("minutes", 60), ("hours", 3600), ("days", DAY_SECS), ("weeks", 7 * DAY_SECS)];

/// Parses a time argument of `sacct`, such as `today`. The result and `now` are in seconds since the Unix
/// epoch.
pub(super) fn parse_time(text: &str, now: u64) -> Result<u64, String> {
    let time = match text {
        "now" => Some(now),
        "today" | "midnight" => Some(now - now % DAY_SECS),
        _ => text.strip_prefix("now-").map_or_else(|| date(text), |ago| now.checked_sub(span(ago)?)),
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
        let parse = |text| parse_time(text, 90_000).ok();
        assert_eq!(
            ["today", "now-1hour", "now-5", "1970-01-02", "1970-01-01T00:02"].map(parse),
            [86_400, 86_400, 89_995, 86_400, 120].map(Some)
        );
        assert_eq!(["", "now-1year", "2026-02-30", "01/02"].map(parse), [None; 4]);
    }
}
