//! Finds a kernel's bounds check, so that it can be skipped where all threads are within bounds.
//!
//! A vectorized bounds check needs masked stores, which are up to ten times slower on some CPUs. The kernel
//! is therefore compiled twice, with and without the check.

use std::ops::Range;

use super::names::{Known, Value, changes, declared};
use super::words::Words;

/// The bounds check of a kernel without barriers: either `if (i < n) …` as the last statement, or `if (i >=
/// n) return;`.
#[derive(Debug)]
pub(super) struct Guard {
    /// The tokens before the check, which declare the variables that the condition uses.
    pub(super) before: Range<usize>,
    pub(super) condition: Range<usize>,
    /// True if the check has the form `if (out of bounds) return;`.
    pub(super) leaves: bool,
}

impl Guard {
    pub(super) fn find(words: &Words<'_>, parameters: &[&str], body: Range<usize>) -> Option<Self> {
        let mut known = Known { uniform: parameters.to_vec(), placed: Vec::new() };
        let mut at = body.start;
        while words.get(at) != "if" {
            let end = words.statement(at);
            if end >= body.end {
                return None;
            }
            if !words.is_line(at) {
                for variable in declared(words, at..end)? {
                    let is_constant = variable.extents.is_empty()
                        && !variable.value.is_empty()
                        && !changes(words, variable.value.end..body.end, variable.name);
                    known.value(words, variable.value).filter(|_| is_constant)?;
                    known.placed.push(variable.name);
                }
            }
            at = end;
        }
        let (condition, then) = (at + 2..words.close(at + 1), words.close(at + 1) + 1);
        let leaves = words.is(then, &["return", ";"]) || words.is(then, &["{", "return", ";", "}"]);
        let is_last = words.statement(then) == body.end;
        let is_placed = known.value(words, condition.clone()) == Some(Value::Placed);
        (is_placed && (leaves || is_last)).then_some(Self { before: body.start..at, condition, leaves })
    }
}
