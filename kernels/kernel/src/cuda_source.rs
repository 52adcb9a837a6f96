//! Prepares CUDA source for compilation: handles `#include` lines for unavailable headers, and rejects
//! constructs that would compute wrong results.

use std::ffi::CStr;

use crate::cpu::tokens::CppTokens;

/// CUDA headers that kernels may include. They are treated as empty, because their declarations are built in.
pub(crate) const HEADERS: [&CStr; 4] =
    [c"cuda.h", c"cuda_runtime.h", c"cuda_runtime_api.h", c"device_launch_parameters.h"];
/// The C standard headers that kernels may include by their C++ names.
pub(crate) const C_HEADERS: [&CStr; 8] =
    [c"cassert", c"cfloat", c"climits", c"cmath", c"cstddef", c"cstdint", c"cstdio", c"cstdlib"];

/// The name prefixes of warp-level intrinsics, which CPUs cannot run.
pub(crate) const WARP_INTRINSICS: [&str; 8] = [
    "__syncwarp",
    "__shfl_",
    "__ballot",
    "__activemask",
    "__any_sync",
    "__all_sync",
    "__match_",
    "__reduce_",
];

/// The kind of device for which CUDA source is compiled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CudaTarget {
    Cpu,
    OpenCl,
    Nvidia,
}

/// Rewrites `#include` lines for a compiler that has only the C standard headers.
pub(crate) fn rewrite_includes(text: &str) -> String {
    let known = |line: &str| {
        let name = line.trim_start().strip_prefix('#')?.trim_start().strip_prefix("include")?.trim_start();
        let name = name.strip_prefix(['<', '"'])?.split(['>', '"']).next()?;
        let is = |header: &CStr| header.to_bytes() == name.as_bytes();
        if HEADERS.iter().any(|header| is(header)) {
            return Some(String::new());
        }
        C_HEADERS.iter().any(|header| is(header)).then(|| format!("#include <{}.h>", &name[1..]))
    };
    text.lines().map(|line| known(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

/// Searches CUDA source for unsupported constructs, which would compute wrong results. Returns a message
/// about the first one, formatted like a compiler error. Returns `None` if there are none.
pub(crate) fn find_unsupported(file: &str, text: &str, target: CudaTarget) -> Option<String> {
    let has_warps = target != CudaTarget::Cpu;
    // Leave unbalanced brackets for the compiler to report.
    let tokens = CppTokens::tokenize(text)?;
    let has_shared = tokens.find(0..tokens.len(), "__shared__").is_some();
    let why = |at: usize| match tokens.get(at) {
        "__constant__" if tokens.get(tokens.until(at..tokens.len(), &["=", "{", ";"])) == ";" => Some(
            "the variable has no initializer, and no host program can set it: initialize it here, or make \
             it an argument",
        ),
        "extern" if tokens.get(at + 1) == "__shared__" && target != CudaTarget::Nvidia => Some(
            "only NVIDIA's GPUs have dynamic shared memory: run the kernel on one, or declare the array with a \
             fixed size",
        ),
        "volatile" if has_shared && !has_warps => Some(
            "together with __shared__, this relies on warps, and CPUs have no warps: set device = \"gpu\", \
             or remove volatile and synchronize with __syncthreads()",
        ),
        word if !has_warps && WARP_INTRINSICS.iter().any(|prefix| word.starts_with(prefix)) => {
            Some("CPUs have no warps: set device = \"gpu\"")
        }
        _ => None,
    };
    let (at, why) = (0..tokens.len()).find_map(|at| Some((at, why(at)?)))?;
    let (file, line) = position(file, &text[..tokens.start(at)]);
    Some(format!("{file}:{line}: error: {}: {why}\n", tokens.get(at)))
}

/// Returns the file name and line number at the end of `text`, which begins in `file` and may contain line markers.
pub(crate) fn position<'a>(file: &'a str, text: &'a str) -> (&'a str, usize) {
    let marker = |line: &'a str| {
        let (number, rest) =
            line.strip_prefix("# ").or_else(|| line.strip_prefix("#line "))?.split_once(" \"")?;
        Some((rest.rsplit_once('"')?.0, number.parse::<usize>().ok()?.saturating_sub(1)))
    };
    text.split('\n').fold((file, 0), |(file, number), line| marker(line).unwrap_or((file, number + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_construct_is_reported_with_line_number() {
        let error = |text: &str, target| find_unsupported("k.cu", text, target).unwrap_or_default();
        let constant = "// __constant__ float no;\n__constant__ float SOME[2] = {1, 2}, HALF{0.5f};\n__constant__ float c[3];\n";
        for target in [CudaTarget::Cpu, CudaTarget::OpenCl, CudaTarget::Nvidia] {
            assert!(
                error(constant, target)
                    .starts_with("k.cu:3: error: __constant__: the variable has no initializer"),
                "{constant}"
            );
            let dynamic = error("#line 7 \"a.h\"\n/* a\n\n */ extern __shared__ float s[];", target);
            assert_eq!(dynamic.starts_with("a.h:9: "), target != CudaTarget::Nvidia, "{dynamic}");
        }
        let sum = "__shared__ float s[64];\n# 40 \"k.cu\"\nvoid sum(volatile float *s) { s[0] += s[32]; }";
        assert!(error(sum, CudaTarget::Cpu).starts_with("k.cu:40: error: volatile: "));
        assert_eq!(error(sum, CudaTarget::Nvidia), "");
        assert!(
            error("x = __shfl_down_sync(-1, x, 1);", CudaTarget::Cpu)
                .contains("__shfl_down_sync: CPUs have no warps")
        );
        assert_eq!(
            error("void wait(volatile int *x) { while (*x) {} }", CudaTarget::Cpu),
            "",
            "no shared memory"
        );
    }

    #[test]
    fn cuda_includes_are_rewritten() {
        let text = "#include <cuda_runtime.h>\n # include \"cuda.h\" // all\n#include <cmath>\n#include <math.h>\nint x;";
        assert_eq!(rewrite_includes(text), "\n\n#include <math.h>\n#include <math.h>\nint x;\n");
    }
}
