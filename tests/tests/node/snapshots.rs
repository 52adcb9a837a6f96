//! Tests of taking, reading and deleting snapshots through a real mount.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kos_core::keys;
use kos_core::record::SnapshotRecord;
use kos_tests::{Daemon, Rng, wait_for};

fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> i32 {
    result.expect_err("refused").raw_os_error().expect("errno")
}

/// Returns the sorted relative paths of everything under `top`, with the contents of each file.
fn tree(top: &Path) -> Vec<(String, Option<Vec<u8>>)> {
    let mut out = Vec::new();
    let mut dirs = vec![top.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("lists") {
            let path = entry.expect("entry").path();
            let name = path.strip_prefix(top).expect("below").display().to_string();
            if path.is_dir() {
                dirs.push(path);
                out.push((name, None));
            } else {
                out.push((name, Some(fs::read(&path).expect("reads"))));
            }
        }
    }
    out.sort();
    out
}

#[test]
fn a_snapshot_shows_the_tree_as_it_was() {
    let mut daemon = Daemon::start();
    let mem = daemon.mem();
    let snap = daemon.mount().join("snap");
    fs::create_dir_all(mem.join("dir/deep")).expect("mkdir");
    fs::write(mem.join("dir/deep/big"), vec![7; 9 << 20]).expect("write");
    fs::write(mem.join("dir/gone"), "to be removed").expect("write");
    fs::write(mem.join("moved"), "to be renamed").expect("write");
    let mut open = fs::File::create(mem.join("unflushed")).expect("create");
    open.write_all(b"written and not flushed").expect("write");
    let before = tree(&mem);

    fs::create_dir(snap.join("one")).expect("takes a snapshot");
    let one = snap.join("one");
    assert_eq!(tree(&one), before);
    assert_eq!(errno(fs::create_dir(snap.join("one"))), libc::EEXIST);

    // Change the original files in several ways. None of the changes may affect the snapshot.
    let big = fs::OpenOptions::new().write(true).open(mem.join("dir/deep/big")).expect("open");
    big.write_all_at(&[9; 100_000], 5_000_000).expect("overwrite");
    big.set_len(6_000_000).expect("truncate");
    big.sync_all().expect("fsync");
    fs::remove_file(mem.join("dir/gone")).expect("unlink");
    fs::rename(mem.join("moved"), mem.join("dir/moved")).expect("rename");
    open.write_all(b", more").expect("write");
    fs::write(mem.join("new"), "after").expect("write");
    assert_eq!(tree(&one), before);

    // Every way of modifying the snapshot must fail with `EROFS`.
    let inside = one.join("dir/deep/big");
    assert_eq!(errno(fs::write(&inside, "x")), libc::EROFS);
    assert_eq!(errno(fs::File::create(one.join("x"))), libc::EROFS);
    assert_eq!(errno(fs::remove_file(&inside)), libc::EROFS);
    assert_eq!(errno(fs::rename(&inside, one.join("y"))), libc::EROFS);
    assert_eq!(errno(fs::hard_link(&inside, mem.join("link"))), libc::EROFS);
    assert_eq!(errno(fs::create_dir(one.join("d"))), libc::EROFS);
    let file = fs::File::open(&inside).expect("opens");
    assert_eq!(errno(file.set_permissions(PermissionsExt::from_mode(0o600))), libc::EROFS);
    // A file has different inode numbers in the snapshot and in the live tree.
    let live = fs::metadata(mem.join("dir/deep/big")).expect("stat");
    assert_ne!(live.ino(), file.metadata().expect("stat").ino());

    // Restore a file by copying it out of the snapshot.
    fs::copy(&inside, mem.join("restored")).expect("copies");
    assert_eq!(fs::read(mem.join("restored")).expect("reads"), vec![7; 9 << 20]);

    // The snapshot must survive a crash.
    drop((open, file, big));
    daemon.kill();
    daemon.spawn();
    assert_eq!(tree(&one), before);
    let names: Vec<_> = fs::read_dir(&snap).expect("lists").map(|e| e.expect("entry").file_name()).collect();
    assert_eq!(names, ["one"]);

    fs::remove_dir(snap.join("one")).expect("drops the snapshot");
    assert_eq!(errno(fs::metadata(snap.join("one"))), libc::ENOENT);
    assert_eq!(errno(fs::remove_dir(snap.join("one"))), libc::ENOENT);
}

