//! The commands that wrap the files under a mount: snap, drain, set, info, warm, du, quota, doctor, submit and logs.

use std::fs;
use std::path::Path;

use kos_tests::Rng;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::place::{LEN, Place, expect};

/// Runs `kos` in the directory `mem` of the mount, and expects this exit code.
fn kos(place: &Place, line: &str, code: i32) -> String {
    kos_in(place, &place.mem(""), &line.split(' ').collect::<Vec<_>>(), code)
}

fn kos_in(place: &Place, dir: &Path, words: &[&str], code: i32) -> String {
    let config = place.root.path().join("kosfs.toml");
    fs::write(&config, format!("mount = {:?}\n", place.mount())).expect("write");
    let mut command = place.command();
    command.current_dir(dir).args(words).env(crate::place::CONFIG, config);
    expect(command, code)
}

fn kos_json(place: &Place, line: &str) -> Value {
    serde_json::from_str(&kos(place, &format!("{line} --json"), 0)).expect("json")
}

#[track_caller]
fn assert_fails(place: &Place, line: &str, code: i32, message: &str) {
    let said = kos(place, line, code);
    assert!(said.contains(message), "{line}: {said}");
}

fn started() -> Place {
    let place = Place::new();
    place.expect(&["up"], 0);
    place
}

