//! Tables as control files have them: a line of keys, and lines of TOML values, with tabs between them.

use std::fmt::{self, Display, Write as _};
use std::time::Duration;

use kos_types::quoted;

/// Rows beyond are left out: a mount on another machine gets a file in one answer.
const BYTES_MAX: usize = 3 << 20;

/// One with `N` columns.
pub(super) struct Table<const N: usize>(String);

impl<const N: usize> Table<N> {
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

/// A string.
pub(super) struct Text<'a>(pub(super) &'a str);

impl Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&quoted(self.0))
    }
}

/// The empty string where it is not known.
pub(super) struct Known<T>(pub(super) Option<T>);

impl<T: Display> Display for Known<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("\"\""),
        }
    }
}

/// To the microsecond.
pub(super) fn seconds(time: Duration) -> String {
    format!("{:.6}", time.as_secs_f64())
}

/// Thousandths as a whole number and three digits.
pub(super) fn thousandths(count: u64) -> String {
    format!("{}.{:03}", count / 1000, count % 1000)
}
