//! Tests the GPU backend on the simulated GPU in `kernels/stand-in`. The simulator is a shared library that
//! `kos-kernel` loads in place of NVIDIA's libraries.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::compiled::{MATMUL, MATMUL_ARGUMENTS, SAXPY, SAXPY_ARGUMENTS};
use super::gpu::{WAVES, WAVES_ARGUMENTS};
use super::{FakeMount, sample_values, stderr_of};

/// Creates a directory to put in `LD_LIBRARY_PATH`. For each NVIDIA library in `names`, the directory
/// contains a link of that name to the GPU simulator.
pub(super) fn stand_in(mount: &FakeMount, names: &[&str]) -> PathBuf {
    let library = Path::new(env!("CARGO_BIN_EXE_kos-kernel")).with_file_name("libkos_stand_in.so");
    assert!(library.exists(), "{} is not built: run `make build` first", library.display());
    let dir = mount.path("no-gpu");
    std::fs::create_dir(&dir).expect("a directory");
    for name in names {
        std::os::unix::fs::symlink(&library, dir.join(name)).expect("a link");
    }
    dir
}

/// A fixture that computes `y = 2 * x + y` on the simulated GPU.
struct Saxpy {
    mount: FakeMount,
    libraries: PathBuf,
}

impl Saxpy {
    /// Installs the kernel. `direction` declares whether the kernel reads the file `y`, writes it, or both.
    fn new(direction: &str, source: &str) -> Self {
        let mount = FakeMount::new();
        let y = format!("{direction} f32 y n");
        mount.kernel("saxpy", &["f32 a", "in f32 x n", &y, "i32 n"], source);
        let libraries = stand_in(&mount, &["libcuda.so", "libnvrtc.so"]);
        Self { mount, libraries }
    }

    fn run(&self, settings: &str, [x, y]: [&str; 2], n: usize) -> Output {
        let (grid, path) =
            (format!("{},1,1", n.div_ceil(256)), |name| self.mount.path(name).display().to_string());
        let words = ["saxpy", &grid, "256,1,1", "2", &path(x), &path(y), &n.to_string()];
        let mut command = self.mount.command(&words);
        command.env("KOS_DEVICE", "gpu").env("STAND_IN", settings).env("LD_LIBRARY_PATH", &self.libraries);
        command.output().expect("the program")
    }

    fn runs(&self, settings: &str, files: [&str; 2], n: usize) {
        let output = self.run(settings, files, n);
        assert!(output.status.success(), "{settings}: {}", stderr_of(&output));
    }

    /// Expects exit status 1 and returns the last line of stderr. A leak of GPU resources would make the
    /// simulator abort the process instead.
    fn fails(&self, settings: &str, files: [&str; 2], n: usize) -> String {
        let output = self.run(settings, files, n);
        assert_eq!(output.status.code(), Some(1), "{settings}: {}", stderr_of(&output));
        stderr_of(&output).lines().last().expect("why").to_owned()
    }
}

#[test]
fn files_round_trip_with_and_without_pinning() {
    let saxpy = Saxpy::new("inout", SAXPY);
    // The large size needs several transfer buffers, and the small size fits in one buffer. The file `y` has
    // seven more elements than the kernel declares, and they must stay unchanged.
    for n in [5_000_001, 3] {
        let (x, y) = (sample_values(n, 1), sample_values(n + 7, 2));
        let expected: Vec<_> =
            y.iter().enumerate().map(|(i, y)| 2.0 * x.get(i).copied().unwrap_or(0.0) + y).collect();
        // Make pinning fail for four buffers, for one buffer, and for none.
        for refused in ["refused=4", "refused=1", ""] {
            saxpy.mount.write_values("x", &x);
            saxpy.mount.write_values("y", &y);
            saxpy.runs(refused, ["x", "y"], n);
            let found = ["x", "y"].map(|name| saxpy.mount.values::<f32>(name));
            assert!(found == [x.clone(), expected.clone()], "{n} {refused}");
        }
    }
    saxpy.runs("fail=nvrtcCompileProgram", ["x", "y"], 3);
}

