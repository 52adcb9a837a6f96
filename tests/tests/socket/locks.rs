//! Tests of fcntl(2) and flock(2) locks across two mounts.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::tmpfile::{BACKEND_ENV, native_backend};
use kos_tests::{Daemon, wait_for};
use rustix::fs::FlockOperation;

use crate::second_mount::*;

/// Issues an fcntl(2) lock command. Most tests use open file description (OFD) locks, so that threads exclude
/// each other as processes do.
#[expect(unsafe_code, reason = "fcntl")]
fn ofd(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    (start, len): (i64, i64),
) -> io::Result<libc::flock> {
    // SAFETY: all zeros is a valid value for `libc::flock`.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as i16;
    (lock.l_start, lock.l_len) = (start, len);
    // SAFETY: the descriptor is open, and the lock lives as long as the call.
    let done = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if done == 0 { Ok(lock) } else { Err(io::Error::last_os_error()) }
}

fn open(dir: &Path, name: &str) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(name)).expect("open")
}

fn is_free(file: &File, kind: libc::c_int, span: (i64, i64)) -> bool {
    let found = ofd(file, libc::F_OFD_GETLK, kind, span).expect("getlk");
    i32::from(found.l_type) == libc::F_UNLCK
}

fn take(file: &File, kind: libc::c_int, span: (i64, i64)) -> Result<(), i32> {
    ofd(file, libc::F_OFD_SETLK, kind, span).map(drop).map_err(|e| e.raw_os_error().unwrap_or(0))
}

fn wait_until_locked(file: &File, span: (i64, i64)) -> io::Result<()> {
    ofd(file, libc::F_OFD_SETLKW, libc::F_WRLCK, span).map(drop)
}

#[test]
fn two_mounts_exclude_each_other() {
    let mut daemon = Daemon::with_ram(0);
    let before = open(&daemon.mem(), "file");
    // Take this lock before the second mount exists.
    take(&before, libc::F_WRLCK, (0, 10)).expect("lock");
    let second = SecondMount::mount(&daemon);
    let there = open(&second.mem(), "file");
    assert_eq!(take(&there, libc::F_WRLCK, (9, 5)), Err(libc::EAGAIN));
    assert_eq!(take(&there, libc::F_RDLCK, (0, 1)), Err(libc::EAGAIN));
    let found = ofd(&there, libc::F_OFD_GETLK, libc::F_RDLCK, (5, 0)).expect("getlk");
    assert_eq!((i32::from(found.l_type), found.l_start, found.l_len), (libc::F_WRLCK, 0, 10));
    take(&there, libc::F_WRLCK, (10, 0)).expect("beside it, to the end");
    assert_eq!(take(&before, libc::F_WRLCK, (1 << 40, 1)), Err(libc::EAGAIN));
    take(&before, libc::F_RDLCK, (0, 10)).expect("weaker");
    take(&there, libc::F_RDLCK, (0, 10)).expect("readers share");
    assert_eq!(take(&before, libc::F_WRLCK, (0, 10)), Err(libc::EAGAIN));
    // Closing the open file description releases its locks.
    drop(there);
    wait_for("the locks' end", || is_free(&before, libc::F_WRLCK, (0, 0)));
    second.umount(true);
    daemon.stop();
}

/// Closing any descriptor of a file releases the process's POSIX locks on that file. Here, the process closes
/// one descriptor while it is still waiting for a lock. Once the lock is granted, the next close must release
/// it.
#[test]
fn lock_granted_after_close_is_released_by_next_close() {
    let mut daemon = Daemon::with_ram(0);
    let (holder, waiter, other) =
        (open(&daemon.mem(), "file"), open(&daemon.mem(), "file"), open(&daemon.mem(), "file"));
    take(&holder, libc::F_WRLCK, (0, 0)).expect("lock");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| ofd(&waiter, libc::F_SETLKW, libc::F_WRLCK, (0, 0)).map(drop));
        thread::sleep(Duration::from_millis(300));
        assert!(!waiting.is_finished());
        drop(other);
        take(&holder, libc::F_UNLCK, (0, 0)).expect("unlock");
        waiting.join().expect("thread").expect("locked");
    });
    assert!(!is_free(&holder, libc::F_WRLCK, (0, 0)));
    drop(waiter);
    wait_for("the lock's end", || is_free(&holder, libc::F_WRLCK, (0, 0)));
    drop(holder);
    daemon.stop();
}

