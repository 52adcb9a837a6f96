//! Styled rows of text, and their rendering for the terminal's capabilities.

use crate::amount::Bar;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

/// The ASCII replacements for symbols, used if the locale is not UTF-8.
const ASCII_FALLBACKS: [(&str, char); 11] = [
    ("▲", '!'),
    ("✕■", 'X'),
    ("█▇▆", '#'),
    ("●", '*'),
    ("○", 'o'),
    ("✓", '+'),
    ("▒▅▄‖", '='),
    ("▃▂–", '-'),
    ("▁", '_'),
    ("·…", '.'),
    ("µ", 'u'),
];

/// One line of terminal output, made of text spans. Each span names its style with the same CSS class that
/// the web pages use.
#[derive(Debug, Clone, Default)]
pub(super) struct TextRow {
    spans: Vec<(String, &'static str)>,
    /// The ID of the job that this row describes, if any.
    pub(super) job: Option<u64>,
}

impl TextRow {
    pub(super) fn of(text: impl Into<String>, class: &'static str) -> Self {
        Self::default().and(text, class)
    }

    pub(super) fn and(mut self, text: impl Into<String>, class: &'static str) -> Self {
        self.spans.push((text.into(), class));
        self
    }

    /// Appends a table column, followed by a gap. `cells` is the column's width in terminal cells. The text
    /// is padded or truncated to fit.
    pub(super) fn cell(self, text: &str, cells: usize, class: &'static str) -> Self {
        let width = |text: &str| Span::raw(text).width();
        let mut text = text.to_owned();
        if width(&text) > cells {
            while width(&text) >= cells && text.pop().is_some() {}
            text.push('…');
        }
        let gap = " ".repeat((cells + 2).saturating_sub(width(&text)));
        self.and(text + &gap, class)
    }

    pub(super) fn bar(self, bar: Option<&Bar>, cells: usize) -> Self {
        let Some(bar) = bar else { return self.cell("", cells, "") };
        let cell = |row: Self, class| match class {
            None => row.and("·", "soft"),
            Some("") => row.and("█", "on"),
            Some("rest") => row.and("▒", "on"),
            Some(class) => row.and("█", class),
        };
        bar.cells(cells).into_iter().fold(self, cell).and("  ", "")
    }
}

/// Whether the terminal supports colours and non-ASCII symbols.
#[derive(Debug, Clone, Copy)]
pub(super) struct TerminalTheme {
    has_colours: bool,
    has_unicode: bool,
}

impl TerminalTheme {
    pub(super) fn from_env() -> Self {
        let set = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set).unwrap_or_default();
        Self { has_colours: set("NO_COLOR").is_none(), has_unicode: locale.to_lowercase().contains("utf") }
    }

    /// Renders a row. All output passes through this method, which replaces control characters so that other
    /// users' text cannot send commands to the terminal.
    pub(super) fn line(self, row: &TextRow) -> Line<'static> {
        let shown = |c: char| match c {
            '\t' => ' ',
            _ if c.is_control() => '?',
            _ if c.is_ascii() || self.has_unicode => c,
            _ => ASCII_FALLBACKS.iter().find(|(signs, _)| signs.contains(c)).map_or('?', |(_, plain)| *plain),
        };
        let span = |(text, class): &(String, &str)| {
            Span::styled(text.chars().map(shown).collect::<String>(), self.style(class))
        };
        row.spans.iter().map(span).collect()
    }

    fn style(self, class: &str) -> Style {
        match class {
            "head" => Style::new().bold(),
            "soft" => Style::new().dim(),
            "here" => Style::new().reversed(),
            "on" if self.has_colours => Style::new().blue(),
            "look" | "bad" if self.has_colours => Style::new().yellow(),
            "act" | "worse" if self.has_colours => Style::new().red(),
            _ => Style::new(),
        }
    }
}
