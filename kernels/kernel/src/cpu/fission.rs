//! Implements CUDA barriers by loop fission: the loop over a block's threads is split at each
//! `__syncthreads()`.
//!
//! A local variable that must survive a barrier is recomputed if possible, and otherwise becomes an array
//! with one element per thread. Kernels that cannot be split in this way run on fibers instead.

use std::fmt::Write;
use std::ops::Range;

use super::names::{Known, Value, changes, declared};
use super::words::Words;

pub(super) const BARRIER: &str = "__syncthreads";

/// Rewrites a kernel's body so that one call runs all threads of a block. Returns `None` if the body cannot
/// be split.
pub(super) fn split(words: &Words<'_>, parameters: &[&str], body: Range<usize>) -> Option<String> {
    let mut split = Split { words, end: body.end, text: String::new() };
    let known = Known { uniform: parameters.to_vec(), placed: Vec::new() };
    split.block(body, Scope { known, shared: parameters.to_vec(), ..Scope::default() })?;
    Some(split.text)
}

#[derive(Debug, Clone, Default)]
struct Scope<'a> {
    known: Known<'a>,
    /// The variables that all threads share, and that no thread may modify.
    shared: Vec<&'a str>,
    /// The per-thread declarations with which each loop over the threads starts.
    own: String,
    /// Statements since the last barrier.
    pending: String,
}

struct Split<'a, 'b> {
    words: &'b Words<'a>,
    /// The token index at which the kernel's body ends.
    end: usize,
    text: String,
}

impl<'a> Split<'a, '_> {
    fn block(&mut self, range: Range<usize>, mut scope: Scope<'a>) -> Option<()> {
        let words = self.words;
        let mut at = range.start;
        while at < range.end {
            let end = words.statement(at);
            if words.is_line(at) {
                // Drop a pragma that precedes a loop with a barrier, because after the split it would apply
                // to a different statement.
                if words.find(end..words.statement(end), BARRIER).is_none() {
                    writeln!(scope.pending, "\n{}", words.get(at)).ok()?;
                }
            } else if words.find(at..end, BARRIER).is_none() {
                self.statement(at..end, &mut scope)?;
            } else {
                self.flush(&mut scope);
                match words.get(at) {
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

    fn inner(&mut self, range: Range<usize>, scope: Scope<'a>) -> Option<()> {
        self.text.push_str("{\n");
        self.block(range, scope)?;
        self.text.push_str("}\n");
        Some(())
    }

    /// Translates a loop or `if` that contains barriers. Its condition must have the same value in all
    /// threads.
    fn uniform(&mut self, statement: Range<usize>, mut scope: Scope<'a>) -> Option<()> {
        let words = self.words;
        let (open, close) = (statement.start + 1, words.close(statement.start + 1));
        let mut condition = open + 1..close;
        // If the condition modifies a shared variable, values derived from that variable would change when
        // they are recomputed.
        if scope.shared.iter().any(|name| changes(words, condition.clone(), name)) {
            return None;
        }
        if words.get(statement.start) == "for" {
            let end = words.until(condition.clone(), &[";"]) + 1;
            for variable in declared(words, condition.start..end).into_iter().flatten() {
                (scope.known.value(words, variable.value)? == Value::Uniform).then_some(())?;
                scope.known.uniform.push(variable.name);
                scope.shared.push(variable.name);
            }
            condition.start = end;
        }
        (scope.known.value(words, condition)? == Value::Uniform).then_some(())?;
        let mut inside = close + 1..statement.end;
        if words.get(inside.start) == "{" {
            // Tokens after the closing brace are an `else` branch, which is not supported.
            (words.close(inside.start) + 1 == inside.end).then_some(())?;
            inside = inside.start + 1..inside.end - 1;
        } else if words.find(inside.clone(), "else").is_some() {
            return None;
        }
        writeln!(self.text, "{}", words.slice(statement.start..close + 1)).ok()?;
        self.inner(inside, scope)
    }

    /// Translates a statement that contains no barrier.
    fn statement(&mut self, statement: Range<usize>, scope: &mut Scope<'a>) -> Option<()> {
        let words = self.words;
        let first = words.get(statement.start);
        if first == "__shared__" {
            writeln!(self.text, "{}", words.slice(statement.start + 1..statement.end)).ok()?;
            return Some(());
        }
        let is_loop = matches!(first, "for" | "while" | "do");
        let leaves =
            |word| matches!(word, "return" | "goto") || !is_loop && matches!(word, "break" | "continue");
        if statement.clone().any(|at| leaves(words.get(at)) || words.get(at) == "__shared__") {
            return None;
        }
        if let Some(variables) = declared(words, statement.clone()) {
            return variables.into_iter().try_for_each(|variable| self.variable(&variable, scope));
        }
        // Give up on a declaration that could not be parsed, because its variable would go out of scope at
        // the next barrier.
        let second = words.get(statement.start + 1);
        let is_declaration = words.is_name(statement.start)
            && !matches!(first, "if" | "for" | "while" | "do" | "switch")
            && (words.is_name(statement.start + 1) || matches!(second, "&" | "<" | ":"));
        (!is_declaration).then_some(())?;
        writeln!(scope.pending, "{}", words.slice(statement)).ok()
    }

    fn variable(&mut self, variable: &super::names::Variable<'a>, scope: &mut Scope<'a>) -> Option<()> {
        let super::names::Variable { kind, name, extents, value } = variable;
        let text = self.words.slice(value.clone());
        let is_constant =
            extents.is_empty() && !value.is_empty() && !changes(self.words, value.end..self.end, name);
        match scope.known.value(self.words, value.clone()).filter(|_| is_constant) {
            Some(Value::Uniform) => {
                scope.known.uniform.push(name);
                writeln!(self.text, "{kind} const {name} = {text};").ok()
            }
            Some(Value::Placed) => {
                scope.known.placed.push(name);
                writeln!(scope.own, "{kind} const {name} = {text};").ok()
            }
            None => {
                let kind = if kind.ends_with('*') { kind } else { kind.trim_start_matches("const ") };
                writeln!(self.text, "{kind} kos_{name}[KOS_THREADS]{extents};").ok()?;
                writeln!(scope.own, "auto &{name} = kos_{name}[KOS_THREAD];").ok()?;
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

    /// Emits a loop that runs the pending statements for every thread.
    fn flush(&mut self, scope: &mut Scope<'a>) {
        let pending = std::mem::take(&mut scope.pending);
        if pending.trim().is_empty() {
            return;
        }
        self.text.push_str("{\n");
        // Shadow shared variables with `const` copies, so that the compiler rejects this translation if a
        // thread modifies one.
        for name in &scope.shared {
            self.text.push_str(&format!("const auto kos_{name} = {name};\n"));
        }
        self.text.push_str("KOS_EACH_THREAD {\n");
        for name in &scope.shared {
            self.text.push_str(&format!("const auto {name} = kos_{name};\n"));
        }
        self.text.push_str(&format!("{}{pending}}}\n}}\n", scope.own));
    }
}
