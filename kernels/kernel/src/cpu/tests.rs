//! Tests which CUDA-to-C++ translation each kernel gets. The tests inspect the generated source instead of
//! running it, because the fast and slow translations compute the same results.

use std::io::Write;
use std::process::{Command, Stdio};

use super::translate;
use crate::manifest::Manifest;

/// Returns a kernel's fastest translation and the number of candidate translations. Asserts that clang
/// accepts the fastest.
fn fastest(arguments: &[&str], text: &str) -> (String, usize) {
    let mut manifest = "source = {}\n".to_owned();
    for argument in arguments {
        let (kind, name) = argument.split_once(' ').expect("type and name");
        let (kind, direction) =
            kind.strip_suffix('*').map_or((kind, ""), |kind| (kind, "direction = \"inout\""));
        manifest += &format!("[[args]]\nname = {name:?}\ntype = {kind:?}\n{direction}\n");
    }
    let manifest = Manifest::parse("kernel", &manifest).expect("a signature");
    let mut all = translate::cuda(&manifest, text);
    let mut clang = Command::new("clang");
    clang.args([
        "-x",
        "c++",
        "-std=c++17",
        "-nostdinc++",
        "-fsyntax-only",
        "-DKOS_X=16u",
        "-DKOS_Y=16u",
        "-DKOS_Z=1u",
        "-",
    ]);
    let mut clang = clang.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("clang");
    clang.stdin.take().expect("a pipe").write_all(all[0].as_bytes()).expect("clang reads");
    let output = clang.wait_with_output().expect("clang");
    assert!(output.status.success(), "{}\n{}", String::from_utf8_lossy(&output.stderr), all[0]);
    let count = all.len();
    (all.swap_remove(0), count)
}

const TILES: &str = "
__global__ void kernel(const float *a, float *c, int n) {
    __shared__ float as[16][16], bs[16][16];
    int tx = threadIdx.x, ty = threadIdx.y;
    const int row = blockIdx.y * 16 + ty;
    float sum = 0, last[2] = {0, 0};
    for (int tile = 0; tile < (n + 15) / 16; ++tile) {
        const int x = tile * 16 + tx;
        as[ty][tx] = row < n && x < n ? a[row * n + x] : 0;
        __syncthreads();
#pragma unroll
        for (int k = 0; k < 16; ++k) sum += as[ty][k];
        __syncthreads();
    }
    if (row < n) c[row] = sum + last[0];
}
";

#[test]
fn loops_are_split_at_barriers() {
    let arguments = ["f32* a", "f32* c", "i32 n"];
    let (text, count) = fastest(&arguments, TILES);
    assert!(count == 2 && !text.contains("kos_fibers"), "{text}");
    assert!(
        text.contains("int const row =")
            && text.contains("int const x =")
            && text.contains("kos_sum[KOS_THREADS]"),
        "{text}"
    );
    // Each of these edits makes it unsafe to split the kernel at its barriers. The kernel must then get only
    // the slow translation, which runs each thread as a fiber (a coroutine).
    for (old, new) in [
        ("if (row < n)", "if (row >= n) return;"),
        ("tile < (n + 15) / 16", "tile < (n + tx) / 16"),
        ("tile < (n + 15) / 16", "tile < a[0]"),
        ("sum += as[ty][k];", "sum += as[ty][k]; if (n == 3) break;"),
        ("as[ty][tx] = row < n", "float &there = as[ty][tx]; there = row < n"),
    ] {
        let text = TILES.replacen(old, new, 1);
        assert!(text != TILES && fastest(&arguments, &text).0.contains("kos_fibers"), "{new}");
    }
}

#[test]
fn bounds_check_is_hoisted_per_row() {
    for guarded in [
        "if (i < n) x[i] = 1;",
        "if (i >= n) return; x[i] = 1;",
        "if (i >= n) { return; } x[i] = 1; x[i] += 1;",
    ] {
        let text = format!(
            "__global__ void kernel(float *x, int n) {{ int i = blockIdx.x * blockDim.x + threadIdx.x; {guarded} }}"
        );
        let (text, count) = fastest(&["f32* x", "i32 n"], &text);
        assert!(count == 2 && text.contains("kos_inside(float *x, int n)"), "{text}");
    }
    for other in [
        "if (x[i] < n) x[i] = 1;",
        "if (i < n) x[i] = 1; else x[0] = 1;",
        "if (i < n) x[i] = 1; x[0] = 1;",
        "i += 1; if (i < n) x[i] = 1;",
    ] {
        let text = format!("__global__ void kernel(float *x, int n) {{ int i = threadIdx.x; {other} }}");
        assert_eq!(fastest(&["f32* x", "i32 n"], &text).1, 1, "{other}");
    }
}

#[test]
fn file_scope_declarations_compile_as_struct_members() {
    let text = "const int N = 4; static const float HALF = 0.5f; constexpr float SOME[2] = {1, 2}; __constant__ float C[1] = {3};
        extern \"C\" { static __device__ int place() { return threadIdx.x; } }
        struct pair { int a, b; };
        __device__ int total, table[2] = {1, 2}; static __device__ int other;
        extern \"C\" __global__ void kernel(float *x) { pair p = {1, 2}; x[place()] = N * HALF + SOME[1] + C[0] + p.a; atomicAdd(&total, other); }";
    fastest(&["f32* x"], text);
}
