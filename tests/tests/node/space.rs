//! Tests of full disks and exhausted quotas. The call that needs the space must fail with `ENOSPC` or
//! `EDQUOT`, and data from earlier successful writes must not be lost.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use kos_tests::second_mount::SecondMount;
use kos_tests::{Daemon, Rng, wait_for};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate};

const MIB: usize = 1 << 20;

fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> i32 {
    result.expect_err("refused").raw_os_error().expect("errno")
}

/// Writes `block` repeatedly until a write fails. Returns the number of successful writes and the errno.
fn fill(file: &mut File, max: usize, block: &[u8]) -> (usize, i32) {
    for done in 0..max {
        if let Err(e) = file.write_all(block) {
            return (done, e.raw_os_error().expect("errno"));
        }
    }
    panic!("{max} MiB were taken");
}

fn quota(path: &Path, name: &str, value: &str) {
    rustix::fs::setxattr(path, name, value.as_bytes(), XattrFlags::empty()).expect("quota");
}

#[test]
fn full_pool_refuses_write_and_keeps_accepted_data() {
    let mut daemon = Daemon::on_disk(500 * MIB as u64);
    let mem = daemon.mem();
    let mut rng = Rng::new(1);
    let block = rng.bytes(MIB);
    fs::write(mem.join("small"), "kept").expect("write");
    let mut file = File::create(mem.join("big")).expect("create");
    let (taken, error) = fill(&mut file, 1000, &block);
    assert_eq!(error, libc::ENOSPC);
    assert!(taken > 100, "refused after {taken} MiB of a disk of 500");
    // Space was reserved for every accepted write, so fsync must succeed.
    file.sync_all().expect("fsync");
    drop(file);
    // Other large writes fail too, but deleting a file always works.
    let mut other = File::create(mem.join("other")).expect("create");
    assert_eq!(errno(other.write_all(&vec![1; 64 * MIB])), libc::ENOSPC);
    drop(other);
    fs::remove_file(mem.join("other")).expect("unlink");
    daemon.kill();
    daemon.spawn();
    assert_eq!(fs::read(mem.join("small")).expect("reads"), b"kept");
    let big = File::open(mem.join("big")).expect("open");
    assert!(big.metadata().expect("stat").len() >= (taken * MIB) as u64);
    let mut found = vec![0; MIB];
    for at in 0..taken {
        big.read_exact_at(&mut found, (at * MIB) as u64).expect("read");
        assert!(found == block, "MiB {at}");
    }
    drop(big);
    // Deleting a file makes its space available to new writes.
    fs::remove_file(mem.join("big")).expect("unlink");
    let mut again = File::create(mem.join("again")).expect("create");
    for _ in 0..taken / 2 {
        // Retry, because the kernel reports the deleted file's last close asynchronously.
        wait_for("free space", || again.write_all(&block).is_ok());
    }
    again.sync_all().expect("fsync");
}

#[test]
fn a_quota_refuses_the_write_that_grows() {
    let daemon = Daemon::start();
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    quota(&dir, "trusted.kos.quota", "bytes=10M inodes=4");
    let block = Rng::new(2).bytes(MIB);
    let mut file = File::create(dir.join("f")).expect("create");
    assert_eq!(fill(&mut file, 20, &block), (10, libc::EDQUOT));
    file.sync_all().expect("fsync");
    // Overwriting existing data needs no additional quota.
    let newer = Rng::new(3).bytes(MIB);
    for at in 0..10 {
        file.write_all_at(&newer, (at * MIB) as u64).expect("overwrite");
    }
    file.sync_all().expect("fsync");
    assert_eq!(errno(file.write_all_at(b"x", 10 * MIB as u64)), libc::EDQUOT);
    // Holes do not count against the quota.
    file.set_len(1 << 40).expect("extend");
    File::create(dir.join("g")).expect("create");
    File::create(dir.join("h")).expect("create");
    assert_eq!(errno(File::create(dir.join("i"))), libc::EDQUOT);
    let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
    let line = format!("tree /dir bytes {} inodes 4 bytes_max {} inodes_max 4", 10 * MIB, 10 * MIB);
    assert!(usage.lines().any(|found| found == line), "{line:?} is not in {usage}");
    fs::remove_file(dir.join("f")).expect("unlink");
    drop(file);
    // Retry, because the deleted file counts against the quota until the kernel drops its inode and tells the
    // daemon.
    wait_for("free space", || fs::write(dir.join("i"), &block).is_ok());
    // The quota does not apply outside the directory.
    fs::write(daemon.mem().join("free"), vec![7; 20 * MIB]).expect("write");
}

