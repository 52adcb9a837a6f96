//! Column widths and alignment in Slurm's output formats.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Alignment {
    #[default]
    Left,
    Right,
}

/// The width and alignment of a column. Without a width, values are printed unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ColumnFormat {
    pub(super) width: Option<usize>,
    pub(super) side: Alignment,
    /// Whether a truncated value ends in `+`.
    pub(super) marks_truncation: bool,
}

/// The largest column width that is accepted.
const WIDTH_MAX: usize = 4096;

impl ColumnFormat {
    /// Parses a column width such as `10`. `side` is the default alignment. A leading dot, as in `.10`,
    /// selects right alignment instead.
    pub(super) fn parse(text: &str, side: Alignment) -> Result<Self, String> {
        let (digits, side) = text.strip_prefix('.').map_or((text, side), |digits| (digits, Alignment::Right));
        if digits.is_empty() {
            return Ok(Self { side, ..Self::default() });
        }
        let width = digits.parse().ok().filter(|&width| width <= WIDTH_MAX);
        let width = width.ok_or_else(|| format!("error: Invalid field width: {text}"))?;
        Ok(Self { width: Some(width), side, marks_truncation: false })
    }

    pub(super) fn render(self, text: &str) -> String {
        let Some(width) = self.width else { return text.to_owned() };
        let text: String = if self.marks_truncation && width > 0 && text.chars().count() > width {
            text.chars().take(width - 1).chain(['+']).collect()
        } else {
            text.chars().take(width).collect()
        };
        match self.side {
            Alignment::Left => format!("{text:width$}"),
            Alignment::Right => format!("{text:>width$}"),
        }
    }
}

/// The width of a column of `--Format` that gives none.
const LONG_WIDTH: usize = 20;

/// Literal text, optionally followed by a field with its heading and its format.
pub(super) struct Column<F> {
    text: String,
    pub(super) field: Option<(F, String, ColumnFormat)>,
}

/// Formats one row. `value` receives a field and its heading.
pub(super) fn line<F: Copy>(columns: &[Column<F>], value: impl Fn(F, &str) -> String) -> String {
    let cell = |(field, heading, cell): &(F, String, ColumnFormat)| cell.render(&value(*field, heading));
    columns
        .iter()
        .map(|column| column.text.clone() + &column.field.as_ref().map(cell).unwrap_or_default())
        .collect()
}

/// Splits the width at the start of `text`, such as `.10`, from the rest.
fn split_width(text: &str) -> Result<(ColumnFormat, &str), String> {
    let dot = usize::from(text.starts_with('.'));
    let end = text[dot..].find(|c: char| !c.is_ascii_digit()).map_or(text.len(), |digits| dot + digits);
    Ok((ColumnFormat::parse(&text[..end], Alignment::Left)?, &text[end..]))
}

/// Parses a format such as `%i %.9P`. `find` returns the field and the heading of a letter.
pub(super) fn parse_short_format<F>(
    format: &str,
    find: impl Fn(char) -> Option<(F, String)>,
) -> Result<Vec<Column<F>>, String> {
    let (mut columns, mut rest) = (Vec::new(), format);
    while let Some((text, field)) = rest.split_once('%') {
        let (cell, field) = split_width(field)?;
        let letter = field.chars().next().unwrap_or(' ');
        let (found, heading) =
            find(letter).ok_or_else(|| format!("error: the format field %{letter} is not supported"))?;
        columns.push(Column { text: text.to_owned(), field: Some((found, heading, cell)) });
        rest = &field[letter.len_utf8()..];
    }
    columns.push(Column { text: rest.to_owned(), field: None });
    Ok(columns)
}

/// Parses a list of `NAME[:[.][WIDTH][SUFFIX]]`, such as `JobID:10,State:|`. `subject` is what the rows describe.
pub(super) fn parse_long_format<F>(
    names: &str,
    subject: &str,
    find: impl Fn(&str) -> Option<(F, String)>,
) -> Result<Vec<Column<F>>, String> {
    let (mut columns, mut suffix) = (Vec::new(), "");
    for item in names.split(',').filter(|item| !item.trim().is_empty()) {
        let (name, (cell, own_suffix)) = match item.split_once(':') {
            Some((name, format)) => (name, split_width(format)?),
            None => (item, (ColumnFormat { width: Some(LONG_WIDTH), ..ColumnFormat::default() }, "")),
        };
        let (field, heading) = find(name.trim())
            .ok_or_else(|| format!("error: Invalid {subject} format specification: {name}"))?;
        let text = std::mem::replace(&mut suffix, own_suffix).to_owned();
        columns.push(Column { text, field: Some((field, heading, cell)) });
    }
    columns.push(Column { text: suffix.to_owned(), field: None });
    Ok(columns)
}
