//! Tests of which file descriptors and calls report a failed flush.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::IntoRawFd;

use kos_tests::{Daemon, faulty_daemon, wait_for};

const FIRST_COMMIT_FAILS: &str = "settled=io@1";

/// Starts a daemon with an injected fault: its first attempt to commit written data fails with an I/O error.
fn faulty() -> Daemon {
    let mut daemon = Daemon::unstarted(0);
    daemon.program = faulty_daemon();
    daemon.env = vec![("KOS_FAULTS".into(), FIRST_COMMIT_FAILS.into())];
    daemon.spawn();
    daemon
}

#[test]
fn installed_daemon_ignores_failpoints() {
    let mut daemon = Daemon::unstarted(0);
    daemon.env = vec![("KOS_FAULTS".into(), FIRST_COMMIT_FAILS.into())];
    daemon.spawn();
    let mut file = File::create(daemon.mem().join("file")).expect("create");
    file.write_all(b"kept").expect("write");
    file.sync_all().expect("the first commit succeeds");
    close(file).expect("close");
    daemon.stop();
}

#[test]
fn flush_errors_are_reported_once() {
    each_descriptor_reports_error_once();
    background_flush_failure_is_reported_at_close();
}

/// Closes a file and returns the result of close(2), which dropping a `File` discards.
pub(crate) fn close(file: File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the standard library hides the error of close")]
    // SAFETY: the descriptor was owned by `file` alone and is not used after this.
    let closed = unsafe { libc::close(file.into_raw_fd()) };
    if closed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn each_descriptor_reports_error_once() {
    let errno = |result: io::Result<()>| result.err().and_then(|e| e.raw_os_error());
    let mut daemon = faulty();
    let path = daemon.mem().join("file");
    let mut file = File::create(&path).expect("create");
    let (second, third) = (File::open(&path).expect("open"), File::open(&path).expect("open"));
    let copy = second.try_clone().expect("dup");
    file.write_all(b"kept").expect("write");
    assert_eq!(errno(file.sync_all()), Some(libc::EIO));
    assert_eq!(errno(file.sync_all()), None, "the bytes were kept and tried again");
    assert_eq!(errno(close(file)), None);
    assert_eq!(errno(close(copy)), Some(libc::EIO), "as a forked child closes it");
    assert_eq!(errno(second.sync_all()), Some(libc::EIO), "still");
    assert_eq!(errno(close(second)), None);
    assert_eq!(errno(close(third)), Some(libc::EIO));
    assert_eq!(errno(close(File::open(&path).expect("open"))), None, "it has nothing to do with it");
    assert_eq!(fs::read(&path).expect("read"), b"kept");
    daemon.stop();
}

fn background_flush_failure_is_reported_at_close() {
    let mut daemon = faulty();
    let path = daemon.mem().join("file");
    let mut file = File::create(&path).expect("create");
    file.write_all(b"kept").expect("write");
    wait_for("the flush", || daemon.log().contains("unflushed"));
    assert_eq!(close(file).expect_err("the error is reported").raw_os_error(), Some(libc::EIO));
    File::open(&path).and_then(|file| file.sync_all()).expect("the second try");
    assert_eq!(fs::read(&path).expect("read"), b"kept");
    daemon.stop();
}
