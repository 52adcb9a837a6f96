//! Tests of jobs that run a compute kernel from the registry, or a WebAssembly module.

use std::fs;
use std::process::Command;

use kos_tests::{Daemon, binary, copy_binary, repository, wait_for};

use crate::{JobsDir, sh_as};

#[test]
fn users_add_and_run_their_own_kernels() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let kernels = daemon.mount().join("kernels");
    let done = sh_as(4001, "mkdir own && echo 'source = { cuda = \"own.cu\" }' > own/kernel.toml", &kernels);
    assert!(done.status.success(), "{done:?}");
    assert!(!sh_as(4002, "mv own other || rm own/kernel.toml", &kernels).status.success());
    // Use invalid source code, so that the build fails and writes `build.log`. That file proves that the job
    // can write to the kernel directory of the user who submitted it.
    fs::write(kernels.join("own/own.cu"), "nonsense").expect("source");
    let done = sh_as(4001, "printf 'kernel = \"own\"\\nthreads = 1\\n' > own", &jobs.dir);
    assert!(done.status.success(), "{done:?}");
    assert_eq!(jobs.wait("own"), "1\n");
    let output = jobs.read("own", "stderr");
    assert!(output.contains("own.cu:1:") && output.trim_end().ends_with("build.log"), "{output}");
    assert!(fs::read_to_string(kernels.join("own/build.log")).expect("the log").contains("own.cu:1:"));
    daemon.stop();
}

#[test]
fn a_kernel_waits_for_gpus_that_nobody_has() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let text = "kernel = \"add\"\nthreads = 1\ndevice = \"gpu\"\ngpus = 4000\n";
    fs::write(jobs.dir.join("add"), text).expect("submitted");
    wait_for("a reason", || jobs.read("add", "why").contains("no node"));
    fs::write(jobs.by_name("add").join("ctl"), "kill").expect("ctl");
    assert_eq!(jobs.wait("add"), "143\n");
    daemon.stop();
}

/// Jobs have a private /tmp, which must not hide binaries that are installed under the host's /tmp.
#[test]
fn a_node_that_was_built_in_tmp_runs_kernels() {
    let programs = tempfile::tempdir_in("/tmp").expect("temporary directory");
    for name in ["fabricd", "kos-kernel"] {
        copy_binary(name, &programs.path().join(name));
    }
    let mut daemon = Daemon::unstarted(0);
    daemon.program = programs.path().join("fabricd");
    daemon.spawn();
    let jobs = JobsDir::of(&daemon);
    for sandbox in ["full", "light"] {
        let data_file = daemon.mount().join("mem").join(sandbox);
        fs::write(&data_file, [0; 8]).expect("a file");
        let spec = format!("kernel = \"fill_i32\"\nargs = [{data_file:?}, 1]\nsandbox = \"{sandbox}\"\n");
        fs::write(jobs.dir.join(sandbox), spec).expect("a job");
        assert_eq!(
            jobs.wait(sandbox),
            "0\n",
            "{}{}",
            jobs.read(sandbox, "why"),
            jobs.read(sandbox, "stderr")
        );
        assert_eq!(fs::read(&data_file).expect("reads"), [1, 0, 0, 0, 1, 0, 0, 0]);
    }
    daemon.stop();
}

/// A node may start before the `kos-kernel` binary exists, because a fresh build produces that binary last.
/// Jobs that run a compute kernel must then wait until it is installed.
#[test]
fn kernels_wait_until_their_program_is_installed() {
    let programs = tempfile::tempdir().expect("temporary directory");
    copy_binary("fabricd", &programs.path().join("fabricd"));
    let mut daemon = Daemon::unstarted(0);
    daemon.program = programs.path().join("fabricd");
    daemon.spawn();
    let jobs = JobsDir::of(&daemon);
    let data_file = daemon.mount().join("mem/region");
    fs::write(&data_file, [0; 8]).expect("a file");
    for sandbox in ["full", "light"] {
        // A shell job must still run. This job also makes the launcher (the process that forks tasks) look
        // for `kos-kernel` while the binary is still missing.
        fs::write(jobs.dir.join("other"), format!("#!/bin/sh\n#KOS --sandbox={sandbox}\ntrue\n"))
            .expect("a job");
        assert_eq!(jobs.wait("other"), "0\n");
        let spec = format!("kernel = \"fill_i32\"\nargs = [{data_file:?}, 1]\nsandbox = \"{sandbox}\"\n");
        fs::write(jobs.dir.join(sandbox), spec).expect("a job");
        wait_for("a reason", || jobs.read(sandbox, "why").contains("no node has the label kos-kernel"));
    }
    copy_binary("kos-kernel", &programs.path().join("kos-kernel"));
    for sandbox in ["full", "light"] {
        assert_eq!(jobs.wait(sandbox), "0\n", "{}", jobs.read(sandbox, "stderr"));
    }
    assert_eq!(fs::read(&data_file).expect("reads"), [1, 0, 0, 0, 1, 0, 0, 0]);
    daemon.stop();
}

