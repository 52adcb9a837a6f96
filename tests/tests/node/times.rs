//! Tests that mtime and ctime do not change unexpectedly, and that atime follows reads. Backup tools, git and make
//! rely on the former to detect changes, and clean-ups on the latter.

use std::fs::{self, File, FileTimes, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, SystemTime};

use kos_tests::second_mount::SecondMount;
use kos_tests::{Daemon, wait_for};
use memmap2::MmapOptions;

/// How long to wait for the kernel's cached file attributes to expire.
const CACHED: Duration = Duration::from_millis(1100);

/// Returns a file's mtime and ctime, each as seconds and nanoseconds.
fn times(path: &Path) -> [(i64, i64); 2] {
    let found = fs::metadata(path).expect("stat");
    [(found.mtime(), found.mtime_nsec()), (found.ctime(), found.ctime_nsec())]
}

#[test]
fn a_flush_changes_no_time() {
    let mut daemon = Daemon::start();
    let mem = daemon.mem();
    let files = ["small", "large", "mode", "appended"].map(|name| mem.join(name));
    for (path, len) in files.iter().zip([10, 300_000, 300_000, 10]) {
        fs::write(path, vec![1; len]).expect("write");
    }
    File::open(&mem).and_then(|dir| dir.sync_all()).expect("flush");
    for path in &files[1..] {
        OpenOptions::new()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(b"more"))
            .expect("append");
    }
    fs::set_permissions(&files[2], fs::Permissions::from_mode(0o600)).expect("chmod");
    let before = files.each_ref().map(|path| times(path));
    thread::sleep(CACHED);
    File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("flush");
    assert_eq!(files.each_ref().map(|path| times(path)), before);
    daemon.stop();
    daemon.spawn();
    assert_eq!(files.each_ref().map(|path| times(path)), before, "after a restart");
    daemon.stop();
}

/// Writes a file through a mapping and then sets its mtime, as some archive and copy tools do.
fn store_and_set_time(path: &Path, to: SystemTime) {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).expect("create");
    file.set_len(300_000).expect("extend");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; this test owns the file")]
    // SAFETY: nobody else writes this file while it is mapped.
    let mut map = unsafe { MmapOptions::new().map_mut(&file).expect("mmap") };
    map.fill(7);
    file.set_times(FileTimes::new().set_modified(to)).expect("utimensat");
    // Unmapping and closing make the kernel write back the dirty pages.
    drop((map, file));
}

#[test]
fn a_time_that_was_set_stays_after_stores_into_a_mapping() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let to = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    for (name, dir) in [("first", daemon.mem()), ("second", second.mem())] {
        let path = dir.join(name);
        store_and_set_time(&path, to);
        File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("flush");
        thread::sleep(CACHED);
        assert_eq!(fs::metadata(&path).and_then(|found| found.modified()).expect("stat"), to, "{name}");
        assert!(fs::read(&path).expect("read") == [7; 300_000], "{name}");
    }
    second.umount(false);
    store_and_set_time(&daemon.mem().join("alone"), to);
    let found = fs::metadata(daemon.mem().join("alone")).and_then(|found| found.modified());
    assert_eq!(found.expect("stat"), to, "alone");
    daemon.stop();
}

#[test]
fn reading_updates_an_old_access_time_on_all_mounts() {
    let daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let old = SystemTime::now() - Duration::from_secs(60 * 24 * 60 * 60);
    let accessed = |path: &Path| fs::metadata(path).and_then(|found| found.accessed()).expect("stat");
    let set_old =
        |file: File| file.set_times(FileTimes::new().set_accessed(old).set_modified(old)).expect("utimes");
    for (reader, observer) in [(daemon.mem(), second.mem()), (second.mem(), daemon.mem())] {
        let names = ["unread", "noatime", "restored", "read"];
        for name in names {
            fs::write(reader.join(name), b"weights").expect("write");
            set_old(OpenOptions::new().write(true).open(reader.join(name)).expect("open"));
            assert_eq!(accessed(&observer.join(name)), old);
        }
        let before = times(&observer.join("read"));
        OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NOATIME)
            .open(reader.join("noatime"))
            .expect("open");
        set_old(File::open(reader.join("restored")).expect("open"));
        fs::read(reader.join("read")).expect("read");
        wait_for("a new access time", || {
            accessed(&observer.join("read")) > old && accessed(&reader.join("read")) > old
        });
        assert_eq!(times(&observer.join("read")), before);
        assert_eq!(names.map(|name| accessed(&observer.join(name)) == old), [true, true, true, false]);
    }
}
