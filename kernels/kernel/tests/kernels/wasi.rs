//! Tests of WASI programs: file access, limits and batches.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Output};

use super::{FakeMount, stderr_of};

/// A program that grows its memory until that fails, and exits with the memory size in MiB as its status.
const GREEDY: &str = r#"(module
  (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
  (memory (export "memory") 0)
  (func (export "_start")
    (loop $next (br_if $next (i32.ne (memory.grow (i32.const 1)) (i32.const -1))))
    (call $exit (i32.div_u (memory.size) (i32.const 16)))))"#;

/// Assembles `source` and builds a command that runs it in a separate working directory. The argument
/// `it.wasm` is replaced with the module's path.
fn command(mount: &FakeMount, source: &str, words: &[&str]) -> Command {
    let module = mount.path("it.wasm");
    fs::write(&module, wat::parse_str(source).expect("a module")).expect("module");
    fs::create_dir_all(mount.path("work")).expect("work");
    let words: Vec<_> = words.iter().map(|word| word.replace("it.wasm", &module.to_string_lossy())).collect();
    let mut command = mount.command(&["--wasi"]);
    command.args(words);
    command.current_dir(mount.path("work"));
    command
}

#[test]
fn program_accesses_only_listed_paths() {
    let mount = FakeMount::new();
    for (file, text) in [("open/file", "seen"), ("closed/file", "secret"), ("work/own", "own")] {
        let path = mount.path(file);
        fs::create_dir_all(path.parent().expect("its directory")).expect("it");
        fs::write(path, text).expect("a file");
    }
    symlink("../closed/file", mount.path("open/link")).expect("a link");
    symlink(mount.path("closed"), mount.path("open/whole")).expect("a link");
    symlink("file", mount.path("open/inside")).expect("a link");
    let reads = format!("--reads={}", mount.path("open").display());
    let cat = |path: &str| -> Output {
        let words = [&*reads, "it.wasm", path];
        command(&mount, include_str!("cat.wat"), &words).output().expect("the program")
    };
    for (path, text) in [("file", "seen"), ("inside", "seen"), ("own", "own"), ("../open/file", "")] {
        assert_eq!(String::from_utf8_lossy(&cat(path).stdout), text, "{path}");
    }
    let whole = mount.path("closed/file").to_string_lossy().into_owned();
    for path in ["../closed/file", "link", "whole/file", &whole, "/etc/passwd", "../../../../etc/passwd"] {
        let done = cat(path);
        assert!(
            done.status.code().is_some_and(|code| code != 0) && done.stdout.is_empty(),
            "{path}: {done:?}"
        );
    }
    // Without `--reads` or `--writes`, the program can access the whole mount.
    let done =
        command(&mount, include_str!("cat.wat"), &["it.wasm", "closed/file"]).output().expect("the program");
    assert_eq!(String::from_utf8_lossy(&done.stdout), "secret");
}

#[test]
fn program_obeys_memory_and_fuel_limits() {
    let mount = FakeMount::new();
    let done =
        command(&mount, GREEDY, &["it.wasm"]).env("KOS_MEM", "67108864").output().expect("the program");
    assert_eq!(done.status.code(), Some(32), "{}", stderr_of(&done));
    let endless = r#"(module (func (export "_start") (loop $next (br $next))))"#;
    let done = command(&mount, endless, &["it.wasm"]).env("KOS_FUEL", "1000").output().expect("the program");
    assert!(stderr_of(&done).contains("it used up its fuel of 1000 instructions"), "{}", stderr_of(&done));
}

#[test]
fn invalid_program_reports_reason() {
    let mount = FakeMount::new();
    let why = |source: &str| stderr_of(&command(&mount, source, &["it.wasm"]).output().expect("the program"));
    let stderr = why("(module)");
    assert!(stderr.contains("it.wasm: ") && stderr.contains("_start"), "{stderr}");
    let stderr = why(r#"(module (import "env" "print" (func)) (func (export "_start")))"#);
    assert!(stderr.contains("env::print"), "{stderr}");
    let stderr = why(r#"(module (func (export "_start") unreachable))"#);
    assert!(stderr.contains("unreachable"), "{stderr}");
}

#[test]
fn tasks_of_a_batch_run_as_if_they_were_alone() {
    let mount = FakeMount::new();
    let mut command = command(&mount, include_str!("task.wat"), &["it.wasm"]);
    // This instruction limit (`KOS_FUEL`) is enough for one task but not for all 40. Success therefore shows
    // that the limit applies per task.
    let bounds = [("KOS_TASK", "0"), ("KOS_TASK_STEP", "1"), ("KOS_TASK_LAST", "39"), ("KOS_FUEL", "200")];
    let done = command.env_clear().env("KOS_MOUNT", mount.path("")).envs(bounds).output().expect("them");
    let (stdout, stderr) = (String::from_utf8_lossy(&done.stdout), stderr_of(&done));
    assert_eq!(done.status.code(), Some(3), "the highest: {stderr}");
    for name in ["KOS_TASK", "SLURM_ARRAY_TASK_ID", "JOB_COMPLETION_INDEX"] {
        let numbers =
            stdout.split('\0').filter_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        assert!(numbers.eq((0..40).map(|number| number.to_string())), "{name}: {stdout}");
    }
    assert!(!stdout.contains("KOS_TASK_"), "{stdout}");
    // Split at the message prefix, because a trap's message spans several lines.
    let messages: Vec<_> = stderr.split("kernel: ").skip(1).collect();
    assert_eq!((messages.len(), messages[10]), (11, "12 of 40 tasks failed\n"), "{stderr}");
    for (at, task, why) in
        [(0, "task 3: ", "status 3\n"), (1, "task 5: ", "unreachable"), (8, "task 27: ", "fuel of 200")]
    {
        assert!(messages[at].starts_with(task) && messages[at].contains(why), "{stderr}");
    }
}
