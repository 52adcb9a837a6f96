//! Tests of redundancy across a node's data directories. Stripes with missing or unevenly spread shards must
//! be counted, reported and repaired.

use std::fs;
use std::process::Command;

use kos_tests::{Rng, wait_for};
use rustix::mount::{MountFlags, mount, mount_remount};
use serde_json::Value;

use crate::place::{LEN, Place, expect, names, shard_bytes};

fn count(status: &Value, name: &str) -> u64 {
    status[name].as_u64().expect("a number")
}

/// Returns the output of `kos status --json`, whether the node is healthy or degraded.
fn status(place: &Place) -> Value {
    let code = place.health().expect("status");
    assert!(code == 0 || code == 4, "{code}");
    let mut command = place.command();
    command.args(["status", "--json", "--state"]).arg(place.state());
    let (_, said) = crate::place::run(command);
    serde_json::from_str(&said).expect("json")
}

fn metric(place: &Place, name: &str) -> u64 {
    let path = place.mount().join("sys/metrics");
    let text = crate::place::within("metrics", move || fs::read_to_string(path));
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("{name}: {text}"))
}

/// Waits until `kos status` reports no under-replicated or unevenly spread stripes.
fn rebuilt(place: &Place) {
    wait_for("rebuild", || {
        let status = status(place);
        count(&status, "under_replicated_stripes") + count(&status, "under_spread_stripes") == 0
    });
}

/// Deletes all shards of a data directory. Recreates the lock file, by which an administrator confirms that
/// the directory is meant to be empty.
fn empty(place: &Place, state: usize) {
    let shards = place.states[state].join("shards");
    fs::remove_dir_all(&shards).expect("remove");
    fs::create_dir_all(shards.join("0")).expect("mkdir");
    fs::write(shards.join("0/lock"), b"").expect("lock");
}

fn set(place: &Place, file: &str, name: &str, value: &str) {
    let mut command = Command::new("setfattr");
    command.args(["-n", name, "-v", value]).arg(place.mem(file));
    expect(command, 0);
}

#[test]
fn a_lost_state_is_rebuilt_without_a_reader_and_spread_again_when_it_is_back() {
    let place = Place::spread(&["one", "two", "three"]);
    let data = Rng::new(31).bytes(LEN);
    place.expect(&["up"], 0);
    place.write("file", &data);
    place.expect(&["down"], 0);
    fs::remove_dir_all(&place.states[1]).expect("remove");

    place.expect(&["up"], 0);
    rebuilt(&place);
    assert_eq!(place.health(), Some(4), "a state directory is still missing");
    assert!(metric(&place, "kos_shards_repaired_total") >= 6, "two shards of each of three stripes");
    place.expect(&["down"], 0);

    // The metadata no longer refers to shards in the lost directory, so the node recreates it empty.
    place.expect(&["up"], 0);
    wait_for("an even spread", || place.health() == Some(0));
    assert!(metric(&place, "kos_shards_moved_total") >= 6);
    assert_eq!(metric(&place, "kos_shards_bad_total"), 0, "what moves is not damaged");
    place.expect(&["down"], 0);

    fs::remove_dir_all(&place.states[2]).expect("remove");
    place.expect(&["up"], 0);
    assert!(place.read("file") == data, "another one may be lost");
    place.expect(&["down"], 0);
}

#[test]
fn a_state_that_comes_back_empty_is_filled_again() {
    let place = Place::spread(&["one", "two", "three"]);
    let data = Rng::new(32).bytes(LEN);
    place.expect(&["up"], 0);
    place.write("file", &data);
    place.expect(&["down"], 0);
    for state in [1, 2, 1] {
        empty(&place, state);
        place.expect(&["up"], 0);
        wait_for("the rebuild", || place.health() == Some(0));
        assert!(place.read("file") == data);
        place.expect(&["down"], 0);
    }
}

