//! Integration tests of the `kos-kernel` executable.
//!
//! Each test runs the program as a job would, but on plain files in a temporary directory instead of a kosfs
//! mount. This file provides that fixture. Most GPU tests use the simulated GPU in `kernels/stand-in`.

mod built_in;
mod compiled;
mod errors;
mod gpu;
mod gpu_memory;
mod gpu_parts;
mod gpu_stand_in;
mod opencl;
mod registry;
mod speed;
mod wasi;
mod wasm;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

/// A directory that is laid out like a mount.
struct FakeMount {
    dir: tempfile::TempDir,
}

impl FakeMount {
    fn new() -> Self {
        // Use tmpfs, so that a busy disk does not affect the tests.
        let dir = tempfile::tempdir_in("/dev/shm").expect("a directory");
        fs::create_dir_all(dir.path().join("kernels")).expect("kernels");
        Self { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Installs a CUDA kernel. A file parameter is written as `in f32 a n` (direction, type, name, shape),
    /// and a scalar as `i32 n`.
    fn kernel(&self, name: &str, arguments: &[&str], source: &str) {
        let mut manifest = format!("source = {{ cuda = \"{name}.cu\" }}\n");
        for argument in arguments {
            let args: Vec<_> = argument.split(' ').collect();
            manifest += "[[args]]\n";
            manifest += &match args[..] {
                [direction, kind, name, ref shape @ ..] => {
                    format!(
                        "name = {name:?}\ntype = {kind:?}\ndirection = {direction:?}\nshape = {shape:?}\n"
                    )
                }
                [kind, name] => format!("name = {name:?}\ntype = {kind:?}\n"),
                _ => panic!("{argument}"),
            };
        }
        let dir = self.path("kernels").join(name);
        fs::create_dir_all(&dir).expect("kernel");
        fs::write(dir.join("kernel.toml"), manifest).expect("kernel.toml");
        fs::write(dir.join(format!("{name}.cu")), source).expect("source");
    }

    /// Declares in a kernel's manifest that it can be split along `axis`.
    fn allow_split(&self, kernel: &str, axis: &str) {
        let path = self.path("kernels").join(kernel).join("kernel.toml");
        let manifest = fs::read_to_string(&path).expect("kernel.toml");
        fs::write(path, format!("split = {axis:?}\n{manifest}")).expect("kernel.toml");
    }

    fn write_values<T: Number>(&self, name: &str, values: &[T]) -> String {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.bytes()).collect();
        fs::write(self.path(name), bytes).expect("region");
        self.path(name).to_string_lossy().into_owned()
    }

    fn values<T: Number>(&self, name: &str) -> Vec<T> {
        let bytes = fs::read(self.path(name)).expect("region");
        bytes.chunks_exact(size_of::<T>()).map(T::of).collect()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kos-kernel"));
        command.args(args).env("KOS_MOUNT", self.dir.path());
        command
    }

    fn run(&self, args: &[&str]) {
        let output = self.command(args).output().expect("the program");
        assert!(output.status.success(), "{args:?}: {}", stderr_of(&output));
    }

    /// Runs `kos-kernel`, asserts that it fails, and returns its stderr.
    fn fails(&self, args: &[&str]) -> String {
        let output = self.command(args).output().expect("the program");
        assert!(output.status.code().is_some_and(|code| code != 0), "{args:?}: {:?}", output.status);
        stderr_of(&output)
    }
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A numeric type that converts to and from its representation in a file.
trait Number: Copy {
    fn bytes(self) -> Vec<u8>;
    fn of(bytes: &[u8]) -> Self;
}

macro_rules! number {
    ($($type:ty)*) => {$(
        impl Number for $type {
            fn bytes(self) -> Vec<u8> {
                self.to_ne_bytes().to_vec()
            }
            fn of(bytes: &[u8]) -> Self {
                Self::from_ne_bytes(bytes.try_into().expect("its size"))
            }
        }
    )*};
}
number!(u8 i32 i64 u64 f32 f64);

/// Returns small pseudo-random integers as floats, so that their sums are exact.
fn sample_values(count: usize, seed: u32) -> Vec<f32> {
    let mut state = seed;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 28) as f32 - 8.0
    };
    std::iter::repeat_with(next).take(count).collect()
}
