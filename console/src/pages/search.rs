//! The page that searches a job's output. Each request takes limited time and memory, and links to the rest
//! of the search if it stops early.

use super::PageFrame;
use crate::cluster::ClusterStatus;
use crate::output::{printed_bytes, visible_text};
use crate::response::{HttpError, HttpResult};
use crate::source::MountAccess;
use askama::Template;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

const TEXT_BYTES_MAX: usize = 200;
/// A line that is longer than this is searched in pieces.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// The maximum overlap of two pieces, including escape sequences.
const OVERLAP_BYTES_MAX: usize = 8 << 10;
/// The number of bytes shown on each side of a match.
const CONTEXT_BYTES: usize = 160;
/// A request stops when its results reach this size.
const RESULT_BYTES_MAX: usize = 8 << 10;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SearchParams {
    text: String,
    /// `stdout` or `stderr`.
    stream: String,
    /// The byte offset at which the search starts.
    from: u64,
    /// The number of complete lines before `from`.
    lines: u64,
}

#[derive(Debug, Template)]
#[template(path = "search.html")]
pub(super) struct SearchPage {
    frame: PageFrame,
    id: u64,
    wanted: SearchParams,
    found: SearchResults,
}

#[derive(Debug, Default)]
struct SearchResults {
    /// The matching lines, each with its line number.
    text: String,
    /// The values of `from` and `lines` that continue the search, unless it has reached the end.
    next: Option<(u64, u64)>,
}

impl SearchPage {
    pub(super) fn of(source: &MountAccess, id: u64, mut wanted: SearchParams) -> HttpResult<Self> {
        wanted.text = wanted.text.trim().to_owned();
        if !["stdout", "stderr"].contains(&wanted.stream.as_str()) {
            return Err(HttpError::bad_request("Unknown output stream. Use stdout or stderr."));
        }
        if wanted.text.is_empty() || wanted.text.len() > TEXT_BYTES_MAX {
            return Err(HttpError::bad_request(format!(
                "The search text must have 1 to {TEXT_BYTES_MAX} bytes."
            )));
        }
        let frame = PageFrame::new(source, &ClusterStatus::of(source)?, "/jobs", format!("Search job {id}"));
        let file = source
            .open(&format!("jobs/{id}/{}", wanted.stream))
            .map_err(|why| HttpError::for_reading(&format!("the output of job {id}"), why))?;
        let found = search(file, &wanted, SEARCH_TIME_MAX)?;
        Ok(Self { frame, id, wanted, found })
    }
}

/// Finds the lines that contain the text, which must not be empty. Ignores terminal escape sequences and the case of
/// ASCII letters.
fn search(mut file: impl Read + Seek, wanted: &SearchParams, limit: Duration) -> io::Result<SearchResults> {
    let (began, needle) = (Instant::now(), wanted.text.to_ascii_lowercase());
    let (mut from, mut lines) = (wanted.from.min(file.seek(SeekFrom::End(0))?), wanted.lines);
    file.seek(SeekFrom::Start(from))?;
    let mut reader = BufReader::with_capacity(1 << 20, file);
    let (mut found, mut piece, mut printed) = (SearchResults::default(), Vec::new(), Vec::new());
    loop {
        reader.by_ref().take(PIECE_BYTES_MAX as u64).read_until(b'\n', &mut piece)?;
        printed.clear();
        printed.extend(printed_bytes(&piece).map(|(_, byte)| byte));
        let text = String::from_utf8_lossy(&printed);
        if let Some(at) = text.to_ascii_lowercase().find(needle.as_str()) {
            found.text += &format!("{}: {}\n", lines.saturating_add(1), excerpt(&text, at, needle.len()));
        }
        if reader.fill_buf()?.is_empty() {
            return Ok(found);
        }
        // Keep the end of an incomplete line, because a match may begin there.
        let is_complete = piece.ends_with(b"\n");
        let searched = if is_complete {
            piece.len()
        } else {
            let last_done =
                printed.len().checked_sub(needle.len()).and_then(|nth| printed_bytes(&piece).nth(nth));
            last_done.map_or(0, |(at, _)| at + 1).max(piece.len().saturating_sub(OVERLAP_BYTES_MAX))
        };
        piece.drain(..searched);
        from += searched as u64;
        lines = lines.saturating_add(u64::from(is_complete));
        if found.text.len() >= RESULT_BYTES_MAX || began.elapsed() >= limit {
            found.next = Some((from, lines));
            return Ok(found);
        }
    }
}

/// Returns the part of a line around the match that starts at byte `at`.
fn excerpt(line: &str, at: usize, length: usize) -> String {
    let is_boundary = |offset: &usize| line.is_char_boundary(*offset);
    let start = (at.saturating_sub(CONTEXT_BYTES)..at).find(is_boundary).unwrap_or(at);
    let end = (at + length + CONTEXT_BYTES..line.len()).find(is_boundary).unwrap_or(line.len());
    let [before, after] = [start > 0, end < line.len()].map(|is_cut| if is_cut { "…" } else { "" });
    format!("{before}{}{after}", visible_text(&line[start..end].replace('\r', " ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_pages(log: &str, limit: Duration) -> Vec<String> {
        let mut wanted = SearchParams { text: "Loss".to_owned(), ..SearchParams::default() };
        let mut pages = Vec::new();
        loop {
            let found = search(io::Cursor::new(log), &wanted, limit).expect("reads");
            pages.push(found.text);
            let Some(next) = found.next else { return pages };
            (wanted.from, wanted.lines) = next;
        }
    }

    #[test]
    fn continued_search_lists_each_line_once() {
        let expected: String = (1..=2000).map(|nth| format!("{}: LOSS\n", 2 * nth)).collect();
        let pages = all_pages(&"other\nLOSS\n".repeat(2000), Duration::MAX);
        assert_eq!((pages.len(), pages.concat()), (3, expected));
        assert_eq!(all_pages("", Duration::MAX), [""]);
    }

    #[test]
    fn colour_codes_inside_a_match_are_ignored() {
        for before in (PIECE_BYTES_MAX - 20..=PIECE_BYTES_MAX).chain([0]) {
            let log = format!("{}l\u{1b}[1;31mos\u{1b}[0ms = 3\n", "x".repeat(before));
            assert_eq!(all_pages(&log, Duration::MAX).concat().matches("loss").count(), 1, "{before}");
        }
        assert_eq!(all_pages("\u{1b}]0;loss\u{7}\n", Duration::MAX), [""]);
    }

    #[test]
    fn match_between_pieces_of_a_long_line_is_found_once() {
        for limit in [Duration::ZERO, Duration::MAX] {
            for before in PIECE_BYTES_MAX - 5..=PIECE_BYTES_MAX {
                let found =
                    all_pages(&format!("{}loss{}", "x".repeat(before), "€".repeat(500)), limit).concat();
                assert!(found.starts_with("1: ") && found.len() < 400, "{found}");
                assert_eq!(found.matches("loss").count(), 1, "{before}");
            }
        }
    }
}
