//! The in-memory contents of the event log, with one line for each event. This module limits the log's size
//! and rate, and merges in the events of earlier leaders. It performs no I/O.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// The maximum size of the event log. When the log grows larger, its older half is discarded.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// The maximum length of an event's line. A longer event is truncated in the event log, but appears in full
/// in the daemon's diagnostic log.
pub(super) const LINE_BYTES_MAX: usize = 1024;
/// The rate limit: at most this many events of one kind are logged per [`PERIOD`]. Without the limit, a
/// failing disk could push all other events out of the log.
pub(super) const BURST: u32 = 20;
pub(super) const PERIOD: Duration = Duration::from_mins(1);
/// Length of the time at the start of each line, as in `2026-12-24T08:00:00Z`.
const TIME_BYTES: usize = 20;

/// The current time on the monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct EventTime {
    pub(super) instant: Instant,
    pub(super) unix_secs: i64,
}

#[derive(Debug, Default)]
pub(super) struct EventHistory {
    text: String,
    /// How many bytes of `text` have been written to the log file, or `None` if the whole file must be
    /// rewritten.
    saved: Option<usize>,
    bursts: BTreeMap<&'static str, Burst>,
}

#[derive(Debug)]
struct Burst {
    since: Instant,
    events: u32,
}

/// The write that brings the log file up to date with the text in memory.
#[derive(Debug)]
pub(super) enum FileUpdate {
    Append(String),
    Replace(String),
}

