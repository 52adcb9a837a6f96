//! Tests of metadata backups, which allow recovery after all metadata replicas and mirrors are lost.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::{Rng, binary, wait_for};
use rustix::fs::{XattrFlags, setxattr};

use crate::cluster::LocalCluster;
use crate::restore::{describe_tree, populate, rescue};
use crate::test_env::{LEN, TestEnv, entries, expect, mentions_path, shard_bytes};

/// Triggers a metadata backup and returns the path of the backup file in the first data directory.
fn back_up(env: &TestEnv) -> PathBuf {
    let made = || {
        let events = fs::read_to_string(env.mount().join("sys/events")).expect("events");
        let paths = events
            .lines()
            .filter_map(|line| line.split_once("the metadata is backed up in ")?.1.split(';').next());
        paths.map(PathBuf::from).collect::<Vec<_>>()
    };
    let (before, nodes) = (made().len(), env.mount().join("nodes"));
    let own = entries(&nodes).into_iter().find(|name| !name.starts_with("node-")).expect("this machine");
    fs::write(nodes.join(own).join("ctl"), "backup\n").expect("a command");
    wait_for("a backup", || made().len() > before);
    made().pop().expect("a backup")
}

fn corrupt(file: &Path) {
    let mut bytes = fs::read(file).expect("reads");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).expect("damage");
}

#[test]
fn node_restores_backup_only_on_request() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let (files, state) = (env.mem("files"), env.state());
    populate(&files);
    // Add a file of the `memory` durability class. Its shards are still in RAM when the backup is taken, and
    // move to disk only afterwards.
    fs::create_dir(files.join("memory")).expect("mkdir");
    setxattr(files.join("memory"), "user.kos.durability", b"memory", XattrFlags::empty()).expect("a class");
    env.write_synced("files/memory/file", &Rng::new(61).bytes(LEN));
    env.write_synced("gone", &Rng::new(62).bytes(LEN));
    let (before, backup) = (describe_tree(&files), back_up(&env));
    fs::remove_file(env.mem("gone")).expect("unlink");
    env.kos(&["down"], 0);
    assert!(env.kos(&["up", "--from-backup"], 1).contains("is intact and newer than the backups"));
    // Restart the node and create another file. The backup has no record of this file or of its inode number.
    // Even so, the node must not reuse that number after it restores the backup.
    env.kos(&["up"], 0);
    wait_for("its bytes to go", || shard_bytes(&state) < 3 * LEN as u64 / 4);
    env.write_synced("later", &Rng::new(63).bytes(LEN));
    let later = fs::metadata(env.mem("later")).expect("stat").ino();
    env.kos(&["down"], 0);

    let (current, to) = (state.join("meta/CURRENT"), env.root.path().join("out"));
    rescue(&env, &[&state], &to, &["--from-backup"], 4);
    assert!(describe_tree(&to.join("mem/files")) == before && !to.join("mem/later").exists());
    fs::write(&current, "damaged").expect("damage");
    let output = env.kos(&["up"], 1);
    assert!(mentions_path(&output, &backup) && output.contains("kos up --from-backup"), "{output}");
    // Add a newer but corrupted backup, which the restore must skip.
    let newer = backup.with_file_name("tables-1-99999999");
    fs::copy(&backup, &newer).expect("copies");
    corrupt(&newer);
    let output = env.kos(&["up", "--from-backup"], 0);
    assert!(
        output.contains("the backup is damaged")
            && output.contains("meta.before-")
            && mentions_path(&output, &backup),
        "{output}"
    );
    assert_eq!(describe_tree(&files), before);
    assert!(!env.mem("later").exists());
    assert_eq!(fs::read(env.mem("gone")).map_err(|e| e.raw_os_error()), Err(Some(libc::EIO)));
    fs::remove_file(env.mem("gone")).expect("unlink");
    env.write_synced("new", &Rng::new(64).bytes(LEN));
    assert!(fs::metadata(env.mem("new")).expect("stat").ino() > later);
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    assert!(describe_tree(&files) == before && env.read("new") == Rng::new(64).bytes(LEN));
    wait_for("good health", || env.health() == Some(0));
    env.kos(&["down"], 0);
}

