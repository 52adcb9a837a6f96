//! Implements CUDA barriers on a CPU, where a loop runs the threads of a block one after another. That loop
//! is split in two at each `__syncthreads()`, a technique called loop fission.
//!
//! A local variable that is needed after a barrier is recomputed if possible, and otherwise becomes an array
//! with one element per thread. If a kernel cannot be split in this way, each of its threads runs as a fiber
//! (a coroutine) instead.

use std::fmt::Write;
use std::ops::Range;

use super::tokens::CppTokens;
use super::variables::{KnownVariables, Uniformity, declared, is_modified};

pub(super) const BARRIER: &str = "__syncthreads";

/// Rewrites a kernel's body so that one call runs all threads of a block. Returns `None` if the body cannot
/// be split.
pub(super) fn split(tokens: &CppTokens<'_>, parameters: &[&str], body: Range<usize>) -> Option<String> {
    let mut split = LoopSplitter { tokens, end: body.end, text: String::new() };
    let known = KnownVariables { uniform: parameters.to_vec(), per_thread: Vec::new() };
    split.block(body, FissionScope { known, shared: parameters.to_vec(), ..FissionScope::default() })?;
    Some(split.text)
}

#[derive(Debug, Clone, Default)]
struct FissionScope<'a> {
    known: KnownVariables<'a>,
    /// The variables that all threads of a block share. No thread may modify them.
    shared: Vec<&'a str>,
    /// Declarations of per-thread variables. They are repeated at the top of every generated loop over the
    /// block's threads.
    per_thread: String,
    /// The source text of the statements collected since the last `__syncthreads()` barrier.
    pending: String,
}

struct LoopSplitter<'a, 'b> {
    tokens: &'b CppTokens<'a>,
    /// The token index at which the kernel's body ends.
    end: usize,
    text: String,
}

