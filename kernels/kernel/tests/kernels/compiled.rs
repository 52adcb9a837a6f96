//! Compares the results of compiled CUDA C and C kernels with plain Rust loops.

use super::{FakeMount, sample_values};

pub(super) const SAXPY: &str = "__global__ void saxpy(float a, const float *x, float *y, int n) {
    const int i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    y[i] = a * x[i] + y[i];
}
";
pub(super) const SAXPY_ARGUMENTS: [&str; 4] = ["f32 a", "in f32 x n", "inout f32 y n", "i32 n"];

/// A matrix multiplication in tiles of 16 × 16, for square matrices of any size.
pub(super) const MATMUL: &str = "#define TILE 16
extern \"C\" __global__ void matmul(const float *a, const float *b, float *c, int n) {
    __shared__ float as[TILE][TILE], bs[TILE][TILE];
    int tx = threadIdx.x, ty = threadIdx.y;
    int row = blockIdx.y * TILE + ty;
    int column = blockIdx.x * TILE + tx;
    float sum = 0;
    for (int tile = 0; tile < (n + TILE - 1) / TILE; ++tile) {
        const int x = tile * TILE + tx, y = tile * TILE + ty;
        as[ty][tx] = row < n && x < n ? a[row * n + x] : 0;
        bs[ty][tx] = y < n && column < n ? b[y * n + column] : 0;
        __syncthreads();
#pragma unroll
        for (int k = 0; k < TILE; ++k) sum += as[ty][k] * bs[k][tx];
        __syncthreads();
    }
    if (row < n && column < n) c[row * n + column] = sum;
}
";
pub(super) const MATMUL_ARGUMENTS: [&str; 4] = ["in f32 a n n", "in f32 b n n", "out f32 c n n", "i32 n"];

/// A tree reduction that sums each block, with a barrier inside a loop.
const SUM: &str = "constexpr int THREADS = 128;
__device__ float twice(float x) { return 2 * x; }
__global__ void sum(const float *x, float *sums, float *all, int n) {
    __shared__ float part[THREADS];
    int i = blockIdx.x * blockDim.x + threadIdx.x;
    part[threadIdx.x] = i < n ? twice(x[i]) : 0;
    __syncthreads();
    for (unsigned half = blockDim.x / 2; half > 0; half /= 2) {
        if (threadIdx.x < half) part[threadIdx.x] += part[threadIdx.x + half];
        __syncthreads();
    }
    if (threadIdx.x == 0) {
        sums[blockIdx.x] = part[0];
        atomicAdd(all, part[0]);
    }
}
";

#[test]
fn thread_indices_are_correct_for_all_sizes() {
    let mount = FakeMount::new();
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    for n in [1, 255, 256, 257, 100_003] {
        let (x, y) = (sample_values(n, 1), sample_values(n, 2));
        let (x_path, y_path) = (mount.write_values("x", &x), mount.write_values("y", &y));
        let grid = format!("{},1,1", n.div_ceil(256));
        mount.run(&["saxpy", &grid, "256,1,1", "1.5", &x_path, &y_path, &n.to_string()]);
        let expected: Vec<f32> = x.iter().zip(&y).map(|(x, y)| 1.5 * x + y).collect();
        assert_eq!(mount.values::<f32>("y"), expected, "{n}");
    }
}

#[test]
fn threads_of_a_block_share_memory_over_barriers() {
    let mount = FakeMount::new();
    mount.kernel("matmul", &MATMUL_ARGUMENTS, MATMUL);
    for n in [1, 16, 67] {
        let (a, b) = (sample_values(n * n, 3), sample_values(n * n, 4));
        let (a_path, b_path) = (mount.write_values("a", &a), mount.write_values("b", &b));
        let c_path = mount.write_values("c", &vec![0f32; n * n]);
        let blocks = n.div_ceil(16);
        let grid = format!("{blocks},{blocks},1");
        mount.run(&["matmul", &grid, "16,16,1", &a_path, &b_path, &c_path, &n.to_string()]);
        let entry = |at: usize| (0..n).map(|k| a[at / n * n + k] * b[k * n + at % n]).sum::<f32>();
        assert_eq!(mount.values::<f32>("c"), (0..n * n).map(entry).collect::<Vec<_>>(), "{n}");
    }
}

