//! Compares the results of compiled CUDA C and C kernels with plain Rust loops.

use super::{Place, some};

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
fn each_thread_has_its_place_at_every_size() {
    let place = Place::new();
    place.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    for n in [1, 255, 256, 257, 100_003] {
        let (x, y) = (some(n, 1), some(n, 2));
        let (x_path, y_path) = (place.region("x", &x), place.region("y", &y));
        let grid = format!("{},1,1", n.div_ceil(256));
        place.run(&["saxpy", &grid, "256,1,1", "1.5", &x_path, &y_path, &n.to_string()]);
        let expected: Vec<f32> = x.iter().zip(&y).map(|(x, y)| 1.5 * x + y).collect();
        assert_eq!(place.values::<f32>("y"), expected, "{n}");
    }
}

#[test]
fn threads_of_a_block_share_memory_over_barriers() {
    let place = Place::new();
    place.kernel("matmul", &MATMUL_ARGUMENTS, MATMUL);
    for n in [1, 16, 67] {
        let (a, b) = (some(n * n, 3), some(n * n, 4));
        let (a_path, b_path) = (place.region("a", &a), place.region("b", &b));
        let c_path = place.region("c", &vec![0f32; n * n]);
        let blocks = n.div_ceil(16);
        let grid = format!("{blocks},{blocks},1");
        place.run(&["matmul", &grid, "16,16,1", &a_path, &b_path, &c_path, &n.to_string()]);
        let entry = |at: usize| (0..n).map(|k| a[at / n * n + k] * b[k * n + at % n]).sum::<f32>();
        assert_eq!(place.values::<f32>("c"), (0..n * n).map(entry).collect::<Vec<_>>(), "{n}");
    }
}

/// Covers the conversions and NaN handling that C leaves undefined, or defines differently from CUDA.
#[test]
fn numbers_are_those_of_cuda() {
    let place = Place::new();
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
    place.kernel("whole", &arguments, source);
    let x = [1.9, -1.9, 300.0, 3e9, -3e9, 1e20, f32::INFINITY, f32::NEG_INFINITY, f32::NAN];
    let n = x.len();
    let (x_path, ints) = (place.region("x", &x), place.region("ints", &vec![7i32; n]));
    let (bytes, longs) = (place.region("bytes", &vec![7u8; n]), place.region("longs", &vec![7i64; n]));
    let (high, low) = (place.region("high", &vec![7f32; n]), place.region("low", &vec![7f32; n]));
    place.run(&["whole", "1,1,1", "32,1,1", &x_path, &ints, &bytes, &longs, &high, &low, &n.to_string()]);
    // Rust's `as` casts saturate in the same way as a GPU's conversions.
    assert_eq!(place.values::<i32>("ints"), x.map(|x| x as i32));
    assert_eq!(place.values::<u8>("bytes"), x.map(|x| x as u32 as u8));
    let of_double = |x: f32| if x.is_nan() { i32::MIN } else { x as i32 };
    assert_eq!(
        place.values::<i64>("longs"),
        x.map(|x| i64::from(x as u32) + (i64::from(of_double(x)) << 32))
    );
    assert_eq!(place.values::<f32>("high"), x.map(|x| x.max(1.0)));
    assert_eq!(place.values::<f32>("low"), x.map(|x| x.min(1.0)));
}

#[test]
fn counters_wrap_as_those_of_cuda() {
    let place = Place::new();
    let source =
        "__global__ void count(unsigned *up, unsigned *down) { atomicInc(up, 6); atomicDec(down, 6); }";
    place.kernel("count", &["inout u32 up", "inout u32 down"], source);
    let (up, down) = (place.region("up", &[0i32]), place.region("down", &[0i32]));
    place.run(&["count", "1,1,1", "10,1,1", &up, &down]);
    // Both counters wrap modulo 7, so ten steps give 3 and 4.
    assert_eq!((place.values::<i32>("up"), place.values::<i32>("down")), (vec![3], vec![4]));
}

