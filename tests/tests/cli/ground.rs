//! Tests that the mount point is write-protected while kosfs is not mounted on it.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::place::*;

/// Returns true if a file can be created in `dir`. The tests run as root, which permission bits do not
/// restrict.
fn takes_files(dir: &Path) -> bool {
    match fs::write(dir.join("file"), "") {
        Ok(()) => fs::remove_file(dir.join("file")).is_ok(),
        Err(e) => {
            assert_eq!(e.kind(), ErrorKind::PermissionDenied, "{e}");
            false
        }
    }
}

fn mode(dir: &Path) -> u32 {
    fs::metadata(dir).expect("stat").permissions().mode() & 0o7777
}

/// Simulates a power cut: kills the node and removes its mount without any cleanup.
fn lose_power(place: &Place) {
    place.kill();
    unmount(place.mount(), UnmountFlags::DETACH).expect("unmount");
}

#[test]
fn below_the_mount_nothing_is_written() {
    let place = Place::new();
    place.expect(&["up"], 0);
    place.write_synced("file", b"words");
    lose_power(&place);
    assert!(!takes_files(&place.mount()));
    place.expect(&["up"], 0);
    assert_eq!(place.read("file"), b"words");
    place.expect(&["down"], 0);
    assert!(!place.mount().exists());

    // A pre-existing mount point becomes writable again, with its original mode, after `kos down`.
    fs::create_dir(place.mount()).expect("mkdir");
    fs::set_permissions(place.mount(), Permissions::from_mode(0o1770)).expect("chmod");
    place.expect(&["up"], 0);
    lose_power(&place);
    assert!(!takes_files(&place.mount()));
    place.expect(&["down"], 0);
    assert!(takes_files(&place.mount()) && mode(&place.mount()) == 0o1770);

    // The mount point also stays protected after a failed start.
    let (meta, aside) = (place.state().join("meta"), place.state().join("aside"));
    fs::rename(&meta, &aside).and_then(|()| fs::write(&meta, "no directory")).expect("rename");
    place.expect(&["up"], 1);
    assert!(!takes_files(&place.mount()));
    fs::remove_file(&meta).and_then(|()| fs::rename(&aside, &meta)).expect("rename");
    place.expect(&["up"], 0);
    assert_eq!(place.read("file"), b"words");
    place.expect(&["down", "--wipe"], 0);
    assert!(takes_files(&place.mount()));
}

#[test]
fn without_the_flag_its_mode_keeps_users_out() {
    let place = Place::new();
    let old = place.root.path().join("old");
    fs::create_dir(&old).expect("mkdir");
    // Use ramfs, which does not support the immutable flag.
    mount("none", &old, "ramfs", MountFlags::empty(), None).expect("ramfs");
    let dir = old.join("kos");
    fs::create_dir(&dir).expect("mkdir");
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("chmod");
    let at = dir.to_string_lossy();
    place.expect(&["up", "--mount", &at], 0);
    for pid in place.supervisors().into_iter().chain(place.pid()) {
        place.send(pid, rustix::process::Signal::KILL);
    }
    kos_tests::wait_for("the end", || place.processes().is_empty());
    unmount(&dir, UnmountFlags::DETACH).expect("unmount");
    assert_eq!(mode(&dir), 0o555);
    place.expect(&["up", "--mount", &at], 0);
    place.expect(&["down"], 0);
    assert_eq!(mode(&dir), 0o755);
}

#[test]
fn what_lies_in_the_way_goes_into_the_mount_as_it_is_said() {
    let place = Place::new();
    let dir = place.mount();
    fs::create_dir_all(dir.join("mem/results")).expect("mkdir");
    fs::write(dir.join("mem/results/one"), "written too early").expect("write");
    let said = place.expect(&["up"], 1);
    assert!(said.contains("is not empty: it holds \"mem\", "), "{said}");
    let typed = |start: &str| {
        let line = &said[said.find(start).unwrap_or_else(|| panic!("{start}: {said}"))..];
        let mut shell = Command::new("sh");
        shell.args(["-ec", line.lines().next().expect("a line")]);
        expect(shell, 0);
    };
    typed("mv ");
    place.expect(&["up"], 0);
    typed("cp ");
    assert_eq!(place.read("results/one"), b"written too early");
    place.expect(&["down"], 0);
}
