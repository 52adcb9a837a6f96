//! Tests of redundancy across a node's data directories. Stripes with missing or unevenly spread shards must
//! be counted, reported and repaired.

use std::fs;
use std::process::Command;

use kos_tests::{Rng, wait_for};
use rustix::mount::{MountFlags, mount, mount_remount};
use serde_json::Value;

use crate::test_env::{LEN, TestEnv, expect, mentions_path, shard_bytes};

fn count(status: &Value, name: &str) -> u64 {
    status[name].as_u64().expect("a number")
}

/// Returns the output of `kos status --json`, whether the node is healthy or degraded.
fn status(env: &TestEnv) -> Value {
    let code = env.health().expect("status");
    assert!(code == 0 || code == 4, "{code}");
    let mut command = env.command();
    command.args(["status", "--json", "--state"]).arg(env.state());
    let (_, output) = crate::test_env::run(command);
    serde_json::from_str(&output).expect("json")
}

fn metric(env: &TestEnv, name: &str) -> u64 {
    let path = env.mount().join("sys/metrics");
    let text = crate::test_env::with_timeout("metrics", move || fs::read_to_string(path));
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("{name}: {text}"))
}

/// Waits until `kos status` reports no under-replicated or unevenly spread stripes.
fn wait_for_rebuild(env: &TestEnv) {
    wait_for("rebuild", || {
        let status = status(env);
        count(&status, "under_replicated_stripes") + count(&status, "under_spread_stripes") == 0
    });
}

/// Deletes all shards in one data directory. `state` is an index into `env.data_dirs`.
///
/// Also recreates the shard directory's lock file. An administrator creates that file to confirm that the
/// directory is meant to be empty.
fn delete_shards(env: &TestEnv, state: usize) {
    let shards = env.data_dirs[state].join("shards");
    fs::remove_dir_all(&shards).expect("remove");
    fs::create_dir_all(shards.join("0")).expect("mkdir");
    fs::write(shards.join("0/lock"), b"").expect("lock");
}

fn set(env: &TestEnv, file: &str, name: &str, value: &str) {
    let mut command = Command::new("setfattr");
    command.args(["-n", name, "-v", value]).arg(env.mem(file));
    expect(command, 0);
}

#[test]
fn lost_data_dir_is_rebuilt_in_background_and_rebalanced_on_return() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    let data = Rng::new(31).bytes(LEN);
    env.kos(&["up"], 0);
    env.write("file", &data);
    env.kos(&["down"], 0);
    fs::remove_dir_all(&env.data_dirs[1]).expect("remove");

    env.kos(&["up"], 0);
    wait_for_rebuild(&env);
    assert_eq!(env.health(), Some(4), "a state directory is still missing");
    assert!(metric(&env, "kos_shards_repaired_total") >= 6, "two shards of each of three stripes");
    env.kos(&["down"], 0);

    env.kos(&["up"], 0);
    assert!(!env.data_dirs[1].exists(), "only an administrator's command may create the directory again");
    env.kos(&["disk", "replace", &env.data_dirs[1].to_string_lossy()], 0);
    wait_for("an even spread", || env.health() == Some(0));
    assert!(metric(&env, "kos_shards_moved_total") >= 6);
    assert_eq!(metric(&env, "kos_shards_bad_total"), 0, "what moves is not damaged");
    env.kos(&["down"], 0);

    fs::remove_dir_all(&env.data_dirs[2]).expect("remove");
    env.kos(&["up"], 0);
    assert!(env.read("file") == data, "another one may be lost");
    env.kos(&["down"], 0);
}

#[test]
fn emptied_data_dir_is_refilled() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    let data = Rng::new(32).bytes(LEN);
    env.kos(&["up"], 0);
    env.write("file", &data);
    env.kos(&["down"], 0);
    for state in [1, 2, 1] {
        delete_shards(&env, state);
        env.kos(&["up"], 0);
        wait_for("the rebuild", || env.health() == Some(0));
        assert!(env.read("file") == data);
        env.kos(&["down"], 0);
    }
}

