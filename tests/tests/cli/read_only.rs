//! A read-only command gives an ordinary user root's answer, or says that it needs root. It never reports something
//! as absent because the user cannot see it.

use std::process::Command;

use serde_json::Value;

use crate::extremes::sh;
use crate::test_env::{TestEnv, run};

/// What an ordinary user gets from a command, compared with root.
#[derive(Debug, Clone, Copy)]
enum Answer {
    /// The same exit code and output.
    Same,
    /// Success, with output that varies but contains this text.
    Contains(&'static str),
    /// Exit code 1, and a message that names root or sudo.
    NeedsRoot,
}

const READ_ONLY: &[(&str, Answer)] = &[
    ("status", Answer::Contains("health   ok")),
    ("status --json", Answer::Contains("\"health\": \"ok\"")),
    ("top", Answer::Contains("all data is intact")),
    ("token", Answer::NeedsRoot),
    ("maintenance list", Answer::Same),
    ("maintenance check", Answer::Same),
    ("disk", Answer::NeedsRoot),
    ("audit", Answer::NeedsRoot),
    ("check", Answer::NeedsRoot),
    ("info dir/file", Answer::Same),
    ("near --list dir/file", Answer::Same),
    ("du dir", Answer::Same),
    ("quota", Answer::Contains("4321")),
    ("upstream", Answer::Same),
    ("snap list", Answer::Contains("monday")),
    ("history old", Answer::Contains("monday")),
    ("ps --all", Answer::Contains("hello")),
    ("logs 1", Answer::Same),
    ("path 1", Answer::Same),
    ("wait 1", Answer::Same),
    ("usage", Answer::Contains("4321")),
    ("kernels", Answer::Same),
];

/// The commands that always change something, and `sched` and `help`, which do not look at the cluster.
const OTHERS: &str = "up down bench sync init join drain undrain forget key upgrade set seal unseal warm dedup rmtree \
    fetch release export restore recover rescue submit rerun shell ssh cancel suspend resume move rm login logout \
    serve slurm csi sched help";

fn kos_as(env: &TestEnv, uid: &str, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", uid, "--regid", uid, "--clear-groups", "env"]);
    command.arg(format!("KOS_STATE={}", env.state().display()));
    command.arg(format!("KOS_MOUNT={}", env.mount().display()));
    command.arg(env.root.path().join("bin/kos")).args(line.split(' ')).current_dir(env.mount().join("mem"));
    run(command)
}

/// Returns the checks that `kos doctor` reports as problems.
fn problems(env: &TestEnv, uid: &str) -> Vec<Value> {
    let (_, output) = kos_as(env, uid, "doctor --json");
    let findings: Vec<Value> = serde_json::from_str(&output).unwrap_or_else(|e| panic!("{e}: {output}"));
    findings.into_iter().filter(|one| one["result"] == "problem").map(|mut one| one["check"].take()).collect()
}

fn assert_users_get_true_answers(up: &[&str]) {
    let env = TestEnv::with_own_network(&["state"]);
    env.kos(up, 0);
    sh(
        &env,
        "chmod 755 $OUTSIDE; install -D -t $OUTSIDE/bin $PROGRAMS/{kos,kos-serve,kos-kernel,fabricd}",
        0,
    );
    sh(
        &env,
        "mkdir dir; seq 1000 > dir/file; kos seal dir/file; touch old; kos snap create monday; rm old",
        0,
    );
    assert_eq!(kos_as(&env, "4321", "submit --wait --name=hello -- echo hello").0, Some(0));
    kos_tests::wait_for("a healthy cluster", || env.health() == Some(0));

    let mut wrong = Vec::new();
    // An administrator can open the data directory, but the daemon's processes stay closed.
    for mode in ["700", "755"] {
        sh(&env, &format!("chmod {mode} $OUTSIDE/state"), 0);
        for &(line, expected) in READ_ONLY {
            let (code, output) = kos_as(&env, "4321", line);
            let is_same = || kos_as(&env, "0", line) == (code, output.clone());
            let is_right = match expected {
                Answer::Same => is_same(),
                Answer::Contains(text) => code == Some(0) && output.contains(text),
                Answer::NeedsRoot => {
                    code == Some(1) && (output.contains("sudo") || output.contains("root") || is_same())
                }
            };
            if !is_right {
                wrong.push(format!("mode {mode}: kos {line}: {code:?}, not {expected:?}: {output}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(problems(&env, "4321"), problems(&env, "0"));
    env.kos(&["down"], 0);
}

#[test]
fn users_get_true_answers_from_a_standalone_node() {
    assert_users_get_true_answers(&["up"]);
}

#[test]
fn users_get_true_answers_from_a_cluster() {
    assert_users_get_true_answers(&["up", "--nodes", "3"]);
}

#[test]
fn every_command_is_classified() {
    let help = TestEnv::new().kos_verbatim(&["--help"], 0);
    let is_name = |word: &&str| {
        word.bytes().all(|byte| byte.is_ascii_lowercase()) && !["", "kos", "sudo"].contains(word)
    };
    let listed: Vec<_> =
        help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).filter(is_name).collect();
    assert!(listed.len() > 50, "{help}");
    let read_only = READ_ONLY.iter().filter_map(|(line, _)| line.split(' ').next()).chain(["doctor"]);
    let known: Vec<_> = read_only.chain(OTHERS.split(' ')).collect();
    let unknown: Vec<_> = listed.iter().filter(|name| !known.contains(name)).collect();
    assert!(unknown.is_empty(), "add {unknown:?} to READ_ONLY or OTHERS");
}
