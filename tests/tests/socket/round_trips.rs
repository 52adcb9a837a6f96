//! Tests of the ways in which a client mount saves requests: leases that arrive in responses, prefetching,
//! read-ahead and buffered attribute changes. None of them may change what a program sees.

use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use kos_tests::seal::{SEAL, unseal};
use kos_tests::{Daemon, Rng, wait_for};
use rustix::fs::{XattrFlags, setxattr};

use crate::mount_cache::{describe, mounted};
use crate::second_mount::*;

const FILES: u64 = 300;

/// Returns the average number of requests to the leader for each call of `act`.
fn requests_per_file(daemon: &Daemon, act: impl Fn(&str)) -> f64 {
    let before = daemon.metric("kos_mount_requests_total");
    (0..FILES).for_each(|number| act(&(number * 7 % FILES).to_string()));
    (daemon.metric("kos_mount_requests_total") - before) as f64 / FILES as f64
}

/// Writes a file and sets its attributes before closing it, as tar does.
fn unpack(path: &Path, contents: &str) -> File {
    let mut file = File::create_new(path).expect("create");
    file.write_all(contents.as_bytes()).expect("write");
    file.set_modified(UNIX_EPOCH + Duration::from_secs(1000)).expect("futimens");
    fchown(&file, Some(0), Some(7)).expect("fchown");
    file.set_permissions(Permissions::from_mode(0o640)).expect("fchmod");
    file
}

fn attributes(path: &Path) -> (u32, u32, i64) {
    let found = fs::metadata(path).expect("stat");
    (found.mode() & 0o7777, found.gid(), found.mtime())
}

#[test]
fn small_files_take_few_requests() {
    let (mut daemon, writer) = mounted(true);
    fs::create_dir(writer.mem().join("set")).expect("mkdir");
    // Expect fewer than four requests per file: one to create it, one to commit its data and, on a slow
    // machine, one to close it.
    let writes = requests_per_file(&daemon, |name| drop(unpack(&writer.mem().join("set").join(name), name)));
    assert!(writes < 3.9, "{writes}");
    writer.umount(false);

    let reader = SecondMount::mount(&daemon);
    let dir = reader.mem().join("set");
    let reads = requests_per_file(&daemon, |name| {
        assert_eq!(attributes(&dir.join(name)), (0o640, 7, 1000));
        assert_eq!(fs::read_to_string(dir.join(name)).expect("read"), name);
    });
    assert!(reads < 0.9, "{reads}");
    let removals = requests_per_file(&daemon, |name| fs::remove_file(dir.join(name)).expect("unlink"));
    assert!(removals < 1.9, "{removals}");
    reader.umount(false);
    daemon.stop();
}

#[test]
fn quota_costs_requests_only_near_its_limit_and_is_kept_exactly() {
    let (mut daemon, writer) = mounted(true);
    let [free, limited] = ["free", "limited"].map(|name| writer.mem().join(name));
    fs::create_dir(&free).and_then(|()| fs::create_dir(&limited)).expect("mkdir");
    let limit = |text: &str| setxattr(&limited, "trusted.kos.quota", text.as_bytes(), XattrFlags::empty());
    let write = |dir: &Path, name: &str| fs::write(dir.join(name), [1; 1000]).expect("write");
    limit("bytes=1G inodes=100K").expect("a quota");
    let without = requests_per_file(&daemon, |name| write(&free, name));
    let with = requests_per_file(&daemon, |name| write(&limited, name));
    assert!(with < without + 0.9, "{with} requests with a quota, {without} without");

    // These writes start on credit, and end at the limit.
    let (block, mut written) = (vec![1; 200 << 10], FILES * 1000);
    limit("bytes=260M").expect("a quota");
    let error = (0..1400).find_map(|number| {
        let result = fs::write(limited.join(format!("block{number}")), &block);
        written += result.as_ref().map_or(0, |()| block.len() as u64);
        result.err()
    });
    assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::EDQUOT));
    assert!((260 << 20) - written < block.len() as u64, "{written}");
    writer.umount(false);
    daemon.stop();
}

#[test]
fn prefetched_files_are_never_stale() {
    let (mut daemon, second) = mounted(true);
    let path = |root: &Path, number: u32| root.join(format!("set/{number}"));
    let (here, there) = (daemon.mem(), second.mem());
    fs::create_dir(here.join("set")).expect("mkdir");
    (0..40).for_each(|number| fs::write(path(&here, number), "old").expect("write"));
    wait_for("the seal", || setxattr(path(&here, 30), SEAL, b"1", XattrFlags::empty()).is_ok());
    assert_eq!(fs::read_dir(there.join("set")).expect("list").count(), 40);
    (0..20).for_each(|number| assert_eq!(fs::read(path(&there, number)).expect("read"), b"old"));

    wait_for("the prefetched file to be closed", || unseal(&path(&here, 30)).is_ok());
    let unflushed = [30, 31].map(|number| {
        let file = File::options().write(true).open(path(&here, number)).expect("open");
        file.write_all_at(b"newer", 0).expect("write");
        file
    });
    fs::set_permissions(path(&here, 32), Permissions::from_mode(0o600)).expect("chmod");
    fs::rename(path(&here, 33), path(&here, 34)).expect("rename");
    fs::remove_file(path(&here, 35)).expect("unlink");
    assert_eq!(describe(&there, Path::new("set")), describe(&here, Path::new("set")));
    drop(unflushed);
    second.umount(false);
    daemon.stop();
}

#[test]
fn buffered_attribute_changes_are_visible_and_keep_their_order() {
    let (mut daemon, second) = mounted(true);
    let both = |name| [second.mem(), daemon.mem()].map(|dir| attributes(&dir.join(name)));
    let [open, mut written, truncated, setuid] =
        ["open", "written", "truncated", "setuid"].map(|name| unpack(&second.mem().join(name), name));
    written.write_all(b"more").expect("write");
    truncated.set_len(0).expect("ftruncate");
    setuid.set_permissions(Permissions::from_mode(0o4750)).expect("fchmod");
    assert_eq!([both("open"), both("setuid")], [[(0o640, 7, 1000); 2], [(0o4750, 7, 1000); 2]]);
    for (mode, gid, mtime) in [both("written"), both("truncated")].concat() {
        assert!((mode, gid) == (0o640, 7) && mtime > 1000, "{mode:o} {gid} {mtime}");
    }
    drop((open, written, truncated, setuid));
    second.umount(false);
    daemon.stop();
}

#[test]
fn sequential_reader_sees_writes_just_ahead_of_it() {
    const READ: usize = 10_000;
    let (mut daemon, second) = mounted(true);
    let mut data = Rng::new(3).bytes(1000 * READ);
    fs::write(daemon.mem().join("file"), &data).expect("write");
    let writers = [daemon.mem(), second.mem()]
        .map(|dir| File::options().write(true).open(dir.join("file")).expect("open"));
    let (mut reader, mut found) = (File::open(second.mem().join("file")).expect("open"), [0; READ]);
    let before = daemon.metric("kos_mount_requests_total");
    for (count, off) in (0..data.len()).step_by(READ).enumerate() {
        if count % 201 == 200 {
            data[off + 5] ^= 1;
            writers[count % 2].write_all_at(&data[off..off + 6], off as u64).expect("write");
        }
        reader.read_exact(&mut found).expect("read");
        assert!(found == data[off..off + READ], "at {off}");
    }
    let requests = daemon.metric("kos_mount_requests_total") - before;
    assert!(requests < 500, "{requests} requests for 1000 reads");
    drop((writers, reader));
    second.umount(false);
    daemon.stop();
}
