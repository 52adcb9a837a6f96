//! Makes float-to-integer conversions saturate, as they do on GPUs. C leaves out-of-range conversions
//! undefined, and CPUs produce different results.

/// The flags that make clang emit unoptimized LLVM IR. In this IR, each float-to-integer conversion is a call
/// to an intrinsic, which can then be replaced.
pub(super) const EMIT_IR_FLAGS: [&str; 7] =
    ["-fno-strict-float-cast-overflow", "-Xclang", "-disable-llvm-passes", "-S", "-emit-llvm", "-o", "-"];

/// A sample input for `replace_intrinsics`. The output for this sample is hashed into the cache key of
/// compiled kernels. If a new version of the function generates different code, kernels are therefore
/// recompiled.
pub(super) const EXAMPLE: &str = "declare i32 @llvm.fptosi.sat.i32.f32(float)";

/// Replaces the conversion intrinsics in LLVM IR with functions that behave like a GPU's conversions.
pub(super) fn replace_intrinsics(text: &str) -> String {
    let mut defined = text.to_owned();
    for line in text.lines().filter(|line| line.starts_with("declare ")) {
        if let Some((name, replacement, definition)) = definition(line) {
            defined =
                defined.replace(line, &definition).replace(&format!("@{name}("), &format!("@{replacement}("));
        }
    }
    defined
}

/// Generates the replacement for one float-to-integer intrinsic. The argument is a line of LLVM IR. If it
/// declares such an intrinsic, the result holds:
/// - The intrinsic's name.
/// - The name of the replacement function.
/// - The IR that defines that function.
fn definition(line: &str) -> Option<(&str, String, String)> {
    let name = line.split_once('@')?.1.split_once('(')?.0;
    let (sign, kinds) = name.strip_prefix("llvm.fpto")?.split_once("i.sat.i")?;
    let (bits, from) = kinds.split_once('.')?;
    let bits: u32 = bits.parse().ok().filter(|&bits| bits <= 64)?;
    let from = match from {
        "f32" => "float",
        "f64" => "double",
        _ => return None,
    };
    // For a target type of fewer than 32 bits, clamp the value to the 32-bit range and then truncate it.
    let wide = bits.max(32);
    let half = 1_i128 << (wide - 1);
    let (min, max) = if sign == "s" { (-half, half - 1) } else { (0, 2 * half - 1) };
    // Choose the integer to which NaN converts. The values match those of PTX, NVIDIA's instruction set.
    let nan = match (wide, from) {
        (32, "float") => 0,
        _ if sign == "s" => min,
        _ => half,
    };
    let [below, above] = [min, max + 1].map(|bound| format!("0x{:016X}", (bound as f64).to_bits()));
    let cut = if bits < wide { format!("trunc i{wide} %w to i{bits}") } else { format!("add i{bits} %w, 0") };
    let replacement = name.replacen("llvm", "kos", 1);
    // Use plain comparisons, because clang 14 does not vectorize LLVM's saturating intrinsics.
    let definition = format!(
        "define internal i{bits} @{replacement}({from} %x) alwaysinline nounwind {{
  %high = fcmp oge {from} %x, {above}
  %low = fcmp ole {from} %x, {below}
  %none = fcmp uno {from} %x, %x
  %inside = fpto{sign}i {from} %x to i{wide}
  %u = select i1 %high, i{wide} {max}, i{wide} %inside
  %v = select i1 %low, i{wide} {min}, i{wide} %u
  %w = select i1 %none, i{wide} {nan}, i{wide} %v
  %y = {cut}
  ret i{bits} %y
}}"
    );
    Some((name, replacement, definition))
}