#[test]
fn unwritten_elements_of_an_output_keep_their_values_as_on_cpus() {
    let source =
        "__global__ void saxpy(float a, const float *x, float *y, int n) { if (threadIdx.x == 0) y[0] = a; }";
    let saxpy = Saxpy::new("out", source);
    for refused in ["refused=4", ""] {
        saxpy.mount.write_values("x", &[1f32, 2.0]);
        saxpy.mount.write_values("y", &[5f32, 6.0, 7.0]);
        saxpy.runs(refused, ["x", "y"], 2);
        assert_eq!(saxpy.mount.values::<f32>("y"), [2.0, 6.0, 7.0]);
    }
}

#[test]
fn same_file_twice_is_accepted() {
    let saxpy = Saxpy::new("out", SAXPY);
    saxpy.mount.write_values("x", &[1f32, 2.0]);
    std::fs::hard_link(saxpy.mount.path("x"), saxpy.mount.path("other")).expect("another name");
    saxpy.runs("", ["x", "x"], 2);
    assert_eq!(saxpy.mount.values::<f32>("x"), [3.0, 6.0]);
    saxpy.runs("", ["x", "other"], 2);
    assert_eq!(saxpy.mount.values::<f32>("x"), [9.0, 18.0]);
}

#[test]
fn driver_failure_is_reported_without_leaks() {
    let saxpy = Saxpy::new("inout", SAXPY);
    saxpy.mount.write_values("x", &vec![1f32; 1 << 20]);
    saxpy.mount.write_values("y", &[1f32]);
    // Inject a failure into each call in turn, in the order in which the program makes the calls. The order
    // matters: once a compilation succeeds, it is cached, and later runs skip the compiler.
    for call in [
        "cuInit",
        "cuDeviceGetCount",
        "cuDeviceGet",
        "cuDeviceGetName",
        "cuDevicePrimaryCtxRetain",
        "nvrtcVersion",
        "cuDriverGetVersion",
        "cuDeviceGetAttribute:2",
        "nvrtcGetNumSupportedArchs",
        "cuCtxSetCurrent",
        "cuStreamCreate",
        "nvrtcCreateProgram",
        "nvrtcAddNameExpression",
        "nvrtcCompileProgram",
        "nvrtcGetProgramLog",
        "nvrtcGetCUBIN",
        "cuModuleLoadData",
        "cuModuleGetFunction",
        "cuMemGetInfo_v2",
        "cuMemAlloc_v2:2",
        "cuCtxSetCurrent:2",
        "cuStreamCreate:3",
        "cuMemcpyHtoDAsync_v2:2",
        "cuStreamSynchronize:1",
        "cuLaunchKernel",
        "cuStreamSynchronize:3",
        "cuMemcpyDtoHAsync_v2",
        "cuStreamSynchronize:4",
    ] {
        let stderr = saxpy.fails(&format!("fail={call}"), ["x", "y"], 1);
        assert!(
            stderr.contains("CUDA_ERROR_UNKNOWN") || stderr.contains("NVRTC_ERROR_INTERNAL_ERROR"),
            "{call}: {stderr}"
        );
    }
    for (settings, why) in [
        ("free=3145728", "files need 5 MiB, but a stand-in for tests, which is no GPU has only 3 MiB free"),
        ("version=12", "the CUDA compiler has version 13, but the driver supports only versions up to 12"),
        ("architecture=70 makes=75", "does not support a stand-in for tests, which is no GPU (sm_70)"),
    ] {
        let stderr = saxpy.fails(settings, ["x", "y"], 1);
        assert!(stderr.contains(why), "{stderr}");
    }
    assert_eq!(saxpy.mount.values::<f32>("y"), [1.0]);
    let auto = [
        "saxpy",
        "1,1,1",
        "1,1,1",
        "2",
        &*saxpy.mount.write_values("x", &[1f32]),
        &*saxpy.mount.write_values("y", &[1f32]),
        "1",
    ];
    let mut auto = saxpy.mount.command(&auto);
    auto.env("CUDA_VISIBLE_DEVICES", "0")
        .env("STAND_IN", "fail=cuInit")
        .env("LD_LIBRARY_PATH", &saxpy.libraries);
    let output = auto.output().expect("the program");
    assert!(
        output.status.success() && stderr_of(&output).ends_with("; running on the CPU instead\n"),
        "{}",
        stderr_of(&output)
    );
    assert_eq!(saxpy.mount.values::<f32>("y"), [3.0]);
}

