//! Tests that the mount point is write-protected while kosfs is not mounted on it.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::test_env::*;

/// Returns true if a file can be created in `dir`. The tests run as root, which permission bits do not
/// restrict.
fn is_writable(dir: &Path) -> bool {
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
pub(crate) fn lose_power(env: &TestEnv) {
    env.kill();
    unmount(env.mount(), UnmountFlags::DETACH).expect("unmount");
}

#[test]
fn unmounted_mount_point_rejects_writes() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write_synced("file", b"words");
    lose_power(&env);
    assert!(!is_writable(&env.mount()));
    env.kos(&["up"], 0);
    assert_eq!(env.read("file"), b"words");
    env.kos(&["down"], 0);
    assert!(!env.mount().exists());

    // If the mount point existed before `kos up`, then `kos down` must make it writable again and restore its
    // original mode.
    fs::create_dir(env.mount()).expect("mkdir");
    fs::set_permissions(env.mount(), Permissions::from_mode(0o1770)).expect("chmod");
    env.kos(&["up"], 0);
    lose_power(&env);
    assert!(!is_writable(&env.mount()));
    env.kos(&["down"], 0);
    assert!(is_writable(&env.mount()) && mode(&env.mount()) == 0o1770);

    // The mount point also stays protected after a failed start.
    let (meta, aside) = (env.state().join("meta"), env.state().join("aside"));
    fs::rename(&meta, &aside).and_then(|()| fs::write(&meta, "no directory")).expect("rename");
    env.kos(&["up"], 1);
    assert!(!is_writable(&env.mount()));
    fs::remove_file(&meta).and_then(|()| fs::rename(&aside, &meta)).expect("rename");
    env.kos(&["up"], 0);
    assert_eq!(env.read("file"), b"words");
    env.kos(&["down", "--wipe"], 0);
    assert!(is_writable(&env.mount()));
}

#[test]
fn mount_point_without_immutable_flag_is_protected_by_mode() {
    let env = TestEnv::new();
    let old = env.root.path().join("old");
    fs::create_dir(&old).expect("mkdir");
    // Use ramfs, which does not support the immutable flag.
    mount("none", &old, "ramfs", MountFlags::empty(), None).expect("ramfs");
    let dir = old.join("kos");
    fs::create_dir(&dir).expect("mkdir");
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("chmod");
    let at = dir.to_string_lossy();
    env.kos(&["up", "--mount", &at], 0);
    for pid in env.supervisors().into_iter().chain(env.pid()) {
        env.send(pid, rustix::process::Signal::KILL);
    }
    kos_tests::wait_for("the end", || env.processes().is_empty());
    unmount(&dir, UnmountFlags::DETACH).expect("unmount");
    assert_eq!(mode(&dir), 0o555);
    env.kos(&["up", "--mount", &at], 0);
    env.kos(&["down"], 0);
    assert_eq!(mode(&dir), 0o755);
}

#[test]
fn suggested_commands_move_stray_files_into_the_mount() {
    let env = TestEnv::new();
    let dir = env.mount();
    fs::create_dir_all(dir.join("mem/results")).expect("mkdir");
    fs::write(dir.join("mem/results/one"), "written too early").expect("write");
    let output = env.kos(&["up"], 1);
    assert!(output.contains("is not empty: it holds \"mem\", "), "{output}");
    let typed = |start: &str| {
        let line = &output[output.find(start).unwrap_or_else(|| panic!("{start}: {output}"))..];
        let mut shell = Command::new("sh");
        shell.args(["-ec", line.lines().next().expect("a line")]);
        expect(shell, 0);
    };
    typed("mv ");
    env.kos(&["up"], 0);
    typed("cp ");
    assert_eq!(env.read("results/one"), b"written too early");
    env.kos(&["down"], 0);
}
