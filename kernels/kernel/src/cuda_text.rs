//! Prepares CUDA source for compilation: handles `#include` lines for unavailable headers, and rejects
//! constructs that would compute wrong results.

use std::ffi::CStr;

use crate::cpu::words::Words;

/// CUDA headers that kernels may include. They are treated as empty, because their declarations are built in.
pub(crate) const HEADERS: [&CStr; 4] =
    [c"cuda.h", c"cuda_runtime.h", c"cuda_runtime_api.h", c"device_launch_parameters.h"];
/// The C standard headers that kernels may include by their C++ names.
pub(crate) const HEADERS_OF_C: [&CStr; 8] =
    [c"cassert", c"cfloat", c"climits", c"cmath", c"cstddef", c"cstdint", c"cstdio", c"cstdlib"];

/// The name prefixes of warp-level intrinsics, which CPUs cannot run.
const OF_WARPS: [&str; 8] = [
    "__syncwarp",
    "__shfl_",
    "__ballot",
    "__activemask",
    "__any_sync",
    "__all_sync",
    "__match_",
    "__reduce_",
];

/// Rewrites `#include` lines for a compiler that has only the C standard headers.
pub(crate) fn with_own_headers(text: &str) -> String {
    let known = |line: &str| {
        let name = line.trim_start().strip_prefix('#')?.trim_start().strip_prefix("include")?.trim_start();
        let name = name.strip_prefix(['<', '"'])?.split(['>', '"']).next()?;
        let is = |header: &CStr| header.to_bytes() == name.as_bytes();
        if HEADERS.iter().any(|header| is(header)) {
            return Some(String::new());
        }
        HEADERS_OF_C.iter().any(|header| is(header)).then(|| format!("#include <{}.h>", &name[1..]))
    };
    text.lines().map(|line| known(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

/// Returns a compiler-style error for the first construct that would compute a wrong result, or `None` if
/// there is no such construct.
pub(crate) fn refused(file: &str, text: &str, has_warps: bool) -> Option<String> {
    // Leave unbalanced brackets for the compiler to report.
    let words = Words::of(text)?;
    let has_shared = words.find(0..words.len(), "__shared__").is_some();
    let why = |at: usize| match words.get(at) {
        "__constant__" if words.get(words.until(at..words.len(), &["=", "{", ";"])) == ";" => Some(
            "the variable has no initializer, and no host program can set it: initialize it here, or make \
             it an argument",
        ),
        "extern" if words.get(at + 1) == "__shared__" => {
            Some("dynamic shared memory is not supported: declare the array with a fixed size")
        }
        "volatile" if has_shared && !has_warps => Some(
            "together with __shared__, this relies on warps, and CPUs have no warps: set device = \"gpu\", \
             or remove volatile and synchronize with __syncthreads()",
        ),
        word if !has_warps && OF_WARPS.iter().any(|of_warps| word.starts_with(of_warps)) => {
            Some("CPUs have no warps: set device = \"gpu\"")
        }
        _ => None,
    };
    let (at, why) = (0..words.len()).find_map(|at| Some((at, why(at)?)))?;
    Some(format!("{file}:{}: error: {}: {why}\n", line(&text[..words.start(at)]), words.get(at)))
}

/// Returns the source line number at the end of `text`, taking the preprocessor's line markers into account.
fn line(text: &str) -> usize {
    let counted = |line: &str| line.strip_prefix("# ")?.split(' ').next()?.parse::<usize>().ok();
    text.split('\n').fold(0, |at, line| counted(line).map_or(at + 1, |next| next - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_would_be_wrong_is_refused_with_its_line() {
        let said = |text: &str, has_warps| refused("k.cu", text, has_warps).unwrap_or_default();
        let constant = "// __constant__ float no;\n__constant__ float SOME[2] = {1, 2}, HALF{0.5f};\n__constant__ float c[3];\n";
        for has_warps in [false, true] {
            assert!(
                said(constant, has_warps)
                    .starts_with("k.cu:3: error: __constant__: the variable has no initializer"),
                "{constant}"
            );
            assert!(said("/* a\n\n */ extern __shared__ float s[];", has_warps).starts_with("k.cu:3: "));
        }
        let sum = "__shared__ float s[64];\n# 40 \"k.cu\"\nvoid sum(volatile float *s) { s[0] += s[32]; }";
        assert!(said(sum, false).starts_with("k.cu:40: error: volatile: "));
        assert_eq!(said(sum, true), "");
        assert!(
            said("x = __shfl_down_sync(-1, x, 1);", false).contains("__shfl_down_sync: CPUs have no warps")
        );
        assert_eq!(said("void wait(volatile int *x) { while (*x) {} }", false), "", "no shared memory");
    }

    #[test]
    fn headers_of_cuda_are_there() {
        let text = "#include <cuda_runtime.h>\n # include \"cuda.h\" // all\n#include <cmath>\n#include <math.h>\nint x;";
        assert_eq!(with_own_headers(text), "\n\n#include <math.h>\n#include <math.h>\nint x;\n");
    }
}
