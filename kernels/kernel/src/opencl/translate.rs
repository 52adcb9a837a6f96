//! Translates CUDA C to OpenCL C 1.2, keeping line numbers. Macros in `cuda.h` do most of the work, and this module
//! rewrites what macros cannot express. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::KernelError;
use crate::cpu::tokens::CppTokens;
use crate::cuda_source::{self, C_HEADERS, WARP_INTRINSICS};

const PRELUDE: &str = include_str!("cuda.h");
/// Words that OpenCL C reserves, but that a CUDA kernel may use as names.
const RESERVED: &str =
    "half local global constant kernel generic pipe read_only write_only read_write barrier";
const CPP_KEYWORDS: &str =
    "template class namespace auto using decltype operator static_cast reinterpret_cast const_cast";
const NUMBER_TYPES: &str = "char short int long unsigned float double size_t int8_t uint8_t int16_t uint16_t int32_t \
                            uint32_t int64_t uint64_t";
/// The math functions for which OpenCL C has no `f`-suffixed version, such as `sinf`. Each entry holds a
/// parameter list and the names of the functions that take those parameters.
const MATH: [(&str, &str); 3] = [
    (
        "x",
        "sqrt rsqrt cbrt exp exp2 exp10 expm1 log log2 log10 log1p logb sin cos tan asin acos atan sinh cosh tanh \
         asinh acosh atanh erf erfc tgamma lgamma floor ceil round rint trunc fabs",
    ),
    ("x,y", "pow fmod fmin fmax fdim atan2 hypot copysign remainder nextafter"),
    ("x,y,z", "fma"),
];

/// The replacements for tokens, by token index.
type Edits = BTreeMap<usize, String>;

/// Returns the name that a CUDA function has after translation. It cannot collide with OpenCL's functions.
pub(super) fn renamed(name: &str) -> String {
    format!("cuda_{name}")
}

/// Returns translations to try in order.
///
/// OpenCL C must know which memory each pointer refers to. The first translation assumes that all pointers refer to
/// files. The second assumes this only for the kernel's parameters, so that other pointers can refer to local
/// variables. The compiler rejects a wrong assumption.
pub(super) fn cuda(file: &str, text: &str, entry: &str) -> Result<Vec<String>, KernelError> {
    let text = cuda_source::rewrite_includes(text);
    if let Some(why) = cuda_source::find_unsupported(file, &text, cuda_source::CudaTarget::OpenCl) {
        return Err(KernelError::new(why.trim_end()));
    }
    let tokens = CppTokens::tokenize(&text)
        .ok_or_else(|| KernelError::new(format!("{file}: its brackets do not match")))?;
    let refused = |(at, why): (usize, &str)| {
        let (file, line) = cuda_source::position(file, &text[..tokens.start(at)]);
        KernelError::new(format!(
            "{file}:{line}: error: {}: cannot be translated to OpenCL C, {why}",
            tokens.get(at)
        ))
    };
    let mut names: BTreeSet<_> = RESERVED.split(' ').chain([entry]).collect();
    let declarations = declaration_edits(&tokens, &mut names).map_err(refused)?;
    let translate = |all_global| {
        let body = rewrite(&tokens, &declarations, &names, all_global).map_err(refused)?;
        Ok(format!("{PRELUDE}{}#line 1 {file:?}\n{body}", float_functions()))
    };
    let mut candidates = vec![translate(true)?, translate(false)?];
    candidates.dedup();
    Ok(candidates)
}

fn float_functions() -> String {
    let mut text = String::new();
    for (parameters, names) in MATH {
        let arguments = parameters.replace(',', "), (float)(");
        for name in names.split(' ') {
            let _ = writeln!(text, "#define {name}f({parameters}) {name}((float)({arguments}))");
        }
    }
    text
}