#[test]
fn lost_stripes_are_told_until_they_are_removed() {
    let place = Place::spread(&["one", "two", "three"]);
    place.expect(&["up"], 0);
    place.write("bare", b"");
    set(&place, "bare", "user.kos.ec", "4+0");
    place.write("bare", &Rng::new(33).bytes(LEN));
    place.write("kept", &Rng::new(34).bytes(LEN));
    place.expect(&["down"], 0);
    empty(&place, 1);
    place.expect(&["up"], 0);
    wait_for("the rebuild of what can be", || count(&status(&place), "under_replicated_stripes") == 3);
    assert_eq!((place.health(), metric(&place, "kos_stripes_lost")), (Some(4), 3));
    wait_for("a failed try", || metric(&place, "kos_rebuilds_failed_total") >= 3);
    let path = place.mount().join("sys/health");
    let health = crate::place::within("health", move || fs::read_to_string(path));
    assert!(health.starts_with("degraded: 3 stripes lack shards (3 of them lost)"), "{health}");
    let path = place.mem("bare");
    crate::place::within("remove", move || fs::remove_file(path));
    wait_for("health", || place.health() == Some(0));
    place.expect(&["down"], 0);
}

#[test]
fn a_full_state_leaves_stripes_unevenly_spread_until_it_has_room() {
    let place = Place::spread(&["one", "two", "small"]);
    fs::create_dir(&place.states[2]).expect("mkdir");
    mount("tmpfs", &place.states[2], "tmpfs", MountFlags::empty(), Some(c"size=1m")).expect("tmpfs");
    let data = Rng::new(35).bytes(LEN);
    place.expect(&["up"], 0);
    place.write_synced("file", &data);
    wait_for("the count", || count(&status(&place), "under_spread_stripes") > 0);
    assert_eq!(place.health(), Some(4));
    assert_eq!(count(&status(&place), "under_replicated_stripes"), 0);
    mount_remount(&place.states[2], MountFlags::empty(), c"size=64m").expect("remount");
    wait_for("an even spread", || place.health() == Some(0));
    assert!(place.read("file") == data);
    place.expect(&["down"], 0);
}

/// Returns true if the node's event log contains the given text.
fn events_have(place: &Place, words: &str) -> bool {
    let path = place.mount().join("sys/events");
    crate::place::within("events", move || fs::read_to_string(path)).contains(words)
}

/// Simulates losing a stopped node's data directory by renaming it to `to`. Also discards any memory tier
/// mounted in it.
fn take_away(place: &Place, state: usize, to: &str) {
    let ram = place.states[state].join("ram");
    if kos_tests::is_mounted(&ram) {
        rustix::mount::unmount(&ram, rustix::mount::UnmountFlags::DETACH).expect("unmount");
    }
    fs::rename(&place.states[state], place.root.path().join(to)).expect("rename");
}

#[test]
fn two_directories_survive_the_loss_of_either_one() {
    for lost in [0, 1] {
        let place = Place::spread(&["one", "two"]);
        place.expect(&["up"], 0);
        let (large, small) = (Rng::new(36).bytes(LEN), Rng::new(37).bytes(3000));
        place.write_synced("large", &large);
        for number in 0..50 {
            place.write_synced(&format!("small{number}"), &small);
        }
        place.kill();
        take_away(&place, lost, "away");
        place.expect(&["up"], 0);
        assert!(place.read("large") == large, "{lost} is lost");
        assert!((0..50).all(|number| place.read(&format!("small{number}")) == small), "{lost} is lost");
        // Once redundancy is restored, the node must survive losing the other directory.
        wait_for("a copy", || events_have(&place, "now has an up-to-date metadata"));
        rebuilt(&place);
        place.write_synced("later", &small);
        place.expect(&["down"], 0);
        place.expect(&["up"], 0);
        wait_for("the rebuild", || place.health() == Some(0));
        place.expect(&["down"], 0);
        take_away(&place, 1 - lost, "other");
        place.expect(&["up"], 0);
        assert!(place.read("large") == large && place.read("later") == small, "{lost} is lost");
        place.expect(&["down"], 0);
    }
}