#[test]
fn statfs_reports_usage_and_remaining_quota() {
    let daemon = Daemon::start();
    let space = |dir: &Path| {
        let found = rustix::fs::statvfs(dir).expect("statfs");
        [found.f_blocks - found.f_bfree, found.f_bfree].map(|blocks| blocks * found.f_frsize)
    };
    let (mem, dir) = (daemon.mem(), daemon.mem().join("dir"));
    assert_eq!(space(&mem)[0], 0, "what others have on the disk is not ours");
    fs::create_dir_all(dir.join("deep")).expect("mkdir");
    quota(&dir, "trusted.kos.quota", "bytes=10M");
    let data = Rng::new(7).bytes(4 * MIB);
    let write = |path: &Path| {
        File::create(path).and_then(|mut file| file.write_all(&data).and_then(|()| file.sync_all()))
    };
    write(&dir.join("file")).and_then(|()| write(&mem.join("file"))).expect("write");
    assert_eq!(space(&dir.join("deep")), [4 * MIB as u64, 6 * MIB as u64]);
    assert_eq!(space(&mem)[0], 8 * MIB as u64);
    let mut buffer = vec![0; 99];
    let len = rustix::fs::getxattr(dir.join("file"), "user.kos.usage", &mut buffer).expect("usage");
    assert_eq!(str::from_utf8(&buffer[..len]), Ok("bytes=4194304/10485760 inodes=3/-"));
    assert!(rustix::fs::getxattr(&mem, "user.kos.usage", &mut buffer).is_err(), "no quota");
    // Buffered writes immediately reduce the free space that both mounts report.
    let second = SecondMount::mount(&daemon);
    let [mut here, mut there] =
        [dir.join("here"), second.mem().join("dir/there")].map(|path| File::create(path).expect("create"));
    for (file, free) in [(&mut here, 5), (&mut there, 4)] {
        file.write_all(&data[..MIB]).expect("write");
        for mem in [&mem, &second.mem()] {
            assert_eq!(space(&mem.join("dir"))[1], free * MIB as u64);
        }
    }
    drop((here, there));
    second.umount(false);
}

#[test]
fn a_new_quota_counts_what_is_buffered() {
    let daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    let block = Rng::new(5).bytes(MIB);
    let [mut here, mut there] =
        [dir.join("here"), second.mem().join("dir/there")].map(|path| File::create(path).expect("create"));
    for file in [&mut here, &mut there] {
        (0..3).for_each(|_| file.write_all(&block).expect("no quota yet"));
    }
    quota(&dir, "trusted.kos.quota", "bytes=8M");
    let mut last = File::create(dir.join("last")).expect("create");
    assert_eq!(fill(&mut last, 20, &block), (2, libc::EDQUOT));
    // Lower the quota below the current usage. Writes that were already accepted must still be flushed.
    here.write_all(&block).expect_err("full");
    quota(&dir, "trusted.kos.quota", "bytes=1M");
    for file in [here, there, last] {
        file.sync_all().expect("what write(2) took");
    }
    second.umount(false);
}

#[test]
fn a_users_quota_holds_everywhere() {
    let daemon = Daemon::start();
    quota(&daemon.mem(), "trusted.kos.quota.uid.1234", "bytes=1M");
    let block = Rng::new(4).bytes(MIB);
    let path = daemon.mem().join("theirs");
    let mut file = File::create(&path).expect("create");
    std::os::unix::fs::chown(&path, Some(1234), None).expect("chown");
    file.write_all(&block).expect("all of it");
    assert_eq!(errno(file.write_all(b"x")), libc::EDQUOT);
    file.sync_all().expect("fsync");
    std::os::unix::fs::chown(&path, Some(0), None).expect("chown");
    file.write_all(b"x").expect("root has no quota");
    file.sync_all().expect("fsync");
    assert_eq!(errno(std::os::unix::fs::chown(&path, Some(1234), None)), libc::EDQUOT);
}