/// With `release` consistency, a mount does not see another mount's writes immediately. A program that
/// acquires a file lock must still see everything that the previous holder wrote before unlocking.
#[test]
fn lock_acquisition_reveals_previous_holders_writes() {
    const ROUNDS: u64 = 100;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    set_policy(&daemon, "consistency", "release");
    fs::write(daemon.mem().join("count"), [0; 8192]).expect("write");
    let second = SecondMount::mount(&daemon);
    let files = [open(&daemon.mem(), "count"), open(&second.mem(), "count")];
    thread::scope(|scope| {
        for file in &files {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    wait_until_locked(file, (0, 8)).expect("lock");
                    let mut count = [0; 8];
                    file.read_exact_at(&mut count, 0).expect("read");
                    let next = u64::from_le_bytes(count) + 1;
                    file.write_all_at(&next.to_le_bytes(), 0).expect("write");
                    take(file, libc::F_UNLCK, (0, 8)).expect("unlock");
                }
            });
        }
    });
    drop(files);
    let count = fs::read(second.mem().join("count")).expect("read");
    assert_eq!(count[..8], (2 * ROUNDS).to_le_bytes());
    second.umount(false);
    daemon.stop();
}

#[test]
fn waiters_wake_on_unlock_and_on_mount_death() {
    let mut daemon = Daemon::with_ram(0);
    let second = SecondMount::mount(&daemon);
    let (here, there) = (open(&daemon.mem(), "file"), open(&second.mem(), "file"));
    for (holder, waiter) in [(&here, &there), (&there, &here)] {
        take(holder, libc::F_WRLCK, (0, 0)).expect("lock");
        thread::scope(|scope| {
            // Use more waiters than the mount has threads, to check that waiting occupies no thread.
            let waiting: Vec<_> =
                (0..20).map(|nth| scope.spawn(move || wait_until_locked(waiter, (nth, 1)))).collect();
            thread::sleep(Duration::from_millis(300));
            assert!(waiting.iter().all(|thread| !thread.is_finished()));
            assert!(waiter.metadata().is_ok(), "the mount answers");
            take(holder, libc::F_UNLCK, (0, 0)).expect("unlock");
            for thread in waiting {
                thread.join().expect("thread").expect("locked");
            }
        });
        take(waiter, libc::F_UNLCK, (0, 0)).expect("unlock");
    }
    // Killing a mount's process and its supervisor must release the locks held through that mount.
    take(&there, libc::F_WRLCK, (0, 0)).expect("lock");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| wait_until_locked(&here, (0, 1)));
        thread::sleep(Duration::from_millis(100));
        assert!(!waiting.is_finished());
        destroy_mount(mount_pid(&daemon));
        waiting.join().expect("thread").expect("locked");
    });
    drop(there);
    daemon.stop();
}

#[test]
fn deadlock_across_mounts_is_detected() {
    let mut daemon = Daemon::with_ram(0);
    let second = SecondMount::mount(&daemon);
    let files = |dir: &Path| [open(dir, "a"), open(dir, "b")];
    let ([a_here, b_here], [a_there, b_there]) = (files(&daemon.mem()), files(&second.mem()));
    // Each open file is a lock owner. Two owners that each wait for the other's lock form a deadlock.
    take(&a_here, libc::F_WRLCK, (0, 1)).expect("lock");
    take(&a_there, libc::F_WRLCK, (1, 1)).expect("lock");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| wait_until_locked(&a_here, (1, 1)));
        thread::sleep(Duration::from_millis(300));
        assert!(!waiting.is_finished());
        let refused = wait_until_locked(&a_there, (0, 1)).expect_err("it would wait for itself");
        assert_eq!(refused.raw_os_error(), Some(libc::EDEADLK));
        take(&a_there, libc::F_UNLCK, (0, 0)).expect("unlock");
        waiting.join().expect("thread").expect("locked");
    });
    // Locks on another file are unaffected.
    take(&b_here, libc::F_WRLCK, (0, 1)).expect("lock");
    assert_eq!(take(&b_there, libc::F_WRLCK, (0, 1)), Err(libc::EAGAIN));
    drop([a_here, b_here, a_there, b_there]);
    daemon.stop();
}

extern "C" fn nothing(_signal: libc::c_int) {}

