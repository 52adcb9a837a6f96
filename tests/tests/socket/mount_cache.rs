//! Tests of the caches inside a client mount's process, as opposed to the kernel's caches. Cache hits must
//! not contact the daemon, and must never return stale results.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kos_tests::seal::{SEAL, unseal};
use kos_tests::{Daemon, Rng, wait_for};
use rustix::fs::{CWD, RenameFlags, XattrFlags, getxattr, listxattr, removexattr, renameat_with, setxattr};
use rustix::process::Pid;

use crate::second_mount::*;

/// Number of repeated accesses that is usually enough to warm a mount's cache.
const WARM: usize = 6;
const CONSISTENCY: &str = "user.kos.consistency";

/// Starts a daemon and a second mount, which connects over TCP if `remote` is true.
pub(crate) fn mounted(remote: bool) -> (Daemon, SecondMount) {
    let mut daemon = Daemon::unstarted(256 << 20);
    if remote {
        daemon.enable_network_mounts();
    }
    daemon.spawn();
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    (daemon, second)
}

/// Repeats `act` until the mount can serve it from its cache. To check, it pauses the daemon: `act` can then
/// finish only from the cache.
fn until_cached(daemon: &Daemon, act: impl Fn() + Sync) {
    wait_for("an answer without the daemon", || {
        (0..WARM).for_each(|_| act());
        let stopped = SuspendedProcess::new(Pid::from_raw(daemon.pid().cast_signed()).expect("a pid"));
        let state = || fs::read_to_string(format!("/proc/{}/status", daemon.pid())).expect("its status");
        wait_for("the daemon to pause", || state().contains("State:\tT"));
        let (sender, receiver) = mpsc::channel();
        thread::scope(|scope| {
            // Run `act` twice, to check that closing a file and opening it again needs no daemon either.
            scope.spawn(|| sender.send([act(), act()]));
            // Keep the pause short, because the mount may use its cache only until its lease from the daemon
            // expires. If a busy machine misses this timeout, the outer loop retries.
            let is_done = receiver.recv_timeout(Duration::from_secs(1)).is_ok();
            drop(stopped);
            is_done
        })
    });
}

fn set(path: &Path, name: &str, value: &str) {
    setxattr(path, name, value.as_bytes(), XattrFlags::empty()).expect("setxattr");
}

fn get(path: &Path, name: &str) -> Option<String> {
    let mut value = [0; 64];
    getxattr(path, name, &mut value).ok().map(|len| String::from_utf8_lossy(&value[..len]).into_owned())
}

/// Describes the attributes and contents of `path` and everything under it, one line per entry.
pub(crate) fn describe(root: &Path, path: &Path) -> Vec<String> {
    let whole = root.join(path);
    let about = fs::metadata(&whole).expect("stat");
    let numbers = (about.ino(), about.mode(), about.nlink(), about.uid(), about.len());
    let times = (about.mtime(), about.mtime_nsec(), about.ctime(), about.ctime_nsec());
    let mut names = [0; 256];
    let len = listxattr(&whole, &mut names[..]).expect("listxattr");
    let xattrs = ["user.note", "security.capability", CONSISTENCY].map(|name| get(&whole, name));
    let line = format!("{} {numbers:?} {times:?} {xattrs:?} {}", path.display(), names[..len].escape_ascii());
    if about.is_file() {
        return vec![format!("{line} {}", fs::read(&whole).expect("read").escape_ascii())];
    }
    assert!(!whole.join("none").exists());
    let below = fs::read_dir(&whole).expect("list").map(|entry| path.join(entry.expect("entry").file_name()));
    [line].into_iter().chain(below.flat_map(|path| describe(root, &path))).collect()
}

fn append(path: PathBuf) {
    OpenOptions::new().append(true).open(path).and_then(|mut file| file.write_all(b"more")).expect("append");
}

