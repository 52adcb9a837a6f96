//! Formats sizes, durations, counts and usage bars for display.

use askama::filters::HtmlSafe;
use std::fmt;

const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/// Formats a byte count in binary units, with about three significant digits.
pub(crate) fn size(bytes: u64) -> String {
    let (mut value, mut unit) = (bytes as f64, 0);
    while value >= 1023.5 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let digits = usize::from(unit > 0 && value < 99.95);
    format!("{value:.digits$} {}", UNITS[unit])
}

/// Formats a duration in µs, ms or s, with about two significant digits.
pub(crate) fn duration(seconds: f64) -> String {
    let (value, unit) = match seconds {
        ..0.000_999_5 => (seconds * 1e6, "µs"),
        ..0.999_5 => (seconds * 1e3, "ms"),
        _ => (seconds, "s"),
    };
    format!("{value:.*} {unit}", usize::from(value < 9.95))
}

/// Formats a number with commas as thousands separators.
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count followed by a singular or plural noun, such as `1 task` or `2 tasks`.
pub(crate) fn counted(number: u64, what: &str) -> String {
    format!("{} {what}{}", count(number), if number == 1 { "" } else { "s" })
}

/// A stacked horizontal bar. Each segment has a CSS class, which sets its colour, and a width in percent.
#[derive(Debug, Clone)]
pub(crate) struct Bar(Vec<(&'static str, f64)>);

impl Bar {
    pub(crate) fn new(parts: &[(&'static str, u64)], total: u64) -> Self {
        let percent = |part: u64| (part as f64 * 100.0 / total.max(1) as f64).min(100.0);
        Self(parts.iter().map(|&(class, part)| (class, percent(part))).collect())
    }

    /// Lays out the bar for a terminal. `cells` is the width in characters. Returns the CSS class of each
    /// character cell, or `None` for an unfilled cell.
    pub(crate) fn cells(&self, cells: usize) -> Vec<Option<&'static str>> {
        let (mut all, mut until) = (Vec::new(), 0.0);
        for (class, percent) in &self.0 {
            until += percent;
            all.resize(all.len().max((until * cells as f64 / 100.0).round() as usize), Some(*class));
        }
        all.resize(cells, None);
        all
    }

    /// Creates a usage bar, which gets a warning colour at 90% and above.
    pub(crate) fn used(used: u64, total: u64) -> Self {
        let is_full = total > 0 && used as f64 >= 0.9 * total as f64;
        Self::new(&[(if is_full { "look" } else { "" }, used)], total)
    }
}

/// A bar needs no HTML escaping, because it contains only numbers and constant class names.
impl HtmlSafe for Bar {}

impl fmt::Display for Bar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<svg class=\"bar\" aria-hidden=\"true\">")?;
        let mut from = 0.0;
        for (class, percent) in &self.0 {
            if *percent > 0.0 {
                write!(
                    f,
                    "<rect class=\"{class}\" x=\"{from:.1}%\" width=\"{percent:.1}%\" height=\"100%\"/>"
                )?;
            }
            from += percent;
        }
        f.write_str("</svg>")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_three_digits() {
        let sizes = [0, 1023, 1024, 1536 << 20, 1 << 30, (1 << 40) - 1, 720 << 30, u64::MAX].map(size);
        assert_eq!(
            sizes,
            ["0 B", "1023 B", "1.0 KiB", "1.5 GiB", "1.0 GiB", "1.0 TiB", "720 GiB", "16384 PiB"]
        );
    }

    #[test]
    fn count_has_thousands_separators() {
        assert_eq!([0, 999, 1000, 1_234_567].map(count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([counted(1, "task"), counted(1200, "task")], ["1 task", "1,200 tasks"]);
    }

    #[test]
    fn bar_segments_are_proportional_and_capped() {
        let bar = Bar::new(&[("", 1), ("rest", 2)], 4).to_string();
        assert!(
            bar.contains("x=\"0.0%\" width=\"25.0%\"") && bar.contains("x=\"25.0%\" width=\"50.0%\""),
            "{bar}"
        );
        assert!(Bar::used(9, 3).to_string().contains("class=\"look\" x=\"0.0%\" width=\"100.0%\""));
        assert!(!Bar::used(0, 0).to_string().contains("rect"));
    }
}