/// Data that only a snapshot references is freed when the snapshot is deleted, and not before.
#[test]
fn a_dropped_snapshot_gives_its_space_back() {
    let daemon = Daemon::start();
    let (mem, snap) = (daemon.mem(), daemon.mount().join("snap"));
    fs::write(mem.join("f"), vec![1; 32 << 20]).expect("write");
    fs::File::open(mem.join("f")).expect("open").sync_all().expect("fsync");
    fs::create_dir(snap.join("s")).expect("takes a snapshot");
    fs::remove_file(mem.join("f")).expect("unlink");
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(fs::read(snap.join("s/f")).expect("reads"), vec![1; 32 << 20]);
    let held = daemon.metric("kos_stripes_freed_total");
    fs::remove_dir(snap.join("s")).expect("drops the snapshot");
    let deadline = Instant::now() + Duration::from_secs(30);
    while daemon.metric("kos_stripes_freed_total") < held + 8 {
        assert!(Instant::now() < deadline, "the stripes of a dropped snapshot stay");
        std::thread::sleep(Duration::from_millis(100));
    }
}

const MIB: usize = 1 << 20;

fn names(daemon: &Daemon) -> Vec<String> {
    let all = fs::read_dir(daemon.mount().join("snap")).expect("lists");
    all.map(|entry| entry.expect("entry").file_name().into_string().expect("a name")).collect()
}

/// Enables hourly snapshots, waits for the first one, and returns its name.
fn begin_hourly(daemon: &Daemon) -> String {
    fs::write(daemon.mount().join("sys/snapshots"), "hourly 3\n").expect("rules");
    wait_for("the first one", || !names(daemon).is_empty());
    names(daemon).remove(0)
}

fn reads_as_user(path: &Path) -> bool {
    let out = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "cat"])
        .arg(path)
        .output();
    out.expect("setpriv").status.success()
}

#[test]
fn automatic_snapshot_is_taken_and_preserves_permissions() {
    let mut daemon = Daemon::start();
    // Let other users traverse the test's temporary directory.
    fs::set_permissions(daemon.state().parent().expect("root"), PermissionsExt::from_mode(0o755))
        .expect("chmod");
    let rules = daemon.mount().join("sys/snapshots");
    assert_eq!(fs::read_to_string(&rules).expect("rules"), "daily 2\n");
    assert_eq!(errno(fs::write(&rules, "yearly 2\n")), libc::EINVAL);
    let (open, closed) = (daemon.mem().join("open"), daemon.mem().join("closed"));
    fs::write(&closed, "for its owner").expect("write");
    fs::set_permissions(&closed, PermissionsExt::from_mode(0o600)).expect("chmod");
    let mut file = fs::File::create(&open).expect("create");
    file.write_all(b"not flushed").expect("write");
    let name = begin_hourly(&daemon);
    assert!(name.starts_with("auto-20"), "{name}");
    let top = daemon.mount().join("snap").join(&name);
    assert_eq!(fs::read(top.join("open")).expect("reads"), b"not flushed");
    assert!(reads_as_user(&top.join("open")) && !reads_as_user(&top.join("closed")));
    // Emptying the schedule file disables automatic snapshots, but must not delete the existing snapshots.
    // Check both after a restart.
    drop(fs::File::create(&rules).expect("cuts"));
    assert_eq!(fs::read(&rules).expect("rules"), b"");
    drop(file);
    daemon.kill();
    daemon.spawn();
    assert_eq!((fs::read(&rules).expect("rules"), names(&daemon)), (Vec::new(), vec![name]));
    daemon.stop();
}

fn free_mib(daemon: &Daemon) -> u64 {
    let found = rustix::fs::statvfs(daemon.mem()).expect("statfs");
    found.f_bavail * found.f_frsize / MIB as u64
}

fn put(daemon: &Daemon, name: &str, mib: usize) -> std::io::Result<()> {
    let (mut file, mut rng) = (fs::File::create(daemon.mem().join(name))?, Rng::new(5));
    (0..mib).try_for_each(|_| file.write_all(&rng.bytes(MIB)))?;
    file.sync_all()
}

fn events(daemon: &Daemon) -> String {
    fs::read_to_string(daemon.mount().join("sys/events")).expect("events")
}

#[test]
fn full_pool_keeps_the_newest_automatic_snapshot_and_names_the_remedy() {
    let daemon = Daemon::on_disk(500 * MIB as u64);
    put(&daemon, "old", 150).expect("free space");
    let name = begin_hourly(&daemon);
    fs::remove_file(daemon.mem().join("old")).expect("unlink");
    assert_eq!(errno(put(&daemon, "new", 200)), libc::ENOSPC);
    assert!(events(&daemon).contains("run `kos snap rm NAME`"), "{}", events(&daemon));
    assert_eq!(names(&daemon), std::slice::from_ref(&name));
    assert!(free_mib(&daemon) < 50, "the snapshot counts as free space");
    fs::remove_dir(daemon.mount().join("snap").join(name)).expect("removes the snapshot");
    put(&daemon, "new", 200).expect("freed space");
}