#[test]
fn compiler_errors_go_to_build_log() {
    for (source, expected) in [
        (SAXPY.replace("a * x", "a * z"), "saxpy.cu:4:"),
        (SAXPY.replace("float a", "int a"), "types of the arguments in kernel.toml do not match the kernel"),
        (SAXPY.replace(", int n", ", int n, int m"), "the number or types of the arguments"),
    ] {
        let saxpy = Saxpy::new("inout", &source);
        saxpy.mount.write_values("x", &[1f32]);
        saxpy.mount.write_values("y", &[1f32]);
        let why = saxpy.fails("", ["x", "y"], 1);
        assert!(why.contains("saxpy.cu does not compile; see ") && why.ends_with("build.log"), "{why}");
        let log = std::fs::read_to_string(saxpy.mount.path("kernels/saxpy/build.log")).expect("the log");
        assert!(log.contains(expected), "{log}");
    }
}

#[test]
fn dynamic_shared_memory_has_the_declared_or_the_largest_portable_size() {
    let source = "__global__ void saxpy(float a, const float *x, float *y, int n) {
        extern __shared__ float staged[];
        if (threadIdx.x == 0) staged[0] = x[0], y[0] += a * staged[0];
    }";
    let saxpy = Saxpy::new("inout", source);
    saxpy.mount.write_values("x", &[3f32]);
    saxpy.mount.write_values("y", &[1f32]);
    saxpy.runs("shared=49152", ["x", "y"], 1);
    let path = saxpy.mount.path("kernels/saxpy/kernel.toml");
    let manifest = std::fs::read_to_string(&path).expect("kernel.toml");
    std::fs::write(&path, format!("shared_bytes = 100000\n{manifest}")).expect("kernel.toml");
    saxpy.runs("shared=100000", ["x", "y"], 1);
    std::fs::write(&path, format!("shared_bytes = 300000\n{manifest}")).expect("kernel.toml");
    let why = saxpy.fails("", ["x", "y"], 1);
    assert!(why.contains("shared_bytes = 300000 in kernel.toml is more than this GPU has"), "{why}");
    assert_eq!(saxpy.mount.values::<f32>("y"), [13.0]);
}

#[test]
fn file_can_be_an_array_of_vectors() {
    let source = "__global__ void saxpy(float a, const float4 *x, float4 *y, int n) {
        if (threadIdx.x == 0) y->w = a * x->y;
    }";
    let saxpy = Saxpy::new("inout", source);
    saxpy.mount.write_values("x", &[1f32, 2.0, 3.0, 4.0]);
    saxpy.mount.write_values("y", &[0f32; 4]);
    saxpy.runs("", ["x", "y"], 4);
    assert_eq!(saxpy.mount.values::<f32>("y"), [0.0, 0.0, 0.0, 4.0]);
}

