//! Runs third-party filesystem test suites on a cluster, from a machine that is not the leader.

use kos_tests::{binary, repository};

use super::cluster;

#[test]
fn posix_suites_pass_on_a_follower() {
    let (machines, _switch) = cluster(3);
    let follower = machines.iter().find(|machine| !machine.is_leader()).expect("a follower");
    let target =
        format!("CARGO_TARGET_DIR={}", binary("kos").ancestors().nth(2).expect("the target").display());
    let script = repository().join("tests/suites/run.sh").display().to_string();
    // No timeout is needed here, because `run.sh` enforces a deadline for each suite.
    let words = ["env", &target, &script, "--running", "pjdfstest", "fsx-aligned", "sqlite-rollback"];
    let output = follower.command(&words).output().expect("nsenter");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && stdout.contains("suites: 3 suites"), "{stdout}{stderr}");
}
