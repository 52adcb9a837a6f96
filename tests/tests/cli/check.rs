//! Tests of `kos check` on a standalone node. Each plants damage, and expects the checker to name it.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use kos_core::keys;
use kos_tests::{Rng, wait_for};
use kos_types::Ino;
use serde_json::Value;

use crate::test_env::{TestEnv, run};

/// Returns the sorted findings in the output of `kos check --json`, each as its kind and its path or detail.
pub(crate) fn findings((code, output): (Option<i32>, String)) -> Vec<String> {
    let mut lines: Vec<Value> =
        output.lines().map(|line| serde_json::from_str(line).expect(&output)).collect();
    assert_eq!(lines.pop().expect("a summary")["problems"], lines.len());
    assert_eq!(code, Some(i32::from(!lines.is_empty())), "{output}");
    let describe = |line: &Value| {
        Some(format!(
            "{} {}",
            line["kind"].as_str()?,
            line["path"].as_str().or_else(|| line["detail"].as_str())?
        ))
    };
    let mut found: Vec<_> = lines.iter().map(|line| describe(line).expect("a finding")).collect();
    found.sort();
    found
}

fn check(env: &TestEnv, path: &str, options: &[&str]) -> Vec<String> {
    let mut command = env.command();
    command.args(["check", "--json"]).args(options).arg(env.mount().join(path));
    findings(run(command)).iter().map(|line| line.replace(&*env.mount().to_string_lossy(), "")).collect()
}

/// Starts a node with three disks, whose first stripe belongs to `dir/file`.
fn node() -> TestEnv {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    env.kos(&["up"], 0);
    fs::create_dir(env.mem("dir")).expect("mkdir");
    env.write_synced("dir/file", &Rng::new(1).bytes(1 << 20));
    env
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).expect("list").map(|entry| entry.expect("an entry").path());
    let files = paths.flat_map(|path| if path.is_dir() { segments(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "kos")).collect()
}

/// Corrupts the first shard on a disk.
fn corrupt(env: &TestEnv, disk: usize) {
    let first = segments(&env.data_dirs[disk].join("shards")).into_iter().min().expect("a segment");
    File::options()
        .write(true)
        .open(first)
        .and_then(|file| file.write_all_at(b"damage", 100_000))
        .expect("write");
}

#[test]
fn deep_check_finds_corruption_and_has_it_repaired() {
    let both = ["exposed /mem/dir/file", "exposed /snap/s/dir/file"];
    for (path, expected) in
        [("", &both[..]), ("mem/dir", &both), ("mem/dir/file", &both), ("snap/s", &both[1..])]
    {
        let env = node();
        env.write_synced("intact", &Rng::new(2).bytes(1 << 20));
        fs::create_dir(env.mount().join("snap/s")).expect("a snapshot");
        assert_eq!(check(&env, "", &["--deep"]), [""; 0]);
        corrupt(&env, 1);
        assert_eq!(check(&env, "mem/intact", &["--deep"]), [""; 0]);
        assert_eq!(check(&env, path, &["--deep"]), expected, "{path}");
        wait_for("the repair", || fs::read(env.mount().join("sys/health")).is_ok_and(|text| text == b"ok\n"));
        assert_eq!(check(&env, "", &["--deep", "--repair"]), [""; 0], "the health was ok before the repair");
    }
}

#[test]
fn check_lists_every_lost_file() {
    let env = node();
    // These names fill the leader's queue of findings several times.
    let names: Vec<_> = (0..1500).map(|number| format!("{number:0250}")).collect();
    for name in &names {
        fs::copy(env.mem("dir/file"), env.mem(name)).expect("a clone");
    }
    env.kos(&["sync"], 0);
    (0..3).for_each(|disk| corrupt(&env, disk));
    let expected: Vec<_> = names
        .iter()
        .map(String::as_str)
        .chain(["dir/file"])
        .map(|name| format!("lost /mem/{name}"))
        .collect();
    assert_eq!(check(&env, "", &["--deep"]), expected);

    // A check whose findings nobody confirms cannot end, so it is certain to be interrupted.
    env.write_synced("intact", &Rng::new(2).bytes(8 << 20));
    let control = env.mount().join("sys/check");
    fs::write(&control, r#"{"start":{"id":1,"options":{"deep":true,"repair":false}}}"#).expect("starts");
    wait_for("the findings", || {
        fs::read_to_string(&control).expect("reads").contains("listing the affected")
    });
    fs::write(&control, r#"{"end":{"id":1}}"#).expect("ends");
    let resume = || {
        let mut command = env.command();
        command.args(["check", "--json", "--deep", "--resume"]).arg(env.mount());
        let (code, output) = run(command);
        let summary: Value = serde_json::from_str(output.lines().last().expect("a summary")).expect("JSON");
        assert_eq!(findings((code, output)).len(), expected.len());
        summary["checked"]["bytes_verified"].as_u64().expect("a count")
    };
    let [resumed, repeated] = [resume(), resume()];
    assert!(resumed < 8 << 20 && repeated > 8 << 20, "{resumed} and {repeated} bytes were read");
}

#[test]
fn check_finds_missing_shards_without_reading_them() {
    let env = node();
    env.kos(&["down"], 0);
    env.data_dirs[1..]
        .iter()
        .flat_map(|dir| segments(&dir.join("shards")))
        .for_each(|path| fs::remove_file(path).expect("remove"));
    env.kos(&["up"], 0);
    assert_eq!(check(&env, "", &[]), ["lost /mem/dir/file"]);
}

/// Opens the metadata database of a stopped node.
fn open_metadata(parent: &Path) -> rocksdb::DB {
    let mut options = rocksdb::Options::default();
    options.set_compression_type(rocksdb::DBCompressionType::None);
    rocksdb::DB::open(&options, parent.join("meta")).expect("the metadata")
}

#[test]
fn check_finds_wrong_metadata_and_a_different_mirror() {
    let env = node();
    let ino = Ino(fs::metadata(env.mem("dir/file")).expect("stat").ino());
    env.kos(&["down"], 0);
    // Each copy gets the same number of changes, so that the node takes them for equal.
    for (dir, value) in env.data_dirs.iter().zip(["same", "same", "different"]) {
        let db = open_metadata(dir);
        db.delete(keys::extent(ino, 0)).and_then(|()| db.put("unknown", value)).expect("write");
    }
    env.kos(&["up"], 0);
    let found = check(&env, "", &[]);
    assert!(found.contains(&"metadata /mem/dir/file".to_owned()), "{found:?}");
    let replicas: Vec<_> = found.iter().filter(|line| line.starts_with("replica")).collect();
    assert!(matches!(&replicas[..], [one] if one.contains("three/meta differs")), "{found:?}");
}