#[test]
fn lost_stripes_are_reported_until_deleted() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    env.kos(&["up"], 0);
    env.write("bare", b"");
    set(&env, "bare", "user.kos.ec", "4+0");
    env.write("bare", &Rng::new(33).bytes(LEN));
    env.write("kept", &Rng::new(34).bytes(LEN));
    env.kos(&["down"], 0);
    delete_shards(&env, 1);
    env.kos(&["up"], 0);
    wait_for("the rebuild of what can be", || count(&status(&env), "under_replicated_stripes") == 3);
    assert_eq!((env.health(), metric(&env, "kos_stripes_lost")), (Some(4), 3));
    wait_for("a failed try", || metric(&env, "kos_rebuilds_failed_total") >= 3);
    let path = env.mount().join("sys/health");
    let health = crate::test_env::with_timeout("health", move || fs::read_to_string(path));
    assert!(health.starts_with("degraded: 3 stripes lack shards (3 of them lost)"), "{health}");
    let path = env.mem("bare");
    crate::test_env::with_timeout("remove", move || fs::remove_file(path));
    wait_for("health", || env.health() == Some(0));
    env.kos(&["down"], 0);
}

#[test]
fn full_data_dir_leaves_stripes_uneven_until_space_is_free() {
    // The five other directories can hold a stripe safely, but only with two shards in one of them.
    let env = TestEnv::with_data_dirs(&["one", "two", "small", "four", "five", "six"]);
    fs::create_dir(&env.data_dirs[2]).expect("mkdir");
    mount("tmpfs", &env.data_dirs[2], "tmpfs", MountFlags::empty(), Some(c"size=1m")).expect("tmpfs");
    let data = Rng::new(35).bytes(LEN);
    env.kos(&["up"], 0);
    env.write_synced("file", &data);
    wait_for("the count", || count(&status(&env), "under_spread_stripes") > 0);
    assert_eq!(env.health(), Some(4));
    assert_eq!(count(&status(&env), "under_replicated_stripes"), 0);
    // The metadata mirror reserves 64 MiB of the disk.
    mount_remount(&env.data_dirs[2], MountFlags::empty(), c"size=128m").expect("remount");
    wait_for("an even spread", || env.health() == Some(0));
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}

/// Returns true if the node's event log contains the given text.
fn events_have(env: &TestEnv, words: &str) -> bool {
    let path = env.mount().join("sys/events");
    crate::test_env::with_timeout("events", move || fs::read_to_string(path)).contains(words)
}

/// Simulates losing a stopped node's data directory by renaming it to `to`. Also discards any memory tier
/// mounted in it.
fn remove_data_dir(env: &TestEnv, state: usize, to: &str) {
    let ram = env.data_dirs[state].join("ram");
    if kos_tests::is_mounted(&ram) {
        rustix::mount::unmount(&ram, rustix::mount::UnmountFlags::DETACH).expect("unmount");
    }
    fs::rename(&env.data_dirs[state], env.root.path().join(to)).expect("rename");
}

#[test]
fn two_directories_survive_the_loss_of_either_one() {
    for lost in [0, 1] {
        let env = TestEnv::with_data_dirs(&["one", "two"]);
        env.kos(&["up"], 0);
        let (large, small) = (Rng::new(36).bytes(LEN), Rng::new(37).bytes(3000));
        env.write_synced("large", &large);
        for number in 0..50 {
            env.write_synced(&format!("small{number}"), &small);
        }
        env.kill();
        remove_data_dir(&env, lost, "away");
        env.kos(&["up"], 0);
        assert!(env.read("large") == large, "{lost} is lost");
        assert!((0..50).all(|number| env.read(&format!("small{number}")) == small), "{lost} is lost");
        // Once redundancy is restored, the node must survive losing the other directory.
        env.kos(&["disk", "replace", &env.data_dirs[lost].to_string_lossy()], 0);
        wait_for("a copy", || events_have(&env, "now has an up-to-date metadata"));
        wait_for_rebuild(&env);
        env.write_synced("later", &small);
        env.kos(&["down"], 0);
        env.kos(&["up"], 0);
        wait_for("the rebuild", || env.health() == Some(0));
        env.kos(&["down"], 0);
        remove_data_dir(&env, 1 - lost, "other");
        env.kos(&["up"], 0);
        assert!(env.read("large") == large && env.read("later") == small, "{lost} is lost");
        env.kos(&["down"], 0);
    }
}

