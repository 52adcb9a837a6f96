//! The table format of the control files: a header line, then rows of tab-separated TOML values.

use std::fmt::{self, Display, Write as _};
use std::time::Duration;

use kos_types::quoted;

/// Once a table has reached this size, further rows are dropped. The limit exists because a control file must
/// fit into a single response to a client mount.
const BYTES_MAX: usize = 3 << 20;

/// A builder for a tab-separated table with `N` columns.
pub(super) struct TsvTable<const N: usize>(String);

impl<const N: usize> TsvTable<N> {
    pub(super) fn new(keys: [&str; N]) -> Self {
        Self(keys.join("\t") + "\n")
    }

    pub(super) fn row(&mut self, values: [&dyn Display; N]) {
        if self.0.len() < BYTES_MAX {
            for (at, value) in (1..).zip(values) {
                let _ = write!(self.0, "{value}{}", if at == N { '\n' } else { '\t' });
            }
        }
    }

    pub(super) fn text(self) -> String {
        self.0
    }
}

/// A table cell that is displayed as a quoted TOML string.
pub(super) struct TextCell<'a>(pub(super) &'a str);

impl Display for TextCell<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&quoted(self.0))
    }
}

/// A table cell whose value may be unknown, in which case it is displayed as `""`.
pub(super) struct OptionalCell<T>(pub(super) Option<T>);

impl<T: Display> Display for OptionalCell<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("\"\""),
        }
    }
}

/// Formats a duration as seconds with six decimal places.
pub(super) fn seconds(time: Duration) -> String {
    format!("{:.6}", time.as_secs_f64())
}

/// Formats a number of thousandths as a decimal: 1500 becomes `1.500`.
pub(super) fn thousandths(count: u64) -> String {
    format!("{}.{:03}", count / 1000, count % 1000)
}
