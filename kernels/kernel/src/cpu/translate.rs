//! Translates a kernel's source into the source of a library that runs blocks on a CPU. This module performs
//! no I/O.

use std::ops::Range;

use super::bounds_check::BoundsCheck;
use super::fission::{self, BARRIER};
use super::tokens::CppTokens;
use crate::manifest::{Manifest, Parameter};

/// The standard headers that kernels can rely on. The generated library includes no others.
pub(super) const HEADERS: &str = "#include <float.h>\n#include <limits.h>\n#include <math.h>\n#include <stddef.h>\n\
                                  #include <stdint.h>\n#include <stdio.h>\n#include <stdlib.h>\n#include <string.h>\n";
const CUDA: &str = include_str!("cuda.h");
const FIBERS: &str = include_str!("fibers.h");

/// The C++ source fragments that every generated library shares. They are part of the cache key, so changing
/// one causes kernels to be recompiled.
pub(super) const PRELUDE: [&str; 5] = [HEADERS, CUDA, FIBERS, BEGIN, END];

const BEGIN: &str = "
namespace {
struct kos_block {
    kos_place threadIdx, blockIdx;
    dim3 gridDim;
    static constexpr kos_place blockDim{KOS_X, KOS_Y, KOS_Z};
";
const END: &str = "
};
}
extern \"C\" void kos_blocks(void *const *kos, const unsigned *grid, unsigned long first, unsigned long last) {
    kos_block block;
    block.gridDim = dim3(grid[0], grid[1], grid[2]);
    for (unsigned long i = first; i < last; ++i) {
        const unsigned long row = i / grid[0];
        block.blockIdx = {unsigned(i % grid[0]), unsigned(row % grid[1]), unsigned(row / grid[1])};
        block.kos_run(kos);
    }
}
";

/// Translates preprocessed CUDA C. Returns candidate translations, fastest first; the last candidate is
/// correct for every kernel.
pub(super) fn cuda(manifest: &Manifest, text: &str) -> Vec<String> {
    let library = |before: &str, text: &str, run: &str| {
        let run = format!("\n# 1 \"kernel.toml\"\n{run}");
        [HEADERS, CUDA, before, BEGIN, text, &run, END].concat()
    };
    let (entry, values) = (&*manifest.entry, values(&manifest.arguments));
    let call = format!("{values}KOS_EACH_THREAD {entry}({});\n}}", names(&manifest.arguments));
    let run = |body: &str| format!("void kos_run(void *const *kos) {{\n{body}");
    // If the brackets are unbalanced, pass the source through so that the compiler reports the location.
    let Some(tokens) = CppTokens::tokenize(text) else { return vec![library("", text, &run(&call))] };
    let edits = member_edits(&tokens);
    let plain = apply_edits(text, edits.clone());
    let kernel = EntryFunction::find(&tokens, entry);
    if tokens.find(0..tokens.len(), BARRIER).is_none() {
        let guarded = kernel.and_then(|kernel| kernel.guarded(&tokens, edits));
        let arguments = names(&manifest.arguments);
        let rows = format!(
            "{values}KOS_EACH_ROW {{\nbool all = true;\nKOS_EACH_IN_ROW all &= kos_inside({arguments});\n\
             if (all) KOS_EACH_IN_ROW {entry}<true>({arguments});\nelse KOS_EACH_IN_ROW {entry}<false>({arguments});\n}}\n}}"
        );
        let guarded = guarded.map(|text| library("", &text, &run(&rows)));
        return guarded.into_iter().chain([library("", &plain, &run(&call))]).collect();
    }
    let once = format!("{values}{entry}({});\n}}", names(&manifest.arguments));
    let split = kernel.and_then(|kernel| kernel.split(&tokens, edits));
    let split = split.map(|text| library("", &text, &run(&once)));
    let fibers = format!(
        "void kos_thread(void *const *kos) {{\n{once}\nvoid kos_run(void *const *kos) {{ kos_fibers<kos_block>::run(*this, kos); }}"
    );
    let barrier = format!("void {BARRIER}() {{ kos_fibers<kos_block>::yield(); }}\n{plain}");
    split.into_iter().chain([library(FIBERS, &barrier, &fibers)]).collect()
}

/// Wraps a C kernel. Its function is called once per block, with the block index and the number of blocks as
/// its first two arguments.
pub(super) fn c(manifest: &Manifest, text: &str) -> String {
    let argument = |(i, parameter): (usize, &Parameter)| match parameter.direction {
        Some(_) => format!(", *(void *const *)kos[{i}]"),
        None => format!(", *(const {} *)kos[{i}]", parameter.kind.c_type()),
    };
    let arguments: String = manifest.arguments.iter().enumerate().map(argument).collect();
    format!(
        "{text}\n# 1 \"kernel.toml\"\nvoid kos_blocks(void *const *kos, const unsigned *grid, unsigned long first, \
         unsigned long last) {{\n  const unsigned long blocks = (unsigned long)grid[0] * grid[1] * grid[2];\n  \
         for (unsigned long i = first; i < last; ++i) {}(i, blocks{arguments});\n}}\n",
        manifest.entry
    )
}

/// Generates code that copies the kernel's arguments into local variables. The compiler then knows that the
/// kernel's writes to memory cannot change the arguments.
fn values(arguments: &[Parameter]) -> String {
    let value = |(i, parameter): (usize, &Parameter)| {
        let kind = parameter.kind.c_type();
        match parameter.direction {
            Some(_) => format!("const kos_region<{kind}> kos_{i}{{*(void *const *)kos[{i}]}};\n"),
            None => format!("const {kind} kos_{i} = *(const {kind} *)kos[{i}];\n"),
        }
    };
    arguments.iter().enumerate().map(value).collect()
}