#[test]
fn stale_mirror_never_wins_and_diverged_mirrors_are_refused() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let write = |name: &str| env.write_synced(name, &Rng::new(38).bytes(3000));
    let back = |state: usize, from: &str| {
        drop(fs::remove_dir_all(&env.data_dirs[state]));
        fs::rename(env.root.path().join(from), &env.data_dirs[state]).expect("rename");
    };
    env.kos(&["up"], 0);
    write("both");
    env.kos(&["down"], 0);
    remove_data_dir(&env, 0, "older");
    env.kos(&["up"], 0);
    write("newer");
    env.kos(&["down"], 0);
    back(0, "older");
    env.kos(&["up"], 0);
    assert_eq!((env.read("both").len(), env.read("newer").len()), (3000, 3000));
    // Wait until the metadata mirror in the data directory `one` is up to date. Match the path as well as the
    // message, because the node's first start logged the same message for the directory `two`.
    wait_for("a copy", || events_have(&env, "one/meta now has an up-to-date metadata"));
    env.kos(&["down"], 0);

    // Make the two metadata mirrors diverge: run the node with only one data directory, and then with only
    // the other.
    remove_data_dir(&env, 0, "one-apart");
    env.kos(&["up"], 0);
    write("by-two");
    env.kos(&["down"], 0);
    remove_data_dir(&env, 1, "two-apart");
    back(0, "one-apart");
    env.kos(&["up"], 0);
    write("by-one");
    env.kos(&["down"], 0);
    back(1, "two-apart");
    let bytes = [0, 1].map(|state| shard_bytes(&env.data_dirs[state]));
    let output = env.kos(&["up"], 1);
    assert!(output.contains("were used separately"), "{output}");
    assert!(env.data_dirs.iter().all(|state| mentions_path(&output, &state.join("meta"))), "{output}");
    assert_eq!([0, 1].map(|state| shard_bytes(&env.data_dirs[state])), bytes, "nothing was deleted");
    remove_data_dir(&env, 0, "given-up");
    env.kos(&["up"], 0);
    assert_eq!((env.read("newer").len(), env.read("by-two").len()), (3000, 3000));
    env.kos(&["down"], 0);
}

#[test]
fn insufficient_erasure_code_is_honored_with_a_warning() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    env.kos(&["up"], 0);
    let code = |file: &str| {
        let mut command = Command::new("getfattr");
        command.args(["--absolute-names", "--only-values", "-n", "user.kos.ec"]).arg(env.mem(file));
        expect(command, 0)
    };
    env.write("bare", b"");
    assert_eq!(code("bare"), "2+2", "of two directories");
    set(&env, "bare", "user.kos.ec", "4+2");
    env.write_synced("bare", &Rng::new(39).bytes(LEN));
    assert_eq!(code("bare"), "4+2");
    let word = "stripes would be lost if one data directory failed";
    wait_for("the warning", || env.kos(&["status"], 0).contains(word));
    env.kos(&["down"], 0);
    assert!(env.kos(&["up"], 0).contains(word));
    env.kos(&["down"], 0);
}

#[test]
fn data_dir_from_version_without_mirrors_gets_a_mirror() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let data = Rng::new(40).bytes(3000);
    env.kos(&["up"], 0);
    env.write_synced("file", &data);
    env.kos(&["down"], 0);
    fs::remove_dir_all(env.data_dirs[1].join("meta")).expect("remove");
    fs::remove_file(env.data_dirs[0].join("meta/KOSFS-EPOCHS")).expect("remove");
    fs::remove_file(env.data_dirs[0].join("meta/KOSFS-SYNCED")).expect("remove");
    fs::remove_file(env.data_dirs[0].join("log/events")).expect("remove");
    env.kos(&["up"], 0);
    wait_for("a copy", || events_have(&env, "now has an up-to-date metadata"));
    env.write_synced("later", &data);
    env.kill();
    remove_data_dir(&env, 0, "away");
    env.kos(&["up"], 0);
    assert!(env.read("file") == data && env.read("later") == data);
    env.kos(&["down"], 0);
}
