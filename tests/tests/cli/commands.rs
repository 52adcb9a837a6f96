//! Tests of the `kos` subcommands that work by reading and writing files on a mount: `snap`, `drain`, `set`,
//! `info`, `warm`, `du`, `quota`, `doctor`, `submit` and `logs`.

use std::fs;
use std::path::Path;

use kos_tests::Rng;
use serde_json::{Value, json};

use crate::cluster::LocalCluster;
use crate::test_env::{LEN, TestEnv, expect};

/// Runs `kos` in the mount's `mem` directory, with the space-separated arguments in `line`. Asserts that it
/// exits with `code`, and returns its output.
fn kos(env: &TestEnv, line: &str, code: i32) -> String {
    kos_in(env, &env.mem(""), &line.split(' ').collect::<Vec<_>>(), code)
}

fn kos_in(env: &TestEnv, dir: &Path, words: &[&str], code: i32) -> String {
    let config = env.root.path().join("kosfs.toml");
    fs::write(&config, format!("mount = {:?}\n", env.mount())).expect("write");
    let mut command = env.command();
    command.current_dir(dir).args(words).env(crate::test_env::CONFIG, config);
    expect(command, code)
}

fn kos_json(env: &TestEnv, line: &str) -> Value {
    serde_json::from_str(&kos(env, &format!("{line} --json"), 0)).expect("json")
}

#[track_caller]
fn assert_fails(env: &TestEnv, line: &str, code: i32, message: &str) {
    let output = kos(env, line, code);
    assert!(output.contains(message), "{line}: {output}");
}

fn started() -> TestEnv {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env
}