/// A named operation that modifies a directory tree.
type Change = (&'static str, fn(&Path));

/// Changes to apply in order to a directory that initially contains `a/sub/file`, `a/file` and `b`.
const CHANGES: [Change; 19] = [
    ("overwrite", |dir| fs::write(dir.join("a/file"), b"other").expect("write")),
    ("append", |dir| append(dir.join("a/file"))),
    ("cut", |dir| {
        File::options().write(true).open(dir.join("a/file")).and_then(|file| file.set_len(2)).expect("cut")
    }),
    ("chmod", |dir| fs::set_permissions(dir.join("a/file"), Permissions::from_mode(0o600)).expect("chmod")),
    ("chown", |dir| chown(dir.join("a/sub"), Some(7), None).expect("chown")),
    ("setxattr", |dir| set(&dir.join("a/file"), "user.note", "one")),
    ("link", |dir| fs::hard_link(dir.join("a/file"), dir.join("b/link")).expect("link")),
    ("removexattr", |dir| removexattr(dir.join("b/link"), "user.note").expect("removexattr")),
    ("link again", |dir| fs::hard_link(dir.join("a/file"), dir.join("b/again")).expect("link")),
    ("unlink", |dir| fs::remove_file(dir.join("b/again")).expect("unlink")),
    ("create", |dir| fs::write(dir.join("b/new"), b"new").expect("write")),
    ("rename over", |dir| fs::rename(dir.join("b/new"), dir.join("b/link")).expect("rename")),
    ("policy above", |dir| set(&dir.join("a"), CONSISTENCY, "release")),
    ("write without leases", |dir| append(dir.join("a/sub/file"))),
    ("exchange", |dir| {
        renameat_with(CWD, dir.join("a/file"), CWD, dir.join("b/link"), RenameFlags::EXCHANGE)
            .expect("rename");
    }),
    ("move from under a policy", |dir| fs::rename(dir.join("a/sub"), dir.join("b/sub")).expect("rename")),
    ("no policy above", |dir| removexattr(dir.join("a"), CONSISTENCY).expect("removexattr")),
    ("mkdir", |dir| fs::create_dir(dir.join("a/empty")).expect("mkdir")),
    ("rmdir", |dir| fs::remove_dir(dir.join("a/empty")).expect("rmdir")),
];

#[test]
fn cache_hits_need_no_daemon_and_are_never_stale() {
    let (mut daemon, second) = mounted(true);
    for (name, changer) in [("another", daemon.mem()), ("itself", second.mem())] {
        let (dir, name) = (changer.join(name), Path::new(name));
        ["a/sub", "b"].iter().for_each(|path| fs::create_dir_all(dir.join(path)).expect("mkdir"));
        ["a/sub/file", "a/file"].iter().for_each(|path| fs::write(dir.join(path), path).expect("write"));
        for (what, change) in CHANGES {
            until_cached(&daemon, || drop(describe(&second.mem(), name)));
            change(&dir);
            // Compare with the daemon's embedded mount, which does not have the client mount's cache.
            assert_eq!(
                describe(&second.mem(), name),
                describe(&daemon.mem(), name),
                "{what} by {}",
                name.display()
            );
        }
    }
    second.umount(false);
    daemon.stop();
}

/// A mount that polls a file's link count must never see a stale value.
///
/// Mounts cache a file's attributes under a read lease from the daemon. Creating a hard link does not take a
/// lease on the file, so it causes no lease conflict. The daemon must therefore revoke the other mounts' read
/// leases explicitly.
///
/// The two threads on one mount can very rarely hit a race in Linux 6.13 and later, which "Cached attributes" in
/// docs/design/leases.md describes.
#[test]
fn polled_link_count_is_never_stale() {
    const LINKS: u64 = 80;
    let (mut daemon, second) = mounted(false);
    let third = SecondMount::mount(&daemon);
    fs::write(daemon.mem().join("file"), b"x").expect("write");
    let (known, polls, is_over) = (AtomicU64::new(1), AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let watch = |dir: PathBuf| {
            let file = File::open(dir.join("file")).expect("open");
            // Bound the loop, so that it also ends if the main thread panics.
            for _ in (0..5_000_000).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                let least = known.load(Ordering::SeqCst);
                let links = file.metadata().expect("stat").nlink();
                assert!(links >= least, "{links} links, and there were {least}");
                known.fetch_max(links, Ordering::SeqCst);
                polls.fetch_add(1, Ordering::SeqCst);
            }
        };
        let watchers = [second.mem(), second.mem(), third.mem()].map(|dir| scope.spawn(move || watch(dir)));
        for links in 2..=LINKS {
            let due = polls.load(Ordering::SeqCst) + 200;
            wait_for("polls", || {
                polls.load(Ordering::SeqCst) > due || watchers.iter().any(|w| w.is_finished())
            });
            let dir = if links % 2 == 0 { daemon.mem() } else { second.mem() };
            fs::hard_link(dir.join("file"), dir.join(links.to_string())).expect("link");
            known.fetch_max(links, Ordering::SeqCst);
        }
        is_over.store(true, Ordering::SeqCst);
    });
    [second, third].iter().for_each(|mount| mount.umount(false));
    daemon.stop();
}

#[test]
fn cache_is_not_stale_after_mount_pause_or_daemon_restart() {
    let (mut daemon, second) = mounted(false);
    let (process, here) = (mount_pid(&daemon), daemon.mem());
    fs::create_dir(here.join("links")).expect("mkdir");
    fs::write(here.join("file"), b"x").expect("write");
    let file = File::open(second.mem().join("file")).expect("open");
    let links = || file.metadata().expect("stat").nlink();
    let link = |name: &str| fs::hard_link(here.join("file"), here.join("links").join(name)).expect("link");

    until_cached(&daemon, || assert_eq!(links(), 1));
    daemon.kill();
    daemon.spawn();
    link("after a kill");
    assert_eq!(links(), 2);

    until_cached(&daemon, || assert_eq!(links(), 2));
    let stopped = SuspendedProcess::new(process);
    link("while it stood");
    drop(stopped);
    assert_eq!(links(), 3);
    drop(file);
    second.umount(false);
    daemon.stop();
}

