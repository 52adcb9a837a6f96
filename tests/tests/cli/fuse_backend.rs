//! Tests of selecting the FUSE backend with `KOS_SESSION`.

use std::fs;
use std::path::Path;
use std::process::Command;

use kos_tests::tmpfile::BACKEND_ENV;

use crate::test_env::*;

/// The directory of FUSE module parameters, which includes `enable_uring`.
const PARAMETERS: &str = "/sys/module/fuse/parameters";

fn threads(env: &TestEnv) -> Vec<String> {
    let pid = env.pid().expect("it runs").as_raw_nonzero();
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("tasks");
    let name = |path: &Path| fs::read_to_string(path.join("comm")).unwrap_or_default();
    tasks.map(|task| name(&task.expect("task").path())).collect()
}

fn log(env: &TestEnv) -> String {
    fs::read_to_string(env.state().join("log/fabricd.log")).expect("log")
}

/// Builds a `kos up` command that selects the given FUSE backend.
fn up(env: &TestEnv, backend: &str) -> Command {
    let mut up = env.command();
    up.arg("up").arg("--state").arg(env.state()).arg("--mount").arg(env.mount());
    up.args(["--tier-ram", "64M"]).env(BACKEND_ENV, backend);
    up
}

#[test]
fn uring_backend_is_used_when_kernel_supports_it() {
    if !Path::new(PARAMETERS).join("enable_uring").exists() {
        eprintln!("not tested: this kernel has no FUSE over io_uring");
        return;
    }
    let env = TestEnv::new();
    expect(up(&env, "uring"), 0);
    assert!(!log(&env).contains("no io_uring"), "{}", log(&env));
    assert!(threads(&env).iter().any(|name| name.starts_with("ring-")), "{:?}", threads(&env));
    env.write_synced("file", b"words");
    assert_eq!(env.read("file"), b"words");
    env.kos(&["down", "--wipe"], 0);
}

/// Hides the FUSE module parameters in a mount namespace, to simulate a kernel without FUSE over io_uring.
#[test]
fn uring_backend_falls_back_to_dev_fuse_and_logs_it() {
    let env = TestEnv::new();
    let script = "mount -t tmpfs none \"$1\" && shift && \"$@\" && cd \"$MNT/mem\" && echo words > file &&
        sync file && grep words file && mv file named && rm named && cd / && \"$1\" down --state \"$STATE\"";
    let plain = up(&env, "uring");
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-ec", script, "sh", PARAMETERS]);
    command.arg(plain.get_program()).args(plain.get_args());
    command.env(BACKEND_ENV, "uring").env("MNT", env.mount()).env("STATE", env.state());
    expect(command, 0);
    let output = "no io_uring: /sys/module/fuse/parameters/enable_uring";
    assert!(log(&env).contains(output) && log(&env).contains("using /dev/fuse"), "{}", log(&env));
}

#[test]
fn unknown_backend_is_refused() {
    let env = TestEnv::new();
    let output = expect(up(&env, "netlink"), 2);
    assert!(output.contains("netlink") && output.contains("uring, dev or fuser"), "{output}");
    assert!(!env.state().exists(), "{output}");
}
