//! Tests with a disk that other programs fill completely. Errors must be temporary, and no acknowledged write
//! may be lost.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use kos_tests::second_mount::SecondMount;
use kos_tests::{Daemon, Rng, is_mounted, wait_for};
use rustix::fs::XattrFlags;

const DISK_BYTES: u64 = 256 << 20;
const MIB: usize = 1 << 20;

fn put(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn contents(number: u64) -> Vec<u8> {
    Rng::new(number).bytes(8 * MIB)
}

fn health(daemon: &Daemon) -> String {
    fs::read_to_string(daemon.mount().join("sys/health")).expect("health")
}

/// Returns the data directory's file sizes and the daemon's metrics, for failure messages.
fn sizes(daemon: &Daemon) -> String {
    let du = Command::new("du").args(["-a", "--apparent-size", "-k"]).arg(daemon.state()).output();
    let metrics = fs::read_to_string(daemon.mount().join("sys/metrics")).expect("metrics");
    format!("{}\n{metrics}", String::from_utf8_lossy(&du.expect("du").stdout))
}

/// Fills the daemon's disk completely with an unrelated file, and returns that file's path.
fn fill(daemon: &Daemon) -> PathBuf {
    let path = daemon.state().join("foreign");
    let mut file = File::create(&path).expect("create");
    for block in [MIB, 4096, 1] {
        while let Ok(()) = file.write_all(&vec![1; block]) {}
    }
    path
}

#[test]
fn node_recovers_after_disk_is_filled_externally() {
    let mut daemon = Daemon::on_disk(DISK_BYTES);
    let (kept, late) = (daemon.mem().join("kept"), daemon.mem().join("late"));
    put(&kept, &contents(1)).expect("free space");
    // This write is accepted into the buffer while the disk still has space.
    let mut file = File::create(&late).expect("create");
    file.write_all(&contents(2)).expect("free space");
    let foreign = fill(&daemon);
    assert_eq!(file.sync_all().expect_err("the disk is full").kind(), ErrorKind::StorageFull);
    assert_eq!(
        put(&daemon.mem().join("new"), b"x").expect_err("the disk is full").kind(),
        ErrorKind::StorageFull
    );
    assert!(fs::read(&kept).expect("reads need none") == contents(1));
    assert!(fs::read(&late).expect("from memory") == contents(2));
    // Set large extended attributes until the metadata store runs out of space.
    let set = |number: u64| {
        let name = format!("user.{number}");
        rustix::fs::setxattr(&kept, name, &[7; 60_000], XattrFlags::empty())
    };
    let set_before = (0..4096).take_while(|&number| {
        let done = set(number);
        assert!(done.is_ok() || done == Err(rustix::io::Errno::NOSPC), "{done:?}");
        done.is_ok()
    });
    assert!(set_before.count() < 1000, "the metadata is on that disk too");
    wait_for("health", || health(&daemon).starts_with("degraded"));
    assert!(fs::read(&kept).expect("reads need none") == contents(1));

    fs::remove_file(foreign).expect("remove");
    // Retry fsync until it succeeds, collecting its errors for the failure message.
    let mut refused = Vec::new();
    let in_time = (0..6000).any(|_| {
        let synced = file.sync_all();
        thread::sleep(Duration::from_millis(10));
        refused.extend(synced.as_ref().err().map(ToString::to_string));
        refused.dedup();
        synced.is_ok()
    });
    assert!(in_time, "{refused:?}\n{}", sizes(&daemon));
    // Check that the retries did not pile up shards. With parity, each of the two 8 MiB files takes 12 MiB.
    // Allow another 12 MiB for the shards of one failed commit, which are not freed until a restart.
    let shards: u64 =
        daemon.segments().iter().map(|path| fs::metadata(path).expect("segment").blocks() * 512).sum();
    assert!(shards < 39 << 20, "{refused:?}\n{}", sizes(&daemon));
    wait_for("metadata", || set(0).is_ok());
    wait_for("health", || health(&daemon) == "ok\n");
    put(&daemon.mem().join("new"), b"x").expect("free space");
    let events = fs::read_to_string(daemon.mount().join("sys/events")).expect("events");
    assert!(events.contains(" unflushed cannot flush inode "), "{events}");
    drop(file);
    daemon.kill();
    daemon.spawn();
    for (path, number) in [(&kept, 1), (&late, 2)] {
        assert!(fs::read(path).expect("read") == contents(number), "{number}");
    }
    daemon.stop();
}

/// A recall by the other mount would discard the writes, so `close` must not have succeeded.
#[test]
fn close_reports_a_full_disk_while_another_mount_exists() {
    let mut daemon = Daemon::on_disk(DISK_BYTES);
    let second = SecondMount::mount(&daemon);
    let path = daemon.mem().join("late");
    let mut file = File::create(&path).expect("create");
    file.write_all(&contents(2)).expect("free space");
    let foreign = fill(&daemon);
    assert_eq!(crate::errors::close(file).expect_err("the disk is full").kind(), ErrorKind::StorageFull);
    fs::remove_file(foreign).expect("remove");
    wait_for("the flush", || File::open(&path).and_then(|file| file.sync_all()).is_ok());
    assert!(fs::read(second.mem().join("late")).expect("read") == contents(2));
    second.umount(false);
    daemon.stop();
}

/// On a full disk, some threads call fsync while other threads make changes that fail with `ENOSPC`. This
/// must not leave the metadata log permanently failed. Changes must succeed again once space is free.
#[test]
fn node_recovers_from_concurrent_fsyncs_on_full_disk() {
    const PROGRAMS: u8 = 6;
    /// Number of `ENOSPC` errors that each thread provokes per round.
    const REFUSED: u32 = 20;
    let mut daemon = Daemon::on_disk(DISK_BYTES);
    let mem = daemon.mem();
    let path = |program: u8| mem.join(program.to_string());
    // Use large extended attributes, because they are written to the metadata store immediately.
    let change = |program: u8, number: u64| -> std::io::Result<()> {
        let file = File::open(path(program))?;
        rustix::fs::fsetxattr(
            &file,
            format!("user.{}", number % 100),
            &[program; 50_000],
            XattrFlags::empty(),
        )?;
        file.sync_all()
    };
    for program in 0..PROGRAMS {
        put(&path(program), &[program]).expect("free space");
    }
    for _ in 0..3 {
        let foreign = fill(&daemon);
        thread::scope(|scope| {
            for program in 0..PROGRAMS {
                let change = &change;
                scope.spawn(move || {
                    let (mut number, mut refused) = (0, 0);
                    while refused < REFUSED {
                        number += 1;
                        if let Err(e) = change(program, number) {
                            assert_eq!(e.kind(), ErrorKind::StorageFull, "{e}");
                            refused += 1;
                            thread::sleep(Duration::from_millis(1));
                        }
                    }
                });
            }
        });
        fs::remove_file(foreign).expect("remove");
        for program in 0..PROGRAMS {
            wait_for("free space", || change(program, 0).is_ok());
        }
    }
    daemon.kill();
    daemon.spawn();
    for program in 0..PROGRAMS {
        assert_eq!(fs::read(path(program)).expect("read"), [program]);
    }
    daemon.stop();
}

#[test]
fn admitted_write_is_flushed_after_the_free_space_has_shrunk_into_the_reserve() {
    let daemon = Daemon::on_disk(DISK_BYTES);
    let (path, data) = (daemon.mem().join("admitted"), Rng::new(1).bytes(3 * MIB));
    let mut file = File::create(&path).expect("create");
    file.write_all(&data).expect("free space");
    // The reserve is a little more than 64 MiB.
    let disk = rustix::fs::statvfs(daemon.state()).expect("statvfs");
    let surplus = (disk.f_bavail * disk.f_frsize) as usize - 62 * MIB;
    fs::write(daemon.state().join("foreign"), vec![1; surplus]).expect("write");
    file.sync_all().expect("the write was admitted");
    assert!(fs::read(&path).expect("read") == data);
    let refused = || put(&daemon.mem().join("new"), &data).is_err_and(|e| e.kind() == ErrorKind::StorageFull);
    wait_for("new writes to be refused", refused);
}

#[test]
fn ballast_lets_files_be_deleted_from_a_disk_that_other_software_has_filled() {
    let mut daemon = Daemon::on_disk(800 << 20);
    let (dir, ballast) = (daemon.mem().join("dir"), daemon.state().join("meta/KOSFS-BALLAST"));
    let has_ballast = || fs::metadata(&ballast).is_ok_and(|file| file.blocks() * 512 >= 96 << 20);
    fs::create_dir(&dir).expect("mkdir");
    put(&dir.join("file"), &contents(1)).expect("free space");
    wait_for("the ballast", has_ballast);
    let foreign = fill(&daemon);
    wait_for("the release of the ballast", || !ballast.exists());
    let refused = fs::create_dir(dir.join("new")).expect_err("the space is for deletions");
    assert_eq!(refused.kind(), ErrorKind::StorageFull);
    fs::remove_dir_all(&dir).expect("deletes");
    fs::remove_file(foreign).expect("remove");
    wait_for("a new ballast", has_ballast);
    fs::create_dir(&dir).expect("mkdir");
    daemon.stop();
}

#[test]
fn shutdown_on_full_disk_unmounts_and_reports_failure() {
    let mut daemon = Daemon::on_disk(DISK_BYTES);
    let (kept, late) = (daemon.mem().join("kept"), daemon.mem().join("late"));
    put(&kept, &contents(1)).expect("free space");
    let mut file = File::create(&late).expect("create");
    file.write_all(&contents(2)).expect("free space");
    let foreign = fill(&daemon);
    // A close starts the flush, so it must come after the disk is full.
    drop(file);
    assert!(!daemon.try_stop().success(), "not all was flushed");
    assert!(!is_mounted(&daemon.mount()), "gone all the same");
    fs::remove_file(foreign).expect("remove");
    daemon.spawn();
    assert!(fs::read(&kept).expect("read") == contents(1), "what was acked is there");
    let mut found = Vec::new();
    File::open(&late).and_then(|mut f| f.read_to_end(&mut found)).expect("read");
    assert!(found.is_empty() || found == contents(2), "a commit or none: {} bytes", found.len());
    daemon.stop();
}
