//! Tests of deferred creates and of `user.kos.names=buffered`.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_tests::proxy::Proxy;
use kos_tests::{Daemon, wait_for};
use rustix::fs::{Dir, FlockOperation, Mode, OFlags, XattrFlags, flock, getxattr, openat, setxattr};
use rustix::io::Errno;

use crate::crashes::crash;
use crate::mount_cache::mounted;
use crate::program::{DEADLINE, Program};
use crate::second_mount::*;

const NAMES: &str = "user.kos.names";
const MODES: [&str; 2] = ["committed", "buffered"];

fn create(dir: &File, name: &str) -> File {
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = File::from(openat(dir, name, flags, Mode::RUSR | Mode::WUSR).expect("create"));
    file.write_all(name.as_bytes()).expect("write");
    file
}

fn new_dir(parent: &Path, name: &str) -> File {
    fs::create_dir(parent.join(name)).expect("mkdir");
    File::open(parent.join(name)).expect("open")
}

fn errno<T>(result: std::io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

/// A network mount that the test can cut off.
struct Outage {
    second: SecondMount,
    proxy: Proxy,
    daemon: Daemon,
    mode: &'static str,
}

impl Outage {
    fn new(mode: &'static str) -> Self {
        let mut daemon = Daemon::unstarted(256 << 20);
        daemon.enable_network_mounts();
        daemon.spawn();
        set_policy(&daemon, "names", mode);
        let (proxy, second) = (Proxy::new(daemon.address().expect("an address")), SecondMount::unmounted());
        let mounted = second.run(&proxy.addr().to_string(), &with_credentials(&daemon, "session=dev"));
        assert_eq!(mounted, (Some(0), String::new()));
        Self { second, proxy, daemon, mode }
    }

    /// Cuts the mount off, and then writes the files `a` and `b` in a new directory. Returns the directory's path on
    /// the daemon's mount, and the writer. Its list `files` holds the two files, or the directory if they are closed.
    fn strand_files(&self) -> (PathBuf, Program) {
        let write = if self.mode == "buffered" {
            "os.makedirs('sub/dir'); [os.close(create(name)) for name in ('sub/dir/c', 'a', 'b')]"
        } else {
            "files = [create(name) for name in 'ab']"
        };
        self.strand(write)
    }

    fn strand(&self, write: &str) -> (PathBuf, Program) {
        let (mut attempt, mut stranded) = (0, None);
        // On a slow machine, a create can become overdue, or the permission to defer can expire.
        wait_for("creates that need no leader", || {
            attempt += 1;
            let program = Program::start(&self.second.mem().join(attempt.to_string()));
            assert_eq!(program.run("os.fsync(create('first'))"), 0);
            self.proxy.set_down(true);
            program.begin(write);
            if let Some(result) = program.result_within(Duration::from_millis(500)) {
                assert_eq!(result, 0);
                stranded = Some(program);
            } else {
                self.proxy.set_down(false);
                program.finish();
            }
            stranded.is_some()
        });
        (self.daemon.mem().join(attempt.to_string()), stranded.expect("a program"))
    }

    fn expect_both_files(self, dir: &Path, program: Program) {
        self.proxy.set_down(false);
        assert_eq!(program.run("[os.fsync(file) for file in files]"), 0);
        program.finish();
        assert_eq!(["a", "b"].map(|name| fs::read_to_string(dir.join(name)).expect("read")), ["a", "b"]);
        if self.mode == "buffered" {
            assert_eq!(fs::read_to_string(dir.join("sub/dir/c")).expect("read"), "sub/dir/c");
        }
        assert_eq!(self.sync_and_stop(), None);
    }

    fn sync_and_stop(mut self) -> Option<Errno> {
        let synced = File::open(self.second.dir()).and_then(|root| root.sync_all());
        self.second.umount(false);
        self.daemon.stop();
        errno(synced)
    }
}

#[test]
fn unsent_files_survive_a_fence_and_a_crash() {
    for (mode, crashes) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let outage = Outage::new(mode);
        let supervisor = supervisor_of(mount_pid(&outage.daemon)).expect("a supervisor");
        let (dir, program) = outage.strand_files();
        assert!(!dir.join("a").exists(), "the lookup waits for the fence");
        if crashes {
            crash(supervisor);
        }
        outage.expect_both_files(&dir, program);
    }
}