#[test]
fn barriers_stand_in_loops_too() {
    let place = Place::new();
    place.kernel("sum", &["in f32 x n", "out f32 sums", "inout f32 all", "i32 n"], SUM);
    sums(&place, "sum");
}

/// A barrier in a called function and an early return prevent loop fission, so this kernel runs on fibers.
#[test]
fn barriers_stand_anywhere() {
    let place = Place::new();
    let arguments = ["in f32 x n", "out f32 sums", "inout f32 all", "i32 n"];
    let source = SUM
        .replace("__global__ void sum", "__global__ void anywhere")
        .replace("__device__", "__device__ void meet() { __syncthreads(); }\n__device__")
        .replace("        __syncthreads();", "        meet();")
        .replace("if (threadIdx.x == 0) {", "if (threadIdx.x != 0) return;\n{");
    place.kernel("anywhere", &arguments, &source);
    sums(&place, "anywhere");
}

fn sums(place: &Place, kernel: &str) {
    let n = 1000;
    let x = some(n, 5);
    let (x_path, sums) = (place.region("x", &x), place.region("sums", &[0f32; 8]));
    let all = place.region("all", &[10f32]);
    place.run(&[kernel, "8,1,1", "128,1,1", &x_path, &sums, &all, &n.to_string()]);
    let expected: Vec<f32> = x.chunks(128).map(|block| 2.0 * block.iter().sum::<f32>()).collect();
    assert_eq!(place.values::<f32>("sums"), expected);
    assert_eq!(place.values::<f32>("all"), [10.0 + expected.iter().sum::<f32>()]);
}

#[test]
fn plain_c_is_called_for_each_block() {
    let place = Place::new();
    place.kernel("square", &["in i32 x n", "out i32 y n", "i32 n"], "");
    let dir = place.path("kernels/square");
    let manifest = std::fs::read_to_string(dir.join("kernel.toml")).expect("kernel.toml");
    std::fs::write(dir.join("kernel.toml"), manifest.replace("cuda = \"square.cu\"", "c = \"square.c\""))
        .expect("it");
    let source =
        "void square(unsigned long block, unsigned long blocks, const int *x, int *restrict y, int n) {
        for (long i = n * block / blocks; i < n * (block + 1) / blocks; i++) y[i] = x[i] * x[i];
    }";
    std::fs::write(dir.join("square.c"), source).expect("source");
    let x: Vec<i32> = (0..1001).collect();
    let (x_path, y_path) = (place.region("x", &x), place.region("y", &vec![0i32; 1001]));
    place.run(&["square", "7,1,1", "1,1,1", &x_path, &y_path, "1001"]);
    assert_eq!(place.values::<i32>("y"), x.iter().map(|x| x * x).collect::<Vec<_>>());
}

#[test]
fn a_replaced_file_is_the_next_launch() {
    let place = Place::new();
    place.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (place.region("x", &[3f32]), place.region("y", &[1f32]));
    let words = ["saxpy", "1,1,1", "1,1,1", "2", &x, &y, "1"];
    place.run(&words);
    assert_eq!(place.values::<f32>("y"), [7.0]);
    place.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    place.run(&words);
    assert_eq!(place.values::<f32>("y"), [-1.0]);
}

#[test]
fn several_that_compile_the_same_at_once_all_run() {
    let place = Place::new();
    let unique = format!("// {:?}\n{SAXPY}", std::time::SystemTime::now());
    place.kernel("saxpy", &SAXPY_ARGUMENTS, &unique);
    let x = place.region("x", &[3f32]);
    let all: Vec<_> = (0..4)
        .map(|i| {
            let y = place.region(&format!("y{i}"), &[1f32]);
            place.command(&["saxpy", "1,1,1", "1,1,1", "2", &x, &y, "1"]).spawn().expect("the program")
        })
        .collect();
    for (i, mut one) in all.into_iter().enumerate() {
        assert!(one.wait().expect("process exit").success());
        assert_eq!(place.values::<f32>(&format!("y{i}")), [7.0]);
    }
}