impl<'a> LoopSplitter<'a, '_> {
    fn block(&mut self, range: Range<usize>, mut scope: FissionScope<'a>) -> Option<()> {
        let tokens = self.tokens;
        let mut at = range.start;
        while at < range.end {
            let end = tokens.statement_end(at);
            if tokens.is_directive(at) {
                // Keep the pragma only if the loop after it contains no barrier. A loop with a barrier gets
                // split, and the pragma would then apply to the wrong statement.
                if tokens.find(end..tokens.statement_end(end), BARRIER).is_none() {
                    writeln!(scope.pending, "\n{}", tokens.get(at)).ok()?;
                }
            } else if tokens.find(at..end, BARRIER).is_none() {
                self.statement(at..end, &mut scope)?;
            } else {
                self.flush(&mut scope);
                match tokens.get(at) {
                    BARRIER if end == at + 4 => (),
                    "{" => self.inner(at + 1..end - 1, scope.clone())?,
                    "for" | "while" | "if" => self.uniform(at..end, scope.clone())?,
                    _ => return None,
                }
            }
            at = end;
        }
        self.flush(&mut scope);
        Some(())
    }

    fn inner(&mut self, range: Range<usize>, scope: FissionScope<'a>) -> Option<()> {
        self.text.push_str("{\n");
        self.block(range, scope)?;
        self.text.push_str("}\n");
        Some(())
    }

    /// Translates a loop or `if` that contains barriers. Its condition must have the same value in all
    /// threads.
    fn uniform(&mut self, statement: Range<usize>, mut scope: FissionScope<'a>) -> Option<()> {
        let tokens = self.tokens;
        let (open, close) = (statement.start + 1, tokens.close(statement.start + 1));
        let mut condition = open + 1..close;
        // Give up if the condition modifies a variable that all threads share. Values derived from that
        // variable are recomputed after each barrier, and would then come out differently.
        if scope.shared.iter().any(|name| is_modified(tokens, condition.clone(), name)) {
            return None;
        }
        if tokens.get(statement.start) == "for" {
            let end = tokens.until(condition.clone(), &[";"]) + 1;
            for variable in declared(tokens, condition.start..end).into_iter().flatten() {
                (scope.known.classify(tokens, variable.value)? == Uniformity::Uniform).then_some(())?;
                scope.known.uniform.push(variable.name);
                scope.shared.push(variable.name);
            }
            condition.start = end;
        }
        (scope.known.classify(tokens, condition)? == Uniformity::Uniform).then_some(())?;
        let mut inside = close + 1..statement.end;
        if tokens.get(inside.start) == "{" {
            // Give up if any tokens follow the closing brace. They are an `else` branch, which this
            // translation does not support.
            (tokens.close(inside.start) + 1 == inside.end).then_some(())?;
            inside = inside.start + 1..inside.end - 1;
        } else if tokens.find(inside.clone(), "else").is_some() {
            return None;
        }
        writeln!(self.text, "{}", tokens.slice(statement.start..close + 1)).ok()?;
        self.inner(inside, scope)
    }

    /// Translates a statement that contains no barrier.
    fn statement(&mut self, statement: Range<usize>, scope: &mut FissionScope<'a>) -> Option<()> {
        let tokens = self.tokens;
        let first = tokens.get(statement.start);
        if first == "__shared__" {
            writeln!(self.text, "{}", tokens.slice(statement.start + 1..statement.end)).ok()?;
            return Some(());
        }
        let is_loop = matches!(first, "for" | "while" | "do");
        let leaves =
            |word| matches!(word, "return" | "goto") || !is_loop && matches!(word, "break" | "continue");
        if statement.clone().any(|at| leaves(tokens.get(at)) || tokens.get(at) == "__shared__") {
            return None;
        }
        if let Some(variables) = declared(tokens, statement.clone()) {
            return variables.into_iter().try_for_each(|variable| self.variable(&variable, scope));
        }
        // Give up on a declaration that could not be parsed, because its variable would go out of scope at
        // the next barrier.
        let second = tokens.get(statement.start + 1);
        let is_declaration = tokens.is_name(statement.start)
            && !matches!(first, "if" | "for" | "while" | "do" | "switch")
            && (tokens.is_name(statement.start + 1) || matches!(second, "&" | "<" | ":"));
        (!is_declaration).then_some(())?;
        writeln!(scope.pending, "{}", tokens.slice(statement)).ok()
    }

    fn variable(
        &mut self,
        variable: &super::variables::Variable<'a>,
        scope: &mut FissionScope<'a>,
    ) -> Option<()> {
        let super::variables::Variable { kind, name, extents, value } = variable;
        let text = self.tokens.slice(value.clone());
        let is_constant =
            extents.is_empty() && !value.is_empty() && !is_modified(self.tokens, value.end..self.end, name);
        match scope.known.classify(self.tokens, value.clone()).filter(|_| is_constant) {
            Some(Uniformity::Uniform) => {
                scope.known.uniform.push(name);
                writeln!(self.text, "{kind} const {name} = {text};").ok()
            }
            Some(Uniformity::PerThread) => {
                scope.known.per_thread.push(name);
                writeln!(scope.per_thread, "{kind} const {name} = {text};").ok()
            }
            None => {
                let kind = if kind.ends_with('*') { kind } else { kind.trim_start_matches("const ") };
                writeln!(self.text, "{kind} kos_{name}[KOS_THREADS]{extents};").ok()?;
                writeln!(scope.per_thread, "auto &{name} = kos_{name}[KOS_THREAD];").ok()?;
                match (value.is_empty(), extents.is_empty()) {
                    (true, _) => Some(()),
                    (false, true) => writeln!(scope.pending, "{name} = {text};").ok(),
                    (false, false) => writeln!(
                        scope.pending,
                        "{{ {kind} kos_value{extents} = {text}; __builtin_memcpy({name}, kos_value, sizeof {name}); }}"
                    )
                    .ok(),
                }
            }
        }
    }

    /// Emits the statements that were collected in `scope.pending`. They are wrapped in a loop over all
    /// threads of the block.
    fn flush(&mut self, scope: &mut FissionScope<'a>) {
        let pending = std::mem::take(&mut scope.pending);
        if pending.trim().is_empty() {
            return;
        }
        self.text.push_str("{\n");
        // Shadow each variable that the threads share with a `const` copy. This translation is valid only if
        // no thread modifies such a variable. With the copies, a modification becomes a compile error.
        for name in &scope.shared {
            self.text.push_str(&format!("const auto kos_{name} = {name};\n"));
        }
        self.text.push_str("KOS_EACH_THREAD {\n");
        for name in &scope.shared {
            self.text.push_str(&format!("const auto {name} = kos_{name};\n"));
        }
        self.text.push_str(&format!("{}{pending}}}\n}}\n", scope.per_thread));
    }
}
