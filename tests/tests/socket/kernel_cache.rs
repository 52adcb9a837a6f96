//! Tests of the kernel's dentry and attribute caches with several mounts. Cache hits must not reach the mount
//! process, and must never be stale.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, wait_for};
use rustix::fs::{CWD, RenameFlags, XattrFlags, fsetxattr, renameat_with};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::second_mount::*;

/// Starts a daemon and a second mount with the given FUSE backend. Also returns the mount's PID.
fn mounted(backend: &str) -> (Daemon, SecondMount, Pid) {
    let daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount_with(&daemon, "", &format!("rw,session={backend}"));
    let process = mount_pid(&daemon);
    (daemon, second, process)
}

/// Stats the paths repeatedly until the kernel has cached them. To check, it pauses the mount process: a stat
/// can then finish only from the kernel's cache.
fn until_cached(process: Pid, paths: &[PathBuf]) {
    let poll = || paths.iter().for_each(|path| _ = fs::metadata(path).expect("stat"));
    let is_stopped = |task: fs::DirEntry| {
        fs::read_to_string(task.path().join("status")).map_or(true, |text| text.contains("State:\tT"))
    };
    let tasks = format!("/proc/{}/task", process.as_raw_nonzero());
    wait_for("an answer of the kernel", || {
        (0..300).for_each(|_| poll());
        let stopped = SuspendedProcess::new(process);
        wait_for("the process to pause", || fs::read_dir(&tasks).expect("threads").flatten().all(is_stopped));
        let (sender, receiver) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| sender.send([poll()]));
            let is_done = receiver.recv_timeout(Duration::from_millis(300)).is_ok();
            drop(stopped);
            is_done
        })
    });
}

/// Returns the stat fields that the tests compare, or the errno.
fn stat_fields(path: &Path) -> Result<[i64; 6], Option<i32>> {
    let it = fs::metadata(path).map_err(|e| e.raw_os_error())?;
    let [ino, links, len] = [it.ino(), it.nlink(), it.len()].map(u64::cast_signed);
    Ok([ino, links, len, it.mode().into(), it.mtime_nsec(), it.ctime_nsec()])
}

fn rename(dir: &Path, from: &str, to: &str) {
    fs::rename(dir.join(from), dir.join(to)).expect("rename");
}

