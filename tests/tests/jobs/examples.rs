//! Runs the examples and compares their output with the `Expected:` section of each `run.sh`.

use std::fs;
use std::process::Command;

use kos_tests::{Daemon, binary, repository};

fn assert_example_output(name: &str, daemon: Option<&Daemon>) {
    let script = repository().join("examples").join(name).join("run.sh");
    let mut example = Command::new(&script);
    example.env("KOS", binary("kos"));
    if let Some(daemon) = daemon {
        example.env("KOS_MOUNT", daemon.mount());
    }
    let output = example.output().expect("the example");
    let text = fs::read_to_string(&script).expect("the script");
    let (_, expected) = text.split_once("Expected:\n").expect("what it prints");
    let expected = expected.lines().map_while(|line| line.strip_prefix("# "));
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.lines().eq(expected), "{name}: {output:?}");
}

#[test]
fn examples_print_expected_output() {
    let mut daemon = Daemon::start();
    for name in [
        "memory",
        "dot_product",
        "vector_add",
        "matrix_multiply",
        "word_count",
        "matrix_product",
        "compile",
        "python",
        "serve",
    ] {
        assert_example_output(name, Some(&daemon));
    }
    daemon.stop();
}

#[test]
fn agents_example_survives_killed_agent() {
    assert_example_output("agents", None);
}

/// A quick test of the `cc` example. The example's full `run.sh` takes a minute, so only `make soak` runs it.
#[test]
fn cc_wrapper_behaves_like_local_compiler() {
    let mut daemon = Daemon::start();
    let dir = daemon.mem().join("a project");
    fs::create_dir(&dir).expect("directory");
    fs::write(dir.join("good.c"), "int main(void) { return CODE; }\n").expect("write");
    let cc = |words: &str| {
        let mut cc = Command::new(repository().join("examples/cc/cc"));
        cc.env("KOS", binary("kos")).env("KOS_MOUNT", daemon.mount()).current_dir(&dir);
        cc.args(words.split(' ')).output().expect("cc")
    };
    let bad = cc("gcc -c good.c");
    assert!(bad.status.code() == Some(1) && String::from_utf8_lossy(&bad.stderr).contains("CODE"), "{bad:?}");
    for words in ["gcc -DCODE=7 -c good.c", "gcc good.o"] {
        let done = cc(words);
        assert!(done.status.success() && done.stdout.is_empty() && done.stderr.is_empty(), "{done:?}");
    }
    assert_eq!(Command::new(dir.join("a.out")).status().expect("the program").code(), Some(7));
    let used = fs::read_to_string(daemon.mount().join("sched/usage")).expect("usage");
    assert_eq!(
        used.lines().skip(1).filter_map(|line| line.split('\t').nth(3)?.parse::<u32>().ok()).sum::<u32>(),
        2
    );
    daemon.stop();
}