#[test]
fn queries_about_unsent_directories_survive_a_fence() {
    // These calls bypass the mount's name cache and take no lease, so they wait for the queue at once.
    let get_flags = "import fcntl; fcntl.ioctl(files[0], 0x80086601, bytes(8))";
    let queries = [
        (get_flags, 0),
        ("os.getxattr('sub', 'user.kos.usage')", libc::ENODATA),
        ("os.stat('sub/dir/missing')", libc::ENOENT),
    ];
    for (query, errno) in queries {
        let outage = Outage::new("buffered");
        let (dir, program) = outage.strand_files();
        program.begin(query);
        assert!(!dir.join("a").exists(), "the lookup waits for the fence");
        outage.proxy.set_down(false);
        assert_eq!(program.result_within(DEADLINE), Some(errno), "{query}");
        assert_eq!(program.run("assert [os.stat(dir).st_nlink for dir in ('.', 'sub')] == [3, 3]"), 0);
        outage.expect_both_files(&dir, program);
    }
}

#[test]
fn job_whose_last_close_meets_a_fence_is_queued() {
    let outage = Outage::new("buffered");
    let (mount, program) = (outage.daemon.mount(), Program::start(&outage.second.mem().join("dir")));
    let accept = "job = os.open('../../jobs/late', os.O_CREAT | os.O_WRONLY, 0o600); \
                  os.write(job, b'#!/bin/sh'); os.close(os.dup(job))";
    assert_eq!(program.run(accept), 0);
    outage.proxy.set_down(true);
    program.begin("os.close(job)");
    let read = |file| fs::read_to_string(mount.join(file)).expect("read");
    wait_for("the fence", || read("sys/events").contains(" fenced "));
    outage.proxy.set_down(false);
    assert_eq!(program.result_within(DEADLINE), Some(0));
    wait_for("the job's end", || read("jobs/by-name/late/status").contains("state = \"done\""));
    program.finish();
    assert_eq!(outage.sync_and_stop(), None);
}

#[test]
fn unsent_files_reach_the_next_leader() {
    for mode in MODES {
        let mut outage = Outage::new(mode);
        let (dir, program) = outage.strand_files();
        outage.daemon.kill();
        outage.daemon.spawn();
        outage.proxy.cut();
        outage.expect_both_files(&dir, program);
    }
}

#[test]
fn file_whose_name_was_taken_during_an_outage_is_reported_as_lost() {
    // Only a buffered directory defers an exclusive create.
    for (mode, is_exclusive) in [("committed", false), ("buffered", false), ("buffered", true)] {
        let outage = Outage::new(mode);
        let (dir, program) = if is_exclusive {
            outage.strand("files = [create(name, os.O_EXCL) for name in 'ab']")
        } else {
            outage.strand_files()
        };
        File::create_new(dir.join("a")).and_then(|mut file| file.write_all(b"rival")).expect("write");
        outage.proxy.set_down(false);
        assert_ne!(program.run("os.fsync(files[0])"), 0);
        let expected = if is_exclusive { libc::EIO } else { 0 };
        assert_eq!(program.run("create('next')"), expected, "an open O_EXCL file counts as a lock");
        program.finish();
        assert_eq!(["a", "b"].map(|name| fs::read_to_string(dir.join(name)).expect("read")), ["rival", "b"]);
        let events = fs::read_to_string(outage.daemon.mount().join("sys/events")).expect("events");
        assert!(events.contains("cannot create \"a\""), "{events}");
        assert_eq!(outage.sync_and_stop(), Some(Errno::IO));
    }
}

#[test]
fn unsent_files_are_dropped_with_a_lost_lock() {
    let outage = Outage::new("buffered");
    let lock = |dir: PathBuf| {
        let file = File::create(dir.join("lock")).expect("create");
        flock(&file, FlockOperation::LockExclusive).map(|()| file).expect("lock")
    };
    let held = lock(outage.second.mem());
    let (dir, program) = outage.strand_files();
    drop(lock(outage.daemon.mem()));
    outage.proxy.set_down(false);
    assert_eq!(program.run("os.fsync(files[0])"), libc::EIO);
    assert_eq!(fs::read_dir(dir).expect("list").count(), 1);
    drop(held);
    program.finish();
    // sync(2) sends the same request and ignores the error, so it must not use up the report.
    let synced = rustix::fs::syncfs(File::open(outage.second.dir()).expect("open"));
    assert!(matches!(synced, Err(Errno::IO) | Ok(())), "{synced:?}: older kernels do not forward the call");
    assert_eq!(outage.sync_and_stop(), Some(Errno::IO));
}

