//! Tests of metadata backups, which allow recovery after all metadata replicas and mirrors are lost.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::{Rng, binary, wait_for};
use rustix::fs::{XattrFlags, setxattr};

use crate::back::{fill, rescue, tree};
use crate::cluster::Cluster;
use crate::place::{LEN, Place, entries, expect, names, shard_bytes};

/// Triggers a metadata backup and returns the path of the backup file in the first data directory.
fn back_up(place: &Place) -> PathBuf {
    let made = || {
        let events = fs::read_to_string(place.mount().join("sys/events")).expect("events");
        let paths = events
            .lines()
            .filter_map(|line| line.split_once("the metadata is backed up in ")?.1.split(';').next());
        paths.map(PathBuf::from).collect::<Vec<_>>()
    };
    let (before, nodes) = (made().len(), place.mount().join("nodes"));
    let own = entries(&nodes).into_iter().find(|name| !name.starts_with("node-")).expect("this machine");
    fs::write(nodes.join(own).join("ctl"), "backup\n").expect("a command");
    wait_for("a backup", || made().len() > before);
    made().pop().expect("a backup")
}

fn damage(file: &Path) {
    let mut bytes = fs::read(file).expect("reads");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).expect("damage");
}

#[test]
fn a_node_goes_on_from_a_backup_when_it_is_told_to() {
    let place = Place::new();
    place.expect(&["up"], 0);
    let (files, state) = (place.mem("files"), place.state());
    fill(&files);
    // A memory-class file, whose shards move to disk only after the backup is taken.
    fs::create_dir(files.join("memory")).expect("mkdir");
    setxattr(files.join("memory"), "user.kos.durability", b"memory", XattrFlags::empty()).expect("a class");
    place.write_synced("files/memory/file", &Rng::new(61).bytes(LEN));
    place.write_synced("gone", &Rng::new(62).bytes(LEN));
    let (before, backup) = (tree(&files), back_up(&place));
    fs::remove_file(place.mem("gone")).expect("unlink");
    place.expect(&["down"], 0);
    assert!(place.expect(&["up", "--from-backup"], 1).contains("is intact and newer than the backups"));
    // Allocate inode numbers in a later run. The backup does not know them, but they must not be reused after
    // the restore.
    place.expect(&["up"], 0);
    wait_for("its bytes to go", || shard_bytes(&state) < 3 * LEN as u64 / 4);
    place.write_synced("later", &Rng::new(63).bytes(LEN));
    let later = fs::metadata(place.mem("later")).expect("stat").ino();
    place.expect(&["down"], 0);

    let (current, to) = (state.join("meta/CURRENT"), place.root.path().join("out"));
    rescue(&place, &[&state], &to, &["--from-backup"], 4);
    assert!(tree(&to.join("mem/files")) == before && !to.join("mem/later").exists());
    fs::write(&current, "damaged").expect("damage");
    let said = place.expect(&["up"], 1);
    assert!(names(&said, &backup) && said.contains("kos up --from-backup"), "{said}");
    // Add a newer but corrupted backup, which the restore must skip.
    let newer = backup.with_file_name("tables-1-99999999");
    fs::copy(&backup, &newer).expect("copies");
    damage(&newer);
    let said = place.expect(&["up", "--from-backup"], 0);
    assert!(
        said.contains("the backup is damaged") && said.contains("meta.before-") && names(&said, &backup),
        "{said}"
    );
    assert_eq!(tree(&files), before);
    assert!(!place.mem("later").exists());
    assert_eq!(fs::read(place.mem("gone")).map_err(|e| e.raw_os_error()), Err(Some(libc::EIO)));
    fs::remove_file(place.mem("gone")).expect("unlink");
    place.write_synced("new", &Rng::new(64).bytes(LEN));
    assert!(fs::metadata(place.mem("new")).expect("stat").ino() > later);
    place.expect(&["down"], 0);
    place.expect(&["up"], 0);
    assert!(tree(&files) == before && place.read("new") == Rng::new(64).bytes(LEN));
    wait_for("good health", || place.health() == Some(0));
    place.expect(&["down"], 0);
}