#[test]
fn backups_on_every_node_survive_leader_loss() {
    let cluster = LocalCluster::start(&["6"]);
    let (env, state) = (&cluster.0, cluster.0.state());
    let files = env.mem("files");
    populate(&files);
    // Small files are stored in the metadata. Create enough that the backup needs more than one RPC message.
    let mut rng = Rng::new(65);
    for number in 0..1200 {
        fs::write(files.join(number.to_string()), rng.bytes(4000)).expect("write");
    }
    let (before, backup) = (describe_tree(&files), back_up(env));
    let nodes = ["2", "3", "4", "5", "6"].map(|node| state.join("nodes").join(node));
    let (bytes, below) = (fs::read(&backup).expect("reads"), backup.strip_prefix(&state).expect("below"));
    assert!(
        bytes.len() > 4_500_000
            && nodes.iter().all(|node| fs::read(node.join(below)).expect("a backup") == bytes)
    );
    env.kos(&["down"], 0);

    // Extract the files with `kos rescue`, using only the data directories of nodes 3 to 6. Corrupt the
    // backup on node 6 first, so that the command has to use another node's backup.
    corrupt(&nodes[4].join(below));
    let (left, to): (Vec<&Path>, _) =
        (nodes[1..].iter().map(PathBuf::as_path).collect(), env.root.path().join("out"));
    let output = rescue(env, &left, &to, &[], 0);
    assert!(output.contains("the backup is damaged") && output.contains("0 damaged, 0 lost"), "{output}");
    assert_eq!(describe_tree(&to.join("mem/files")), before);
    assert_eq!(entries(&to).iter().filter(|name| name.starts_with('.')).count(), 0);

    // Delete the leader's metadata and shards. The leader must then refuse to start, because starting with
    // empty metadata would make the other nodes free all their shards.
    for name in ["first/meta", "meta", "shards"] {
        fs::remove_dir_all(state.join(name)).expect("lose it");
    }
    let output = env.kos(&["up"], 1);
    assert!(output.contains("is a backup") && output.contains("--from-backup"), "{output}");
    fs::remove_file(&backup).expect("lose it");
    env.kos(&["up", "--from-backup"], 0);
    assert_eq!(describe_tree(&files), before);
    env.kos(&["down"], 0);
}

#[test]
fn returning_mirror_does_not_replace_restored_metadata() {
    let (env, data) = (TestEnv::with_data_dirs(&["one", "two"]), Rng::new(66).bytes(LEN));
    env.kos(&["up"], 0);
    env.write("file", &data);
    back_up(&env);
    env.kos(&["down"], 0);
    let ([one, two], away) =
        ([0, 1].map(|nth| env.data_dirs[nth].join("meta")), env.root.path().join("away"));
    fs::remove_dir_all(one).expect("lose it");
    assert!(env.kos(&["up", "--from-backup"], 1).contains("is intact"), "the other disk has them");
    // Move the second disk's metadata mirror out of the way, and then restore the backup. Run `fabricd`
    // directly for this. `kos up` would also start the node, which would create a new mirror on that disk.
    fs::rename(&two, &away).expect("rename");
    let mut restore = Command::new(binary("fabricd"));
    restore.arg("--from-backup").arg(env.state());
    expect(restore, 0);
    fs::rename(&away, &two).expect("rename");
    assert!(env.kos(&["up"], 1).contains("were used separately"));
    fs::remove_dir_all(two).expect("as it says");
    env.kos(&["up"], 0);
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}

#[test]
fn restoring_a_backup_sets_newer_shards_aside() {
    let (env, data) = (TestEnv::new(), [67, 68, 69].map(|seed| Rng::new(seed).bytes(LEN)));
    let (state, to) = (env.state(), env.root.path().join("out"));
    env.kos(&["up"], 0);
    env.write_synced("old", &data[0]);
    back_up(&env);
    // Write two files that are newer than the backup. They differ in which segment files store their shards.
    // The file named `shared` uses the same segments as the file named `old`. The file named `own` is written
    // after a restart, so it gets new segments.
    for (name, bytes) in [("shared", &data[1]), ("own", &data[2])] {
        env.write_synced(name, bytes);
        env.kos(&["down"], 0);
        env.kos(&["up"], 0);
    }
    env.kos(&["down"], 0);
    let newer = env.root.path().join("meta.before-1");
    fs::rename(state.join("meta"), &newer).expect("the metadata is missing for now");
    env.kos(&["up", "--from-backup"], 0);
    assert!(env.read("old") == data[0] && entries(&env.mem("")) == ["old"]);
    wait_for("the status", || env.kos(&["status"], 0).contains("shards.before-"));
    env.kos(&["down"], 0);
    rescue(&env, &[&newer, &state], &to, &[], 0);
    assert!(
        ["old", "shared", "own"].map(|name| fs::read(to.join("mem").join(name)).expect("a file")) == data
    );
}

#[test]
fn large_metadata_is_backed_up_incrementally() {
    let (env, mut rng) = (TestEnv::new(), Rng::new(70));
    env.kos(&["up"], 0);
    let files = env.mem("files");
    fs::create_dir(&files).expect("mkdir");
    // Files of this size are stored in the metadata.
    for number in 0..2200 {
        fs::write(files.join(number.to_string()), rng.bytes(4000)).expect("write");
    }
    let size = |backup: &Path| fs::metadata(backup).expect("a backup").len();
    corrupt(&back_up(&env));
    fs::remove_file(files.join("1")).expect("unlink");
    let full = back_up(&env);
    assert!(size(&full) > 8_800_000, "a damaged backup is not used as a base");
    fs::remove_file(files.join("2")).expect("unlink");
    env.write_synced("files/3", &rng.bytes(LEN));
    let (before, changes) = (describe_tree(&files), back_up(&env));
    assert!(size(&changes) < size(&full) / 20, "{} bytes", size(&changes));
    env.kos(&["down"], 0);

    fs::remove_dir_all(env.state().join("meta")).expect("lose it");
    let to = env.root.path().join("out");
    rescue(&env, &[&env.state()], &to, &[], 0);
    assert!(describe_tree(&to.join("mem/files")) == before);
    assert!(mentions_path(&env.kos(&["up", "--from-backup"], 0), &changes));
    assert!(describe_tree(&files) == before);
    env.kos(&["down"], 0);
}
