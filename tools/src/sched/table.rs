//! A table as people and spreadsheets save it: whichever character separates its cells, with quotes and empty rows. Nothing here
//! knows what its columns mean.

use csv::{ReaderBuilder, Trim};
use std::borrow::Cow;
use std::cmp::Reverse;

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
/// What spreadsheets write for a cell that they cannot work out.
const ERRORS: [&str; 7] = ["#N/A", "#REF!", "#VALUE!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"];

/// A row, and its line in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) line: usize,
    pub(super) cells: Vec<String>,
}

impl Row {
    /// Cells that are numbers; none where nothing separates them.
    pub(super) fn numbers(&self) -> usize {
        let is_number = |cell: &&String| thousandths(cell).is_some();
        if self.cells.len() > 1 { self.cells.iter().filter(is_number).count() } else { 0 }
    }
}

/// The text with the usual line ends, if no line is taken for a comment that only begins as one.
pub(super) fn plain(text: &str) -> Result<Cow<'_, str>, String> {
    // Classic Macs had others.
    let text = if text.contains('\n') { Cow::Borrowed(text) } else { Cow::Owned(text.replace('\r', "\n")) };
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(error) = ERRORS.into_iter().find(|error| line.starts_with(error)) {
            return Err(format!(
                "line {number}: {error} is a spreadsheet error value: replace it with a number"
            ));
        }
    }
    Ok(text)
}

/// The rows that have any words, and the character by which they have most numbers. Lines that begin with `#` are comments.
pub(super) fn read(text: &str) -> Result<(char, Vec<Row>), String> {
    let mut found = SEPARATORS.map(|separator| {
        let rows = split(text, separator);
        (rows.iter().map(Row::numbers).sum::<usize>(), separator, rows)
    });
    found.sort_by_key(|&(numbers, ..)| Reverse(numbers));
    let [(most, separator, rows), (next, other, _), ..] = found;
    if most > 0 && next == most {
        let line = rows.iter().find(|row| row.numbers() > 0).map_or(1, |row| row.line);
        return Err(format!(
            "line {line}: cannot tell whether the separator is {separator:?} or {other:?}: use only one of them"
        ));
    }
    Ok((separator, rows))
}

fn split(text: &str, separator: char) -> Vec<Row> {
    let mut reader = ReaderBuilder::new();
    reader.has_headers(false).flexible(true).comment(Some(b'#')).trim(Trim::All).delimiter(separator as u8);
    // It is UTF-8, and in memory: no record fails.
    let records = reader.from_reader(text.as_bytes()).into_records().map_while(Result::ok);
    let rows = records.map(|record| {
        let (at, line) = record.position().map_or((0, 1), |at| (at.byte() as usize, at.line() as usize));
        // The reader was there before it passed over these.
        let passed = text[at..].lines().take_while(|line| line.is_empty() || line.starts_with('#'));
        Row { line: line + passed.count(), cells: record.iter().map(str::to_owned).collect() }
    });
    rows.filter(|row| row.cells.iter().any(|cell| !cell.is_empty())).collect()
}

/// A number, however it is written: with a point or a comma, or as `1.2E+02`.
pub(super) fn thousandths(cell: &str) -> Option<u64> {
    let number = cell.strip_prefix('+').unwrap_or(cell);
    // Neither words as `inf`, nor what is below zero.
    let begins = number.starts_with(|c: char| c.is_ascii_digit());
    let number = number.replace(',', ".").parse::<f64>().ok().filter(|_| begins)?;
    // Too large a number becomes the largest one.
    Some((number * 1000.0).round() as u64)
}

/// Whether a number may be a thousand times as large: 1.234 is one and a bit to some, and to others a thousand.
pub(super) fn is_ambiguous(cell: &str) -> bool {
    cell.split_once(['.', ',']).is_some_and(|(whole, rest)| {
        let is_group = rest.len() == 3 && rest.bytes().all(|byte| byte.is_ascii_digit());
        is_group && (1..=3).contains(&whole.len()) && !whole.starts_with('0')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_the_same_whatever_separates_them() {
        let wanted = |line, cells: [&str; 3]| Row { line, cells: cells.map(str::to_owned).into() };
        for separator in SEPARATORS {
            let text = "# it's \"one\n\n\"1,5\"|2|\"a \"\"b\"\" c\"\n||\n\n# two\n3|4|d\n";
            let text = text.replace('|', &separator.to_string());
            let rows = vec![wanted(3, ["1,5", "2", "a \"b\" c"]), wanted(7, ["3", "4", "d"])];
            assert_eq!(read(&text), Ok((separator, rows)));
        }
        assert!(read("a\n1,2;3,4\n").expect_err("two").starts_with("line 2: "));
    }

    #[test]
    fn numbers_are_read_as_spreadsheets_write_them() {
        for (cell, wanted) in [
            ("7", Some(7000)),
            ("7.0", Some(7000)),
            ("1,5", Some(1500)),
            ("1.2E+02", Some(120_000)),
            ("-1", None),
            ("inf", None),
            ("7 s", None),
            ("1.234,5", None),
        ] {
            assert_eq!(thousandths(cell), wanted, "{cell}");
        }
        assert!(["1.000", "12,345"].into_iter().all(is_ambiguous));
        assert!(!["1000", "0.125", "1234.500", "1.50"].into_iter().any(is_ambiguous));
    }
}