#[test]
fn wasm_programs_see_only_declared_files() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let mem = daemon.mount().join("mem");
    let cat = repository().join("kernels/kernel/tests/kernels/cat.wat");
    fs::write(mem.join("cat.wasm"), wat::parse_file(cat).expect("a module")).expect("module");
    for (file, text) in [("open", "seen"), ("closed", "secret")] {
        fs::write(mem.join(file), text).expect("a file");
    }
    let path = |file| mem.join(file).display().to_string();
    let (program, open) = (path("cat.wasm"), path("open"));
    for (name, more, is_seen) in [("open", "", true), ("closed", "", false), ("open", "fuel = 10\n", false)] {
        let spec = format!(
            "command = [{program:?}, {name:?}]\nreads = [{program:?}, {open:?}]\nmem = \"256M\"\n{more}"
        );
        fs::write(jobs.dir.join("cat"), spec).expect("a job");
        assert_eq!(jobs.wait("cat") == "0\n", is_seen, "{name} {more}: {}", jobs.read("cat", "stderr"));
        assert_eq!(jobs.read("cat", "stdout"), if is_seen { "seen" } else { "" });
    }
    assert!(jobs.read("cat", "stderr").contains("fuel of 10 instructions"));
    let seven = r#"(module (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 0) (func (export "_start") (call $exit (i32.const 7))))"#;
    fs::write(jobs.dir.join("seven.wasm"), wat::parse_str(seven).expect("a module"))
        .expect("dropped as it is");
    assert_eq!(jobs.wait("seven.wasm"), "7\n", "{}", jobs.read("seven.wasm", "stderr"));
    daemon.stop();
}

/// A kernel in which each thread adds its global index and the grid size to its own element. Running a thread
/// twice, or with the wrong grid, changes the result.
const INDEX_KERNEL: &str = "__global__ void place(int *out, int n) {
    int i = blockIdx.x * blockDim.x + threadIdx.x;
    if (i < n) atomicAdd(&out[i], i + (int)(gridDim.x * blockDim.x));
}";

#[test]
fn a_kernel_that_can_be_split_runs_on_several_agents_as_on_one() {
    const COUNT: usize = 100_000;
    let mut daemon = Daemon::with_agents(3);
    let jobs = JobsDir::of(&daemon);
    let kernel = daemon.mount().join("kernels/place");
    fs::create_dir(&kernel).expect("mkdir");
    let manifest = "source = { cuda = \"place.cu\" }\n[[args]]\nname = \"out\"\ntype = \"i32\"\ndirection = \"inout\"\n\
                    shape = [\"n\"]\n[[args]]\nname = \"n\"\ntype = \"i32\"\n";
    fs::write(kernel.join("place.cu"), INDEX_KERNEL).expect("source");
    fs::write(kernel.join("kernel.toml"), manifest).expect("kernel.toml");
    let run = |name: &str, parts: &str| {
        let out = daemon.mem().join(name);
        fs::write(&out, vec![0; COUNT * 4]).expect("file");
        let out = out.display();
        let text =
            format!("kernel = \"place\"\nthreads = {COUNT}\nparts = {parts}\nargs = [\"{out}\", {COUNT}]\n");
        // A job that restricts its file access with `writes` must still be able to load its kernel.
        let text = if name == "alone" { format!("{text}writes = [\"{out}\"]\n") } else { text };
        fs::write(jobs.dir.join(name), text).expect("submitted");
        jobs.wait(name)
    };
    assert_eq!((run("alone", "1"), run("refused", "2")), ("0\n".into(), "1\n".into()));
    assert!(jobs.read("refused", "stderr").contains("split = \"x\""));
    fs::write(kernel.join("kernel.toml"), format!("split = \"x\"\n{manifest}")).expect("kernel.toml");
    let alone = fs::read(daemon.mem().join("alone")).expect("file");
    assert_eq!(alone[4..8], (1 + COUNT.div_ceil(256) as i32 * 256).to_le_bytes());
    for (name, parts, tasks) in [("seven", "7", "7"), ("auto", "\"auto\"", "3")] {
        assert_eq!(run(name, parts), "0\n", "{}", jobs.read(name, "stderr"));
        assert_eq!(jobs.status(name, "tasks_done"), tasks);
        assert!(fs::read(daemon.mem().join(name)).expect("file") == alone, "{name}: another result");
    }
    let versions: Vec<_> = ["alone", "auto"]
        .map(|name| fs::read_link(jobs.by_name(name).join("result/kernel")).expect("a link"))
        .into();
    assert_ne!(versions[0], versions[1], "another kernel.toml is another version");
    let listed =
        Command::new(binary("kos")).args(["kernels", "--mount"]).arg(daemon.mount()).output().expect("kos");
    let listed = String::from_utf8(listed.stdout).expect("text");
    for (version, state) in versions.iter().zip(["kept", "now"]) {
        let version = version.file_name().expect("a name").to_string_lossy();
        assert!(listed.contains(&format!("{version}\t{state}\n")), "{listed}");
    }
    let source = fs::read_to_string(jobs.by_name("auto").join("result/kernel/place.cu")).expect("what ran");
    assert_eq!(source, INDEX_KERNEL);
    daemon.stop();
}
