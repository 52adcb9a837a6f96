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

/// A piece of a format string: literal text, optionally followed by a field's letter and column format.
pub(super) type FormatPart<'a> = (&'a str, Option<(char, ColumnFormat)>);

/// Splits a format string such as `%i %.9P` into its pieces.
pub(super) fn parse_format(format: &str) -> Result<Vec<FormatPart<'_>>, String> {
    let (mut parts, mut rest) = (Vec::new(), format);
    while let Some((text, field)) = rest.split_once('%') {
        let end = field.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(field.len());
        let letter = field[end..].chars().next().ok_or_else(|| unsupported_field(' '))?;
        parts.push((text, Some((letter, ColumnFormat::parse(&field[..end], Alignment::Left)?))));
        rest = &field[end + letter.len_utf8()..];
    }
    parts.push((rest, None));
    Ok(parts)
}

pub(super) fn unsupported_field(letter: char) -> String {
    format!("error: the format field %{letter} is not supported")
}
