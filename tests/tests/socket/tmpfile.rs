//! Tests of `O_TMPFILE` files and open but unlinked files with two mounts.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};

use kos_tests::tmpfile::{BACKEND_ENV, link, native_backend, open_tmpfile};
use kos_tests::{Daemon, Rng, caches, wait_for};

use crate::second_mount::*;

fn mounts() -> (Daemon, SecondMount) {
    let daemon = Daemon::with_tmpfile_support();
    let second = SecondMount::mount_with(&daemon, "", &format!("session={}", native_backend()));
    (daemon, second)
}

fn inodes(daemon: &Daemon) -> u64 {
    let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
    let found = usage.lines().find_map(|line| line.strip_prefix("inodes_used "));
    found.expect("inodes").parse().expect("a number")
}

#[test]
fn linked_tmpfile_is_visible_on_other_mount() {
    let (mut daemon, second) = mounts();
    let before = inodes(&daemon);
    let bytes = Rng::new(1).bytes(5 << 20);
    for (nth, (maker, other)) in
        [(daemon.mem(), second.mem()), (second.mem(), daemon.mem())].into_iter().enumerate()
    {
        let name = nth.to_string();
        // Make both mounts cache that the name does not exist.
        assert!(!other.join(&name).exists() && !maker.join(&name).exists());
        let mut file = open_tmpfile(&maker).expect("O_TMPFILE");
        file.write_all(&bytes).expect("write");
        assert_eq!(fs::read_dir(&other).expect("list").count(), nth);
        link(&file, &maker.join(&name)).expect("link");
        assert!(fs::read(other.join(&name)).expect("read") == bytes);
        // Change the directory through the other mount. That mount must still see later writes to the
        // `O_TMPFILE` descriptor.
        fs::write(other.join("more"), b"x")
            .and_then(|()| fs::remove_file(other.join("more")))
            .expect("names");
        file.write_all_at(b"changed", 0).expect("write");
        assert_eq!(fs::read(other.join(&name)).expect("read")[..7], *b"changed");
    }
    for name in ["0", "1"] {
        let open = fs::File::open(daemon.mem().join(name)).expect("open");
        fs::remove_file(second.mem().join(name)).expect("remove");
        assert_eq!(open.metadata().expect("stat").nlink(), 0);
    }
    wait_for("the inodes to be freed", || {
        caches::drop_unused_inodes();
        inodes(&daemon) == before
    });
    second.umount(false);
    daemon.stop();
}

/// When a mount process is killed, the daemon must free the nameless files that only this mount had open.
/// That covers both `O_TMPFILE` files and unlinked files.
#[test]
fn killed_mounts_unnamed_files_are_freed() {
    let (mut daemon, second) = mounts();
    let before = inodes(&daemon);
    let process = mount_pid(&daemon);
    let nameless = open_tmpfile(&second.mem()).expect("O_TMPFILE");
    nameless.write_all_at(&[7; 100_000], 0).expect("write");
    nameless.sync_all().expect("fsync");
    let named = open_tmpfile(&second.mem()).expect("O_TMPFILE");
    named.write_all_at(b"named", 0).expect("write");
    named.sync_all().expect("fsync");
    link(&named, &second.mem().join("named")).expect("link");
    let unlinked = fs::File::create(second.mem().join("unlinked")).expect("create");
    fs::remove_file(second.mem().join("unlinked")).expect("unlink");
    // This unlinked file must survive, because the other mount also has it open.
    fs::write(second.mem().join("shared"), b"shared").expect("write");
    let [here, there] =
        [daemon.mem(), second.mem()].map(|dir| fs::File::open(dir.join("shared")).expect("open"));
    fs::remove_file(second.mem().join("shared")).expect("unlink");
    assert_eq!(inodes(&daemon), before + 4);
    destroy_mount(process);
    drop((nameless, named, unlinked, there));
    wait_for("the inodes to be freed", || inodes(&daemon) == before + 2);
    assert_eq!(fs::read(daemon.mem().join("named")).expect("read"), b"named");
    let mut found = [0; 6];
    here.read_exact_at(&mut found, 0).expect("it is open here");
    assert_eq!(&found, b"shared");
    drop(here);
    wait_for("the last inode's end", || inodes(&daemon) == before + 1);
    daemon.stop();
}

