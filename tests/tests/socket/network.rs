//! Tests of remote mounts over a network with broken connections, delays and partitions.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileExt, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use kos_tests::proxy::Proxy;
use kos_tests::{Daemon, wait_for};
use rustix::fs::{FlockOperation, flock};

use crate::second_mount::*;

fn start() -> (Daemon, Proxy, SecondMount) {
    let mut daemon = Daemon::unstarted(256 << 20);
    daemon.enable_network_mounts();
    daemon.spawn();
    let proxy = Proxy::new(daemon.address().expect("an address"));
    let second = SecondMount::unmounted();
    let mounted = second.run(&proxy.addr().to_string(), &with_credentials(&daemon, "rw"));
    assert_eq!(mounted, (Some(0), String::new()));
    (daemon, proxy, second)
}

fn open(dir: &Path, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).open(dir.join(name)).expect("open")
}

fn try_lock(file: &File) -> bool {
    flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()
}

#[test]
fn broken_connections_lose_neither_locks_nor_bytes() {
    let (mut daemon, proxy, second) = start();
    let (there, here) = (open(&second.mem(), "lock"), open(&daemon.mem(), "lock"));
    assert!(try_lock(&there));
    let data = open(&second.mem(), "data");
    for turn in 0..10_u64 {
        data.write_all_at(&turn.to_le_bytes(), turn * 8).expect("write");
        proxy.cut();
        assert!(!try_lock(&here), "turn {turn}");
        // Vary the delay, so that each cut hits a different stage of reconnecting.
        thread::sleep(Duration::from_millis(50 * (turn % 4)));
    }
    data.sync_all().expect("fsync");
    let expected: Vec<u8> = (0..10_u64).flat_map(u64::to_le_bytes).collect();
    assert_eq!(fs::read(daemon.mem().join("data")).expect("read"), expected);
    drop(there);
    wait_for("the lock", || try_lock(&here));
    drop((here, data));
    second.umount(false);
    daemon.stop();
}

#[test]
fn long_leader_outage_loses_neither_locks_nor_writes() {
    let mut daemon = Daemon::unstarted(256 << 20);
    daemon.enable_network_mounts();
    daemon.spawn();
    let second = SecondMount::mount(&daemon);
    let there = open(&second.mem(), "lock");
    assert!(try_lock(&there));
    let (data, bytes) = (open(&second.mem(), "data"), vec![7; 3 << 20]);
    data.write_all_at(&bytes, 0).expect("write");
    daemon.kill();
    // Keep the daemon down for longer than two timeouts: the time after which a mount's session expires, and
    // the time that a restarted daemon waits for mounts to reconnect.
    thread::sleep(Duration::from_secs(6));
    thread::scope(|scope| {
        let written = scope.spawn(|| data.write_all_at(b"later", 0));
        daemon.spawn();
        written.join().expect("a thread").expect("it waits");
    });
    data.sync_all().expect("fsync");
    assert!(!try_lock(&open(&daemon.mem(), "lock")));
    there.write_all_at(b"x", 0).expect("the lock is its own still");
    let found = fs::read(daemon.mem().join("data")).expect("read");
    assert!(found[..5] == *b"later" && found[5..] == bytes[5..]);
    drop((there, data));
    second.umount(false);
    daemon.stop();
}

#[test]
fn delayed_duplicate_request_is_ignored() {
    let (mut daemon, proxy, second) = start();
    let (there, here) = (open(&second.mem(), "lock"), open(&daemon.mem(), "lock"));
    assert!(try_lock(&there));
    flock(&there, FlockOperation::Unlock).expect("unlock");
    proxy.hold();
    thread::scope(|scope| {
        let taken = scope.spawn(|| flock(&there, FlockOperation::LockExclusive));
        // Let the lock request reach the proxy. Otherwise the test would pass without testing anything.
        thread::sleep(Duration::from_millis(300));
        proxy.cut();
        taken.join().expect("a thread").expect("it is asked for again");
    });
    assert!(!try_lock(&here));
    flock(&there, FlockOperation::Unlock).expect("unlock");
    proxy.deliver();
    thread::sleep(Duration::from_millis(300));
    assert!(try_lock(&here), "a lock that was given back came again");
    drop((there, here));
    second.umount(false);
    daemon.stop();
}