/// Runs the tests of the `compiled` module on the simulated GPU, as `make gpu-test` does on a real GPU. Tests
/// of CUDA's numeric behaviour are skipped, because the simulator uses CPU arithmetic.
#[test]
fn compiled_kernel_tests_pass_on_simulated_gpu() {
    let mount = FakeMount::new();
    let mut tests = Command::new(std::env::current_exe().expect("own path"));
    tests.args(["compiled::", "--skip", "plain_c", "--skip", "those_of_cuda"]).env("KOS_DEVICE", "gpu");
    let libraries = stand_in(&mount, &["libcuda.so", "libnvrtc.so"]);
    let output = tests.env("LD_LIBRARY_PATH", libraries).output().expect("the tests");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// Compiles the repository's kernels with the real NVRTC, which needs no GPU. Set `KOS_NVRTC` to the
/// directory that contains `libnvrtc.so.13`. The simulated driver is expected to reject the resulting GPU
/// code.
#[test]
#[ignore = "needs CUDA's compiler: docs/guides/gpus.md"]
fn kernels_compile_for_gpus() {
    let compiler = std::env::var("KOS_NVRTC").expect("KOS_NVRTC: a directory");
    let mount = FakeMount::new();
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    mount.kernel("matmul", &MATMUL_ARGUMENTS, MATMUL);
    mount.kernel("waves", &WAVES_ARGUMENTS, WAVES);
    for name in ["vector_add", "matrix_multiply"] {
        let example = Path::new("../../examples").join(name);
        mount.kernel(name, &[], "");
        for file in ["kernel.toml", &format!("{name}.cu")] {
            std::fs::copy(example.join(file), mount.path("kernels").join(name).join(file)).expect("a copy");
        }
    }
    for name in ["saxpy", "matmul", "waves", "vector_add", "matrix_multiply"] {
        mount.allow_split(name, "x");
    }
    let [a, b, c] = ["a", "b", "c"].map(|name| mount.write_values(name, &[1f32]));
    let libraries = format!("{}:{compiler}", stand_in(&mount, &["libcuda.so"]).display());
    // With `parts` set to 1 the kernel runs unsplit, and with 2 it runs as the second of two parts.
    let run = |architecture: u32, block: &str, parts: &str, words: &[&str]| {
        let words = [&[words[0], "1,1,1", block], &words[1..]].concat();
        let mut command = mount.command(&words);
        command.env("KOS_DEVICE", "gpu").env("LD_LIBRARY_PATH", &libraries);
        command.env("STAND_IN", format!("architecture={architecture}"));
        command.env("KOS_TASK", "1").env("KOS_TASKS", parts);
        stderr_of(&command.output().expect("the program"))
    };
    for (architecture, block, parts) in [
        (75, "1,1,1", "1"),
        (80, "1,1,1", "2"),
        (80, "1024,1,1", "1"),
        (90, "1,1,1", "1"),
        (90, "512,1,1", "2"),
    ] {
        for words in [
            &["saxpy", "2", &a, &b, "1"][..],
            &["matmul", &a, &b, &c, "1"],
            &["waves", &a, &b, "1"],
            &["vector_add", &a, &b, &c, "1"],
            &["matrix_multiply", &a, &b, &c, "1"],
        ] {
            let stderr = run(architecture, block, parts, words);
            assert!(stderr.contains("CUDA_ERROR_NO_BINARY_FOR_GPU"), "{words:?}: {stderr}");
            let log = mount.path("kernels").join(words[0]).join("build.log");
            assert_eq!(std::fs::read_to_string(log).expect("the log"), "", "no warnings");
        }
    }
    for (old, new, expected) in [
        ("a * x", "a * z", "saxpy.cu(4): error: identifier \"z\" is undefined"),
        ("float a", "int a", "types of the arguments in kernel.toml do not match the kernel"),
    ] {
        mount.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace(old, new));
        let stderr = run(80, "1,1,1", "1", &["saxpy", "2", &a, &b, "1"]);
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn oversized_grid_is_rejected_with_limits() {
    let saxpy = Saxpy::new("inout", SAXPY);
    let (x, y) = (saxpy.mount.write_values("x", &[1f32]), saxpy.mount.write_values("y", &[1f32]));
    let run = |device: &str, grid: &str, block: &str| {
        let mut command = saxpy.mount.command(&["saxpy", grid, block, "2", &x, &y, "1"]);
        command.env("KOS_DEVICE", device).env("CUDA_VISIBLE_DEVICES", "0");
        stderr_of(&command.env("LD_LIBRARY_PATH", &saxpy.libraries).output().expect("the program"))
    };
    let why = run("gpu", "1,65536,1", "1,1,1");
    assert!(why.contains("grid = [1, 65536, 1]: a GPU supports at most [2147483647, 65535, 65535]"), "{why}");
    assert!(run("gpu", "1,1,1", "1,1,65").contains("block = [1, 1, 65]"));
    assert!(run("auto", "1,65536,1", "1,1,1").trim_end().ends_with("running on the CPU instead"));
}
