//! Tests of signals sent to programs that are blocked in a filesystem call.

use std::fs::{self, File};
use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::tmpfile::native_backend;
use kos_tests::{Daemon, Rng};
use rustix::process::{Pid, Signal, kill_process};

use crate::second_mount::*;

/// A generous limit for a killed program to exit.
const EXIT_MAX: Duration = Duration::from_secs(30);
/// Time allowed for a reader to start and block in its read.
const START_DELAY: Duration = Duration::from_millis(500);

/// Returns mount options under which requests wait two minutes for an unresponsive daemon.
fn long_timeout_options() -> String {
    format!("session={},timeout=120", native_backend())
}

fn stop(daemon: &Daemon) -> SuspendedProcess {
    SuspendedProcess::new(Pid::from_raw(daemon.pid().cast_signed()).expect("pid"))
}

fn reader(file: &File) -> Child {
    // Use dd, because it handles SIGUSR1 by printing its progress instead of exiting.
    Command::new("dd")
        .arg("bs=1M")
        .stdin(file.try_clone().expect("clone"))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("dd")
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("signal");
}

fn is_killed_at_once(mut reader: Child) {
    assert!(reader.try_wait().expect("wait").is_none(), "it reads");
    reader.kill().expect("kill");
    let killed = Instant::now();
    while reader.try_wait().expect("wait").is_none() {
        assert!(killed.elapsed() < EXIT_MAX, "it waits for its answer");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_killed_reader_does_not_wait_for_the_daemon() {
    let mut daemon = Daemon::start();
    fs::write(daemon.mem().join("file"), Rng::new(1).bytes(1 << 20)).expect("write");
    let second = SecondMount::mount_with(&daemon, "", &long_timeout_options());
    let file = File::open(second.mem().join("file")).expect("open");
    // Also test SIGKILL after a signal that the program handles. This case differs because the kernel sends a
    // FUSE interrupt only for the first signal.
    for before in [None, Some(Signal::USR1)] {
        let stopped = stop(&daemon);
        let reader = reader(&file);
        thread::sleep(START_DELAY);
        if let Some(before) = before {
            signal(&reader, before);
            thread::sleep(START_DELAY);
        }
        is_killed_at_once(reader);
        drop(stopped);
        assert_eq!(fs::read(second.mem().join("file")).expect("read"), Rng::new(1).bytes(1 << 20));
    }
    drop(file);
    second.umount(false);
    daemon.stop();
}

/// Blocked readers must be killable even if they outnumber the threads that the mount starts with. This case
/// is harder because the kernel's interrupt requests are queued behind read requests that no thread has taken
/// yet.
#[test]
fn many_blocked_readers_are_all_killable() {
    let mut daemon = Daemon::start();
    fs::write(daemon.mem().join("file"), Rng::new(1).bytes(1 << 20)).expect("write");
    let second = SecondMount::mount_with(&daemon, "", &long_timeout_options());
    let file = second.mem().join("file");
    let files: Vec<_> = (0..30).map(|_| File::open(&file).expect("open")).collect();
    // Read the file once, so that the mount acquires its lease (the permission to read and cache the file).
    // The readers below then block in the read itself, not in acquiring the lease.
    fs::read(&file).expect("read");
    let stopped = stop(&daemon);
    let readers: Vec<_> = files.iter().map(reader).collect();
    thread::sleep(START_DELAY);
    readers.into_iter().for_each(is_killed_at_once);
    drop((stopped, files));
    second.umount(false);
    daemon.stop();
}

/// As on a local filesystem, a handled signal must not make a read fail with `EINTR`.
#[test]
fn handled_signal_does_not_interrupt_read() {
    let mut daemon = Daemon::start();
    fs::write(daemon.mem().join("file"), Rng::new(2).bytes(1 << 20)).expect("write");
    let second = SecondMount::mount_with(&daemon, "", &long_timeout_options());
    let file = File::open(second.mem().join("file")).expect("open");
    let stopped = stop(&daemon);
    let mut reader = reader(&file);
    for _ in 0..5 {
        thread::sleep(START_DELAY / 5);
        signal(&reader, Signal::USR1);
    }
    thread::sleep(START_DELAY);
    assert!(reader.try_wait().expect("wait").is_none(), "it reads");
    drop(stopped);
    let mut read = Vec::new();
    reader.stdout.take().expect("piped").read_to_end(&mut read).expect("read");
    assert!(reader.wait().expect("wait").success() && read == Rng::new(2).bytes(1 << 20));
    drop(file);
    second.umount(false);
    daemon.stop();
}