/// Returns the edits for declarations at file scope, and adds the names of the functions to `names`. On
/// failure, returns the index of the token that cannot be translated, and the reason.
fn declaration_edits<'a>(
    tokens: &CppTokens<'a>,
    names: &mut BTreeSet<&'a str>,
) -> Result<Edits, (usize, &'static str)> {
    let (mut edits, mut at) = (Edits::new(), 0);
    while at < tokens.len() {
        if tokens.is_directive(at) || tokens.get(at) == "}" {
            at += 1;
            continue;
        }
        if tokens.is(at, &["extern", "\"C\""]) {
            let end = if tokens.get(at + 2) == "{" { at + 2 } else { at + 1 };
            edits.extend((at..=end).chain([tokens.close(end)]).map(|at| (at, String::new())));
            at = end + 1;
            continue;
        }
        let end = tokens.until(at..tokens.len(), &[";", "{"]);
        let mut open = tokens.until(at..end, &["=", "("]);
        while open > at && open < end && tokens.get(open - 1).starts_with("__") {
            // Skip the arguments of an attribute, such as `__launch_bounds__(256)`.
            open = tokens.until(tokens.close(open) + 1..end, &["=", "("]);
        }
        let find = |word| tokens.find(at..open, word);
        if tokens.get(open) == "(" {
            if find("__device__").or_else(|| find("__global__")).is_some() {
                names.insert(tokens.get(open - 1));
            }
            let pointers = (open..tokens.close(open))
                .filter(|&at| tokens.get(at) == "*" && find("__global__").is_some());
            edits.extend(pointers.map(|at| (at, " __global *".to_owned())));
        } else if find("__constant__").or_else(|| find("typedef")).is_none() {
            if let Some(constant) = find("const").or_else(|| find("constexpr")) {
                edits.insert(constant, "__constant".to_owned());
            } else if let Some(variable) = find("__device__") {
                return Err((variable, "which has no global variables: make the variable an argument"));
            }
        }
        at = tokens.close(end) + 1;
    }
    Ok(edits)
}

/// Applies `edits`, renames the identifiers in `names`, and translates the remaining tokens. On failure,
/// returns the index of the token that cannot be translated, and the reason.
fn rewrite(
    tokens: &CppTokens<'_>,
    edits: &Edits,
    names: &BTreeSet<&str>,
    all_global: bool,
) -> Result<String, (usize, &'static str)> {
    let is_in = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
    let has_shared = tokens.find(0..tokens.len(), "__shared__").is_some();
    let (mut text, mut copied) = (String::new(), 0);
    for at in 0..tokens.len() {
        let (word, before) = (tokens.get(at), tokens.get(at.wrapping_sub(1)));
        if is_in(CPP_KEYWORDS, word) {
            return Err((at, "which is not C++: use plain C"));
        }
        if WARP_INTRINSICS.iter().any(|prefix| word.starts_with(prefix)) || word == "volatile" && has_shared {
            return Err((
                at,
                "which has no warps: synchronize with __syncthreads(), or set on = \"gpu=nvidia\"",
            ));
        }
        let macro_text = word.strip_prefix('#').and_then(|line| line.trim_start().strip_prefix("define"));
        let new = match word {
            _ if edits.contains_key(&at) => edits[&at].clone(),
            _ if names.contains(word) => renamed(word),
            "*" if all_global && (before == "const" || is_in(NUMBER_TYPES, before)) => {
                " __global *".to_owned()
            }
            // Shorten `long long` to `long`. In OpenCL C, `long` already has 64 bits, and `long long` would
            // have 128.
            "long" if before == "long" => String::new(),
            _ if word.starts_with(|c: char| c.is_ascii_digit()) => word.replace("ll", "l").replace("LL", "L"),
            _ if is_c_header(word) => String::new(),
            _ => match macro_text.and_then(CppTokens::tokenize).filter(|_| !word[1..].contains('#')) {
                Some(body) => {
                    "#define".to_owned()
                        + &rewrite(&body, &Edits::new(), names, all_global).map_err(|(_, why)| (at, why))?
                }
                None => continue,
            },
        };
        text.extend([&tokens.text[copied..tokens.start(at)], &new]);
        copied = tokens.end(at);
    }
    Ok(text + &tokens.text[copied..])
}

/// Returns true for an `#include` line of a C header whose contents OpenCL C or the prelude provides.
fn is_c_header(line: &str) -> bool {
    let name = line
        .strip_prefix('#')
        .and_then(|line| line.trim_start().strip_prefix("include")?.split(['<', '"', '.']).nth(1));
    name.is_some_and(|name| C_HEADERS.iter().any(|header| header.to_bytes()[1..] == *name.as_bytes()))
}