fn names(arguments: &[Parameter]) -> String {
    (0..arguments.len()).map(|i| format!("kos_{i}")).collect::<Vec<_>>().join(", ")
}

/// A byte range of the source and its replacement.
type SourceEdit = (Range<usize>, String);

fn apply_edits(text: &str, mut edits: Vec<SourceEdit>) -> String {
    edits.sort_by_key(|(range, _)| (range.start, range.end));
    let (mut all, mut at) = (String::with_capacity(text.len()), 0);
    for (range, new) in edits {
        all.push_str(&text[at..range.start]);
        all.push_str(&new);
        at = range.end;
    }
    all + &text[at..]
}

/// Returns the edits that make file-scope declarations valid as members of a C++ `struct`.
fn member_edits(tokens: &CppTokens<'_>) -> Vec<SourceEdit> {
    let (mut edits, mut at) = (Vec::new(), 0);
    while at < tokens.len() {
        if tokens.is_directive(at) || tokens.get(at) == "}" {
            at += 1;
            continue;
        }
        let mut edit =
            |word: usize, new: &str| edits.push((tokens.start(word)..tokens.end(word), new.to_owned()));
        if tokens.is(at, &["extern", "\"C\""]) {
            edit(at, "");
            edit(at + 1, "");
            at += 2;
            if tokens.get(at) == "{" {
                edit(at, "");
                edit(tokens.close(at), "");
                at += 1;
                continue;
            }
        }
        let end = tokens.until(at..tokens.len(), &[";", "{"]);
        let is_variable = tokens.get(tokens.until(at..end, &["=", "("])) != "(";
        match (tokens.get(at), is_variable) {
            ("const", true) => edit(at, "static constexpr"),
            ("constexpr", _) => edit(at, "static constexpr"),
            ("static", true) if tokens.get(at + 1) == "const" => edit(at + 1, "constexpr"),
            ("static", false) => edit(at, ""),
            // Make `__device__` variables static, so that all blocks share one instance.
            ("__device__", true) => edit(at, "static inline"),
            ("static", true) if tokens.get(at + 1) == "__device__" => edit(at + 1, "inline"),
            _ => (),
        }
        at = tokens.close(end) + 1;
    }
    edits
}

/// The location of the kernel's entry function, as token indices.
struct EntryFunction<'a> {
    first: usize,
    /// The parameter list, including its parentheses.
    parameters: Range<usize>,
    names: Vec<&'a str>,
    /// The function body, excluding its braces.
    body: Range<usize>,
}

impl<'a> EntryFunction<'a> {
    fn find(tokens: &CppTokens<'a>, entry: &str) -> Option<Self> {
        let name = (1..tokens.len()).find(|&at| {
            let open = tokens.close(at + 1) + 1;
            tokens.get(at) == entry && tokens.get(at + 1) == "(" && tokens.get(open) == "{"
        })?;
        let first = (0..name).rev().find(|&at| tokens.get(at) == "__global__")?;
        let (parameters, open) = (name + 1..tokens.close(name + 1) + 1, tokens.close(name + 1) + 1);
        let mut names = Vec::new();
        let mut at = parameters.start + 1;
        while at < parameters.end - 1 {
            let end = tokens.until(at..parameters.end - 1, &[","]);
            let last = tokens.until(at..end, &["["]).checked_sub(1)?;
            names.push(tokens.get(last));
            at = end + 1;
        }
        Some(Self { first, parameters, names, body: open + 1..tokens.close(open) })
    }

    /// Turns the kernel into a C++ template with the parameter `kos_full`. If that parameter is true, the
    /// kernel skips its bounds check. Returns `None` if the kernel has no recognizable bounds check.
    fn guarded(&self, tokens: &CppTokens<'_>, mut edits: Vec<SourceEdit>) -> Option<String> {
        let BoundsCheck { before, condition, returns_early } =
            BoundsCheck::find(tokens, &self.names, self.body.clone())?;
        let (from, to) = (tokens.start(condition.start), tokens.end(condition.end - 1));
        edits.push((tokens.start(self.first)..tokens.start(self.first), "template <bool kos_full> ".into()));
        edits.push((from..from, if returns_early { "!kos_full && (" } else { "kos_full || (" }.into()));
        edits.push((to..to, ")".into()));
        let end = tokens.end(self.body.end);
        let inside = format!(
            "\nbool kos_inside{} {{\n{}\nreturn {}({});\n}}\n",
            tokens.slice(self.parameters.clone()),
            tokens.slice(before),
            if returns_early { "!" } else { "" },
            tokens.slice(condition)
        );
        edits.push((end..end, inside));
        Some(apply_edits(tokens.text, edits))
    }

    fn split(&self, tokens: &CppTokens<'_>, mut edits: Vec<SourceEdit>) -> Option<String> {
        let barriers = (0..tokens.len()).filter(|&at| tokens.get(at) == BARRIER);
        if !barriers.into_iter().all(|at| self.body.contains(&at)) {
            return None;
        }
        let body = fission::split(tokens, &self.names, self.body.clone())?;
        edits.push((tokens.start(self.body.start)..tokens.end(self.body.end - 1), format!("{{\n{body}}}\n")));
        Some(apply_edits(tokens.text, edits))
    }
}