/// A named operation on a directory that contains `a/sub/file`, `a/file`, `a/other` and `a/empty`.
type Change = (&'static str, fn(&Path));

const CHANGES: [Change; 9] = [
    ("write", |dir| fs::write(dir.join("a/file"), b"something else").expect("write")),
    ("chmod", |dir| fs::set_permissions(dir.join("a/sub"), Permissions::from_mode(0o700)).expect("chmod")),
    ("link", |dir| fs::hard_link(dir.join("a/file"), dir.join("a/new")).expect("link")),
    ("unlink", |dir| fs::remove_file(dir.join("a/file")).expect("unlink")),
    ("rmdir", |dir| fs::remove_dir(dir.join("a/empty")).expect("rmdir")),
    ("rename", |dir| rename(dir, "a/file", "a/new")),
    ("rename over", |dir| rename(dir, "a/other", "a/file")),
    ("move a directory", |dir| rename(dir, "a/sub", "a/new")),
    ("exchange", |dir| {
        renameat_with(CWD, dir.join("a/sub"), CWD, dir.join("a/empty"), RenameFlags::EXCHANGE)
            .expect("rename");
    }),
];
const PATHS: [&str; 6] = ["a", "a/sub", "a/sub/file", "a/file", "a/other", "a/empty"];

/// Creates the test tree through the daemon's embedded mount, and loads it into the kernel's cache for the
/// second mount. Returns the tree's path on each of the two mounts.
fn create_cached_tree((daemon, second, process): &(Daemon, SecondMount, Pid), name: &str) -> [PathBuf; 2] {
    let dirs = [daemon.mem(), second.mem()].map(|mem| mem.join(name));
    ["a/sub", "a/empty"].iter().for_each(|path| fs::create_dir_all(dirs[0].join(path)).expect("mkdir"));
    let files = ["a/sub/file", "a/file", "a/other"];
    files.iter().for_each(|path| fs::write(dirs[0].join(path), path).expect("write"));
    until_cached(*process, &PATHS.map(|path| dirs[1].join(path)));
    dirs
}

fn assert_same([here, there]: &[PathBuf; 2], what: &str) {
    for path in PATHS.into_iter().chain(["a/new", "a/new/file", "a/empty/file"]).rev() {
        assert_eq!(stat_fields(&there.join(path)), stat_fields(&here.join(path)), "{path} after {what}");
    }
}

fn shut_down((mut daemon, second, _): (Daemon, SecondMount, Pid)) {
    second.umount(false);
    daemon.stop();
}

#[test]
fn kernel_cache_hits_need_no_mount_and_are_never_stale() {
    for backend in ["dev", "uring", "fuser"] {
        let all = mounted(backend);
        for (by, (what, change)) in [0, 1].into_iter().flat_map(|by| CHANGES.map(|change| (by, change))) {
            let what = format!("{what} by {by} with {backend}");
            let dirs = create_cached_tree(&all, &what);
            change(&dirs[by]);
            assert_same(&dirs, &what);
        }
        shut_down(all);
    }
}

#[test]
fn private_directory_is_never_stale() {
    let all = mounted("dev");
    let more: [Change; 3] = [
        ("create", |dir| fs::write(dir.join("a/sub/new"), b"").expect("write")),
        ("setxattr", |dir| {
            rustix::fs::setxattr(dir.join("a/sub"), "user.a", b"1", XattrFlags::empty()).expect("setxattr")
        }),
        ("remove the tree", |dir| fs::remove_dir_all(dir.join("a/sub")).expect("removes")),
    ];
    for (by, (what, change)) in CHANGES.into_iter().chain(more).flat_map(|change| [(0, change), (1, change)])
    {
        let what = format!("{what} by {by}");
        let dirs = create_cached_tree(&all, &what);
        let sub = dirs[1].join("a/sub");
        for number in 0..40 {
            fs::write(sub.join(number.to_string()), b"").and_then(|()| fs::metadata(&sub)).expect("write");
        }
        change(&dirs[by]);
        // Look before the other mount does, because its recall would hide a missing invalidation.
        assert_eq!(stat_fields(&sub), stat_fields(&dirs[0].join("a/sub")), "{what}");
        assert_same(&dirs, &what);
    }
    shut_down(all);
}

#[test]
fn attributes_of_a_new_file_follow_every_change() {
    let all = mounted("dev");
    let changes: [fn(&Path) -> std::io::Result<()>; 4] = [
        |path| fs::write(path, b"data"),
        |path| fs::set_permissions(path, Permissions::from_mode(0o400)),
        |path| fs::hard_link(path, path.with_extension("link")),
        |path| fs::remove_file(path),
    ];
    for (number, (by, change)) in
        changes.into_iter().flat_map(|change| [(0, change), (1, change)]).enumerate()
    {
        let dirs = [all.0.mem(), all.1.mem()].map(|mem| mem.join(number.to_string()));
        fs::create_dir(&dirs[1]).expect("mkdir");
        let file = File::create(dirs[1].join("file")).expect("create");
        let fields = || file.metadata().map(|it| (it.len(), it.mode(), it.nlink())).expect("fstat");
        let before = fields();
        change(&dirs[by].join("file")).expect("changes");
        assert_ne!(fields(), before, "change {number}");
    }
    shut_down(all);
}

#[test]
fn kernel_cache_reflects_buffered_writes_and_renames() {
    let all = mounted("dev");
    let dirs = create_cached_tree(&all, "buffered");
    let file = File::options().write(true).open(dirs[0].join("a/file")).expect("open");
    for len in [100, 200] {
        until_cached(all.2, &[dirs[1].join("a/file")]);
        file.write_all_at(b"x", len - 1).expect("write");
        assert_eq!(fs::metadata(dirs[1].join("a/file")).expect("stat").len(), len);
    }
    drop(file);

    // Rename a cached file through the second mount. That mount's kernel cache now holds the new name. Then
    // rename the file again through the first mount, which must invalidate the cached name.
    let dirs = create_cached_tree(&all, "renamed");
    rename(&dirs[1], "a/file", "a/new");
    rename(&dirs[0], "a/new", "a/other");
    assert_same(&dirs, "two renames");
    shut_down(all);
}

#[test]
fn invalidation_preserves_submounts() {
    let all = mounted("dev");
    let dirs = create_cached_tree(&all, "mounted");
    let point = dirs[1].join("a/empty");
    mount("none", &point, "tmpfs", MountFlags::empty(), None).expect("mount");
    fs::write(point.join("above"), b"").expect("write");
    // Cache invalidation must not detach the tmpfs that is mounted on `a/empty` in the second mount. To
    // trigger an invalidation, create files in `a/empty` and in `a` through the first mount.
    fs::write(dirs[0].join("a/empty/below"), b"").expect("write");
    fs::write(dirs[0].join("a/new"), b"").expect("write");
    let is_there = point.join("above").exists();
    unmount(&point, UnmountFlags::DETACH).expect("it is mounted");
    assert!(is_there && point.join("below").exists());
    shut_down(all);
}

#[test]
fn kernel_cache_is_not_stale_after_daemon_restart_or_mount_pause() {
    let mut all = mounted("dev");
    let dirs = create_cached_tree(&all, "killed");
    all.0.kill();
    all.0.spawn();
    rename(&dirs[0], "a/other", "a/file");
    assert_same(&dirs, "a new daemon");

    let dirs = create_cached_tree(&all, "stopped");
    let stopped = SuspendedProcess::new(all.2);
    rename(&dirs[0], "a/other", "a/file");
    thread::scope(|scope| {
        scope.spawn(|| assert_same(&dirs, "a stop"));
        // Keep the mount paused long enough for any stale kernel cache hit to be observed.
        thread::sleep(Duration::from_millis(200));
        drop(stopped);
    });
    shut_down(all);
}

/// Tests a dentry invalidation that is stuck. Other lookups must still work, and the mount process must still
/// exit when it is killed.
///
/// Invalidating a dentry needs the kernel's lock on the parent directory. The test keeps that lock taken with
/// a system call that waits for another, paused mount.
#[test]
fn blocked_invalidation_blocks_neither_stat_nor_exit() {
    let all = mounted("dev");
    let third = SecondMount::mount(&all.0);
    let tasks = PathBuf::from(format!("/proc/{}/task", all.2.as_raw_nonzero()));
    let sweeps = || {
        let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).unwrap_or_default();
        fs::read_dir(&tasks).expect("threads").flatten().map(name).any(|name| name == "sweep\n")
    };
    let (other, mut tries) = (mount_pid_at(&all.0, third.dir()), 0);
    assert_ne!(other, all.2);
    // Try to block the mount's `sweep` thread, which invalidates the kernel's cached directory entries.
    // Retry, because on a busy machine the entry may expire before it needs invalidating.
    wait_for("a sweep that waits", || {
        tries += 1;
        let dirs = create_cached_tree(&all, &tries.to_string());
        let [dir, same] = [(); 2].map(|()| File::open(dirs[1].join("a")).expect("open"));
        fs::remove_file(third.mem().join(format!("{tries}/a/file"))).expect("unlink");
        let stopped = SuspendedProcess::new(other);
        // This call holds the kernel's directory lock while it waits for the paused mount to give up its
        // lease on the directory. Use a `trusted.` attribute, because for other attributes the kernel would
        // run a permission check first.
        let holder = thread::spawn(move || fsetxattr(dir, "trusted.note", b"", XattrFlags::empty()));
        thread::sleep(Duration::from_millis(100));
        // Stat only the directory itself. Looking up an entry in it would wait for the paused mount, as the
        // `fsetxattr` call above does.
        same.metadata().expect("stat");
        let waits = sweeps();
        if waits {
            kill_process(all.2, Signal::KILL).expect("kill");
            wait_for("the end of the process", || !tasks.exists());
        }
        drop(stopped);
        wait_for("the holder of the lock", || holder.is_finished());
        waits
    });
    third.umount(false);
    shut_down(all);
}

