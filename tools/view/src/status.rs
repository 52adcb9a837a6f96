//! Parses a job's `status` file, and formats durations for display.

use kos_types::{JobState, utc_secs};
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// The fields of a job's status, by key. A value that is not known yet is null.
#[derive(Debug, Clone, Default)]
pub struct StatusFields(pub Map<String, Value>);

impl StatusFields {
    /// Parses a `status` file, which is TOML with one key per line. All values except timestamps are also
    /// valid JSON, and are parsed as such.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self::from_fields(text.lines().filter_map(|line| line.split_once(" = ")))
    }

    /// Parses the jobs selected by `is_wanted` from a tab-separated table. The first line holds the keys, and
    /// each row starts with the job ID.
    pub fn parse_table(text: &str, is_wanted: impl Fn(u64) -> bool) -> HashMap<u64, Self> {
        let mut lines = text.lines();
        let keys: Vec<_> = lines.next().unwrap_or_default().split('\t').collect();
        let status = |line: &str| {
            let id = line.split('\t').next()?.parse().ok().filter(|&id| is_wanted(id))?;
            Some((id, Self::from_fields(keys.iter().copied().zip(line.split('\t')))))
        };
        lines.filter_map(status).collect()
    }

    /// Parses each row of a tab-separated table whose first line holds the keys.
    pub fn rows(text: &str) -> impl Iterator<Item = Self> {
        let mut lines = text.lines();
        let keys: Vec<_> = lines.next().unwrap_or_default().split('\t').collect();
        lines.map(move |line| Self::from_fields(keys.iter().copied().zip(line.split('\t'))))
    }

    fn from_fields<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let value = |text: &str| match text {
            "\"\"" => Value::Null,
            _ => serde_json::from_str(text).unwrap_or_else(|_time| text.into()),
        };
        Self(fields.map(|(key, text)| (key.to_owned(), value(text))).collect())
    }

    /// Formats a field for display on one line, with `-` for a missing value.
    #[must_use]
    pub fn display(&self, key: &str) -> String {
        match self.0.get(key) {
            None | Some(Value::Null) => "-".to_owned(),
            // Replace control characters. A field such as the job name comes from another user, who could
            // otherwise inject terminal escape sequences.
            Some(Value::String(text)) => text.replace(char::is_control, "?"),
            Some(other) => other.to_string(),
        }
    }

    /// Returns a numeric field, or 0 if it is missing.
    #[must_use]
    pub fn count(&self, key: &str) -> u64 {
        self.0.get(key).and_then(Value::as_u64).unwrap_or_default()
    }

    /// Returns whether the job has reached a final state.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let state = self.display("state");
        JobState::ALL.iter().any(|known| known.is_ended() && known.to_string() == state)
    }

    /// Returns the job's run time in seconds, or its waiting time if it has not started.
    #[must_use]
    pub fn seconds(&self, now: SystemTime) -> u64 {
        let time = |key: &str| unix_seconds(self.0.get(key)?.as_str()?);
        let now = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let from = time("started").or_else(|| time("submitted"));
        // Saturate at 0 in case the clock was set back.
        from.map_or(0, |from| time("ended").unwrap_or(now).saturating_sub(from))
    }
}

/// Converts a timestamp such as `2026-12-17T18:07:40.123Z` to seconds since the Unix epoch.
#[must_use]
pub fn unix_seconds(time: &str) -> Option<u64> {
    let parts: Vec<i64> =
        time.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse().ok()).collect();
    u64::try_from(utc_secs(*parts.first_chunk()?)).ok()
}

/// Formats a duration with its two largest units, such as `1h05m`.
#[must_use]
pub fn format_span(seconds: u64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{minutes}m{:02}s", seconds % 60),
        3600..86_400 => format!("{hours}h{:02}m", minutes % 60),
        _ => format!("{days}d{:02}h", hours % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const TEXT: &str = "id = 7\nname = \"a \\\"b\\\"\\u001B = \\\\\"\nstate = \"running\"\nexit = \"\"\ntasks = 9\n\
                        submitted = 2000-02-28T23:59:00.000Z\nstarted = 2000-02-28T23:59:59.900Z\nended = \"\"\n";

    #[test]
    fn a_status_is_read_as_it_was_written() {
        let status = StatusFields::parse(TEXT);
        assert_eq!((status.count("id"), status.count("tasks"), status.count("none")), (7, 9, 0));
        assert_eq!(status.0["name"], "a \"b\"\u{1b} = \\");
        assert_eq!(
            (status.display("name").as_str(), status.display("exit").as_str()),
            ("a \"b\"? = \\", "-")
        );
        assert_eq!(status.0["exit"], Value::Null);
    }

    #[test]
    fn table_row_matches_status_file() {
        let (keys, values): (Vec<_>, Vec<_>) = TEXT.lines().filter_map(|line| line.split_once(" = ")).unzip();
        let table = format!("{}\n{}\n", keys.join("\t"), values.join("\t"));
        let jobs =
            |text, id| StatusFields::parse_table(text, |found| found == id).remove(&id).map(|job| job.0);
        assert_eq!(jobs(&table, 7), Some(StatusFields::parse(TEXT).0));
        assert_eq!((jobs(&table, 8), jobs("", 7), jobs("# no\n", 7)), (None, None, None));
    }

    #[test]
    fn final_states_are_recognized() {
        let ended = |state: &str| StatusFields::parse(&format!("state = \"{state}\"\n")).has_ended();
        assert_eq!(["done", "failed", "cancelled", "lost"].map(ended), [true; 4]);
        assert_eq!(["new", "ready", "waiting", "running", "suspended"].map(ended), [false; 5]);
    }

    #[test]
    fn timestamps_convert_to_unix_seconds() {
        for (time, secs) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2000-02-28T23:59:59.999Z", 951_782_399),
            ("2000-02-29T00:00:00.000Z", 951_782_400),
            ("2024-02-29T23:59:59.000Z", 1_709_251_199),
            ("2100-03-01T00:00:00.000Z", 4_107_542_400),
        ] {
            assert_eq!(unix_seconds(time), Some(secs), "{time}");
        }
        assert_eq!((unix_seconds(""), unix_seconds("1969-12-31T23:59:59.000Z")), (None, None));
    }

    #[test]
    fn seconds_count_from_the_start_to_the_end() {
        let now = UNIX_EPOCH + Duration::from_secs(951_782_500);
        assert_eq!(StatusFields::parse(TEXT).seconds(now), 101);
        assert_eq!(StatusFields::parse(&TEXT.replace("started", "other")).seconds(now), 160);
        let ended = TEXT.replace("ended = \"\"", "ended = 2000-02-29T00:00:09.000Z");
        assert_eq!(StatusFields::parse(&ended).seconds(now), 10);
        assert_eq!(StatusFields::parse(TEXT).seconds(UNIX_EPOCH), 0);
    }

    #[test]
    fn spans_have_two_units() {
        assert_eq!([0, 59, 60, 3599].map(format_span), ["0s", "59s", "1m00s", "59m59s"]);
        assert_eq!(
            [3600, 86_399, 86_400, 9_000_000].map(format_span),
            ["1h00m", "23h59m", "1d00h", "104d04h"]
        );
    }
}