/// Files that a second mount has open, linked or not, must survive a daemon restart.
#[test]
fn open_tmpfiles_survive_daemon_restart() {
    let (mut daemon, second) = mounts();
    let before = inodes(&daemon);
    let [nameless, named] = [0, 1].map(|_| {
        let mut file = open_tmpfile(&second.mem()).expect("O_TMPFILE");
        file.write_all(b"bytes").and_then(|()| file.sync_all()).expect("write");
        file
    });
    link(&named, &second.mem().join("named")).expect("link");
    daemon.kill();
    daemon.spawn();
    link(&nameless, &second.mem().join("late")).expect("it is still open");
    assert_eq!(fs::read(daemon.mem().join("late")).expect("read"), b"bytes");
    named.write_all_at(b"later", 0).expect("write");
    assert_eq!(fs::read(daemon.mem().join("named")).expect("read"), b"later");
    // Creating unnamed files still works after the restart.
    let again = open_tmpfile(&second.mem()).expect("O_TMPFILE");
    link(&again, &second.mem().join("again")).expect("link");
    drop((nameless, named, again));
    wait_for("the inodes", || inodes(&daemon) == before + 3);
    second.umount(false);
    daemon.stop();
}

/// An unlinked file that is open on a client mount must survive a daemon crash and restart.
///
/// At first, the new daemon knows only which files are open on its own embedded mount. It must not conclude
/// that all other unlinked files are unused.
#[test]
fn unlinked_files_open_on_other_mount_survive_hot_restart() {
    let mut daemon = Daemon::unstarted(0);
    // Use the `dev` backend, because an io_uring mount does not survive a daemon crash.
    daemon.env.push((BACKEND_ENV.into(), "dev".into()));
    daemon.enable_supervisor();
    daemon.spawn();
    let second = SecondMount::mount(&daemon);
    let before = inodes(&daemon);
    let names = ["removed-there", "removed-here"];
    let open = names.map(|name| {
        fs::write(second.mem().join(name), name).expect("write");
        fs::File::open(second.mem().join(name)).expect("open")
    });
    fs::remove_file(second.mem().join(names[0])).expect("unlink");
    fs::remove_file(daemon.mem().join(names[1])).expect("unlink");
    open.iter().for_each(|file| file.sync_all().expect("fsync"));
    daemon.crash();
    // A file that is unlinked just after the restart must survive too.
    fs::write(daemon.mem().join("late"), "late").expect("write");
    let late = fs::File::open(second.mem().join("late")).expect("open");
    fs::remove_file(daemon.mem().join("late")).expect("unlink");
    for (file, name) in open.iter().chain([&late]).zip(names.iter().chain([&"late"])) {
        let mut found = vec![0; name.len()];
        file.read_exact_at(&mut found, 0).expect("it is open");
        assert_eq!(found, name.as_bytes());
        assert_eq!(file.metadata().expect("stat").nlink(), 0);
    }
    drop((open, late));
    wait_for("the inodes to be freed", || {
        caches::drop_unused_inodes();
        inodes(&daemon) == before
    });
    second.umount(false);
    daemon.stop();
}

#[test]
fn unlinked_file_open_on_other_mount_survives_clean_restart() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let (before, bytes) = (inodes(&daemon), Rng::new(1).bytes(100_000));
    fs::write(daemon.mem().join("file"), &bytes).expect("write");
    let file = fs::File::open(second.mem().join("file")).expect("open");
    fs::remove_file(daemon.mem().join("file")).expect("unlink");
    // After the second start, the daemon has inherited the unlinked file.
    for _ in 0..2 {
        daemon.stop();
        daemon.spawn();
        assert_eq!(file.metadata().expect("stat").nlink(), 0);
    }
    let mut found = vec![0; bytes.len()];
    file.read_exact_at(&mut found, 0).expect("it is open");
    assert!(found == bytes);
    drop(file);
    wait_for("the inode to be freed", || {
        caches::drop_unused_inodes();
        inodes(&daemon) == before
    });
    second.umount(false);
    daemon.stop();
}
