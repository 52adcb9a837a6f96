//! Tests kernel launches that are split among several tasks on GPUs. Each task works on its own copy of the
//! files, and all tasks write their results back concurrently.

use std::process::{Child, Command, Stdio};

use super::gpu_stand_in::stand_in;
use super::{FakeMount, stderr_of};

/// A kernel in which each block writes every Nth byte, where N is `gridDim.x`. If the grid is split among
/// tasks, their outputs are therefore finely interleaved. An output byte stays unchanged if its input byte is
/// zero.
const COMB: &str = "__global__ void comb(const unsigned char *x, unsigned char *y, int n) {
    int first = blockIdx.x + gridDim.x * (blockIdx.y * blockDim.x + threadIdx.x);
    for (int i = first; i < n; i += gridDim.x * gridDim.y * blockDim.x)
        if (x[i]) y[i] += x[i] * (blockIdx.y + 1);
}
";
const N: usize = 20_000_003;

/// Builds the command for one part of a split kernel, or for the whole kernel if `part` is `None`.
fn part(mount: &FakeMount, words: &[&str], part: Option<(u32, u32)>, settings: &str) -> Command {
    let mut command = mount.command(words);
    command.env("LD_LIBRARY_PATH", mount.path("no-gpu")).env("STAND_IN", settings);
    if let Some((index, of)) = part {
        command.env("KOS_TASK", index.to_string()).env("KOS_TASKS", of.to_string());
    }
    command
}

#[test]
fn concurrent_parts_match_unsplit_result() {
    let mount = FakeMount::new();
    stand_in(&mount, &["libcuda.so", "libnvrtc.so"]);
    let x: Vec<u8> = (0..N).map(|i| (i % 251 * (i % 7 % 2)) as u8).collect();
    let y: Vec<u8> = (0..N + 5).map(|i| (i % 13) as u8).collect();
    let x = mount.write_values("x", &x);
    for (direction, axis, of) in [("inout", "x", 4), ("out", "y", 5)] {
        mount.kernel("comb", &["in u8 x n", &format!("{direction} u8 y n"), "i32 n"], COMB);
        mount.allow_split("comb", axis);
        let run = |name: &str, device: &str, parts: &[Option<(u32, u32)>]| {
            let path = mount.write_values(name, &y);
            let words = ["comb", "7,3,1", "64,1,1", &x, &path, &N.to_string()];
            let start = |(at, which): (usize, &Option<_>)| -> Child {
                // Make pinning fail for a different number of buffers in each part, to cover pinned and
                // unpinned transfers.
                let mut command = part(&mount, &words, *which, &format!("refused={at}"));
                command.env("KOS_DEVICE", device).stderr(Stdio::piped()).spawn().expect("the program")
            };
            for child in parts.iter().enumerate().map(start).collect::<Vec<_>>() {
                let output = child.wait_with_output().expect("process exit");
                assert!(output.status.success(), "{}", stderr_of(&output));
            }
            mount.values::<u8>(name)
        };
        let all: Vec<_> = (0..of).map(|index| Some((index, of))).collect();
        let whole = run("whole", "cpu", &[None]);
        assert!(whole != y && whole[N..] == y[N..], "the kernel changes only the first N bytes");
        assert!(run("parts", "gpu", &all) == whole, "{direction} {axis}");
    }
}

#[test]
fn split_kernel_with_atomics_runs_only_on_cpu() {
    let mount = FakeMount::new();
    stand_in(&mount, &["libcuda.so", "libnvrtc.so"]);
    let source = "__global__ void count(int *x) { atomicAdd(x, 1); }";
    mount.kernel("count", &["inout i32 x"], source);
    mount.allow_split("count", "x");
    let x = mount.write_values("x", &[0i32]);
    let words = ["count", "8,1,1", "4,1,1", &x];
    for (index, device) in [(0, "auto"), (1, "gpu"), (1, "auto")] {
        let mut command = part(&mount, &words, Some((index, 2)), "");
        let output = command.env("KOS_DEVICE", device).env("CUDA_VISIBLE_DEVICES", "0").output().expect("it");
        assert_eq!(output.status.success(), device == "auto");
        assert!(
            stderr_of(&output).contains("count.cu uses atomic functions, so it cannot be split"),
            "{}",
            stderr_of(&output)
        );
    }
    assert_eq!(mount.values::<i32>("x"), [32]);
}
