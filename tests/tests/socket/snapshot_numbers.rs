//! Tests that a snapshot is never confused with a deleted snapshot that had the same number.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use kos_tests::Daemon;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;

use crate::second_mount::SecondMount;

const NUMBERS: u8 = 2;
const LEN: usize = 200_000;

fn start() -> Daemon {
    let mut daemon = Daemon::unstarted(0);
    daemon.env.push(("KOS_TEST_SNAPSHOT_NUMBERS".into(), NUMBERS.to_string()));
    daemon.spawn();
    fs::create_dir(daemon.mem().join("dir")).expect("mkdir");
    daemon
}

/// Fills a file in place, and takes a snapshot.
fn take(writer: &Path, round: u8) {
    let file = File::options().create(true).truncate(false).write(true).open(writer.join("mem/dir/file"));
    file.and_then(|file| file.write_all_at(&vec![round; LEN], 0)).expect("write");
    fs::create_dir(writer.join(format!("snap/{round}"))).expect("takes a snapshot");
}

fn remove(writer: &Path, round: u8) {
    fs::remove_dir(writer.join(format!("snap/{round}"))).expect("deletes a snapshot");
}

/// The deleted snapshots stay open, so that the kernel keeps their inodes and pages.
fn check_reuse(writer: &Path, reader: &Path) {
    let mut opened: Vec<(u64, File)> = Vec::new();
    for round in 0..3 * NUMBERS {
        take(writer, round);
        let dir = reader.join(format!("snap/{round}/dir"));
        // A listing and a lookup introduce an inode to the kernel in different ways.
        if round % 2 == 0 {
            assert_eq!(fs::read_dir(&dir).expect("lists").count(), 1);
        }
        assert!(fs::read(dir.join("file")).expect("reads") == vec![round; LEN], "round {round}");
        let file = File::open(dir.join("file")).expect("open");
        let ino = file.metadata().expect("stat").ino();
        if let Some(earlier) = round.checked_sub(NUMBERS) {
            let ((old_ino, old_file), mut byte) = (&opened[usize::from(earlier)], [0]);
            assert_eq!(ino, *old_ino, "the number is reused");
            assert!(old_file.read_exact_at(&mut byte, 0).is_err() || byte == [earlier], "{byte:?}");
        }
        opened.push((ino, file));
        remove(writer, round);
    }
}

#[test]
fn new_snapshot_has_its_own_bytes_on_a_sole_mount() {
    let daemon = start();
    check_reuse(&daemon.mount(), &daemon.mount());
}

#[test]
fn new_snapshot_has_its_own_bytes_on_another_mount() {
    let daemon = start();
    check_reuse(&daemon.mount(), SecondMount::mount(&daemon).dir());
}

#[test]
fn descriptors_of_a_deleted_snapshot_never_reach_its_successor() {
    let daemon = start();
    let (writer, reader) = (daemon.mount(), SecondMount::mount(&daemon));
    take(&writer, 0);
    let [dir, file] =
        ["dir", "dir/file"].map(|name| File::open(reader.dir().join("snap/0").join(name)).expect("open"));
    remove(&writer, 0);
    (1..=NUMBERS).for_each(|round| take(&writer, round));
    let full = fs::create_dir(writer.join("snap/one more")).expect_err("every number is in use");
    assert_eq!(Errno::from_io_error(&full), Some(Errno::AGAIN));

    assert!(file.read_exact_at(&mut [0], 0).is_err());
    assert_eq!(openat(&dir, "file", OFlags::RDONLY, Mode::empty()).err(), Some(Errno::STALE));
}