#[test]
fn partitioned_mount_loses_locks_and_serves_no_stale_data() {
    let (mut daemon, proxy, second) = start();
    fs::write(daemon.mem().join("file"), b"old").expect("write");
    let (there, here) = (open(&second.mem(), "lock"), open(&daemon.mem(), "lock"));
    let file = open(&second.mem(), "file");
    assert!(try_lock(&there) && fs::read(second.mem().join("file")).expect("read") == b"old");
    file.write_all_at(b"mine", 0).expect("write");
    proxy.set_down(true);
    thread::scope(|scope| {
        wait_for("its end", || try_lock(&here));
        fs::write(daemon.mem().join("file"), b"newer").expect("write");
        let read = scope.spawn(|| fs::read(second.mem().join("file")));
        // Keep the partition until anything cached must have expired.
        thread::sleep(Duration::from_secs(1));
        proxy.set_down(false);
        proxy.cut();
        if let Ok(read) = read.join().expect("a thread") {
            assert_eq!(read, b"newer");
        }
    });
    assert_eq!(file.sync_all().expect_err("it is lost").raw_os_error(), Some(libc::EIO));
    // The program has lost its lock without knowing it. Its calls on the file must now fail.
    let is_refused = |done: std::io::Result<()>| done.is_err_and(|e| e.raw_os_error() == Some(libc::EIO));
    assert!(is_refused(there.write_all_at(b"x", 0)) && is_refused(there.read_exact_at(&mut [0], 0)));
    assert!(is_refused(there.sync_all()) && !try_lock(&there));
    // The program that lost the lock must also get errors on other files, because the lock may have protected
    // any of them.
    assert!(
        is_refused(file.write_all_at(b"late", 0))
            && is_refused(fs::read(second.mem().join("file")).map(drop))
    );
    drop((there, here));
    wait_for("the new data", || fs::read(second.mem().join("file")).is_ok_and(|read| read == b"newer"));
    file.write_all_at(b"again", 0).expect("the mount recovers");
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"again");
    let there = open(&second.mem(), "lock");
    wait_for("the lock", || try_lock(&there));
    there.write_all_at(b"x", 0).expect("with a new descriptor");
    drop((there, file));
    second.umount(false);
    daemon.stop();
}

#[test]
fn lost_lock_costs_another_user_nothing() {
    const LOGGER: &str = "
import fcntl, os, sys
lock, log = (os.open(name, os.O_WRONLY | os.O_CREAT) for name in ('own-lock', 'log'))
fcntl.flock(lock, fcntl.LOCK_EX)
os.fsync(log)
os.write(log, b'before ')
print(flush=True)
sys.stdin.read()
os.write(log, b'after')
os.fsync(log)
os.write(lock, b'still mine')
";
    let (mut daemon, proxy, second) = start();
    fs::set_permissions(daemon.mem(), fs::Permissions::from_mode(0o777)).expect("chmod");
    let (there, here) = (open(&second.mem(), "lock"), open(&daemon.mem(), "lock"));
    assert!(try_lock(&there));
    let mut logger = Command::new("/usr/bin/python3");
    logger.args(["-c", LOGGER]).current_dir(second.mem()).uid(54_322).gid(54_322);
    let mut logger = logger.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    let ready = BufReader::new(logger.stdout.take().expect("a pipe")).read_line(&mut String::new());
    assert_eq!(ready.expect("read"), 1);

    proxy.set_down(true);
    wait_for("the fence", || try_lock(&here));
    proxy.set_down(false);
    proxy.cut();
    let is_refused = |e: std::io::Error| e.raw_os_error() == Some(libc::EIO);
    wait_for("the loss of the lock", || there.write_all_at(b"x", 0).is_err_and(is_refused));
    assert!(!try_lock(&open(&daemon.mem(), "own-lock")));
    assert!(logger.wait().expect("ends").success());
    assert_eq!(fs::read(daemon.mem().join("log")).expect("read"), b"before after");
    drop((there, here));
    second.umount(false);
    daemon.stop();
}