/// Covers the conversions and NaN handling that C leaves undefined, or defines differently from CUDA.
#[test]
fn numbers_are_those_of_cuda() {
    let mount = FakeMount::new();
    let source = "#include <cuda_runtime.h>
#include <cstdint>
extern \"C\" __global__ void whole(const float *x, int32_t *ints, unsigned char *bytes, long long *longs, float *high, float *low, int n) {
    int i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i >= n) return;
    ints[i] = x[i];
    bytes[i] = (unsigned char)x[i];
    longs[i] = (unsigned)x[i] + ((long long)(int)(double)x[i] << 32);
    high[i] = max(x[i], 1.0f);
    low[i] = min(1.0f, x[i]);
}";
    let arguments = [
        "in f32 x n",
        "out i32 ints n",
        "out u8 bytes n",
        "out i64 longs n",
        "out f32 high n",
        "out f32 low n",
        "i32 n",
    ];
    mount.kernel("whole", &arguments, source);
    let x = [1.9, -1.9, 300.0, 3e9, -3e9, 1e20, f32::INFINITY, f32::NEG_INFINITY, f32::NAN];
    let n = x.len();
    let (x_path, ints) = (mount.write_values("x", &x), mount.write_values("ints", &vec![7i32; n]));
    let (bytes, longs) =
        (mount.write_values("bytes", &vec![7u8; n]), mount.write_values("longs", &vec![7i64; n]));
    let (high, low) = (mount.write_values("high", &vec![7f32; n]), mount.write_values("low", &vec![7f32; n]));
    mount.run(&["whole", "1,1,1", "32,1,1", &x_path, &ints, &bytes, &longs, &high, &low, &n.to_string()]);
    // Rust's `as` casts saturate in the same way as a GPU's conversions.
    assert_eq!(mount.values::<i32>("ints"), x.map(|x| x as i32));
    assert_eq!(mount.values::<u8>("bytes"), x.map(|x| x as u32 as u8));
    let of_double = |x: f32| if x.is_nan() { i32::MIN } else { x as i32 };
    assert_eq!(
        mount.values::<i64>("longs"),
        x.map(|x| i64::from(x as u32) + (i64::from(of_double(x)) << 32))
    );
    assert_eq!(mount.values::<f32>("high"), x.map(|x| x.max(1.0)));
    assert_eq!(mount.values::<f32>("low"), x.map(|x| x.min(1.0)));
}

#[test]
fn counters_wrap_as_those_of_cuda() {
    let mount = FakeMount::new();
    let source =
        "__global__ void count(unsigned *up, unsigned *down) { atomicInc(up, 6); atomicDec(down, 6); }";
    mount.kernel("count", &["inout u32 up", "inout u32 down"], source);
    let (up, down) = (mount.write_values("up", &[0i32]), mount.write_values("down", &[0i32]));
    mount.run(&["count", "1,1,1", "10,1,1", &up, &down]);
    // Both counters start at 0 and wrap modulo 7. Ten increments therefore give 3, and ten decrements give 4.
    assert_eq!((mount.values::<i32>("up"), mount.values::<i32>("down")), (vec![3], vec![4]));
}

#[test]
fn barriers_work_inside_loops() {
    let mount = FakeMount::new();
    mount.kernel("sum", &["in f32 x n", "out f32 sums", "inout f32 all", "i32 n"], SUM);
    sums(&mount, "sum");
}

/// Tests the fallback translation, which runs each CUDA thread as a fiber (a coroutine). This kernel needs
/// the fallback because it has a barrier in a called function and an early return.
#[test]
fn barriers_work_inside_called_functions() {
    let mount = FakeMount::new();
    let arguments = ["in f32 x n", "out f32 sums", "inout f32 all", "i32 n"];
    let source = SUM
        .replace("__global__ void sum", "__global__ void anywhere")
        .replace("__device__", "__device__ void meet() { __syncthreads(); }\n__device__")
        .replace("        __syncthreads();", "        meet();")
        .replace("if (threadIdx.x == 0) {", "if (threadIdx.x != 0) return;\n{");
    mount.kernel("anywhere", &arguments, &source);
    sums(&mount, "anywhere");
}

fn sums(mount: &FakeMount, kernel: &str) {
    let n = 1000;
    let x = sample_values(n, 5);
    let (x_path, sums) = (mount.write_values("x", &x), mount.write_values("sums", &[0f32; 8]));
    let all = mount.write_values("all", &[10f32]);
    mount.run(&[kernel, "8,1,1", "128,1,1", &x_path, &sums, &all, &n.to_string()]);
    let expected: Vec<f32> = x.chunks(128).map(|block| 2.0 * block.iter().sum::<f32>()).collect();
    assert_eq!(mount.values::<f32>("sums"), expected);
    assert_eq!(mount.values::<f32>("all"), [10.0 + expected.iter().sum::<f32>()]);
}