/// Turns all snapshots into automatic ones, because the schedule takes at most one an hour.
fn make_snapshots_automatic(daemon: &mut Daemon) {
    daemon.stop();
    let mut options = rocksdb::Options::default();
    options.set_compression_type(rocksdb::DBCompressionType::None);
    let db = rocksdb::DB::open(&options, daemon.state().join("meta")).expect("the metadata");
    let records = (1..=2).map(|view| db.get(keys::snapshot(view)).expect("reads").expect("a snapshot"));
    let list =
        records.flat_map(|record| SnapshotRecord::decode(&record).expect("decodes").seq.0.to_le_bytes());
    db.put(keys::AUTO_SNAPSHOTS, Vec::from_iter(list)).and_then(|()| db.flush()).expect("writes");
    drop(db);
    daemon.spawn();
}

#[test]
fn full_pool_deletes_older_automatic_snapshots_only_for_a_write() {
    let mut daemon = Daemon::on_disk(500 * MIB as u64);
    let (mem, snap) = (daemon.mem(), daemon.mount().join("snap"));
    put(&daemon, "old", 150).expect("free space");
    fs::create_dir(snap.join("older")).expect("takes a snapshot");
    remove_with_inode(&mem.join("old"));
    fs::create_dir(snap.join("newest")).expect("takes a snapshot");
    // A manual snapshot is never deleted to free space.
    assert_eq!(errno(put(&daemon, "new", 200)), libc::ENOSPC);
    make_snapshots_automatic(&mut daemon);
    wait_for("the older snapshot to count as free", || free_mib(&daemon) >= 140);
    assert_eq!(names(&daemon).len(), 2);
    put(&daemon, "new", 200).expect("reclaimed space");
    assert_eq!(names(&daemon), ["newest"]);
    assert!(events(&daemon).contains("older was deleted"), "{}", events(&daemon));
}

fn set(path: &Path, name: &str, value: &str) {
    rustix::fs::setxattr(path, name, value.as_bytes(), rustix::fs::XattrFlags::empty()).expect("sets");
}

/// Removes a file, and waits until its inode is freed. Until then, a new snapshot would keep the file's data.
fn remove_with_inode(path: &Path) {
    let dir = path.parent().expect("a directory");
    let inodes = || rustix::fs::statvfs(dir).map(|found| found.f_files - found.f_ffree).expect("statfs");
    let before = inodes();
    fs::remove_file(path).expect("unlink");
    wait_for("its inode to go", || inodes() < before);
}

fn write_synced(path: &Path, data: &[u8]) {
    fs::File::create(path)
        .and_then(|mut file| file.write_all(data).and_then(|()| file.sync_all()))
        .expect("writes");
}

#[test]
fn full_memory_tier_moves_the_data_of_snapshots_to_disk() {
    let daemon = Daemon::with_ram(64 * MIB as u64);
    let (mem, data) = (daemon.mem(), Rng::new(6).bytes(28 * MIB));
    set(&mem, "user.kos.durability", "memory");
    set(&mem, "user.kos.pin", "ram");
    write_synced(&mem.join("old"), &data);
    let name = begin_hourly(&daemon);
    remove_with_inode(&mem.join("old"));
    write_synced(&mem.join("new"), &data);
    assert!(fs::read(daemon.mount().join("snap").join(name).join("old")).expect("reads") == data);
}

#[test]
fn deleted_files_leave_memory_and_automatic_snapshots_omit_scratch() {
    let daemon = Daemon::with_ram(64 * MIB as u64);
    let (mem, snap, data) = (daemon.mem(), daemon.mount().join("snap"), Rng::new(7).bytes(5 * MIB));
    for class in ["scratch", "memory"] {
        fs::create_dir(mem.join(class)).expect("mkdir");
        set(&mem.join(class), "user.kos.durability", class);
        write_synced(&mem.join(class).join("early"), &data);
    }
    fs::create_dir(snap.join("own")).expect("takes a snapshot");
    write_synced(&mem.join("scratch/late"), &data);
    fs::write(daemon.mount().join("sys/snapshots"), "hourly 3\n").expect("rules");
    wait_for("an automatic snapshot", || names(&daemon).len() == 2);
    let automatic = snap.join(names(&daemon).into_iter().find(|name| name != "own").expect("a name"));
    ["scratch", "memory"].iter().for_each(|dir| fs::remove_dir_all(mem.join(dir)).expect("rm -r"));
    wait_for("the memory to be freed", || {
        let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
        let used = usage.lines().find_map(|line| line.strip_prefix("ram_bytes_used ")?.parse::<usize>().ok());
        used.expect("a figure") < MIB
    });
    let paths = |top: &Path| {
        let files = tree(top).into_iter().filter_map(|(path, contents)| Some((path, contents?)));
        Vec::from_iter(
            files.inspect(|(path, contents)| assert!(*contents == data, "{path}")).map(|(path, _)| path),
        )
    };
    assert_eq!(paths(&automatic), ["memory/early"]);
    assert_eq!(paths(&snap.join("own")), ["memory/early", "scratch/early"]);
}