#[test]
#[expect(unsafe_code, reason = "signals")]
fn a_signal_ends_the_wait() {
    let mut daemon = Daemon::with_ram(0);
    let (held, waiter) = (open(&daemon.mem(), "file"), open(&daemon.mem(), "file"));
    take(&held, libc::F_WRLCK, (0, 0)).expect("lock");
    // SAFETY: the handler does nothing, and zeros are a valid sigaction.
    let done = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as *const () as usize;
        libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut())
    };
    assert_eq!(done, 0, "sigaction");
    let (sender, receiver) = std::sync::mpsc::channel();
    let ended = thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            sender.send(rustix::thread::gettid().as_raw_nonzero().get()).expect("send");
            wait_until_locked(&waiter, (0, 1))
        });
        let thread = receiver.recv().expect("receive");
        thread::sleep(Duration::from_millis(300));
        assert!(!waiting.is_finished());
        // SAFETY: the target thread is still running, and the signal handler does nothing.
        let sent = unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGUSR1) };
        assert_eq!(sent, 0, "tgkill");
        waiting.join().expect("thread")
    });
    assert_eq!(ended.expect_err("interrupted").raw_os_error(), Some(libc::EINTR));
    take(&held, libc::F_UNLCK, (0, 0)).expect("unlock");
    assert!(is_free(&held, libc::F_WRLCK, (0, 0)), "it left nothing");
    drop((held, waiter));
    daemon.stop();
}

#[test]
fn locks_outlive_the_daemon() {
    let mut daemon = Daemon::with_ram(0);
    let second = SecondMount::mount(&daemon);
    let there = open(&second.mem(), "file");
    take(&there, libc::F_WRLCK, (5, 5)).expect("lock");
    daemon.kill();
    daemon.spawn();
    // Use a stat to wait for the mount to reconnect. The mount registers its lock with the new daemon before
    // it answers.
    assert!(there.metadata().is_ok());
    let here = open(&daemon.mem(), "file");
    assert!(!is_free(&here, libc::F_RDLCK, (7, 1)) && is_free(&here, libc::F_WRLCK, (0, 5)));
    drop(there);
    wait_for("its end", || is_free(&here, libc::F_WRLCK, (0, 0)));
    drop(here);
    daemon.stop();
}

#[test]
fn sqlite_from_both_mounts_keeps_its_integrity() {
    const EACH: usize = 60;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    // Run SQLite with its default rollback journal. Each transaction inserts the current maximum key plus
    // one, so a stale read would produce a duplicate key.
    let sql = |dir: &Path, statements: &str| {
        run(Command::new("sqlite3")
            .args(["-bail", "-cmd", ".timeout 100000"])
            .arg(dir.join("db"))
            .arg(statements))
    };
    let add =
        "begin immediate; insert into t select coalesce(max(n), 0) + 1, hex(randomblob(500)) from t; commit;";
    let made = sql(&daemon.mem(), "create table t (n integer primary key, text)");
    assert_eq!(made, (Some(0), String::new()));
    let ok = (Some(0), "ok\n".to_owned());
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let checks = scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                assert_eq!(sql(&second.mem(), "pragma integrity_check"), ok);
            }
        });
        let writers: Vec<_> = [daemon.mem(), second.mem(), daemon.mem(), second.mem()]
            .map(|dir| scope.spawn(move || sql(&dir, &add.repeat(EACH))))
            .into_iter()
            .collect();
        let ends: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        ended.store(true, Ordering::Relaxed);
        checks.join().expect("checks");
        for end in ends {
            assert_eq!(end.expect("writer"), (Some(0), String::new()));
        }
    });
    for dir in [daemon.mem(), second.mem()] {
        assert_eq!(sql(&dir, "pragma integrity_check"), ok);
        let counts = format!("{0}|{0}\n", 4 * EACH);
        assert_eq!(sql(&dir, "select count(*), max(n) from t"), (Some(0), counts));
    }
    second.umount(false);
    daemon.stop();
}

/// Starts a daemon and a second mount that both use the given FUSE backend.
fn mounts_with_backend(backend: &str) -> (Daemon, SecondMount) {
    let mut daemon = Daemon::unstarted(0);
    daemon.env.push((BACKEND_ENV.into(), backend.into()));
    daemon.spawn();
    let second = SecondMount::mount_with(&daemon, "", &format!("session={backend}"));
    (daemon, second)
}

