//! Tests the error messages for kernels that cannot run.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::FakeMount;

const ADD: &str = "__global__ void add(const float *a, float *b, int n) {
    int i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i < n) b[i] += a[i];
}
";
const ARGUMENTS: [&str; 3] = ["in f32 a n", "inout f32 b n", "i32 n"];
/// A generous timeout, because the kernel must be compiled first and the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn arguments_are_checked_against_manifest() {
    let mount = FakeMount::new();
    mount.kernel("add", &ARGUMENTS, ADD);
    let (a, b) = (mount.write_values("a", &[1f32; 4]), mount.write_values("b", &[1f32; 3]));
    let missing = mount.path("c").to_string_lossy().into_owned();
    let add = |words: &[&str]| mount.fails(&[&["add", "1,1,1", "4,1,1"], words].concat());
    assert!(add(&[&a, &b]).contains("expected 3 arguments, not 2: a, b, n"));
    assert!(add(&[&a, &b, "many"]).contains("n = many"));
    assert!(add(&[&a, &missing, "3"]).contains("No such file"));
    let small = add(&[&a, &b, "4"]);
    assert!(small.contains("needs 16 bytes, but the file has 12"), "{small}");
    assert!(add(&[&a, &a, "-1"]).contains("bytes, but the file has"));
    assert!(mount.fails(&["add", "-", "4,1,1", &a, &b, "3"]).contains("grid"));
    assert!(mount.fails(&["subtract", "-", "1,1,1"]).contains("axpy_f32"), "built-ins are listed");
    assert!(mount.fails(&["../add", "1,1,1", "1,1,1"]).contains("name"));
    assert_eq!(mount.values::<f32>("b"), [1.0; 3], "nothing has run");
}

#[test]
fn manifest_is_checked_against_source() {
    let mount = FakeMount::new();
    mount.kernel("add", &["in f64 a n", "inout f32 b n", "i32 n"], ADD);
    let (a, b) = (mount.write_values("a", &[1f64; 4]), mount.write_values("b", &[1f32; 4]));
    let words = ["add", "1,1,1", "4,1,1", &a, &b, "4"];
    let why = mount.fails(&words);
    assert!(why.contains("the type of this argument in kernel.toml does not match the kernel"), "{why}");
    mount.kernel("add", &["in f32 a m", "inout f32 b n", "i32 n"], ADD);
    assert!(mount.fails(&words).contains("kernel.toml: shape of a"));
}

#[test]
fn compile_error_includes_line_number() {
    let mount = FakeMount::new();
    mount.kernel("add", &ARGUMENTS, &ADD.replace("+= a[i]", "+= z[i]"));
    let (a, b) = (mount.write_values("a", &[1f32; 4]), mount.write_values("b", &[1f32; 4]));
    let words = ["add", "1,1,1", "4,1,1", &a, &b, "4"];
    let why = mount.fails(&words);
    let log = mount.path("kernels/add/build.log");
    assert!(why.contains("add.cu:3:") && why.contains("undeclared identifier 'z'"), "{why}");
    let last = why.lines().last().expect("a line");
    assert!(last.contains(&*log.to_string_lossy()), "{last}");
    assert!(std::fs::read_to_string(&log).expect("the log").contains("add.cu:3:"));
    mount.kernel("add", &ARGUMENTS, ADD);
    mount.run(&words);
    assert_eq!(std::fs::read_to_string(&log).expect("the log"), "", "the old errors are cleared");
}

/// A kernel must be rejected on CPUs if it assumes that the 32 threads of a GPU warp run in lockstep. This
/// kernel makes that assumption, like the last step of NVIDIA's reduction example.
#[test]
fn code_for_warps_is_refused_on_processors() {
    let mount = FakeMount::new();
    let source = "__device__ void last(volatile float *s, int i) { s[i] += s[i + 16]; s[i] += s[i + 8]; }
__global__ void add(const float *a, float *b, int n) {
    __shared__ float s[64];
    int i = threadIdx.x;
    s[i] = a[i];
    __syncthreads();
    if (i < 32) last(s, i);
    if (i == 0) b[0] = s[0];
}";
    mount.kernel("add", &ARGUMENTS, source);
    let (a, b) = (mount.write_values("a", &[1f32; 64]), mount.write_values("b", &[0f32; 64]));
    let why = mount.fails(&["add", "1,1,1", "64,1,1", &a, &b, "64"]);
    assert!(why.starts_with("add.cu:1: error: volatile") && why.contains("device = \"gpu\""), "{why}");
    assert_eq!(mount.values::<f32>("b"), [0.0; 64], "it has not run");
}

#[test]
fn out_of_bounds_access_is_explained() {
    let mount = FakeMount::new();
    mount.kernel("add", &ARGUMENTS, &ADD.replace("b[i] +=", "b[i + (1l << 40)] +="));
    let (a, b) = (mount.write_values("a", &[1f32; 4]), mount.write_values("b", &[1f32; 4]));
    let output = mount.command(&["add", "1,1,1", "4,1,1", &a, &b, "4"]).output().expect("the program");
    assert!(output.status.signal().is_some(), "{:?}", output.status);
    assert!(super::stderr_of(&output).contains("outside its files"));
}

#[test]
fn an_endless_kernel_ends_by_a_signal() {
    let mount = FakeMount::new();
    let source = "__global__ void endless(volatile int *x) { x[0] = 1; while (x[0]) {} }";
    mount.kernel("endless", &["inout i32 x"], source);
    let x = mount.write_values("x", &[0i32]);
    let mut command = mount.command(&["endless", "1,1,1", "1,1,1", &x]);
    let mut running = command.stderr(Stdio::null()).spawn().expect("the program");
    let began = Instant::now();
    while mount.values::<i32>("x") != [1] && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(running.try_wait().expect("its state"), None, "it runs");
    let pid = rustix::process::Pid::from_child(&running);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("kill");
    assert_eq!(running.wait().expect("process exit").signal(), Some(15));
}

/// `CUDA_VISIBLE_DEVICES` hides all GPUs, so this test also works on a machine that has a GPU.
#[test]
fn missing_gpu_is_reported() {
    let mount = FakeMount::new();
    mount.kernel("add", &ARGUMENTS, ADD);
    let (a, b) = (mount.write_values("a", &[1f32; 4]), mount.write_values("b", &[1f32; 4]));
    let run = |device: &str, gpus: &str, words: &[&str]| {
        let mut command = mount.command(words);
        let output = command.env("KOS_DEVICE", device).env("CUDA_VISIBLE_DEVICES", gpus).output();
        let output = output.expect("the program");
        (output.status.code(), super::stderr_of(&output))
    };
    let add = ["add", "1,1,1", "4,1,1", &*a, &*b, "4"];
    let (code, why) = run("gpu", "", &add);
    assert!(code == Some(1) && why.starts_with("kernel: no GPU can be used here: "), "{why}");
    assert_eq!(mount.values::<f32>("b"), [1.0; 4]);
    let (code, stderr) = run("auto", "GPU-none", &add);
    assert!(code == Some(0) && stderr.trim_end().ends_with("running on the CPU instead"), "{stderr}");
    assert_eq!(mount.values::<f32>("b"), [2.0; 4]);
    assert_eq!(run("auto", "", &add), (Some(0), String::new()));
    let (code, why) = run("gpu", "", &["fill_f32", "-", "1,1,1", &b, "1"]);
    assert!(code == Some(1) && why.contains("needs CUDA C source"), "{why}");
}