#[test]
fn cached_opens_and_closes_control_inode_lifetime() {
    let (mut daemon, second) = mounted(true);
    let inodes = || {
        let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
        usage.lines().find_map(|line| line.strip_prefix("inodes_used ")?.parse::<u64>().ok()).expect("inodes")
    };
    let before = inodes();
    let names = ["open", "closed", "sealed"];
    names.iter().for_each(|name| fs::write(daemon.mem().join(name), name).expect("write"));
    let read = |name: &&str| assert_eq!(fs::read(second.mem().join(name)).expect("read"), name.as_bytes());
    until_cached(&daemon, || names.iter().for_each(read));

    let sealed = daemon.mem().join("sealed");
    wait_for("the seal", || setxattr(&sealed, SEAL, b"1", XattrFlags::empty()).is_ok());
    (0..WARM).for_each(|_| read(&"sealed"));
    wait_for("the last close", || unseal(&sealed).is_ok());

    let open = File::open(second.mem().join("open")).expect("open");
    names.iter().for_each(|name| fs::remove_file(daemon.mem().join(name)).expect("unlink"));
    wait_for("the end of those that are closed", || inodes() <= before + 1);
    let mut found = [0; 4];
    open.read_exact_at(&mut found, 0).expect("it lives");
    assert_eq!((&found, open.metadata().expect("stat").nlink()), (b"open", 0));
    drop(open);
    wait_for("the end of the last one", || inodes() == before);
    second.umount(false);
    daemon.stop();
}

#[test]
fn read_with_cached_extents_survives_compaction() {
    let (mut daemon, second) = mounted(false);
    let (here, data) = (daemon.mem().join("file"), Rng::new(1).bytes(1 << 20));
    let file = File::create(&here).expect("create");
    for half in [0, 1] {
        for (nth, block) in data.chunks(4096).enumerate().skip(half).step_by(2) {
            file.write_all_at(block, nth as u64 * 4096).expect("write");
        }
        file.sync_all().expect("fsync");
    }
    // With `O_DIRECT`, the mount caches only the file's extents, which say where the data is stored. It does
    // not cache the data itself.
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(second.mem().join("file"));
    let direct = direct.expect("open");
    let read = || {
        let mut found = vec![0; 16 << 10];
        direct.read_exact_at(&mut found, 0).expect("read");
        assert!(data.starts_with(&found));
    };
    (0..10 * WARM).for_each(|_| read());
    let freed = daemon.metric("kos_stripes_freed_total");
    daemon.ctl("compact");
    wait_for("the end of both stripes", || {
        daemon.ctl("collect");
        daemon.metric("kos_stripes_freed_total") >= freed + 2
    });
    read();
    drop((file, direct));
    second.umount(false);
    daemon.stop();
}