#[test]
fn each_node_has_one_by_which_files_outlive_the_first_node() {
    let cluster = Cluster::start(&["6"]);
    let (place, state) = (&cluster.0, cluster.0.state());
    let files = place.mem("files");
    fill(&files);
    // Small files are stored in the metadata. Create enough that the backup needs more than one RPC message.
    let mut rng = Rng::new(65);
    for number in 0..1200 {
        fs::write(files.join(number.to_string()), rng.bytes(4000)).expect("write");
    }
    let (before, backup) = (tree(&files), back_up(place));
    let nodes = ["2", "3", "4", "5", "6"].map(|node| state.join("nodes").join(node));
    let (bytes, below) = (fs::read(&backup).expect("reads"), backup.strip_prefix(&state).expect("below"));
    assert!(
        bytes.len() > 4_500_000
            && nodes.iter().all(|node| fs::read(node.join(below)).expect("a backup") == bytes)
    );
    place.expect(&["down"], 0);

    // Rescue without the data directories of the leader and node 2, and with a corrupted backup on node 6.
    damage(&nodes[4].join(below));
    let (left, to): (Vec<&Path>, _) =
        (nodes[1..].iter().map(PathBuf::as_path).collect(), place.root.path().join("out"));
    let said = rescue(place, &left, &to, &[], 0);
    assert!(said.contains("the backup is damaged") && said.contains("0 damaged, 0 lost"), "{said}");
    assert_eq!(tree(&to.join("mem/files")), before);
    assert_eq!(entries(&to).iter().filter(|name| name.starts_with('.')).count(), 0);

    // The leader must refuse to start with empty metadata, which would make the other nodes free all their
    // shards.
    for name in ["meta", "shards"] {
        fs::remove_dir_all(state.join(name)).expect("lose it");
    }
    let said = place.expect(&["up"], 1);
    assert!(
        said.contains("has no metadata, although a backup shows") && said.contains("--from-backup"),
        "{said}"
    );
    fs::remove_file(&backup).expect("lose it");
    place.expect(&["up", "--from-backup"], 0);
    assert_eq!(tree(&files), before);
    place.expect(&["down"], 0);
}

#[test]
fn tables_that_come_back_do_not_replace_those_that_went_on_from_a_backup() {
    let (place, data) = (Place::spread(&["one", "two"]), Rng::new(66).bytes(LEN));
    place.expect(&["up"], 0);
    place.write("file", &data);
    back_up(&place);
    place.expect(&["down"], 0);
    let ([one, two], away) =
        ([0, 1].map(|nth| place.states[nth].join("meta")), place.root.path().join("away"));
    fs::remove_dir_all(one).expect("lose it");
    assert!(place.expect(&["up", "--from-backup"], 1).contains("is intact"), "the other disk has them");
    // Restore without starting the node, because a start would create a new mirror on the second disk.
    fs::rename(&two, &away).expect("rename");
    let mut go_back = Command::new(binary("fabricd"));
    go_back.arg("--from-backup").arg(place.state());
    expect(go_back, 0);
    fs::rename(&away, &two).expect("rename");
    assert!(place.expect(&["up"], 1).contains("were used separately"));
    fs::remove_dir_all(two).expect("as it says");
    place.expect(&["up"], 0);
    assert!(place.read("file") == data);
    place.expect(&["down"], 0);
}

#[test]
fn restoring_a_backup_sets_newer_shards_aside() {
    let (place, data) = (Place::new(), [67, 68, 69].map(|seed| Rng::new(seed).bytes(LEN)));
    let (state, to) = (place.state(), place.root.path().join("out"));
    place.expect(&["up"], 0);
    place.write_synced("old", &data[0]);
    back_up(&place);
    // One newer file shares its segments with the old file, and the other has segments of its own.
    for (name, bytes) in [("shared", &data[1]), ("own", &data[2])] {
        place.write_synced(name, bytes);
        place.expect(&["down"], 0);
        place.expect(&["up"], 0);
    }
    place.expect(&["down"], 0);
    let newer = place.root.path().join("meta.before-1");
    fs::rename(state.join("meta"), &newer).expect("the metadata is missing for now");
    place.expect(&["up", "--from-backup"], 0);
    assert!(place.read("old") == data[0] && entries(&place.mem("")) == ["old"]);
    wait_for("the status", || place.expect(&["status"], 0).contains("shards.before-"));
    place.expect(&["down"], 0);
    rescue(&place, &[&newer, &state], &to, &[], 0);
    assert!(
        ["old", "shared", "own"].map(|name| fs::read(to.join("mem").join(name)).expect("a file")) == data
    );
}
