//! Parses a kernel's variable declarations, and determines whether a value is the same in all threads of a
//! block.
//!
//! The analysis is conservative. Variables that it considers constant are declared `const`, so that the
//! compiler catches a wrong assumption.

use std::ops::Range;

use super::tokens::CppTokens;

/// Keywords that cannot start a variable declaration.
const KEYWORDS: [&str; 16] = [
    "return", "goto", "if", "else", "for", "while", "do", "switch", "case", "default", "break", "continue",
    "using", "typedef", "delete", "asm",
];
/// The type names that an analysed expression may use in casts.
const TYPES: [&str; 9] = ["int", "unsigned", "signed", "long", "short", "char", "float", "double", "size_t"];

/// One variable of a declaration.
#[derive(Debug)]
pub(super) struct Variable<'a> {
    /// The variable's type, including any `*` for pointers.
    pub(super) kind: String,
    pub(super) name: &'a str,
    /// The array dimensions with their brackets, such as `[16][16]`. Empty if the variable is not an array.
    pub(super) extents: &'a str,
    pub(super) value: Range<usize>,
}

/// Returns the variables that a statement declares, or `None` if it is not a declaration or is too complex to
/// parse.
pub(super) fn declared<'a>(tokens: &CppTokens<'a>, statement: Range<usize>) -> Option<Vec<Variable<'a>>> {
    if KEYWORDS.contains(&tokens.get(statement.start)) {
        return None;
    }
    let mut at = statement.start;
    while tokens.is_name(at) {
        at += 1;
    }
    if tokens.get(at) != "*" {
        at = at.checked_sub(1)?;
    }
    if at <= statement.start {
        return None;
    }
    let base = tokens.slice(statement.start..at);
    let mut all = Vec::new();
    loop {
        let mut kind = base.to_owned();
        while tokens.get(at) == "*" {
            kind.push('*');
            at += 1;
        }
        if !tokens.is_name(at) || tokens.is_name(at + 1) {
            return None;
        }
        let (name, extents) = (tokens.get(at), at + 1);
        at = extents;
        while tokens.get(at) == "[" {
            at = tokens.close(at) + 1;
        }
        let extents = tokens.slice(extents..at);
        let value =
            if tokens.get(at) == "=" { at + 1..tokens.until(at..statement.end, &[",", ";"]) } else { at..at };
        at = value.end;
        all.push(Variable { kind, name, extents, value });
        match tokens.get(at) {
            "," => at += 1,
            ";" => return Some(all),
            _ => return None,
        }
    }
}

/// Whether a range of tokens modifies the named variable or takes its address. The range must not include the
/// variable's declaration.
pub(super) fn is_modified(tokens: &CppTokens<'_>, mut part: Range<usize>, name: &str) -> bool {
    let operators = [["+", "+"], ["-", "-"]];
    let assigns = |at: usize| match tokens.get(at) {
        "=" => tokens.get(at + 1) != "=",
        "+" | "-" | "*" | "/" | "%" | "&" | "|" | "^" => {
            tokens.get(at + 1) == "=" || operators.iter().any(|twice| tokens.is(at, twice))
        }
        "<" | ">" => tokens.get(at + 1) == tokens.get(at) && tokens.get(at + 2) == "=",
        _ => false,
    };
    let takes = |at: usize| {
        operators.iter().any(|twice| tokens.is(at - 2, twice))
            || tokens.get(at - 1) == "&" && tokens.get(at - 2) != "&" && !tokens.ends_operand(at - 2)
    };
    part.any(|at| tokens.get(at) == name && tokens.get(at - 1) != "." && (assigns(at + 1) || takes(at)))
}

/// The variables that are in scope and can be computed without reading memory.
#[derive(Debug, Clone, Default)]
pub(super) struct KnownVariables<'a> {
    /// Variables that have the same value in all threads of a block.
    pub(super) uniform: Vec<&'a str>,
    /// Variables that never change, but depend on `threadIdx` and therefore differ between threads.
    pub(super) per_thread: Vec<&'a str>,
}

/// Says whether an expression has the same value in all threads of a block, or depends on the thread index.
/// It applies only to expressions without side effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Uniformity {
    Uniform,
    PerThread,
}

impl KnownVariables<'_> {
    /// Classifies an expression. Returns `None` if it reads memory, calls a function or uses an unknown name.
    pub(super) fn classify(&self, tokens: &CppTokens<'_>, range: Range<usize>) -> Option<Uniformity> {
        let mut value = Uniformity::Uniform;
        for at in range {
            let token = tokens.get(at);
            match token {
                _ if tokens.is_name(at) => {
                    if token == "threadIdx" || self.per_thread.contains(&token) {
                        value = Uniformity::PerThread;
                    } else if !(self.uniform.contains(&token)
                        || TYPES.contains(&token)
                        || matches!(token, "blockIdx" | "blockDim" | "gridDim")
                        || tokens.get(at - 1) == ".")
                    {
                        return None;
                    }
                }
                "[" | "{" => return None,
                "*" if !tokens.ends_operand(at - 1) => return None,
                ">" if tokens.get(at - 1) == "-" => return None,
                _ => (),
            }
        }
        Some(value)
    }
}
