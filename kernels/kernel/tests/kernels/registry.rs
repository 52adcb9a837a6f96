//! Tests of kernel versions, signatures and splitting.

use std::fs;
use std::process::Command;

use super::compiled::{SAXPY, SAXPY_ARGUMENTS};
use super::{FakeMount, sample_values};

const ONE: [&str; 3] = ["saxpy", "1,1,1", "1,1,1"];

/// Runs a shell script in `dir` and returns its stdout.
fn shell(mount: &FakeMount, dir: &str, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(mount.path(dir)).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", super::stderr_of(&output));
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn archived_version_runs_by_checksum() {
    let mount = FakeMount::new();
    let (x, y) = (mount.write_values("x", &[3f32]), mount.write_values("y", &[1f32]));
    let run = |kernel: &str| {
        mount.write_values("y", &[1f32]);
        mount.run(&[kernel, "1,1,1", "1,1,1", "2", &x, &y, "1"]);
        mount.values::<f32>("y")[0]
    };
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    assert_eq!(run("saxpy"), 7.0);
    let sum = "sha256sum kernel.toml saxpy.cu | sha256sum | cut -c -16";
    let version = format!("saxpy@{}", shell(&mount, "kernels/saxpy", sum).trim());
    assert_eq!(run(&version), 7.0);
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    assert_eq!((run("saxpy"), run(&version), run(&version[..10])), (5.0, 7.0, 7.0));
    let listed = mount.command(&[]).output().expect("the program").stdout;
    let listed = String::from_utf8(listed).expect("text");
    assert!(listed.contains(&format!("{version}\tkept\n")) && listed.contains("\tnow\n"), "{listed}");
    let why = mount.fails(&["saxpy@0123", "1,1,1", "1,1,1", "2", &x, &y, "1"]);
    assert!(why.contains("not among those that you ran recently"), "{why}");
    for n in 0..20 {
        mount.kernel("saxpy", &SAXPY_ARGUMENTS, &format!("{SAXPY}// {n}"));
        run("saxpy");
    }
    let archived = shell(&mount, "kernels", "ls .versions-* | wc -l");
    assert_eq!(archived.trim(), "16", "the newest are kept");
}

#[test]
fn a_job_stays_with_the_version_that_it_began_with() {
    let mount = FakeMount::new();
    fs::create_dir_all(mount.path("jobs/1/result")).expect("a job's directory");
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (mount.write_values("x", &[3f32]), mount.write_values("y", &[1f32]));
    for expected in [7.0, 13.0] {
        let mut task = mount.command(&[&ONE[..], &["2", &x, &y, "1"]].concat());
        task.env("KOS_RESULT", mount.path("jobs/1/result"));
        assert!(task.status().expect("the program").success());
        assert_eq!(mount.values::<f32>("y"), [expected]);
        mount.kernel("saxpy", &SAXPY_ARGUMENTS, "it is being replaced");
    }
    let source = fs::read_to_string(mount.path("jobs/1/result/kernel/saxpy.cu")).expect("what ran");
    assert_eq!(source, SAXPY);
}

#[test]
fn signing_policy_allows_only_signed_kernels() {
    let mount = FakeMount::new();
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (mount.write_values("x", &[3f32]), mount.write_values("y", &[1f32]));
    let words = [&ONE[..], &["2", &x, &y, "1"]].concat();
    let keys = "for who in ann bob; do ssh-keygen -q -t ed25519 -N '' -f $who; done; echo \"ann $(cat ann.pub)\" > kernels/.signers";
    shell(&mount, "", keys);
    let why = mount.fails(&words);
    let (_, command) = why.trim().split_once("To sign it: ").expect("what to do");
    let sign = |who: &str| {
        let key = mount.path(who).to_string_lossy().into_owned();
        shell(&mount, "", &command.replace("~/.ssh/id_ed25519", &key));
    };
    sign("bob");
    assert!(mount.fails(&words).contains("untrusted key"));
    sign("ann");
    mount.run(&words);
    mount.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    assert!(mount.fails(&words).contains("has changed since it was signed"));
    fs::write(mount.path("kernels/.signers"), "ann\n").expect("a policy");
    assert!(mount.fails(&words).contains(".signers: line 1"));
    assert_eq!(mount.values::<f32>("y"), [7.0], "it ran once");
    mount.run(&["axpy_f32", "-", "1,1,1", "2", &x, &y]);
}

/// A kernel in which each thread adds its global index plus one to its own element.
const GLOBAL_INDEX: &str = "__global__ void place(int *out) {
    int row = gridDim.x * blockDim.x;
    int x = blockIdx.x * blockDim.x + threadIdx.x, y = blockIdx.y * blockDim.y + threadIdx.y;
    out[y * row + x] += y * row + x + 1;
}";

#[test]
fn split_kernel_matches_unsplit_result() {
    const PARTS: usize = 3;
    let mount = FakeMount::new();
    let run = |kernel: &str, grid: &str, block: &str, part: usize, arguments: &[&str]| {
        let mut task = mount.command(&[&[kernel, grid, block], arguments].concat());
        task.env("KOS_TASK", part.to_string()).env("KOS_TASKS", PARTS.to_string());
        task.output().expect("the program")
    };
    mount.kernel("place", &["inout i32 out"], GLOBAL_INDEX);
    let out = mount.write_values("out", &[0i32; 20 * 12]);
    let refused = run("place", "5,3,1", "4,4,1", 0, &[&out]);
    assert!(super::stderr_of(&refused).contains("split = \"x\""), "{refused:?}");
    let manifest = mount.path("kernels/place/kernel.toml");
    let text = fs::read_to_string(&manifest).expect("kernel.toml");
    for axis in ["x", "y"] {
        fs::write(&manifest, format!("split = {axis:?}\n{text}")).expect("kernel.toml");
        mount.write_values("out", &[0i32; 20 * 12]);
        for part in 0..PARTS {
            let before = mount.values::<i32>("out").iter().filter(|&&value| value != 0).count();
            let done = run("place", "5,3,1", "4,4,1", part, &[&out]);
            assert!(done.status.success(), "{}", super::stderr_of(&done));
            let after = mount.values::<i32>("out").iter().filter(|&&value| value != 0).count();
            assert!(after > before && (part == PARTS - 1 || after < 240), "{axis} {part}: {before} {after}");
        }
        assert_eq!(mount.values::<i32>("out"), (1..=240).collect::<Vec<_>>(), "{axis}");
    }
    let x = mount.write_values("x", &sample_values(8, 1));
    assert!(super::stderr_of(&run("sort_f32", "-", "1,1,1", 0, &[&x])).contains("cannot be split"));
}