#[test]
fn fallocate_refuses_more_than_is_free_and_reserves_nothing() {
    let mut daemon = Daemon::on_disk(500 * MIB as u64);
    let file = File::create(daemon.mem().join("file")).expect("create");
    let allocate = |len: usize| fallocate(&file, FallocateFlags::empty(), 0, len as u64);
    let refused = allocate(1000 * MIB).expect_err("more than there is");
    assert_eq!(refused.raw_os_error(), libc::ENOSPC);
    assert_eq!(file.metadata().expect("stat").len(), 0);
    let free = || rustix::fs::statvfs(daemon.mem().as_path()).expect("statfs").f_bavail;
    let before = free();
    allocate(50 * MIB).expect("it fits");
    let found = file.metadata().expect("stat");
    assert_eq!((found.len(), found.blocks()), (50 * MIB as u64, 0));
    // fallocate must not have reserved any space. Allow up to 1000 blocks of 4 KiB for growth of the metadata
    // log.
    assert!(before - free() < 1000, "{before} blocks free, then {}", free());
    drop(file);
    daemon.stop();
}

/// Fills a new file through a mapping without calling msync, so that the writer never sees an error.
fn store(path: &Path, len: usize) {
    let file = File::options().read(true).write(true).create_new(true).open(path).expect("create");
    file.set_len(len as u64).expect("size");
    #[expect(unsafe_code, reason = "a mapping is what is tested")]
    // SAFETY: nobody else changes the file.
    let mut map = unsafe { memmap2::MmapMut::map_mut(&file) }.expect("map");
    drop(file);
    map.fill(7);
}

/// Drops the file from the page cache, and returns true if every byte then reads as 7.
fn is_all_sevens(path: &Path) -> bool {
    let file = File::open(path).expect("open");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("forget");
    fs::read(path).expect("read").iter().all(|&byte| byte == 7)
}

#[test]
fn mmap_writes_beyond_quota_are_kept_and_counted() {
    // Once this page has been written back, a further one would raise SIGBUS.
    const LEN: usize = 4096;
    let mut daemon = Daemon::start();
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    quota(&dir, "trusted.kos.quota", "bytes=1K");
    store(&dir.join("mapped"), LEN);
    File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("sync");
    assert!(is_all_sevens(&dir.join("mapped")));
    let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
    assert!(usage.contains(&format!("tree /dir bytes {LEN} ")), "{usage}");
    assert_eq!(errno(fs::write(dir.join("next"), b"x".repeat(9000))), libc::EDQUOT);
    daemon.kill();
    daemon.spawn();
    assert!(is_all_sevens(&dir.join("mapped")));
}

#[test]
fn mmap_writes_on_full_pool_are_kept_and_reported() {
    const LEN: usize = 60 * MIB;
    let daemon = Daemon::on_disk(300 * MIB as u64);
    let mem = daemon.mem();
    // Compressed, the mapped file could fit into the space that the last refused write has left.
    rustix::fs::setxattr(&mem, "user.kos.compress", b"none", XattrFlags::empty()).expect("a policy");
    let mut file = File::create(mem.join("big")).expect("create");
    assert_eq!(fill(&mut file, 1000, &Rng::new(6).bytes(MIB)).1, libc::ENOSPC);
    file.sync_all().expect("fsync");
    let path = mem.join("mapped");
    store(&path, LEN);
    assert_eq!(errno(File::open(&path)), libc::ENOSPC, "the next one is told");
    assert!(is_all_sevens(&path), "and then reads what is there");
    let health = || fs::read_to_string(daemon.mount().join("sys/health")).expect("health");
    wait_for("the warning", || health().starts_with("degraded"));
    let events = || fs::read_to_string(daemon.mount().join("sys/events")).expect("events");
    wait_for("an event", || events().contains("unflushed"));
    drop(file);
    fs::remove_file(mem.join("big")).expect("unlink");
    wait_for("free space", || File::open(&path).and_then(|file| file.sync_all()).is_ok());
    wait_for("health", || health() == "ok\n");
    assert!(is_all_sevens(&path));
}

#[test]
fn fallocate_checks_quota() {
    let daemon = Daemon::start();
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    quota(&dir, "trusted.kos.quota", "bytes=10M");
    let file = File::create(dir.join("file")).expect("create");
    fallocate(&file, FallocateFlags::empty(), 0, 9 * MIB as u64).expect("within");
    let beyond = fallocate(&file, FallocateFlags::empty(), 0, 11 * MIB as u64);
    assert_eq!(beyond, Err(rustix::io::Errno::DQUOT));
}