#[test]
fn snapshots_are_managed_and_restore_defaults_to_the_newest_with_the_file() {
    let place = started();
    for name in ["one", "two"] {
        place.write("file", name.as_bytes());
        assert_eq!(kos(&place, &format!("snap create {name}"), 0), format!("{name}\n"));
    }
    fs::remove_file(place.mem("file")).expect("unlink");
    let unnamed = kos(&place, "snap create", 0);
    let manual = || {
        let all = kos_json(&place, "snap list");
        let manual = all.as_array().expect("array").iter().filter(|one| one["automatic"] == false);
        manual.map(|one| one["name"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(manual(), [unnamed.trim(), "two", "one"]);
    assert!(kos(&place, "restore file", 0).contains("from the snapshot two"));
    assert_eq!(place.read("file"), b"two");
    kos(&place, "restore file --from one --to older", 0);
    assert_eq!(place.read("older"), b"one");

    assert_fails(&place, "restore never", 1, "no snapshot contains");
    assert_fails(&place, "snap create one", 1, "already exists");
    assert_fails(&place, "snap create auto-1", 1, "reserved");
    assert_fails(&place, "snap create ../mem/escape", 1, "not a valid snapshot name");
    assert!(!place.mem("escape").exists());
    assert_fails(&place, "snap list --mount /etc", 3, "not mounted at /etc");
    assert_fails(&place, "snap rm missing two", 1, "no snapshot missing");
    assert_eq!(manual(), [unnamed.trim(), "one"]);
    place.expect(&["down"], 0);
}

#[test]
fn set_applies_all_policies_or_none_and_info_shows_their_origin() {
    let place = started();
    fs::create_dir(place.mem("dir")).expect("mkdir");
    kos(&place, "set dir durability=memory ec=2+1 near=all", 0);
    place.write("dir/file", b"data");
    let policy = |key: &str| kos_json(&place, "info dir/file")["policies"][key].clone();
    for (key, value) in [("durability", "memory"), ("ec", "2+1"), ("near", "all")] {
        assert_eq!(policy(key), json!({ "value": value, "set_on": place.mem("dir") }));
    }
    let text = kos(&place, "info dir/file", 0);
    assert!(text.contains("in RAM") && text.contains("1 parity shards for every 2"), "{text}");

    assert_fails(&place, "set dir durability=disk compress=zip", 2, "compress must be auto, lz4 or none");
    assert_fails(&place, "set dir ec=17+1", 2, "1 to 16 data shards");
    assert_fails(&place, "set dir colour=red", 2, "unknown policy");
    assert_fails(&place, "set dir durability=disk compress=none type=NO_SUCH", 1, "unknown type");
    assert_eq!(policy("durability")["value"], "memory");
    assert_eq!(policy("compress"), json!({ "value": "auto", "set_on": null }));
    assert_fails(&place, "set ../.. durability=disk", 1, "is not on kosfs");
    assert_fails(&place, "info ../sys", 1, "has no policies");

    kos(&place, "set dir durability=", 0);
    assert_eq!(policy("durability"), json!({ "value": "disk", "set_on": null }));
    place.expect(&["down"], 0);
}

#[test]
fn du_agrees_with_the_quota_counters_and_limits_are_enforced() {
    let place = started();
    fs::create_dir_all(place.mem("dir/sub")).expect("mkdir");
    place.write_synced("dir/sub/file", &Rng::new(1).bytes(1 << 20));
    fs::hard_link(place.mem("dir/sub/file"), place.mem("dir/link")).expect("link");
    let usage = |walked| json!([{ "path": "dir", "bytes": 1 << 20, "inodes": 3, "walked": walked }]);
    assert_eq!(kos_json(&place, "du dir"), usage(true));
    kos(&place, "quota dir --bytes 2M", 0);
    assert_eq!(kos_json(&place, "du dir"), usage(false));

    kos(&place, "quota dir --inodes 10", 0);
    let account = &kos_json(&place, "quota dir")[0];
    assert_eq!((&account["bytes_max"], &account["inodes_max"]), (&json!(2 << 20), &json!(10)));
    let refused = fs::write(place.mem("dir/large"), Rng::new(2).bytes(2 << 20)).expect_err("over the quota");
    assert_eq!(refused.kind(), std::io::ErrorKind::QuotaExceeded);

    kos(&place, "quota --user 4242 --bytes 1G", 0);
    let listed = kos(&place, "quota", 0);
    assert!(listed.lines().any(|line| line.starts_with("user 4242") && line.contains("1.0 GiB")), "{listed}");
    assert_fails(&place, "quota --user root --bytes 1G", 1, "root cannot have a quota");
    assert_fails(&place, "quota --bytes 1G", 2, "required");
    kos(&place, "quota dir --remove", 0);
    place.write_synced("dir/large", &Rng::new(2).bytes(2 << 20));
    place.expect(&["down"], 0);
}

#[test]
fn submit_here_finds_relative_paths_and_logs_label_ranks() {
    let place = started();
    let dir = place.mem("my project");
    fs::create_dir(&dir).expect("mkdir");
    fs::write(dir.join("run.sh"), "echo out$RANK; echo err$RANK >&2").expect("write");
    let here = |line: &str, code| kos_in(&place, &dir, &line.split(' ').collect::<Vec<_>>(), code);
    assert_eq!(here("submit --here --wait -- sh run.sh", 0), "1\n");
    assert_eq!(here("logs --merge 1", 0), "out\nerr\n");
    let said = here("submit --wait -- cat run.sh", 1);
    assert!(said.contains("will not find \"run.sh\"; add --here"), "{said}");
    let said = kos_in(&place, place.root.path(), &["submit", "--here", "--", "true"], 1);
    assert!(said.contains("not on the kosfs mount"), "{said}");

    here("submit --here --wait --ranks 2 --output %a.out --error %a.err -- sh run.sh", 0);
    assert_eq!(here("logs --label 3", 0), "0: out0\n1: out1\n");
    assert_eq!(here("logs -f --label --merge 3", 0), "0: out0\n0: err0\n1: out1\n1: err1\n");
    here("submit --wait --array 2 -- true", 0);
    assert!(here("logs --label 4", 1).contains("output=%a.out"));
    assert_fails(&place, "drain node-1", 1, "no other machine");
    place.expect(&["down"], 0);
}

#[test]
fn warm_caches_the_sealed_files_of_a_directory() {
    let cluster = Cluster::start(&["3", "--tier-ram", "384M"]);
    // Other nodes cache files only in a cluster that other machines can reach.
    let _other = cluster.far("other");
    let place = &cluster.0;
    fs::create_dir_all(place.mem("model/sub")).expect("mkdir");
    place.write("model/sub/weights", &Rng::new(1).bytes(LEN));
    place.write("model/config", b"{}");
    assert_fails(place, "warm model", 1, "kos seal -r model");
    kos(place, "seal -r model", 0);
    place.write("model/notes", b"unsealed");

    let said = kos(place, "warm model", 0);
    assert!(said.contains("on this machine: 1 (9.0 MiB)") && said.contains("skipped 1 unsealed"), "{said}");
    let cached = || kos_json(place, "info model/sub/weights")["cached_bytes"].clone();
    assert_eq!(cached(), json!({ "node-1": LEN }));
    kos(place, "warm --all model", 0);
    assert_eq!(cached(), json!({ "node-1": LEN, "node-2": LEN, "node-3": LEN }));
    assert!(kos(place, "near model", 0).ends_with("model/sub/weights: node-1 (here), node-2, node-3\n"));
}

#[test]
fn drain_returns_when_the_node_is_empty_and_undrain_reverses_it() {
    let cluster = Cluster::start(&["4"]);
    let place = &cluster.0;
    place.write_synced("file", &Rng::new(1).bytes(LEN));
    let status = || fs::read_to_string(place.mount().join("nodes/node-4/status")).expect("status");
    assert_fails(place, "drain node-9", 1, "the nodes are: node-1, node-2, node-3, node-4");
    assert!(kos(place, "drain node-4", 0).contains("node-4 is drained"));
    assert!(status().contains("\nmay_go yes\n"), "{}", status());
    kos(place, "undrain node-4", 0);
    assert!(status().contains("\nstate up\n") && !status().contains("may_go"), "{}", status());
    place.expect(&["down"], 0);
}

fn has_finding(findings: &Value, check: &str, result: &str) -> bool {
    let matches = |finding: &Value| finding["check"] == check && finding["result"] == result;
    findings.as_array().expect("array").iter().any(matches)
}

#[test]
fn doctor_checks_a_standalone_node_before_and_after_it_starts() {
    let place = Place::new();
    let said = kos_in(&place, place.root.path(), &["doctor"], 3);
    assert!(said.contains("FUSE is available") && said.contains("kosfs is not mounted"), "{said}");

    for (up, workers) in [(&["up"][..], 1), (&["up", "--agents", "2"][..], 2)] {
        place.expect(up, 0);
        kos_tests::wait_for("the workers", || {
            let status = fs::read(place.mount().join("sys/status")).expect("status");
            let status: Value = serde_json::from_slice(&status).expect("json");
            let all = status["workers"].as_array().expect("workers");
            all.len() == workers && all.iter().all(|worker| worker["state"] == "up")
        });
        let findings = kos_json(&place, "doctor");
        for check in ["fuse", "health", "clock", "users"] {
            assert!(has_finding(&findings, check, "ok"), "{check}: {findings:#}");
        }
        assert!(!findings.to_string().contains("not checked"), "{findings:#}");
        assert_eq!(kos_json(&place, "ps -a"), json!([]), "the probe jobs are removed");
        place.expect(&["down"], 0);
    }
}