impl EventHistory {
    /// Loads the events from `text`, the contents of an existing log file.
    pub(super) fn from_file(mut text: String) -> Self {
        let saved = Some(text.len());
        if !text.is_empty() && !text.ends_with('\n') {
            // Terminate the last line, which the previous daemon wrote only partly before it stopped.
            text.push('\n');
        }
        Self { text, saved, bursts: BTreeMap::new() }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// The newest whole lines that fit into `bytes_max`.
    pub(super) fn tail(&self, bytes_max: usize) -> &str {
        let Some(from) = self.text.len().checked_sub(bytes_max + 1) else { return &self.text };
        let line_end = self.text.as_bytes()[from..].iter().position(|&byte| byte == b'\n');
        line_end.map_or("", |at| &self.text[from + at + 1..])
    }

    /// Appends an event to the log. If events of this kind have exceeded the rate limit, only counts the
    /// event.
    pub(super) fn add(&mut self, now: EventTime, kind: &'static str, text: &str) {
        self.end_bursts(now, PERIOD);
        let burst = self.bursts.entry(kind).or_insert(Burst { since: now.instant, events: 0 });
        burst.events = burst.events.saturating_add(1);
        if burst.events <= BURST {
            self.push(now, kind, text);
        } else if burst.events == BURST + 1 {
            self.push(now, kind, "further events of this kind are only counted for up to a minute; the daemon's log has them all");
        }
    }

    /// Closes the rate limiter's old time windows, called bursts. Each burst counts the events of one kind. A
    /// burst is closed once it has lasted for the duration `age`. The number of events that it suppressed is
    /// then logged.
    pub(super) fn end_bursts(&mut self, now: EventTime, age: Duration) {
        let is_over = |burst: &Burst| now.instant.duration_since(burst.since) >= age;
        let ended: Vec<_> = self.bursts.extract_if(.., |_, burst| is_over(burst)).collect();
        for (kind, burst) in ended.into_iter().filter(|(_, burst)| burst.events > BURST) {
            let count = burst.events - BURST;
            self.push(
                now,
                kind,
                &format!("{count} more events of this kind were not listed; see the daemon's log"),
            );
        }
    }

    fn push(&mut self, now: EventTime, kind: &str, text: &str) {
        let mut line = format!("{}Z {kind} {}", kos_types::utc(now.unix_secs), text.replace('\n', " "));
        if line.len() > LINE_BYTES_MAX {
            line.truncate(line.floor_char_boundary(LINE_BYTES_MAX - 3));
            line.push_str("...");
        }
        self.text.push_str(&line);
        self.text.push('\n');
        self.limit_size();
    }

    fn limit_size(&mut self) {
        if self.text.len() > BYTES_MAX {
            (self.text, self.saved) = (self.tail(BYTES_MAX / 2).to_owned(), None);
        }
    }

    /// Merges `other`, the event log of an earlier leader, into this log. Lines that this log lacks are
    /// inserted in timestamp order.
    pub(super) fn merge(&mut self, other: &str) {
        // Count how often each line occurs, because identical lines are separate events. If `other` has a
        // line twice and this log has it once, one more is added.
        let mut known = HashMap::<&str, usize>::new();
        self.text.lines().for_each(|line| *known.entry(line).or_default() += 1);
        let is_new = |line: &&str| {
            let count = known.get_mut(*line).filter(|count| **count > 0);
            count.map(|count| *count -= 1).is_none()
        };
        let mut new = other.lines().filter(is_new).peekable();
        if new.peek().is_none() {
            return;
        }
        let mut merged = Vec::new();
        for own in self.text.lines() {
            merged.extend(std::iter::from_fn(|| new.next_if(|line| time(line) <= time(own))));
            merged.push(own);
        }
        let text = merged.into_iter().chain(new).flat_map(|line| [line, "\n"]).collect();
        (self.text, self.saved) = (text, None);
        self.limit_size();
    }

    pub(super) fn is_saved(&self) -> bool {
        self.saved == Some(self.text.len())
    }

    /// Returns the write that brings the log file up to date, and marks all events as saved.
    pub(super) fn take_update(&mut self) -> FileUpdate {
        match self.saved.replace(self.text.len()) {
            Some(saved) => FileUpdate::Append(self.text[saved..].to_owned()),
            None => FileUpdate::Replace(self.text.clone()),
        }
    }

    /// Records that a write failed. The file's contents are then unknown, so the next update rewrites it.
    pub(super) const fn update_failed(&mut self) {
        self.saved = None;
    }
}

/// Returns a line's timestamp, or `None` if a partial write left the line without one. Such lines sort first.
fn time(line: &str) -> Option<&str> {
    line.get(..TIME_BYTES).filter(|time| time.ends_with('Z'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, secs: u32) -> EventTime {
        EventTime { instant: start + Duration::from_secs(secs.into()), unix_secs: secs.into() }
    }

    fn history(events: &[(u32, &str)]) -> EventHistory {
        let (start, mut history) = (Instant::now(), EventHistory::default());
        events.iter().for_each(|&(secs, text)| history.add(at(start, secs), "kind", text));
        history
    }

    #[test]
    fn size_limit_keeps_the_newest_whole_lines() {
        let (start, mut history) = (Instant::now(), EventHistory::default());
        let long = "x".repeat(2 * LINE_BYTES_MAX);
        for number in 0..(2 * BYTES_MAX / LINE_BYTES_MAX) as u32 {
            history.add(at(start, number * 60), "long", &long);
        }
        history.add(at(start, 100_000), "short", "the end");
        let text = history.text();
        assert!(text.len() <= BYTES_MAX && text.len() > BYTES_MAX / 4);
        assert!(text.lines().all(|line| line.starts_with("1970") && line.len() <= LINE_BYTES_MAX));
        assert!(text.ends_with("short the end\n"));
        assert_eq!(history.tail(100).lines().count(), 1);
    }

    #[test]
    fn events_over_the_rate_limit_are_counted_even_if_none_follows() {
        let (start, mut history) = (Instant::now(), EventHistory::default());
        (0..10 * BURST).for_each(|_| history.add(at(start, 0), "lost", "a file"));
        history.add(at(start, 1), "stop", "at last");
        let lines: Vec<_> = history.text().lines().skip(BURST as usize).collect();
        assert!(lines.len() == 2 && lines[0].contains("lost further events"), "{lines:?}");
        history.end_bursts(at(start, 60), PERIOD);
        assert!(history.text().lines().last().is_some_and(|line| line.contains("lost 180 more events")));
        history.add(at(start, 61), "lost", "another file");
        assert!(history.text().ends_with("lost another file\n"));
    }

    #[test]
    fn merge_inserts_missing_lines_by_time_and_only_once() {
        let mut own = history(&[(1, "shared"), (2, "twice"), (3, "own"), (9, "newest")]);
        let other = history(&[(1, "shared"), (2, "twice"), (2, "twice"), (5, "other")]);
        let merged =
            history(&[(1, "shared"), (2, "twice"), (2, "twice"), (3, "own"), (5, "other"), (9, "newest")]);
        for _ in 0..2 {
            own.merge(other.text());
            assert_eq!(own.text(), merged.text());
        }
    }
}
