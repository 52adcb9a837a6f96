//! Reads the end of a job's output, and cleans and shortens it for display on a page.

use crate::source::read_tail;
use std::fs::File;
use std::io::{self, ErrorKind};

/// The maximum size of one block of output after HTML escaping.
const HTML_BYTES_MAX: usize = 12 << 10;
/// A line that is larger than this after HTML escaping loses its middle, so that other lines fit on the page.
const LINE_BYTES_MAX: usize = 4 << 10;
/// The amounts that are read from the end of a file, one after another, until the lines fill the page. A progress
/// bar can make one visible line arbitrarily long.
const TAIL_BYTES: [u64; 3] = [64 << 10, 1 << 20, 8 << 20];
const ESC: u8 = 0x1b;
const BEL: u8 = 0x07;

/// The end of a job's `stdout` or `stderr`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JobOutput {
    Empty,
    /// The last lines. `is_partial` says that the file has more text.
    Lines {
        text: String,
        is_partial: bool,
    },
    /// The viewer may not read the file.
    Private,
    Unreadable(String),
}

impl JobOutput {
    pub(crate) fn of(file: io::Result<File>) -> Self {
        file.and_then(|file| Self::read(&file)).unwrap_or_else(|error| match error.kind() {
            // The job is being removed.
            ErrorKind::NotFound => Self::Empty,
            ErrorKind::PermissionDenied => Self::Private,
            _ => Self::Unreadable(error.to_string()),
        })
    }

    fn read(file: &File) -> io::Result<Self> {
        let mut output = Self::Empty;
        for bytes in TAIL_BYTES {
            let (tail, is_truncated) = read_tail(file, bytes)?;
            if tail.is_empty() {
                return Ok(Self::Empty);
            }
            let (lines, is_full) = last_lines(&tail, is_truncated);
            output = lines;
            if is_full || !is_truncated {
                break;
            }
        }
        Ok(output)
    }
}

/// Returns the last lines of `tail` that fit on a page, and whether further lines did not fit. `is_truncated` says
/// that `tail` does not start at the beginning of the file.
fn last_lines(tail: &str, is_truncated: bool) -> (JobOutput, bool) {
    let (mut lines, mut budget, mut is_partial, mut is_full) =
        (Vec::new(), HTML_BYTES_MAX, is_truncated, false);
    let mut raw_lines = tail.rsplit('\n').peekable();
    while let Some(raw) = raw_lines.next() {
        let mut line = visible_text(raw);
        if is_truncated && raw_lines.peek().is_none() {
            line.insert(0, '…');
        }
        if let Some(short) = without_middle(&line) {
            (line, is_partial) = (short, true);
        }
        let Some(left) = budget.checked_sub(line.chars().map(html_bytes).sum::<usize>() + 1) else {
            (is_partial, is_full) = (true, true);
            break;
        };
        budget = left;
        lines.push(line);
    }
    lines.reverse();
    (JobOutput::Lines { text: lines.join("\n"), is_partial }, is_full)
}

/// Shortens a line to its start and its end. Returns `None` if the line is short enough.
fn without_middle(line: &str) -> Option<String> {
    let (end, start) = (prefix_end(line, LINE_BYTES_MAX / 2), suffix_start(line, LINE_BYTES_MAX / 2));
    (end < start).then(|| format!("{} [… line shortened …] {}", &line[..end], &line[start..]))
}

/// Returns as much of the start of `text` as fits on a page.
pub(crate) fn first_lines(text: &str) -> String {
    let end = prefix_end(text, HTML_BYTES_MAX / 2);
    if end == text.len() { text.to_owned() } else { format!("{}\n…", &text[..end]) }
}

/// Returns the length of the longest prefix of `text` that takes at most `max` bytes after HTML escaping.
fn prefix_end(text: &str, max: usize) -> usize {
    let mut budget = max;
    for (at, c) in text.char_indices() {
        let Some(left) = budget.checked_sub(html_bytes(c)) else { return at };
        budget = left;
    }
    text.len()
}

/// Returns the offset of the longest suffix of `text` that takes at most `max` bytes after HTML escaping.
fn suffix_start(text: &str, max: usize) -> usize {
    let mut budget = max;
    for (at, c) in text.char_indices().rev() {
        let Some(left) = budget.checked_sub(html_bytes(c)) else { return at + c.len_utf8() };
        budget = left;
    }
    0
}

const fn html_bytes(c: char) -> usize {
    match c {
        '<' | '>' | '&' | '"' | '\'' => 5,
        _ => c.len_utf8(),
    }
}