#[test]
fn snapshots_are_managed_and_restore_defaults_to_the_newest_with_the_file() {
    let env = started();
    for name in ["one", "two"] {
        env.write("file", name.as_bytes());
        assert_eq!(kos(&env, &format!("snap create {name}"), 0), format!("{name}\n"));
    }
    fs::remove_file(env.mem("file")).expect("unlink");
    let unnamed = kos(&env, "snap create", 0);
    let manual = || {
        let all = kos_json(&env, "snap list");
        let manual = all.as_array().expect("array").iter().filter(|one| one["automatic"] == false);
        manual.map(|one| one["name"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(manual(), [unnamed.trim(), "two", "one"]);
    assert!(kos(&env, "restore file", 0).contains("from the snapshot two"));
    assert_eq!(env.read("file"), b"two");
    kos(&env, "restore file --from one --to older", 0);
    assert_eq!(env.read("older"), b"one");

    assert_fails(&env, "restore never", 1, "no snapshot contains");
    assert_fails(&env, "snap create one", 1, "already exists");
    assert_fails(&env, "snap create auto-1", 1, "reserved");
    assert_fails(&env, "snap create ../mem/escape", 1, "not a valid snapshot name");
    assert!(!env.mem("escape").exists());
    assert_fails(&env, "snap list --mount /etc", 3, "not mounted at /etc");
    assert_fails(&env, "snap rm missing two", 1, "no snapshot missing");
    assert_eq!(manual(), [unnamed.trim(), "one"]);
    env.kos(&["down"], 0);
}

#[test]
fn set_applies_all_policies_or_none_and_info_shows_their_origin() {
    let env = started();
    fs::create_dir(env.mem("dir")).expect("mkdir");
    kos(&env, "set dir durability=memory ec=2+1 near=all", 0);
    env.write("dir/file", b"data");
    let policy = |key: &str| kos_json(&env, "info dir/file")["policies"][key].clone();
    for (key, value) in [("durability", "memory"), ("ec", "2+1"), ("near", "all")] {
        assert_eq!(policy(key), json!({ "value": value, "set_on": env.mem("dir") }));
    }
    let text = kos(&env, "info dir/file", 0);
    assert!(text.contains("in RAM") && text.contains("1 parity shards for every 2"), "{text}");

    assert_fails(&env, "set dir durability=disk compress=zip", 2, "compress must be auto, lz4 or none");
    assert_fails(&env, "set dir ec=17+1", 2, "1 to 16 data shards");
    assert_fails(&env, "set dir colour=red", 2, "unknown policy");
    assert_fails(&env, "set dir durability=disk compress=none type=NO_SUCH", 1, "unknown type");
    assert_eq!(policy("durability")["value"], "memory");
    assert_eq!(policy("compress"), json!({ "value": "auto", "set_on": null }));
    assert_fails(&env, "set ../.. durability=disk", 1, "is not on kosfs");
    assert_fails(&env, "info ../sys", 1, "has no policies");

    kos(&env, "set dir durability=", 0);
    assert_eq!(policy("durability"), json!({ "value": "disk", "set_on": null }));
    env.kos(&["down"], 0);
}

#[test]
fn du_agrees_with_the_quota_counters_and_limits_are_enforced() {
    let env = started();
    fs::create_dir_all(env.mem("dir/sub")).expect("mkdir");
    env.write_synced("dir/sub/file", &Rng::new(1).bytes(1 << 20));
    fs::hard_link(env.mem("dir/sub/file"), env.mem("dir/link")).expect("link");
    let usage = |walked| json!([{ "path": "dir", "bytes": 1 << 20, "inodes": 3, "walked": walked }]);
    assert_eq!(kos_json(&env, "du dir"), usage(true));
    kos(&env, "quota dir --bytes 2M", 0);
    assert_eq!(kos_json(&env, "du dir"), usage(false));

    kos(&env, "quota dir --inodes 10", 0);
    let account = &kos_json(&env, "quota dir")[0];
    assert_eq!((&account["bytes_max"], &account["inodes_max"]), (&json!(2 << 20), &json!(10)));
    let refused = fs::write(env.mem("dir/large"), Rng::new(2).bytes(2 << 20)).expect_err("over the quota");
    assert_eq!(refused.kind(), std::io::ErrorKind::QuotaExceeded);

    fs::create_dir(env.mem("../home/4242")).expect("a home directory");
    kos(&env, "quota ../home/4242 --bytes 3M", 0);
    assert_eq!(kos_json(&env, "quota ../home/4242")[0]["bytes_max"], 3 << 20);

    kos(&env, "quota --user 4242 --bytes 1G", 0);
    let listed = kos(&env, "quota", 0);
    assert!(listed.lines().any(|line| line.starts_with("user 4242") && line.contains("1.0 GiB")), "{listed}");
    assert_fails(&env, "quota --user root --bytes 1G", 1, "root cannot have a quota");
    assert_fails(&env, "quota --bytes 1G", 2, "required");
    kos(&env, "quota dir --remove", 0);
    env.write_synced("dir/large", &Rng::new(2).bytes(2 << 20));
    env.kos(&["down"], 0);
}

#[test]
fn submit_here_finds_relative_paths_and_logs_label_ranks() {
    let env = started();
    let dir = env.mem("my project");
    fs::create_dir(&dir).expect("mkdir");
    fs::write(dir.join("run.sh"), "echo out$RANK; echo err$RANK >&2").expect("write");
    let here = |line: &str, code| kos_in(&env, &dir, &line.split(' ').collect::<Vec<_>>(), code);
    assert_eq!(here("submit --here --wait -- sh run.sh", 0), "1\n");
    assert_eq!(here("logs --merge 1", 0), "out\nerr\n");
    let output = here("submit --wait -- cat run.sh", 1);
    assert!(output.contains("will not find \"run.sh\"; add --here"), "{output}");
    let output = kos_in(&env, env.root.path(), &["submit", "--here", "--", "true"], 1);
    assert!(output.contains("not on the kosfs mount"), "{output}");

    here("submit --here --wait --ranks 2 --output %a.out --error %a.err -- sh run.sh", 0);
    assert_eq!(here("logs --label 3", 0), "0: out0\n1: out1\n");
    assert_eq!(here("logs -f --label --merge 3", 0), "0: out0\n0: err0\n1: out1\n1: err1\n");
    here("submit --wait --array 2 -- true", 0);
    assert!(here("logs --label 4", 1).contains("output=%a.out"));
    assert_fails(&env, "drain node-1", 1, "no other machine");
    env.kos(&["down"], 0);
}

#[test]
fn warm_caches_the_sealed_files_of_a_directory() {
    let cluster = LocalCluster::start(&["3", "--tier-ram", "384M"]);
    let env = &cluster.0;
    fs::create_dir_all(env.mem("model/sub")).expect("mkdir");
    env.write("model/sub/weights", &Rng::new(1).bytes(LEN));
    env.write("model/config", b"{}");
    assert_fails(env, "warm model", 1, "kos seal -r model");
    kos(env, "seal -r model", 0);
    env.write("model/notes", b"unsealed");

    let output = kos(env, "warm model", 0);
    assert!(
        output.contains("on this machine: 1 (9.0 MiB)") && output.contains("skipped 1 unsealed"),
        "{output}"
    );
    let cached = || kos_json(env, "info model/sub/weights")["cached_bytes"].clone();
    assert_eq!(cached(), json!({ "node-1": LEN }));
    kos(env, "warm --all model", 0);
    assert_eq!(cached(), json!({ "node-1": LEN, "node-2": LEN, "node-3": LEN }));
    assert!(kos(env, "near model", 0).ends_with("model/sub/weights: node-1 (here), node-2, node-3\n"));
}

#[test]
fn drain_returns_when_the_node_is_empty_and_undrain_reverses_it() {
    let cluster = LocalCluster::start(&["4"]);
    let env = &cluster.0;
    env.write_synced("file", &Rng::new(1).bytes(LEN));
    let status = || fs::read_to_string(env.mount().join("nodes/node-4/status")).expect("status");
    assert_fails(env, "drain node-9", 1, "the nodes are: node-1, node-2, node-3, node-4");
    assert!(kos(env, "drain node-4", 0).contains("node-4 is drained"));
    assert!(status().contains("\nmay_go yes\n"), "{}", status());
    kos(env, "undrain node-4", 0);
    assert!(status().contains("\nstate up\n") && !status().contains("may_go"), "{}", status());
    env.kos(&["down"], 0);
}

fn has_finding(findings: &Value, check: &str, result: &str) -> bool {
    let matches = |finding: &Value| finding["check"] == check && finding["result"] == result;
    findings.as_array().expect("array").iter().any(matches)
}

#[test]
fn doctor_checks_a_standalone_node_before_and_after_it_starts() {
    let env = TestEnv::new();
    let output = kos_in(&env, env.root.path(), &["doctor"], 3);
    assert!(output.contains("FUSE is available") && output.contains("kosfs is not mounted"), "{output}");

    for (up, workers) in [(&["up"][..], 1), (&["up", "--agents", "2"][..], 2)] {
        env.kos(up, 0);
        kos_tests::wait_for("the workers", || {
            let status = fs::read(env.mount().join("sys/status")).expect("status");
            let status: Value = serde_json::from_slice(&status).expect("json");
            let all = status["workers"].as_array().expect("workers");
            all.len() == workers && all.iter().all(|worker| worker["state"] == "up")
        });
        let findings = kos_json(&env, "doctor");
        for check in ["fuse", "health", "clock", "users"] {
            assert!(has_finding(&findings, check, "ok"), "{check}: {findings:#}");
        }
        assert!(!findings.to_string().contains("not checked"), "{findings:#}");
        assert_eq!(kos_json(&env, "ps -a"), json!([]), "the probe jobs are removed");
        env.kos(&["down"], 0);
    }
}