/// Two mounts keep replacing files by rename, while threads on both mounts stat those files. No stat may
/// return a file that has already been replaced. Each new file is longer than the one before, so the size
/// reveals a stale result.
///
/// This also tests contention for the kernel's directory lock. Each rename holds that lock, and the mount
/// needs the same lock to invalidate a dentry.
#[test]
fn polling_never_sees_replaced_entry() {
    const DIRS: usize = 12;
    const CHANGES: u64 = 4;
    let (mut daemon, second, _) = mounted("dev");
    let third = SecondMount::mount(&daemon);
    let sides = [second.mem(), third.mem()];
    for nth in 0..DIRS {
        let dirs = sides.each_ref().map(|side| side.join(nth.to_string()));
        let made = daemon.mem().join(nth.to_string());
        fs::create_dir(&made).expect("mkdir");
        ["0", "1"].iter().for_each(|name| fs::write(made.join(name), b"").expect("write"));
        let (least, polls) = ([0, 0].map(AtomicU64::new), [0, 0].map(AtomicU64::new));
        let is_over = AtomicBool::new(false);
        let poll = |side: usize| {
            // Bound the loop, so that it also ends if the renaming threads fail.
            for nth in (0..20_000_000).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                let before = least[nth % 2].load(Ordering::SeqCst);
                let len = fs::metadata(dirs[side].join((nth % 2).to_string())).expect("stat").len();
                assert!(len >= before, "the file of {len} bytes, after that of {before}");
                least[nth % 2].fetch_max(len, Ordering::SeqCst);
                polls[side].fetch_add(1, Ordering::SeqCst);
            }
        };
        let change = |side: usize| {
            wait_for("polls", || polls.iter().all(|polls| polls.load(Ordering::SeqCst) > 2000));
            // In odd-numbered directories, only one mount renames files and the other mount just reads.
            for len in (1..=CHANGES).filter(|_| side == 0 || nth % 2 == 0) {
                let new = format!("new {side}");
                File::create(dirs[side].join(&new)).and_then(|file| file.set_len(len)).expect("create");
                rename(&dirs[side], &new, &side.to_string());
                least[side].fetch_max(len, Ordering::SeqCst);
            }
        };
        thread::scope(|scope| {
            let _pollers = [0, 0, 1, 1].map(|side| scope.spawn(move || poll(side)));
            let changed = [0, 1].map(|side| scope.spawn(move || change(side))).map(|changer| changer.join());
            is_over.store(true, Ordering::SeqCst);
            assert!(changed.iter().all(Result::is_ok));
        });
    }
    [second, third].iter().for_each(|mount| mount.umount(false));
    daemon.stop();
}
