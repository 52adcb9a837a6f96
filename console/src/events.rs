//! Parses the event log `sys/events`.
//!
//! Each event's ID is derived from its timestamp. Line numbers would not be stable IDs: the older half of the
//! log is dropped periodically, and each leader has a separate log.

use crate::source::MountAccess;
use kos_view::status::unix_seconds;
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::io;
use utoipa::ToSchema;

/// The number of event IDs reserved for each second. This is ample, because each kind of event is limited to
/// 20 per minute.
const IDS_PER_SECOND: u64 = 1000;
/// The number of past events with which a new stream starts.
const BACKLOG_MAX: usize = 20;

/// A cluster event.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Event {
    /// The event ID. Later events have higher IDs.
    pub(crate) id: u64,
    /// The time in UTC, such as `2026-12-24T08:00:00Z`.
    pub(crate) time: String,
    /// The kind of event in one word, such as `mount` or `rebuilding`.
    pub(crate) kind: String,
    pub(crate) text: String,
}

impl Event {
    /// Returns the time of the event in Unix seconds.
    pub(crate) const fn seconds(&self) -> u64 {
        self.id / IDS_PER_SECOND
    }
}

/// Returns all events, oldest first.
pub(crate) fn all(source: &MountAccess) -> io::Result<Vec<Event>> {
    Ok(parse(&source.read("sys/events")?))
}

/// Returns the latest events, oldest first, without parsing the rest of the log.
pub(crate) fn last(source: &MountAccess, limit: usize) -> io::Result<Vec<Event>> {
    let text = source.read("sys/events")?;
    Ok(parse(&text[text.rmatch_indices('\n').nth(limit).map_or(0, |(end, _)| end + 1)..]))
}

fn parse(text: &str) -> Vec<Event> {
    let mut last = 0;
    let event = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let (time, kind, text) = (words.next()?, words.next()?, words.next()?);
        // Derive the event's ID from its time, but keep it above the previous ID even if the clock went
        // backwards.
        last = (last + 1).max(unix_seconds(time)? * IDS_PER_SECOND);
        Some(Event { id: last, time: time.to_owned(), kind: kind.to_owned(), text: text.to_owned() })
    };
    text.lines().filter_map(event).collect()
}

/// The next chunk of an event stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EventBatch {
    /// The events, in the server-sent events format. If there are no new events, the text is a keep-alive
    /// comment line. Sending that line lets the server notice a client that has disconnected.
    pub(crate) text: String,
    /// The ID of the last event sent, after which the next batch starts.
    pub(crate) last_id: u64,
}

impl EventBatch {
    pub(crate) fn of(events: &[Event], after: Option<u64>) -> io::Result<Self> {
        let first = match after {
            Some(after) => events.partition_point(|event| event.id <= after),
            None => events.len().saturating_sub(BACKLOG_MAX),
        };
        let mut batch = Self { text: String::new(), last_id: after.unwrap_or_default() };
        for event in &events[first..] {
            // Writing to a `String` cannot fail.
            let _ = write!(batch.text, "id: {}\ndata: {}\n\n", event.id, serde_json::to_string(event)?);
            batch.last_id = event.id;
        }
        if batch.text.is_empty() {
            batch.text = ":\n".to_owned();
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_sent_once_despite_log_truncation() {
        let lines = [
            "1970-01-01T00:00:01Z start a\n",
            "1970-01-01T00:00:02Z mount b\n",
            "1970-01-01T00:00:02Z mount c\r\"\n",
        ];
        let first = EventBatch::of(&parse(&lines[..2].concat()), None).expect("news");
        assert_eq!((first.text.matches("data: ").count(), first.last_id), (2, 2000));
        let events = parse(&lines[1..].concat());
        let second = EventBatch::of(&events, Some(first.last_id)).expect("news");
        let data = r#"{"id":2001,"time":"1970-01-01T00:00:02Z","kind":"mount","text":"c\r\""}"#;
        assert_eq!(second.text, format!("id: 2001\ndata: {data}\n\n"));
        let third = EventBatch::of(&events, Some(second.last_id)).expect("news");
        assert_eq!((&*third.text, third.last_id), (":\n", 2001));
    }
}