#[test]
fn bytes_that_are_read_again_come_from_memory_until_they_change() {
    let (mut daemon, second) = mounted(false);
    let (mut rng, paths) = (Rng::new(2), [daemon.mem(), second.mem()].map(|dir| dir.join("file")));
    let mut data = rng.bytes(5 << 20);
    fs::write(&paths[0], &data).expect("write");
    for writer in &paths {
        // A descriptor that stays open keeps bypassing the page cache when the file has become quiet.
        let files = paths.each_ref().map(|path| File::open(path).expect("open"));
        let read = |file: &File| {
            let mut found = vec![0; data.len() + 1];
            let len = file.read_at(&mut found, 0).expect("read");
            assert!(found[..len] == data, "{file:?}");
        };
        until_cached(&daemon, || read(&files[1]));
        (0..2).for_each(|_| read(&files[0]));
        let before = daemon.metric("kos_bytes_read_total");
        files.iter().for_each(read);
        assert_eq!(daemon.metric("kos_bytes_read_total"), before);

        let file = File::options().write(true).open(writer).expect("open");
        // Read within one cached block, both before and after a buffered write to it.
        for byte in [None, Some(!data[5000])] {
            byte.into_iter().for_each(|byte| data[5000] = byte);
            byte.into_iter().for_each(|byte| file.write_all_at(&[byte], 5000).expect("write"));
            let mut part = [0; 3000];
            File::open(writer).and_then(|file| file.read_exact_at(&mut part, 4000)).expect("read");
            assert!(part == data[4000..7000], "{byte:?}");
        }
        let (off, cut) = (rng.below(1 << 20) as usize, data.len() - 300_000);
        data[off..off + 200_000].copy_from_slice(&rng.bytes(200_000));
        file.write_all_at(&data[off..off + 200_000], off as u64).expect("write");
        file.set_len(cut as u64).and_then(|()| file.set_len(data.len() as u64)).expect("cut, and grow");
        data[cut..].fill(0);
        assert!(paths.iter().all(|path| fs::read(path).expect("read") == data));
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn writes_in_a_row_need_no_daemon_and_quotas_stay_exact() {
    const BLOCK: [u8; 4096] = [7; 4096];
    let (mut daemon, second) = mounted(false);
    let dirs = [daemon.mem(), second.mem()].map(|dir| dir.join("dir"));
    fs::create_dir(&dirs[0]).expect("mkdir");
    let mut file = File::create(dirs[1].join("file")).expect("create");
    (0..100).for_each(|_| file.write_all(&BLOCK).expect("write"));
    until_cached(&daemon, || (&file).write_all(&BLOCK).expect("write"));

    // Set a quota after the mount has already reserved space. Mounts reserve space in advance, so that they
    // can accept writes without asking the daemon. The existing reservation must not let writes exceed the
    // new quota. The mount must also stop reserving in advance.
    let written = fs::metadata(dirs[1].join("file")).expect("stat").len();
    let limit = written + 300 * BLOCK.len() as u64;
    set(&dirs[0], "trusted.kos.quota", &format!("bytes={limit}"));
    (0..100).for_each(|_| file.write_all(&BLOCK).expect("write"));
    let mut other = File::create(dirs[0].join("other")).expect("create");
    (0..199).for_each(|_| other.write_all(&BLOCK).expect("there is room"));
    file.write_all(&BLOCK).expect("the last one");
    assert_eq!(file.write_all(&BLOCK).map_err(|e| e.raw_os_error()), Err(Some(libc::EDQUOT)));
    file.sync_all().and_then(|()| other.sync_all()).expect("all that was taken is kept");
    drop((file, other));
    second.umount(false);
    daemon.stop();
}

#[test]
fn negative_lookups_need_no_daemon_and_see_new_files() {
    let (mut daemon, second) = mounted(true);
    let [here, there] = [daemon.mem(), second.mem()].map(|dir| dir.join("dir"));
    fs::create_dir(&here).and_then(|()| fs::write(here.join("old"), b"")).expect("a file");
    let last = AtomicU64::new(0);
    let lookup_missing = || assert!(!there.join(last.fetch_add(1, Ordering::SeqCst).to_string()).exists());
    for (name, maker) in [("theirs", &here), ("own", &there)] {
        until_cached(&daemon, lookup_missing);
        fs::write(maker.join(name), b"").expect("create");
        assert!(there.join(name).exists() && there.join("old").exists(), "{name}");
        until_cached(&daemon, lookup_missing);
        fs::rename(maker.join(name), maker.join("moved")).expect("rename");
        assert!(there.join("moved").exists() && !there.join(name).exists(), "{name}");
        fs::remove_file(maker.join("moved")).expect("unlink");
        let [ours, theirs] = [&there, &here].map(|dir| describe(dir, Path::new("")));
        assert_eq!(ours, theirs, "the directory's times are those of its last change");
    }
    let long = fs::metadata(there.join("n".repeat(256))).map_err(|e| e.raw_os_error());
    assert_eq!(long.map(drop), Err(Some(libc::ENAMETOOLONG)));

    // Submit a job by renaming its file into `jobs`. The mount removes the old name itself in this case, and
    // must not keep that name cached. A second hard link keeps the inode alive.
    fs::write(there.join("job"), "#!/bin/sh\ntrue\n").expect("write");
    fs::hard_link(there.join("job"), there.join("other")).expect("link");
    assert!(there.join("job").exists());
    fs::rename(there.join("job"), second.dir().join("jobs/job")).expect("a job");
    assert!(!there.join("job").exists());
    second.umount(false);
    daemon.stop();
}

/// The first fstat of a newly created file must see a write by another mount.
///
/// Right after a create, the kernel requests the file's attributes, and the mount answers from memory. The
/// mount must not give that possibly stale answer to a program's fstat.
#[test]
fn first_stat_after_create_sees_other_mounts_write() {
    let (mut daemon, second) = mounted(true);
    for (name, reads) in [("written", false), ("both", true)] {
        let file = File::options().read(reads).write(true).create_new(true).open(second.mem().join(name));
        let file = file.expect("create");
        fs::write(daemon.mem().join(name), "by another one").expect("write");
        assert_eq!(file.metadata().expect("fstat").len(), 14);
    }
    second.umount(false);
    daemon.stop();
}