#[test]
fn plain_c_is_called_for_each_block() {
    let mount = FakeMount::new();
    mount.kernel("square", &["in i32 x n", "out i32 y n", "i32 n"], "");
    let dir = mount.path("kernels/square");
    let manifest = std::fs::read_to_string(dir.join("kernel.toml")).expect("kernel.toml");
    std::fs::write(dir.join("kernel.toml"), manifest.replace("cuda = \"square.cu\"", "c = \"square.c\""))
        .expect("it");
    let source =
        "void square(unsigned long block, unsigned long blocks, const int *x, int *restrict y, int n) {
        for (long i = n * block / blocks; i < n * (block + 1) / blocks; i++) y[i] = x[i] * x[i];
    }";
    std::fs::write(dir.join("square.c"), source).expect("source");
    let x: Vec<i32> = (0..1001).collect();
    let (x_path, y_path) = (mount.write_values("x", &x), mount.write_values("y", &vec![0i32; 1001]));
    mount.run(&["square", "7,1,1", "1,1,1", &x_path, &y_path, "1001"]);
    assert_eq!(mount.values::<i32>("y"), x.iter().map(|x| x * x).collect::<Vec<_>>());
}

#[test]
fn changed_source_applies_to_next_launch() {
    let mount = FakeMount::new();
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (mount.write_values("x", &[3f32]), mount.write_values("y", &[1f32]));
    let words = ["saxpy", "1,1,1", "1,1,1", "2", &x, &y, "1"];
    mount.run(&words);
    assert_eq!(mount.values::<f32>("y"), [7.0]);
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    mount.run(&words);
    assert_eq!(mount.values::<f32>("y"), [-1.0]);
}

#[test]
fn concurrent_compilations_of_one_kernel_succeed() {
    let mount = FakeMount::new();
    let unique = format!("// {:?}\n{SAXPY}", std::time::SystemTime::now());
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, &unique);
    let x = mount.write_values("x", &[3f32]);
    let all: Vec<_> = (0..4)
        .map(|i| {
            let y = mount.write_values(&format!("y{i}"), &[1f32]);
            mount.command(&["saxpy", "1,1,1", "1,1,1", "2", &x, &y, "1"]).spawn().expect("the program")
        })
        .collect();
    for (i, mut one) in all.into_iter().enumerate() {
        assert!(one.wait().expect("process exit").success());
        assert_eq!(mount.values::<f32>(&format!("y{i}")), [7.0]);
    }
}

#[test]
fn own_headers_are_compiled_and_a_changed_header_takes_effect() {
    let mount = FakeMount::new();
    let source = "#include \"twice.h\"\n#include \"factor.h\"\n__global__ void scale(float *x) { x[0] = twice(x[0]); }";
    mount.kernel("scale", &["inout f32 x"], source);
    let header = |name: &str, text: &str| {
        std::fs::write(mount.path("kernels/scale").join(name), text).expect("a header");
    };
    header("twice.h", "#include \"factor.h\"\n__device__ float twice(float x) { return factor() * x; }");
    let x = mount.write_values("x", &[1f32]);
    for (factor, expected) in [(2, 2.0), (5, 10.0)] {
        header("factor.h", &format!("#pragma once\r\n__device__ float factor() {{ return {factor}; }}"));
        mount.run(&["scale", "1,1,1", "1,1,1", &x]);
        assert_eq!(mount.values::<f32>("x"), [expected]);
    }
}

/// The dimensions are no multiples of the tiles into which a GPU divides the product.
#[test]
fn built_in_matmul_matches_reference_on_any_device() {
    let mount = FakeMount::new();
    let [m, k, n] = [70, 33, 131];
    let left = sample_values(m * k, 4);
    let right = sample_values(k * n, 5);
    let a = mount.write_values("a", &left);
    let b = mount.write_values("b", &right);
    let c = mount.write_values("c", &vec![1f32; m * n]);
    mount.run(&["matmul_f32", "-", "1,1,1", &a, &b, &c, "70", "33", "131"]);
    let entry = |at: usize| (0..k).map(|i| left[at / n * k + i] * right[i * n + at % n]).sum::<f32>();
    assert_eq!(mount.values::<f32>("c"), (0..m * n).map(entry).collect::<Vec<_>>());
    assert!(mount.fails(&["matmul_f32", "-", "1,1,1", &a, &b, &a, "2", "2", "2"]).contains("same file"));
}