#[test]
fn flock_and_fcntl_locks_are_independent_and_span_mounts() {
    let (mut daemon, second) = mounts_with_backend(native_backend());
    let [first, same] = [0, 1].map(|_| open(&daemon.mem(), "file"));
    let other = open(&second.mem(), "file");
    let flock = |file: &File, how| rustix::fs::flock(file, how).map_err(rustix::io::Errno::raw_os_error);
    let (exclusive, shared) =
        (FlockOperation::NonBlockingLockExclusive, FlockOperation::NonBlockingLockShared);
    flock(&first, exclusive).expect("flock");
    assert_eq!([&same, &other].map(|file| flock(file, shared)), [Err(libc::EWOULDBLOCK); 2]);
    // flock locks and fcntl locks do not conflict with each other.
    take(&other, libc::F_WRLCK, (0, 0)).expect("fcntl");
    assert_eq!(take(&first, libc::F_RDLCK, (5, 1)), Err(libc::EAGAIN));
    flock(&first, shared).expect("weaker");
    flock(&other, shared).expect("readers share");
    assert_eq!(flock(&first, exclusive), Err(libc::EWOULDBLOCK));
    // A flock lock belongs to the open file description, so it lasts until the last duplicate is closed.
    flock(&other, FlockOperation::Unlock).expect("unlock");
    flock(&first, exclusive).expect("alone");
    let twin = first.try_clone().expect("dup");
    drop(first);
    assert_eq!(flock(&other, shared), Err(libc::EWOULDBLOCK));
    drop(twin);
    wait_for("its end", || flock(&other, exclusive).is_ok());
    // An unlock on one mount wakes a waiter on the other.
    thread::scope(|scope| {
        let waits = scope.spawn(|| rustix::fs::flock(&same, FlockOperation::LockExclusive));
        thread::sleep(Duration::from_millis(300));
        assert!(!waits.is_finished());
        flock(&other, FlockOperation::Unlock).expect("unlock");
        waits.join().expect("thread").expect("granted");
    });
    drop((same, other));
    second.umount(false);
    daemon.stop();
}

/// The kernel may give a newly opened file the lock owner ID of a file that the mount has not released yet.
#[test]
fn release_of_a_closed_file_keeps_the_lock_of_the_next_one() {
    let (mut daemon, second) = mounts_with_backend(native_backend());
    let (writer, rival) = (open(&second.mem(), "file"), open(&daemon.mem(), "file"));
    for (round, uses_flock) in (0..100).zip([true, false].into_iter().cycle()) {
        let lock = || {
            let file = File::open(second.mem().join("file")).expect("open");
            if uses_flock {
                rustix::fs::flock(&file, FlockOperation::LockShared).expect("flock");
            } else {
                take(&file, libc::F_RDLCK, (0, 0)).expect("lock");
            }
            file
        };
        let closed = lock();
        // The release commits these writes before it unlocks, which makes it slow.
        writer.write_all_at(&vec![round + 1; 1 << 20], 0).expect("write");
        drop(closed);
        let _held = lock();
        writer.sync_all().expect("fsync");
        thread::sleep(Duration::from_millis(10));
        let is_locked = if uses_flock {
            rustix::fs::flock(&rival, FlockOperation::NonBlockingLockExclusive)
                == Err(rustix::io::Errno::WOULDBLOCK)
        } else {
            !is_free(&rival, libc::F_WRLCK, (0, 0))
        };
        assert!(is_locked, "round {round}: the lock is gone");
    }
    wait_for("the last unlocks", || {
        is_free(&rival, libc::F_WRLCK, (0, 0))
            && rustix::fs::flock(&rival, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
    drop((writer, rival));
    second.umount(false);
    daemon.stop();
}

#[test]
fn a_signal_ends_the_wait_for_a_flock() {
    let (mut daemon, second) = mounts_with_backend(native_backend());
    let held = open(&daemon.mem(), "file");
    rustix::fs::flock(&held, FlockOperation::LockExclusive).expect("flock");
    for dir in [daemon.mem(), second.mem()] {
        let mut waits = Command::new("flock").arg(dir.join("file")).arg("true").spawn().expect("flock");
        thread::sleep(Duration::from_millis(300));
        assert!(waits.try_wait().expect("wait").is_none());
        waits.kill().expect("kill");
        let mut ended = None;
        wait_for("its end", || {
            ended = waits.try_wait().expect("wait");
            ended.is_some()
        });
        assert!(ended.is_some_and(|status| !status.success()));
    }
    // The killed waiters must not have left a lock or pending request behind.
    drop(held);
    let next = open(&second.mem(), "file");
    wait_for("the lock", || rustix::fs::flock(&next, FlockOperation::NonBlockingLockExclusive).is_ok());
    drop(next);
    second.umount(false);
    daemon.stop();
}

#[test]
fn fuser_leaves_flock_to_each_mount() {
    let (mut daemon, second) = mounts_with_backend("fuser");
    let [first, same] = [0, 1].map(|_| open(&daemon.mem(), "file"));
    let other = open(&second.mem(), "file");
    let take = |file: &File| rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive);
    take(&first).expect("flock");
    take(&same).expect_err("held in this mount");
    take(&other).expect("the other mount knows nothing of it");
    drop(first);
    take(&same).expect("free again");
    drop((same, other));
    second.umount(false);
    daemon.stop();
}
