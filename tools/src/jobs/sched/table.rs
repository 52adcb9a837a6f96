//! A tolerant CSV reader for handwritten files and spreadsheet exports. It detects the separator and handles
//! quotes and empty rows, but does not interpret the columns.

use csv::{ReaderBuilder, Trim};
use std::borrow::Cow;
use std::cmp::Reverse;

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
/// The error values that spreadsheets write for a cell that they cannot compute.
const ERRORS: [&str; 7] = ["#N/A", "#REF!", "#VALUE!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"];

/// A row's cells, and its line number in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CsvRow {
    pub(super) line: usize,
    pub(super) cells: Vec<String>,
}

impl CsvRow {
    /// Counts the numeric cells in this row. The count helps to detect the file's separator. Returns 0 for a
    /// row with only one cell, because such a row does not contain the separator that is being tried.
    pub(super) fn numeric_cells(&self) -> usize {
        let is_number = |cell: &&String| thousandths(cell).is_some();
        if self.cells.len() > 1 { self.cells.iter().filter(is_number).count() } else { 0 }
    }
}

/// Normalizes line endings. Fails if a line starts with a spreadsheet error such as `#N/A`, which would be
/// mistaken for a comment.
pub(super) fn normalize(text: &str) -> Result<Cow<'_, str>, String> {
    // Classic Mac OS ends lines with a carriage return alone.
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

/// Parses CSV text, and returns its separator and its non-empty rows. To detect the separator, tries each
/// candidate and picks the one that gives the most numeric cells. Lines that start with `#` are comments.
pub(super) fn read(text: &str) -> Result<(char, Vec<CsvRow>), String> {
    let mut found = SEPARATORS.map(|separator| {
        let rows = split(text, separator);
        (rows.iter().map(CsvRow::numeric_cells).sum::<usize>(), separator, rows)
    });
    found.sort_by_key(|&(numbers, ..)| Reverse(numbers));
    let [(most, separator, rows), (next, other, _), ..] = found;
    if most > 0 && next == most {
        let line = rows.iter().find(|row| row.numeric_cells() > 0).map_or(1, |row| row.line);
        return Err(format!(
            "line {line}: cannot tell whether the separator is {separator:?} or {other:?}: use only one of them"
        ));
    }
    Ok((separator, rows))
}

fn split(text: &str, separator: char) -> Vec<CsvRow> {
    let mut reader = ReaderBuilder::new();
    reader.has_headers(false).flexible(true).comment(Some(b'#')).trim(Trim::All).delimiter(separator as u8);
    // Reading cannot fail, because the input is valid UTF-8 in memory.
    let records = reader.from_reader(text.as_bytes()).into_records().map_while(Result::ok);
    let rows = records.map(|record| {
        let (at, line) = record.position().map_or((0, 1), |at| (at.byte() as usize, at.line() as usize));
        // Correct the line number. The CSV reader reports where it started to look for the record, so add the
        // blank lines and comments that it skipped.
        let passed = text[at..].lines().take_while(|line| line.is_empty() || line.starts_with('#'));
        CsvRow { line: line + passed.count(), cells: record.iter().map(str::to_owned).collect() }
    });
    rows.filter(|row| row.cells.iter().any(|cell| !cell.is_empty())).collect()
}

/// Parses a number and returns it in thousandths. Accepts a decimal point, a decimal comma and exponents such
/// as `1.2E+02`.
pub(super) fn thousandths(cell: &str) -> Option<u64> {
    let number = cell.strip_prefix('+').unwrap_or(cell);
    // Requiring a leading digit rejects negative numbers and words such as `inf`.
    let begins = number.starts_with(|c: char| c.is_ascii_digit());
    let number = number.replace(',', ".").parse::<f64>().ok().filter(|_| begins)?;
    // The conversion saturates at `u64::MAX`.
    Some((number * 1000.0).round() as u64)
}

/// Returns whether the point or comma could be either a decimal mark or a thousands separator, as in `1.234`.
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
        let wanted = |line, cells: [&str; 3]| CsvRow { line, cells: cells.map(str::to_owned).into() };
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
