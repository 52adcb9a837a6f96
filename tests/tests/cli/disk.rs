//! Tests of `kos disk`: adding and draining disks under load, and remembering them across restarts.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use kos_tests::{Rng, is_mounted, wait_for};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::Value;

use crate::place::{LEN, Place, cmdline, entries, names, shard_bytes};

/// Mounts a tmpfs to act as a new disk. Returns a path on it for a data directory, which does not exist yet.
fn disk(place: &Place, name: &str, options: &std::ffi::CStr) -> PathBuf {
    let at = place.root.path().join(name);
    fs::create_dir(&at).expect("mkdir");
    mount("tmpfs", &at, "tmpfs", MountFlags::empty(), Some(options)).expect("tmpfs");
    at.join("kosfs")
}

/// Runs `kos disk` with the given arguments and `dir`, and asserts its exit code.
fn kos_disk(place: &Place, words: &[&str], dir: &Path, code: i32) -> String {
    let dir = dir.to_str().expect("a path");
    place.on(&[&place.states[0]], &[&["disk"], words, &[dir]].concat(), code)
}

fn state_of(place: &Place, dir: &Path) -> Option<String> {
    let said = place.on(&[&place.states[0]], &["disk", "--json"], 0);
    let said: Value = serde_json::from_str(&said).expect("json");
    let disk = said["disks"].as_array()?.iter().find(|disk| disk["dir"] == *dir.to_string_lossy())?.clone();
    disk["state"].as_str().map(str::to_owned)
}

/// Starts a thread that repeatedly writes, syncs and verifies a file. Returns its stop flag and a handle that
/// yields the number of rounds.
fn program(place: &Place) -> (Arc<AtomicBool>, JoinHandle<u32>) {
    let (stop, path) = (Arc::new(AtomicBool::new(false)), place.mem("busy"));
    let stopped = Arc::clone(&stop);
    let run = move || {
        let (mut rng, mut rounds) = (Rng::new(50), 0);
        while !stopped.load(Ordering::SeqCst) {
            let data = rng.bytes(1 << 20);
            let mut file = File::create(&path).expect("create");
            file.write_all(&data).and_then(|()| file.sync_all()).expect("write");
            assert!(fs::read(&path).expect("read") == data);
            rounds += 1;
        }
        rounds
    };
    (stop, thread::spawn(run))
}

#[test]
fn a_disk_comes_and_goes_while_programs_write() {
    let place = Place::new();
    place.expect(&["up"], 0);
    let (data, pid) = (Rng::new(51).bytes(LEN), place.pid());
    place.write_synced("file", &data);
    let new = disk(&place, "new", c"size=512m");
    let (stop, program) = program(&place);
    let said = kos_disk(&place, &["add"], &new, 0);
    assert!(names(&said, &new), "{said}");
    wait_for("an even spread", || place.health() == Some(0));
    assert!(shard_bytes(&new) > 4 << 20, "half of what is there");
    wait_for("a metadata mirror", || new.join("meta/CURRENT").exists());
    assert_eq!(state_of(&place, &new).as_deref(), Some("up"));
    assert!(kos_disk(&place, &["add"], &new, 0).contains("already"));

    let said = kos_disk(&place, &["drain"], &new, 0);
    assert!(said.contains("to the other disks"), "{said}");
    wait_for("its end", || state_of(&place, &new).as_deref() == Some("gone"));
    assert!(place.on(&[&place.states[0]], &["disk"], 0).contains("can be removed"));
    assert!(entries(&new).is_empty(), "{:?}", entries(&new));
    // Retry the unmount, because children forked by concurrent tests hold this process's open files until
    // they exec.
    let at = new.parent().expect("a mount").to_owned();
    wait_for("nothing that is open there", || unmount(&at, UnmountFlags::empty()).is_ok());
    stop.store(true, Ordering::SeqCst);
    assert!(program.join().expect("no error") > 0);
    assert_eq!(place.pid(), pid, "the same daemon");
    assert!(place.read("file") == data);
    wait_for("health", || place.health() == Some(0));
    place.expect(&["down"], 0);
    // An outdated start script may still name the drained disk. The node must start without using it.
    let said = place.on(&[&place.states[0], &new], &["up"], 0);
    assert!(names(&said, &new) && said.contains("was drained"), "{said}");
    assert!(place.read("file") == data && !new.exists());
    place.expect(&["down"], 0);
}