/// Returns a line without escape sequences, control characters, or text that a carriage return has
/// overwritten.
pub(crate) fn visible_text(line: &str) -> String {
    let plain = |part: &str| {
        let bytes: Vec<_> = printed_bytes(part.as_bytes()).map(|(_, byte)| byte).collect();
        String::from_utf8_lossy(&bytes).replace(|c: char| c.is_control() && c != '\t', "")
    };
    line.rsplit('\r').map(plain).find(|part| !part.is_empty()).unwrap_or_default()
}

/// Returns the bytes that are not part of a terminal escape sequence, each with its offset.
pub(crate) fn printed_bytes(raw: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        while *raw.get(at)? == ESC {
            at += 1 + escape_len(&raw[at + 1..]);
        }
        at += 1;
        Some((at - 1, raw[at - 1]))
    })
}

/// Returns the length of the escape sequence at the start of `rest`, which follows an ESC byte.
fn escape_len(rest: &[u8]) -> usize {
    let through =
        |is_last: fn(&u8) -> bool| rest[1..].iter().position(is_last).map_or(rest.len(), |at| at + 2);
    match rest.first() {
        Some(b'[') => through(|byte| (b'@'..=b'~').contains(byte)),
        // An OSC sequence, such as a title or a link, ends with BEL or with ESC and a backslash.
        Some(b']') => {
            let end = through(|byte| [BEL, ESC].contains(byte));
            end + usize::from(rest[end - 1..].starts_with(&[ESC, b'\\']))
        }
        // The selection of a character set, which `tput sgr0` prints.
        Some(b'(') => rest.len().min(2),
        Some(byte) if byte.is_ascii() => 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn read(printed: &str) -> JobOutput {
        JobOutput::of(
            tempfile::tempfile().and_then(|mut file| file.write_all(printed.as_bytes()).map(|()| file)),
        )
    }

    fn shown(printed: &str) -> (String, bool) {
        let JobOutput::Lines { text, is_partial } = read(printed) else { panic!("no lines") };
        (text, is_partial)
    }

    fn html(text: &str) -> usize {
        text.chars().map(html_bytes).sum()
    }

    #[test]
    fn control_sequences_and_overwritten_text_are_removed() {
        for (printed, left) in [
            ("\u{1b}[1;31mred\u{1b}(B\u{1b}[m text", "red text"),
            (" 10 %\r 50 %\r100 %\r\ndone\n", "100 %\ndone\n"),
            ("50 %\r\u{1b}[0m", "50 %"),
            ("\u{1b}]0;title\u{7}a\u{1b}]8;;http://x\u{1b}\\b\u{8}\tc\u{1b}", "ab\tc"),
            ("<b>&amp;\u{1b}é\u{1b}]", "<b>&amp;é"),
        ] {
            assert_eq!(shown(printed), (left.to_owned(), false));
        }
    }

    #[test]
    fn long_output_is_truncated_to_page_limit() {
        let many: String = (0..10_000).map(|n| format!("<{n}>\n")).collect();
        let (last, is_partial) = shown(&many);
        assert!(is_partial && last.starts_with('<') && last.ends_with("<9999>\n"), "{last}");
        assert!((HTML_BYTES_MAX - 20..=HTML_BYTES_MAX).contains(&html(&last)), "{}", html(&last));
        let long = "é<".repeat(HTML_BYTES_MAX);
        assert!(html(&first_lines(&long)) <= HTML_BYTES_MAX / 2 + 4 && first_lines(&long).ends_with("\n…"));
        assert_eq!(first_lines("short\n"), "short\n");
    }

    #[test]
    fn long_line_hides_no_other_line() {
        for length in [2_000, 100_000] {
            let (text, is_partial) = shown(&format!("before\nA{}Z\nafter\n", "é<".repeat(length)));
            assert!(text.starts_with("before\nAé<") && text.ends_with("é<Z\nafter\n"), "{text}");
            assert!(is_partial && text.contains("line shortened") && html(&text) < LINE_BYTES_MAX + 50);
        }
        let bar: String = (0..=20_000).map(|n| format!("\r{n} of 20000")).collect();
        assert_eq!(shown(&format!("before\n{bar}\n")), ("before\n20000 of 20000\n".to_owned(), false));
    }

    #[test]
    fn line_beyond_the_read_limit_shows_its_end() {
        let (text, is_partial) = shown(&format!("before\n{}\n", "\rbar".repeat(3 << 20)));
        assert_eq!((&*text, is_partial), ("…bar\n", true));
    }

    #[test]
    fn only_an_empty_file_is_reported_as_empty() {
        let failed = |kind: ErrorKind| JobOutput::of(Err(kind.into()));
        assert_eq!((read(""), failed(ErrorKind::PermissionDenied)), (JobOutput::Empty, JobOutput::Private));
        assert!(matches!(failed(ErrorKind::TimedOut), JobOutput::Unreadable(_)));
        assert_eq!(shown("\u{1b}[0m"), (String::new(), false));
    }
}
