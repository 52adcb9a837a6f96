//! Tests of directories with many small sealed files.

use std::fs::{self, File, Permissions};
use std::io::read_to_string;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use kos_tests::seal::unseal;
use kos_tests::{Daemon, binary, wait_for};
use rustix::io::Errno;

use crate::mount_cache::mounted;
use crate::second_mount::*;

/// More files than a mount fetches one by one before it caches whole directories.
const FILES: u64 = 1200;

fn fill(dir: &Path, count: u64) {
    fs::create_dir_all(dir).expect("mkdir");
    (0..count).for_each(|number| fs::write(dir.join(number.to_string()), number.to_string()).expect("write"));
}

fn read_all(dir: &Path, count: u64) {
    assert_eq!(fs::read_dir(dir).expect("list").count() as u64, count);
    for name in (0..count).map(|number| (number * 7919 % count).to_string()) {
        assert_eq!(fs::read_to_string(dir.join(&name)).expect("read"), name);
    }
}

fn seal_tree(dir: &Path) -> (Option<i32>, String) {
    run(Command::new(binary("kos")).args(["seal", "-r"]).arg(dir))
}

fn requests(daemon: &Daemon, act: impl FnOnce()) -> u64 {
    let before = daemon.metric("kos_mount_requests_total");
    act();
    daemon.metric("kos_mount_requests_total") - before
}

#[test]
fn files_cached_under_their_directory_stay_coherent() {
    let (mut daemon, second) = mounted(true);
    let (here, there) = (daemon.mem(), second.mem());
    fill(&here.join("set"), FILES);
    let cases = ["chmod", "unlink", "unseal", "busy"];
    cases.iter().for_each(|case| fill(&here.join(case), 3));
    // The daemon's own mount buffers closed files for some seconds, and each late commit recalls a prefetched lease.
    File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("sync");
    let sealing =
        requests(&daemon, || assert_eq!(seal_tree(&there), (Some(0), "sealed: 1212 files\n".into())));
    assert!(sealing < FILES / 2, "{sealing}");
    second.umount(false);

    let second = SecondMount::mount(&daemon);
    let there = second.mem();
    read_all(&there.join("set"), FILES);
    cases.iter().for_each(|case| drop(fs::read(there.join(case).join("0")).expect("read")));
    let [changed, unlinked, neighbour, busy] =
        cases.map(|case| File::open(there.join(case).join("1")).expect("open"));

    fs::set_permissions(here.join("chmod/1"), Permissions::from_mode(0o400)).expect("chmod");
    assert_eq!(changed.metadata().expect("fstat").mode() & 0o777, 0o400);
    let used = || rustix::fs::statvfs(&here).map(|found| found.f_files - found.f_ffree).expect("statfs");
    let before = used();
    ["unlink/1", "unlink/2"].iter().for_each(|name| fs::remove_file(here.join(name)).expect("unlink"));
    assert!(!there.join("unlink/2").exists());
    wait_for("the closed file to be freed", || used() < before);
    assert_eq!(read_to_string(unlinked).expect("read"), "1");
    wait_for("the other file to be freed", || used() == before - 2);

    assert_eq!(unseal(&here.join("busy/1")), Err(Errno::BUSY));
    wait_for("the unseal beside an open file", || unseal(&here.join("unseal/2")).is_ok());
    fs::write(here.join("unseal/2"), "newer").expect("write");
    assert_eq!(fs::read(there.join("unseal/2")).expect("read"), b"newer");
    drop((changed, neighbour, busy));
    wait_for("the unseal after the close", || unseal(&here.join("busy/1")).is_ok());
    second.umount(false);
    daemon.stop();
}

#[test]
fn sealed_photos_are_opened_again_without_requests() {
    let (mut daemon, second) = mounted(true);
    let (dir, photo) = (second.mem().join("set"), kos_tests::Rng::new(1).bytes(66_000));
    let paths: Vec<_> = (0..FILES).map(|number| dir.join(number.to_string())).collect();
    fs::create_dir(&dir).expect("mkdir");
    paths.iter().for_each(|path| {
        fs::write(daemon.mem().join("set").join(path.file_name().expect("a name")), &photo).expect("write")
    });
    assert_eq!(seal_tree(&daemon.mem()).0, Some(0));
    paths.iter().for_each(|path| assert!(fs::read(path).expect("read") == photo));
    let opens = requests(&daemon, || paths.iter().for_each(|path| drop(File::open(path).expect("open"))));
    assert!(opens < FILES / 10, "{opens}");

    let open = File::open(&paths[1]).expect("open");
    assert_eq!(unseal(&daemon.mem().join("set/1")), Err(Errno::BUSY));
    wait_for("the unseal", || unseal(&daemon.mem().join("set/2")).is_ok());
    fs::write(daemon.mem().join("set/2"), "newer").expect("write");
    assert_eq!(fs::read(&paths[2]).expect("read"), b"newer");
    drop(open);
    second.umount(false);
    daemon.stop();
}

#[test]
fn sealing_a_tree_names_the_file_that_is_being_written() {
    let (mut daemon, second) = mounted(true);
    fill(&second.mem(), 5);
    let writer = File::options().write(true).open(daemon.mem().join("3")).expect("open");
    let (code, output) = seal_tree(&second.mem());
    assert!(
        code == Some(1) && output.contains("/3: is in use") && output.contains("sealed: 4 files"),
        "{output}"
    );
    drop(writer);
    second.umount(false);
    daemon.stop();
}

#[test]
#[ignore = "soak: needs more files than a mount can lease one by one"]
fn second_epoch_needs_no_requests() {
    let count = std::env::var("KOS_DATASET_FILES").map_or(100_000, |count| count.parse().expect("a number"));
    let (mut daemon, second) = mounted(true);
    set_policy(&daemon, "names", "buffered");
    let dir = second.mem().join("set");
    let writing = requests(&daemon, || fill(&dir, count));
    let sealing = requests(&daemon, || assert_eq!(seal_tree(&dir).0, Some(0)));
    let epochs = [(); 2].map(|()| requests(&daemon, || read_all(&dir, count)));
    println!("requests for {count} files: {writing} to write, {sealing} to seal, {epochs:?} to read");
    // The count includes the mount's periodic reports.
    assert!(epochs[1] < count / 100);
    second.umount(false);
    daemon.stop();
}
