//! Tests of kernel versions, signatures and splitting.

use std::fs;
use std::process::Command;

use super::compiled::{SAXPY, SAXPY_ARGUMENTS};
use super::{Place, some};

const ONE: [&str; 3] = ["saxpy", "1,1,1", "1,1,1"];

/// Runs a shell script in `dir` and returns its stdout.
fn shell(place: &Place, dir: &str, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(place.path(dir)).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", super::said(&output));
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn a_version_is_known_by_its_checksum_and_runs_again() {
    let place = Place::new();
    let (x, y) = (place.region("x", &[3f32]), place.region("y", &[1f32]));
    let run = |kernel: &str| {
        place.region("y", &[1f32]);
        place.run(&[kernel, "1,1,1", "1,1,1", "2", &x, &y, "1"]);
        place.values::<f32>("y")[0]
    };
    place.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    assert_eq!(run("saxpy"), 7.0);
    let sum = "sha256sum kernel.toml saxpy.cu | sha256sum | cut -c -16";
    let version = format!("saxpy@{}", shell(&place, "kernels/saxpy", sum).trim());
    assert_eq!(run(&version), 7.0);
    place.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    assert_eq!((run("saxpy"), run(&version), run(&version[..10])), (5.0, 7.0, 7.0));
    let listed = place.command(&[]).output().expect("the program").stdout;
    let listed = String::from_utf8(listed).expect("text");
    assert!(listed.contains(&format!("{version}\tkept\n")) && listed.contains("\tnow\n"), "{listed}");
    let why = place.fails(&["saxpy@0123", "1,1,1", "1,1,1", "2", &x, &y, "1"]);
    assert!(why.contains("not among those that you ran recently"), "{why}");
    for n in 0..20 {
        place.kernel("saxpy", &SAXPY_ARGUMENTS, &format!("{SAXPY}// {n}"));
        run("saxpy");
    }
    let kept = shell(&place, "kernels", "ls .versions-* | wc -l");
    assert_eq!(kept.trim(), "16", "the newest are kept");
}

#[test]
fn a_job_stays_with_the_version_that_it_began_with() {
    let place = Place::new();
    fs::create_dir_all(place.path("jobs/1/result")).expect("a job's directory");
    place.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (place.region("x", &[3f32]), place.region("y", &[1f32]));
    for expected in [7.0, 13.0] {
        let mut task = place.command(&[&ONE[..], &["2", &x, &y, "1"]].concat());
        task.env("KOS_RESULT", place.path("jobs/1/result"));
        assert!(task.status().expect("the program").success());
        assert_eq!(place.values::<f32>("y"), [expected]);
        place.kernel("saxpy", &SAXPY_ARGUMENTS, "it is being replaced");
    }
    let source = fs::read_to_string(place.path("jobs/1/result/kernel/saxpy.cu")).expect("what ran");
    assert_eq!(source, SAXPY);
}

#[test]
fn where_there_are_signers_only_what_they_signed_runs() {
    let place = Place::new();
    place.kernel("saxpy", &SAXPY_ARGUMENTS, SAXPY);
    let (x, y) = (place.region("x", &[3f32]), place.region("y", &[1f32]));
    let words = [&ONE[..], &["2", &x, &y, "1"]].concat();
    let keys = "for who in ann bob; do ssh-keygen -q -t ed25519 -N '' -f $who; done; echo \"ann $(cat ann.pub)\" > kernels/.signers";
    shell(&place, "", keys);
    let why = place.fails(&words);
    let (_, command) = why.trim().split_once("To sign it: ").expect("what to do");
    let sign = |who: &str| {
        let key = place.path(who).to_string_lossy().into_owned();
        shell(&place, "", &command.replace("~/.ssh/id_ed25519", &key));
    };
    sign("bob");
    assert!(place.fails(&words).contains("untrusted key"));
    sign("ann");
    place.run(&words);
    place.kernel("saxpy", &SAXPY_ARGUMENTS, &SAXPY.replace("a * x[i] +", "a * x[i] -"));
    assert!(place.fails(&words).contains("has changed since it was signed"));
    fs::write(place.path("kernels/.signers"), "ann\n").expect("a policy");
    assert!(place.fails(&words).contains(".signers: line 1"));
    assert_eq!(place.values::<f32>("y"), [7.0], "it ran once");
    place.run(&["axpy_f32", "-", "1,1,1", "2", &x, &y]);
}

/// A kernel in which each thread adds its global index plus one to its own element.
const WHERE: &str = "__global__ void place(int *out) {
    int row = gridDim.x * blockDim.x;
    int x = blockIdx.x * blockDim.x + threadIdx.x, y = blockIdx.y * blockDim.y + threadIdx.y;
    out[y * row + x] += y * row + x + 1;
}";

#[test]
fn parts_do_together_what_one_does_alone() {
    const PARTS: usize = 3;
    let place = Place::new();
    let run = |kernel: &str, grid: &str, block: &str, part: usize, arguments: &[&str]| {
        let mut task = place.command(&[&[kernel, grid, block], arguments].concat());
        task.env("KOS_TASK", part.to_string()).env("KOS_TASKS", PARTS.to_string());
        task.output().expect("the program")
    };
    place.kernel("place", &["inout i32 out"], WHERE);
    let out = place.region("out", &[0i32; 20 * 12]);
    let refused = run("place", "5,3,1", "4,4,1", 0, &[&out]);
    assert!(super::said(&refused).contains("split = \"x\""), "{refused:?}");
    let manifest = place.path("kernels/place/kernel.toml");
    let text = fs::read_to_string(&manifest).expect("kernel.toml");
    for axis in ["x", "y"] {
        fs::write(&manifest, format!("split = {axis:?}\n{text}")).expect("kernel.toml");
        place.region("out", &[0i32; 20 * 12]);
        for part in 0..PARTS {
            let before = place.values::<i32>("out").iter().filter(|&&value| value != 0).count();
            let done = run("place", "5,3,1", "4,4,1", part, &[&out]);
            assert!(done.status.success(), "{}", super::said(&done));
            let after = place.values::<i32>("out").iter().filter(|&&value| value != 0).count();
            assert!(after > before && (part == PARTS - 1 || after < 240), "{axis} {part}: {before} {after}");
        }
        assert_eq!(place.values::<i32>("out"), (1..=240).collect::<Vec<_>>(), "{axis}");
    }
    let x = place.region("x", &some(8, 1));
    assert!(super::said(&run("sort_f32", "-", "1,1,1", 0, &[&x])).contains("cannot be split"));
}