#[test]
fn every_mount_sees_a_new_file_at_once() {
    let (mut daemon, second) = mounted(true);
    let third = SecondMount::mount(&daemon);
    for mode in MODES {
        set_policy(&daemon, "names", mode);
        for (number, observer) in [daemon.mem(), second.mem(), third.mem()].into_iter().enumerate() {
            let name = format!("{mode}{number}");
            let (dir, seen) = (new_dir(&second.mem(), &name), observer.join(name));
            let mut listing = None;
            // Each round has enough creates to make the directory private again.
            for round in 1..=4 {
                (1..36).for_each(|file| drop(create(&dir, &format!("{round}.{file}"))));
                let name = round.to_string();
                let _open = create(&dir, &name);
                let mtime = |found: std::io::Result<fs::Metadata>| {
                    found.and_then(|found| found.modified()).expect("stat")
                };
                match round {
                    1 => assert_eq!(fs::read_to_string(seen.join(&name)).expect("read"), name),
                    2 => assert_eq!(listing.take().map(Dir::count), Some(2 + 2 * 36)),
                    3 => assert_eq!(mtime(dir.metadata()), mtime(seen.metadata())),
                    _ => assert_eq!(errno(File::create_new(seen.join(&name))), Some(Errno::EXIST)),
                }
                listing = Dir::new(File::open(&seen).expect("open")).ok();
            }
        }
    }
    [second, third].iter().for_each(|mount| mount.umount(false));
    daemon.stop();
}

#[test]
fn new_file_keeps_its_attributes_and_follows_its_directory() {
    let (mut daemon, second) = mounted(true);
    let (dir, path) = (new_dir(&second.mem(), "dir"), second.mem().join("dir"));
    chown(&path, None, Some(7))
        .and_then(|()| dir.set_permissions(Permissions::from_mode(0o2755)))
        .expect("setgid");
    let describe =
        |found: fs::Metadata| (found.gid(), found.ino(), found.mode(), found.len(), found.modified().ok());
    let before = describe(create(&dir, "file").metadata().expect("fstat"));
    assert_eq!((before.0, before), (7, describe(path.join("file").metadata().expect("stat"))));

    // A default ACL that gives the owner read access, and others nothing.
    let acl =
        [&[2, 0, 0, 0][..], &[1, 0, 4, 0], &[255; 4], &[4, 0, 0, 0], &[255; 4], &[32, 0, 0, 0], &[255; 4]]
            .concat();
    setxattr(&path, "system.posix_acl_default", &acl, XattrFlags::empty()).expect("setfacl");
    assert_eq!(
        ["a", "b"].map(|name| create(&dir, name).metadata().expect("fstat").mode() & 0o777),
        [0o400; 2]
    );

    let set = |path: &Path, value: &str| setxattr(path, NAMES, value.as_bytes(), XattrFlags::empty());
    assert_eq!([set(&path, "fast"), set(&path.join("file"), "buffered")], [Err(Errno::INVAL); 2]);
    let mut value = [0; 8];
    set(&second.mem(), "buffered")
        .and_then(|()| getxattr(path.join("file"), NAMES, &mut value))
        .expect("inherited");
    assert_eq!(&value, b"buffered");
    drop(dir);
    second.umount(false);
    daemon.stop();
}

#[test]
fn create_travels_with_the_commit() {
    let (mut daemon, second) = mounted(true);
    let (dir, mut count) = (File::open(second.mem()).expect("open"), 0);
    // On a slow machine, creates and closes often become overdue and are sent alone.
    wait_for("two files in fewer than four requests", || {
        let before = daemon.metric("kos_mount_requests_total");
        count += 2;
        (count..count + 2).for_each(|name| drop(create(&dir, &name.to_string())));
        daemon.metric("kos_mount_requests_total") - before < 4
    });
    drop(dir);
    second.umount(false);
    daemon.stop();
}

#[test]
fn buffered_subdirectories_look_the_same_on_every_mount() {
    let (mut daemon, second) = mounted(true);
    set_policy(&daemon, "names", "buffered");
    chown(daemon.mem(), None, Some(7))
        .and_then(|()| fs::set_permissions(daemon.mem(), Permissions::from_mode(0o2755)))
        .expect("setgid");
    let describe = |path: PathBuf| {
        let found = path.metadata().expect("stat");
        let entries = fs::read_dir(path).expect("list").count();
        ((found.nlink(), entries, found.gid(), found.mode() & 0o2000), found.ino(), found.modified().ok())
    };
    let dirs = [("", 3, 1), ("a", 4, 2), ("a/full", 2, 1), ("a/empty", 2, 0)];
    for (round, (dir, links, entries)) in dirs.into_iter().cycle().take(8).enumerate() {
        let [own, other] = [second.mem(), daemon.mem()].map(|mount| mount.join(round.to_string()));
        ["a/full", "a/empty"]
            .into_iter()
            .try_for_each(|name| fs::create_dir_all(own.join(name)))
            .expect("mkdir");
        fs::write(own.join("a/full/file"), [1; 9000]).expect("write");
        let order = if round < dirs.len() { [&own, &other] } else { [&other, &own] };
        let [first, next] = order.map(|root| describe(root.join(dir)));
        assert_eq!((first.0, first), ((links, entries, 7, 0o2000), next), "round {round}");
        fs::remove_dir_all(own).expect("remove");
    }
    second.umount(false);
    daemon.stop();
}