#[test]
fn an_older_copy_never_wins_and_two_that_went_on_alone_are_refused() {
    let place = Place::spread(&["one", "two"]);
    let write = |name: &str| place.write_synced(name, &Rng::new(38).bytes(3000));
    let back = |state: usize, from: &str| {
        drop(fs::remove_dir_all(&place.states[state]));
        fs::rename(place.root.path().join(from), &place.states[state]).expect("rename");
    };
    place.expect(&["up"], 0);
    write("both");
    place.expect(&["down"], 0);
    take_away(&place, 0, "older");
    place.expect(&["up"], 0);
    write("newer");
    place.expect(&["down"], 0);
    back(0, "older");
    place.expect(&["up"], 0);
    assert_eq!((place.read("both").len(), place.read("newer").len()), (3000, 3000));
    // Match the path, because the log already has this event for the second directory from the first start.
    wait_for("a copy", || events_have(&place, "one/meta now has an up-to-date metadata"));
    place.expect(&["down"], 0);

    // Run the node on each directory without the other, so that the two mirrors diverge.
    take_away(&place, 0, "one-apart");
    place.expect(&["up"], 0);
    write("by-two");
    place.expect(&["down"], 0);
    take_away(&place, 1, "two-apart");
    back(0, "one-apart");
    place.expect(&["up"], 0);
    write("by-one");
    place.expect(&["down"], 0);
    back(1, "two-apart");
    let bytes = [0, 1].map(|state| shard_bytes(&place.states[state]));
    let said = place.expect(&["up"], 1);
    assert!(said.contains("were used separately"), "{said}");
    assert!(place.states.iter().all(|state| names(&said, &state.join("meta"))), "{said}");
    assert_eq!([0, 1].map(|state| shard_bytes(&place.states[state])), bytes, "nothing was deleted");
    take_away(&place, 0, "given-up");
    place.expect(&["up"], 0);
    assert_eq!((place.read("newer").len(), place.read("by-two").len()), (3000, 3000));
    place.expect(&["down"], 0);
}

#[test]
fn a_code_that_one_directory_can_lose_is_kept_and_told() {
    let place = Place::spread(&["one", "two"]);
    place.expect(&["up"], 0);
    let code = |file: &str| {
        let mut command = Command::new("getfattr");
        command.args(["--absolute-names", "--only-values", "-n", "user.kos.ec"]).arg(place.mem(file));
        expect(command, 0)
    };
    place.write("bare", b"");
    assert_eq!(code("bare"), "2+2", "of two directories");
    set(&place, "bare", "user.kos.ec", "4+2");
    place.write_synced("bare", &Rng::new(39).bytes(LEN));
    assert_eq!(code("bare"), "4+2");
    let word = "stripes would be lost if one data directory failed";
    wait_for("the warning", || place.expect(&["status"], 0).contains(word));
    place.expect(&["down"], 0);
    assert!(place.expect(&["up"], 0).contains(word));
    place.expect(&["down"], 0);
}

#[test]
fn a_state_of_a_program_without_copies_gets_them() {
    let place = Place::spread(&["one", "two"]);
    let data = Rng::new(40).bytes(3000);
    place.expect(&["up"], 0);
    place.write_synced("file", &data);
    place.expect(&["down"], 0);
    fs::remove_dir_all(place.states[1].join("meta")).expect("remove");
    fs::remove_file(place.states[0].join("meta/KOSFS-EPOCHS")).expect("remove");
    fs::remove_file(place.states[0].join("meta/KOSFS-SYNCED")).expect("remove");
    fs::remove_file(place.states[0].join("log/events")).expect("remove");
    place.expect(&["up"], 0);
    wait_for("a copy", || events_have(&place, "now has an up-to-date metadata"));
    place.write_synced("later", &data);
    place.kill();
    take_away(&place, 0, "away");
    place.expect(&["up"], 0);
    assert!(place.read("file") == data && place.read("later") == data);
    place.expect(&["down"], 0);
}
