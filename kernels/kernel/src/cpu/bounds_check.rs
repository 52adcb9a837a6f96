//! Finds a kernel's bounds check, such as `if (i < n)`. The translated kernel skips this check for each row
//! of threads that is entirely within bounds.
//!
//! Skipping the check is faster, because a vectorized check needs masked stores, which are up to ten times
//! slower on some CPUs. The kernel is therefore compiled twice, with and without the check.

use std::ops::Range;

use super::tokens::CppTokens;
use super::variables::{KnownVariables, Uniformity, declared, is_modified};

/// The location of a compute kernel's bounds check. It is used only for kernels without barriers
/// (`__syncthreads()`). Two forms are recognized:
/// - `if (i < n) …` as the kernel's last statement.
/// - `if (i >= n) return;`.
#[derive(Debug)]
pub(super) struct BoundsCheck {
    /// The tokens that precede the kernel's bounds check. They declare the variables that `condition` uses.
    pub(super) before: Range<usize>,
    pub(super) condition: Range<usize>,
    /// True if the check has the form `if (out of bounds) return;`.
    pub(super) returns_early: bool,
}

impl BoundsCheck {
    pub(super) fn find(tokens: &CppTokens<'_>, parameters: &[&str], body: Range<usize>) -> Option<Self> {
        let mut known = KnownVariables { uniform: parameters.to_vec(), per_thread: Vec::new() };
        let mut at = body.start;
        while tokens.get(at) != "if" {
            let end = tokens.statement_end(at);
            if end >= body.end {
                return None;
            }
            if !tokens.is_directive(at) {
                for variable in declared(tokens, at..end)? {
                    let is_constant = variable.extents.is_empty()
                        && !variable.value.is_empty()
                        && !is_modified(tokens, variable.value.end..body.end, variable.name);
                    known.classify(tokens, variable.value).filter(|_| is_constant)?;
                    known.per_thread.push(variable.name);
                }
            }
            at = end;
        }
        let (condition, then) = (at + 2..tokens.close(at + 1), tokens.close(at + 1) + 1);
        let returns_early = tokens.is(then, &["return", ";"]) || tokens.is(then, &["{", "return", ";", "}"]);
        let is_last = tokens.statement_end(then) == body.end;
        let is_per_thread = known.classify(tokens, condition.clone()) == Some(Uniformity::PerThread);
        (is_per_thread && (returns_early || is_last)).then_some(Self {
            before: body.start..at,
            condition,
            returns_early,
        })
    }
}
