//! The error type of the job file parsers.

use alloc::format;
use alloc::string::String;

/// An error in a job file, with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(super) line: usize,
    pub(super) why: String,
}

pub(super) fn refused(line: usize, why: impl core::fmt::Display) -> Refused {
    Refused { line, why: format!("{why}") }
}

/// Combines errors into one, with a line of text for each. Returns `Ok` if there are none.
pub(super) fn together(all: impl IntoIterator<Item = Refused>) -> Result<(), Refused> {
    let mut all = all.into_iter();
    let Some(first) = all.next() else { return Ok(()) };
    Err(all.fold(first, |first, Refused { line, why }| Refused {
        why: format!("{}\nline {line}: {why}", first.why),
        ..first
    }))
}
