//! The progress bar of commands that can take long. It is written to stderr.

use crate::cli::print_error;
use kos_view::status::format_span;
use rustix::termios::tcgetwinsize;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// The progress bar appears only after the work has run for this long.
const DELAY: Duration = Duration::from_secs(2);
const REDRAW: Duration = Duration::from_millis(200);
/// Interval between progress lines when stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
const BAR_WIDTH: u128 = 20;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Unit {
    Bytes,
    /// A count of items. The string is their plural name, such as `files`.
    Items(&'static str),
}

/// Shows the progress of one piece of work, and erases the bar when dropped.
pub(crate) struct Progress {
    label: String,
    unit: Unit,
    columns: Option<usize>,
    start: Instant,
    next_update: Duration,
    is_drawn: bool,
}

impl Progress {
    pub(crate) fn new(label: impl Into<String>, unit: Unit) -> Self {
        let columns = terminal_width(&io::stderr());
        let next_update = if columns.is_some() { DELAY } else { LOG_INTERVAL };
        Self { label: label.into(), unit, columns, start: Instant::now(), next_update, is_drawn: false }
    }

    /// Reports the amount done so far. A `total` of 0 means that the total is unknown.
    pub(crate) fn update(&mut self, done: u64, total: u64) {
        let elapsed = self.start.elapsed();
        if elapsed < self.next_update {
            return;
        }
        let line = format!("{}: {}", self.label, describe(self.unit, done, total, elapsed));
        self.next_update = elapsed + if self.columns.is_some() { REDRAW } else { LOG_INTERVAL };
        match self.columns {
            Some(columns) => {
                draw(&line.chars().take(columns - 1).collect::<String>());
                self.is_drawn = true;
            }
            None => print_error(line),
        }
    }

    /// Erases the bar, so that a message can be printed. The next update draws the bar again.
    pub(crate) fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            draw("");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn describe(unit: Unit, done: u64, total: u64, elapsed: Duration) -> String {
    let amount = |count| match unit {
        Unit::Bytes => size(count),
        Unit::Items(name) => format!("{count} {name}"),
    };
    let seconds = elapsed.as_secs_f64().max(0.001);
    let rate = amount((done as f64 / seconds) as u64);
    match (done, total) {
        (0, 0) => format!("{} elapsed", format_span(elapsed.as_secs())),
        (_, 0) => format!("{}, {rate}/s", amount(done)),
        (0, _) => format!("{} {} of {}", bar(0, total), amount(0), amount(total)),
        _ => {
            let left = format_span((total.saturating_sub(done) as f64 * seconds / done as f64).ceil() as u64);
            format!("{} {} of {}, {rate}/s, {left} left", bar(done, total), amount(done), amount(total))
        }
    }
}

pub(crate) fn bar(done: u64, total: u64) -> String {
    let full = u128::from(done) * BAR_WIDTH / u128::from(total.max(1));
    format!("[{}]", (0..BAR_WIDTH).map(|at| if at < full { '#' } else { '.' }).collect::<String>())
}

/// Replaces the terminal's current line. Write errors are ignored, so that a closed stderr does not stop the
/// command.
pub(crate) fn draw(line: &str) {
    const CLEAR_REST: &str = "\x1b[K";
    let _unseen = write!(io::stderr(), "\r{line}{CLEAR_REST}");
}

/// Formats a number of bytes with a binary unit.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match bytes.checked_ilog(1024).unwrap_or(0) {
        0 => format!("{bytes} B"),
        power => format!("{:.1} {}", bytes as f64 / 1024_u64.pow(power) as f64, UNITS[power as usize]),
    }
}

/// Returns the width of the terminal, or `None` if the stream is not a terminal.
pub(crate) fn terminal_width(of: &(impl AsFd + IsTerminal)) -> Option<usize> {
    const UNKNOWN: usize = 80;
    let size = || tcgetwinsize(of).ok().map(|size| size.ws_col.into()).filter(|&columns| columns > 0);
    of.is_terminal().then(|| size().unwrap_or(UNKNOWN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_rate_and_time_left_when_they_are_known() {
        let after_4s = |unit, done, total| describe(unit, done, total, Duration::from_secs(4));
        assert_eq!(
            after_4s(Unit::Bytes, 1 << 30, 4 << 30),
            "[#####...............] 1.0 GiB of 4.0 GiB, 256.0 MiB/s, 12s left"
        );
        assert_eq!(after_4s(Unit::Bytes, 0, 2048), "[....................] 0 B of 2.0 KiB");
        assert_eq!(after_4s(Unit::Items("files"), 100, 0), "100 files, 25 files/s");
        assert_eq!(after_4s(Unit::Items("files"), 0, 0), "4s elapsed");
        assert_eq!(size(u64::MAX), "16.0 EiB");
    }
}
