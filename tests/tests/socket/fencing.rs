//! Tests of a mount that is paused or killed while it has unflushed writes.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;

use kos_tests::Daemon;
use rustix::process::{Signal, kill_process};

use crate::second_mount::*;

fn old_and_dirty(daemon: &Daemon, second: &SecondMount) -> File {
    fs::write(daemon.mem().join("file"), b"old").expect("write");
    let file = OpenOptions::new().write(true).open(second.mem().join("file")).expect("open");
    file.write_all_at(b"mine", 0).expect("write");
    file
}

#[test]
fn fenced_mount_reports_lost_writes_and_recovers() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let file = old_and_dirty(&daemon, &second);
    kill_process(process, Signal::STOP).expect("stop");
    // This read must return the old data, because the paused mount cannot flush its buffered write. The
    // daemon waits only briefly for the flush. It then fences the paused mount, which means that it rejects
    // that mount's writes.
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"old");
    fs::write(daemon.mem().join("file"), b"newer").expect("write");
    kill_process(process, Signal::CONT).expect("continue");
    let lost = file.sync_all().expect_err("what was written is lost");
    assert_eq!(lost.raw_os_error(), Some(libc::EIO));
    file.sync_all().expect("reported once");
    for dir in [daemon.mem(), second.mem()] {
        assert_eq!(fs::read(dir.join("file")).expect("read"), b"newer", "nothing old comes late");
    }
    file.write_all_at(b"again", 0).expect("the mount recovers");
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"again");
    drop(file);
    second.umount(false);
    daemon.stop();
}

#[test]
fn killed_mounts_leases_are_released() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let file = old_and_dirty(&daemon, &second);
    destroy_mount(process);
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"old");
    fs::write(daemon.mem().join("file"), b"newer").expect("write");
    drop(file);
    wait_for_mounts(&daemon, 1);
    let third = SecondMount::mount(&daemon);
    assert_eq!(fs::read(third.mem().join("file")).expect("read"), b"newer");
    third.umount(false);
    daemon.stop();
}
