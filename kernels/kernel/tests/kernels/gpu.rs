//! Compares the results of the same kernels on a real GPU and on CPUs. Run it with `make gpu-test`.

use super::compiled::{MATMUL, MATMUL_ARGUMENTS};
use super::{FakeMount, sample_values, stderr_of};

/// The allowed difference, relative to the larger value. Functions such as `sinf` round differently on GPUs
/// and CPUs, although sums and products do not.
const TOLERANCE: f32 = 1e-5;

pub(super) const WAVES: &str = "#include <math.h>
__device__ float damped(float x) { return sinf(x) * expf(-fabsf(x)); }
__global__ void waves(const float *x, float *y, int n) {
    int i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i < n) y[i] = 2 + damped(x[i]) + sqrtf(fabsf(x[i])) + logf(1 + x[i] * x[i]);
}
";

pub(super) const WAVES_ARGUMENTS: [&str; 3] = ["in f32 x n", "out f32 y n", "i32 n"];

fn compare(mount: &FakeMount, words: &[&str], result: &str) {
    let on = |device| {
        let output = mount.command(words).env("KOS_DEVICE", device).output().expect("the program");
        assert!(output.status.success(), "{device}: {}", stderr_of(&output));
        mount.values::<f32>(result)
    };
    let (gpu, cpu) = (on("gpu"), on("cpu"));
    assert_eq!(gpu.len(), cpu.len());
    for (at, (gpu, cpu)) in gpu.iter().zip(&cpu).enumerate() {
        let allowed = TOLERANCE * gpu.abs().max(cpu.abs());
        assert!((gpu - cpu).abs() <= allowed, "{words:?} at {at}: {gpu} on the GPU, {cpu} on processors");
    }
}

#[test]
#[ignore = "needs a GPU: make gpu-test"]
fn gpus_compute_what_processors_do() {
    let mount = FakeMount::new();
    mount.kernel("waves", &WAVES_ARGUMENTS, WAVES);
    let n = 3_000_017;
    let x: Vec<f32> = sample_values(n, 1).iter().enumerate().map(|(i, x)| x + i as f32 / n as f32).collect();
    let (x, y) = (mount.write_values("x", &x), mount.write_values("y", &vec![0f32; n]));
    let grid = format!("{},1,1", n.div_ceil(256));
    compare(&mount, &["waves", &grid, "256,1,1", &x, &y, &n.to_string()], "y");
    mount.kernel("matmul", &MATMUL_ARGUMENTS, MATMUL);
    let n = 500;
    // Use positive values, because cancellation in sums would magnify the relative rounding error.
    let thirds = |seed| sample_values(n * n, seed).iter().map(|x| (x + 9.0) / 3.0).collect::<Vec<_>>();
    let (a, b) = (mount.write_values("a", &thirds(2)), mount.write_values("b", &thirds(3)));
    let c = mount.write_values("c", &vec![0f32; n * n]);
    compare(&mount, &["matmul", "32,32,1", "16,16,1", &a, &b, &c, &n.to_string()], "c");
}

/// Uses CUDA's headers, a warp function and more dynamic shared memory than a block gets by default.
#[test]
#[ignore = "needs a GPU: make gpu-test"]
fn usual_cuda_source_runs() {
    let source = "#include <cuda_bf16.h>
#include <cuda_fp16.h>
#include <cooperative_groups.h>
#include <cub/warp/warp_reduce.cuh>
#include <cstdint>
__global__ void sum(const float4 *x, __nv_bfloat16 *total) {
    extern __shared__ float staged[];
    __shared__ cub::WarpReduce<float>::TempStorage storage;
    float4 own = x[threadIdx.x];
    staged[20000 + threadIdx.x] = __half2float(__float2half(own.x + own.y + own.z + own.w));
    cooperative_groups::this_thread_block().sync();
    float sum = cub::WarpReduce<float>(storage).Sum(staged[20031 - threadIdx.x]);
    if (threadIdx.x == 0) *total = __float2bfloat16(sum);
}";
    let mount = FakeMount::new();
    mount.kernel("sum", &["in f32 x", "out u8 total"], source);
    let path = mount.path("kernels/sum/kernel.toml");
    let manifest = std::fs::read_to_string(&path).expect("kernel.toml");
    std::fs::write(path, format!("shared_bytes = 81000\n{manifest}")).expect("kernel.toml");
    let x = mount.write_values("x", &[0.5f32; 128]);
    let total = mount.write_values("total", &[0u8; 2]);
    mount.run(&["sum", "1,1,1", "32,1,1", &x, &total]);
    assert_eq!(mount.values::<u8>("total"), 64f32.to_le_bytes()[2..]);
}