#[test]
fn the_first_directory_is_enough_and_the_others_know_it_too() {
    let place = Place::spread(&["one", "two"]);
    let three = place.root.path().join("three");
    place.expect(&["up"], 0);
    let data = Rng::new(52).bytes(LEN);
    place.write_synced("file", &data);
    let said = kos_disk(&place, &["add"], &three, 0);
    assert!(said.contains("on the same disk"), "{said}");
    place.write_synced("later", &data);
    // The supervisor was started with two data directories, but the restarted daemon must also find the
    // third.
    place.signal(rustix::process::Signal::KILL);
    wait_for("the next daemon", || place.health() == Some(0));
    assert!(place.read("later") == data && state_of(&place, &three).as_deref() == Some("up"));
    place.expect(&["down"], 0);
    place.on(&[&place.states[0]], &["up"], 0);
    let words = cmdline(place.pid().expect("running"));
    assert_eq!(words.iter().filter(|word| **word == b"--state").count(), 3);
    wait_for("copies", || [&place.states[1], &three].iter().all(|dir| dir.join("meta/CURRENT").exists()));
    wait_for("health", || place.health() == Some(0));
    place.expect(&["down"], 0);

    fs::rename(&place.states[0], place.root.path().join("lost")).expect("rename");
    place.on(&[&place.states[0], &place.states[1]], &["up"], 0);
    assert!(place.read("file") == data && place.read("later") == data);
    assert!(state_of(&place, &three).is_some(), "the second one remembered it");
    place.expect(&["down"], 0);
}

#[test]
fn a_dead_disk_is_given_up_for_another_one() {
    let place = Place::spread(&["one", "two", "three"]);
    place.expect(&["up"], 0);
    let data = Rng::new(53).bytes(LEN);
    place.write_synced("file", &data);
    place.expect(&["down"], 0);
    fs::remove_dir_all(&place.states[1]).expect("remove");
    place.on(&[&place.states[0]], &["up"], 0);
    assert_eq!(state_of(&place, &place.states[1]).as_deref(), Some("failed"));
    let four = place.root.path().join("four");
    kos_disk(&place, &["add"], &four, 0);
    kos_disk(&place, &["drain"], &place.states[1], 0);
    wait_for("its end", || state_of(&place, &place.states[1]).as_deref() == Some("gone"));
    wait_for("health", || place.health() == Some(0));
    place.expect(&["down"], 0);
    // With redundancy restored, the data must survive the loss of another of the three disks.
    fs::remove_dir_all(&place.states[2]).expect("remove");
    place.on(&[&place.states[0]], &["up"], 0);
    assert!(place.read("file") == data);
    place.expect(&["down"], 0);
}

#[test]
fn what_cannot_be_a_disk_is_refused_by_name() {
    let place = Place::spread(&["one", "two"]);
    let [one, two, other] = ["one", "two", "other"].map(|name| place.root.path().join(name));
    let refused = |words: &[&str], dir: &Path, why: &str| {
        let said = kos_disk(&place, words, dir, 1);
        assert!(names(&said, dir) && said.contains(why), "{said}");
    };
    kos_disk(&place, &["add"], &other, 3);
    place.expect(&["up"], 0);
    assert!(place.on(&[&one], &["disk"], 0).lines().count() == 3);
    place.on(&[&one], &["disk", "add"], 2);
    fs::create_dir(&other).and_then(|()| fs::write(other.join("x"), "")).expect("somebody's file");
    refused(&["add"], &other, "is not empty");
    refused(&["add"], &one.join("below"), "one contains the other");
    refused(&["add"], &place.mem("below"), "one contains the other");
    refused(&["drain"], &one, "holds the node's identity");
    refused(&["drain"], &other, "is not a data directory of this node");
    place.expect(&["down"], 0);
    kos_disk(&place, &["drain"], &two, 3);
    assert!(place.on(&[&one], &["disk"], 3).contains("down"));
    let said = place.on(&[&one, &other], &["up"], 1);
    assert!(said.contains("kos disk add"), "{said}");
    assert!(!is_mounted(&place.mount()));
}
