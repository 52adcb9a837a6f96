//! Tests of `kos bench` on a standalone node. They check what is measured and removed, but no speed.

use std::fs;
use std::process::{Child, Stdio};

use kos_tests::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::test_env::{TestEnv, entries};

/// A short run that waits long enough for its jobs on a busy host.
pub(crate) const QUICK: [&str; 5] = ["bench", "--size=2M", "--seconds=0.01", "--wait=120", "--json"];
pub(crate) const FILE_WORKLOADS: [&str; 7] =
    ["write_memory", "write_disk", "page_faults", "read", "write_small", "read_small", "delete_small"];

/// Asserts that every section has measured the workloads, and has compared them with the hardware.
pub(crate) fn assert_compared(report: &Value, workloads: &[&str]) {
    let sections = report["sections"].as_array().expect("sections");
    assert!(!sections.is_empty(), "{report:#}");
    for section in sections {
        for workload in workloads {
            let share = section["results"][workload]["hardware"]["share"].as_f64();
            assert!(share > Some(0.0), "{workload}: {report:#}");
        }
    }
}

fn started(tier: &str) -> TestEnv {
    let env = TestEnv::new();
    env.kos(&["up", "--tier-ram", tier], 0);
    env
}

#[track_caller]
fn assert_clean(env: &TestEnv) {
    assert_eq!(entries(&env.mem("")), [""; 0]);
    assert_eq!(env.kos(&["ps", "-a", "--json"], 0).trim(), "[]");
}

/// Starts a run that would take minutes, and waits until its job has started.
fn start_long_run(env: &TestEnv) -> Child {
    let mut command = env.command();
    command.args(["bench", "--size=1M", "--seconds=30", "--wait=120", "--mount"]).arg(env.mount());
    let child = command.stderr(Stdio::piped()).spawn().expect("start");
    wait_for("the first step", || {
        entries(&env.mem("")).iter().any(|dir| env.mem(dir).join("step-1").exists())
    });
    child
}

#[test]
fn bench_stays_within_the_memory_tier_and_cleans_up() {
    let env = started("32M");
    let output = env.kos(&["bench", "--size=16M", "--seconds=0.01", "--wait=120", "--json"], 0);
    let report = parse(&output);
    assert_compared(&report, &FILE_WORKLOADS);
    // Two writes of this size and their parity fit into 40% of the tier.
    assert_eq!(report["plan"]["memory_bytes"], 4 << 20, "{report:#}");
    assert_eq!(report["plan"]["disk_bytes"], 16 << 20, "{report:#}");
    assert_clean(&env);
}

/// Parses the report. On a busy host, progress lines can surround it.
pub(crate) fn parse(output: &str) -> Value {
    let json: String = output.lines().filter(|line| !line.starts_with("kos: measuring")).collect();
    serde_json::from_str(&json).expect(output)
}

#[test]
fn bench_uses_the_disks_if_there_is_no_memory_tier() {
    let env = started("0");
    let report = parse(&env.kos(&QUICK, 0));
    assert_compared(&report, &FILE_WORKLOADS[1..]);
    assert!(report["sections"][0]["results"]["write_memory"].is_null(), "{report:#}");
    assert!(report["notes"].to_string().contains("memory tier has no room"), "{report:#}");
}

#[test]
fn bench_cleans_up_after_ctrl_c_and_after_its_job_is_cancelled() {
    let env = started("32M");
    let assert_fails = |child: Child, message| {
        let output = child.wait_with_output().expect("wait");
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
        assert_clean(&env);
    };
    let child = start_long_run(&env);
    kill_process(Pid::from_child(&child), Signal::INT).expect("signal");
    assert_fails(child, "interrupted");

    let child = start_long_run(&env);
    env.kos(&["cancel", "--all"], 0);
    assert_fails(child, "its job ended with state cancelled");
}

#[test]
fn job_removes_the_files_of_a_killed_bench() {
    let env = started("32M");
    // Keep the job in the queue, so that the run cannot finish before it is killed.
    let blocker = format!("command = 'sleep 1000'\ncpus = {}\n", cores(&env));
    fs::write(env.mount().join("jobs/blocker"), blocker).expect("submit");
    wait_for("the blocking job", || entries(&env.mount().join("jobs/running")).len() == 1);
    let output = env.kos(&["bench", "--wait=1"], 1);
    assert!(output.contains("no machine can run the benchmark"), "{output}");

    let mut child = env.command().args(QUICK).arg("--mount").arg(env.mount()).spawn().expect("start");
    wait_for("the benchmark's job", || entries(&env.mount().join("jobs/queued")).len() == 1);
    child.kill().and_then(|()| child.wait()).expect("kill");
    assert_eq!(entries(&env.mem("")).len(), 1);
    env.kos(&["cancel", "blocker"], 0);
    wait_for("the removal", || entries(&env.mem("")).is_empty());
    wait_for("the end of the job", || env.kos(&["ps", "--json"], 0).trim() == "[]");
}

/// Waits for the node's worker, and returns its number of cores.
fn cores(env: &TestEnv) -> u64 {
    let mut slots = None;
    wait_for("the worker", || {
        let status = fs::read(env.mount().join("sys/status")).expect("status");
        slots = serde_json::from_slice::<Value>(&status).expect("json")["workers"][0]["slots"].as_u64();
        slots > Some(0)
    });
    slots.expect("a worker")
}

#[test]
fn bench_refuses_bad_options_and_a_stopped_node() {
    let env = TestEnv::new();
    for option in ["--size=4K", "--seconds=0", "--seconds=NaN", "--seconds=31", "--wait=0"] {
        env.kos(&["bench", option], 2);
    }
    env.kos(&["bench"], 3);
}
