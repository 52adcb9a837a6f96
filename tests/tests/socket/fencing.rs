//! Tests of a mount that is paused or killed while it has unflushed writes.

use std::fs;

use kos_tests::Daemon;

use crate::program::Program;
use crate::second_mount::*;

/// Creates `dir/file`, and returns a program that has a buffered write to it on the second mount.
fn old_and_dirty(daemon: &Daemon, second: &SecondMount) -> Program {
    let writer = Program::start(&second.mem().join("dir"));
    assert_eq!(writer.run("os.close(create('file'))"), 0);
    fs::write(daemon.mem().join("dir/file"), b"old").expect("write");
    assert_eq!(writer.run("file = os.open('file', os.O_WRONLY); os.pwrite(file, b'mine', 0)"), 0);
    writer
}

#[test]
fn fenced_mount_reports_lost_writes_and_recovers() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let writer = old_and_dirty(&daemon, &second);
    let paused = SuspendedProcess::new(process);
    // This read must return the old data, because the paused mount cannot flush its buffered write. The
    // daemon waits only briefly for the flush. It then fences the paused mount, which means that it rejects
    // that mount's writes.
    assert_eq!(fs::read(daemon.mem().join("dir/file")).expect("read"), b"old");
    fs::write(daemon.mem().join("dir/file"), b"newer").expect("write");
    drop(paused);
    assert_eq!(writer.run("os.fsync(file)"), libc::EIO, "the buffered write is lost");
    assert_eq!(writer.run("os.fsync(file)"), 0, "the loss is reported once");
    for dir in [daemon.mem(), second.mem()] {
        assert_eq!(fs::read(dir.join("dir/file")).expect("read"), b"newer", "nothing old comes late");
    }
    assert_eq!(writer.run("os.pwrite(file, b'again', 0)"), 0, "the mount recovers");
    assert_eq!(fs::read(daemon.mem().join("dir/file")).expect("read"), b"again");
    writer.finish();
    second.umount(false);
    daemon.stop();
}

#[test]
fn killed_mounts_leases_are_released() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let writer = old_and_dirty(&daemon, &second);
    destroy_mount(process);
    assert_eq!(fs::read(daemon.mem().join("dir/file")).expect("read"), b"old");
    fs::write(daemon.mem().join("dir/file"), b"newer").expect("write");
    writer.finish();
    wait_for_mounts(&daemon, 1);
    let third = SecondMount::mount(&daemon);
    assert_eq!(fs::read(third.mem().join("dir/file")).expect("read"), b"newer");
    third.umount(false);
    daemon.stop();
}
