//! Tests of files that are created with `O_TMPFILE`, and of linking them into a directory.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use kos_types::{Ino, Kind, ROOT};
use rustix::fs::{AtFlags, CWD, linkat};
use rustix::io::Errno;

use super::names::wait_until_nothing_is_left;
use super::{LiveMount, put, read, root, unmounted};

/// Opens a file with `O_TMPFILE` and the additional `flags`.
fn open_tmpfile(dir: &Path, flags: i32) -> std::io::Result<File> {
    OpenOptions::new().read(true).write(true).mode(0o640).custom_flags(libc::O_TMPFILE | flags).open(dir)
}

fn link(file: &File, to: &Path) -> Result<(), Errno> {
    linkat(file, "", CWD, to, AtFlags::EMPTY_PATH)
}

/// Links the file through `/proc/self/fd`. Programs use this method if they lack the privilege for
/// `AT_EMPTY_PATH`.
fn link_by_proc(file: &File, to: &Path) -> Result<(), Errno> {
    linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, to, AtFlags::SYMLINK_FOLLOW)
}

#[test]
fn tmpfile_is_deleted_on_forget_unless_linked() {
    let (model, fs) = unmounted();
    let make = || fs.create_tmpfile(ROOT, (0o600, 0), root()).expect("made");
    // Like a FUSE backend, count a lookup for each inode that is returned to the kernel.
    let count_lookup = |ino: Ino| fs.looked_up(ino);
    let (gone, named, unreferenced) = (make(), make(), make());
    for created in [&gone, &named] {
        count_lookup(created.ino);
        fs.unlinked(created);
        fs.write(created.ino, Some(0), &[7; 100_000], false).expect("write");
        fs.files.flush(created.ino).expect("flush");
    }
    fs.unlinked(&unreferenced);
    fs.files.reap();
    assert_eq!(model.orphans(), [gone.ino, named.ino]);
    let taken = fs.link(named.ino, (ROOT, b"a/b"), root()).expect_err("no name");
    assert_eq!((taken.kind(), model.orphans().len()), (Kind::Invalid, 2));
    assert_eq!(fs.link(named.ino, (ROOT, b"named"), root()).expect("link").nlink, 1);
    count_lookup(named.ino);
    fs.write(named.ino, Some(100_000), b"not flushed", false).expect("write");
    fs.forget(gone.ino, 1);
    fs.forget(named.ino, 2);
    fs.files.reap();
    assert_eq!((model.orphans(), model.stripes()), (vec![], 1));
    assert_eq!(
        read(&fs, named.ino, 100_000, 100).expect("read"),
        b"not flushed",
        "what it has is not dropped"
    );
    // Once the temporary file has a name, removing that name deletes it like any other file.
    count_lookup(named.ino);
    fs.unlink((ROOT, b"named")).expect("unlink");
    fs.forget(named.ino, 1);
    fs.files.reap();
    assert_eq!((model.orphans(), model.stripes()), (vec![], 0));
    let control =
        fs.create_tmpfile(crate::control::MOUNT_ROOT, (0o600, 0), root()).expect_err("a control directory");
    assert_eq!(control.kind(), Kind::NotPermitted);
}

#[test]
fn tmpfile_can_be_linked() {
    let mut live = LiveMount::with_backend("dev");
    let (dir, other) = (live.path("dir"), live.path("other"));
    fs::create_dir(&dir).expect("mkdir");
    fs::create_dir(&other).expect("mkdir");
    let before = fs::metadata(&dir).expect("stat");
    let mut file = open_tmpfile(&dir, 0).expect("O_TMPFILE");
    let about = file.metadata().expect("stat");
    assert_eq!((about.nlink(), about.mode() & 0o7777, about.len()), (0, 0o640, 0));
    file.write_all(b"bytes").expect("write");
    assert!(fs::read_dir(&dir).expect("list").next().is_none());
    let after = fs::metadata(&dir).expect("stat");
    assert_eq!((after.mtime_nsec(), after.ctime_nsec()), (before.mtime_nsec(), before.ctime_nsec()));
    link(&file, &dir.join("name")).expect("linkat");
    assert_eq!(file.metadata().expect("stat").nlink(), 1);
    assert_eq!(fs::metadata(dir.join("name")).expect("stat").ino(), about.ino());
    link_by_proc(&file, &other.join("second")).expect("linkat");
    file.write_all(b" and more").expect("write");
    drop(file);
    assert_eq!(fs::read(other.join("second")).expect("read"), b"bytes and more");
    // Linking does not replace an existing file.
    put(&dir.join("taken"), b"old");
    let second = open_tmpfile(&dir, 0).expect("O_TMPFILE");
    assert_eq!(link(&second, &dir.join("taken")), Err(Errno::EXIST));
    link_by_proc(&second, &dir.join("free")).expect("it still may be named");
    fs::remove_file(dir.join("free")).expect("unlink");
    assert_eq!(link(&second, &dir.join("free")), Err(Errno::NOENT), "it was removed");
    drop(second);
    live.remount();
    for path in [dir.join("name"), other.join("second")] {
        assert_eq!(fs::read(&path).expect("read"), b"bytes and more");
        fs::remove_file(path).expect("unlink");
    }
    fs::remove_file(dir.join("taken")).expect("unlink");
    wait_until_nothing_is_left(&mut live);
}

#[test]
fn unlinked_tmpfile_is_deleted_on_last_close() {
    let mut live = LiveMount::with_backend("dev");
    let bytes = [7; 100_000];
    let file = open_tmpfile(&live.mem(), libc::O_EXCL).expect("O_TMPFILE");
    file.write_all_at(&bytes, 0).expect("write");
    file.sync_all().expect("fsync");
    assert_eq!(live.command("left"), "1 1");
    assert_eq!(link(&file, &live.path("never")), Err(Errno::NOENT), "O_EXCL says so");
    assert_eq!(link_by_proc(&file, &live.path("never")), Err(Errno::NOENT));
    let mut found = vec![0; bytes.len()];
    file.read_exact_at(&mut found, 0).expect("read");
    assert_eq!(found, bytes);
    // A second descriptor, opened through `/proc`, keeps the file alive.
    let again = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).expect("open");
    drop(file);
    again.read_exact_at(&mut found, 0).expect("read");
    drop(again);
    wait_until_nothing_is_left(&mut live);
    // The file is deleted when the process that has it open is killed.
    let held = open_tmpfile(&live.mem(), 0).expect("O_TMPFILE");
    held.write_all_at(&bytes, 0).expect("write");
    let mut program = Command::new("sleep").arg("60").stdin(Stdio::from(held)).spawn().expect("sleep");
    assert_eq!(
        live.command("left").split_once(' ').map(|(_, orphans)| orphans.to_owned()).as_deref(),
        Some("1")
    );
    program.kill().and_then(|()| program.wait()).expect("kill");
    wait_until_nothing_is_left(&mut live);
    // A temporary file that is still open at unmount must be deleted too.
    let cut_off = open_tmpfile(&live.mem(), 0).expect("O_TMPFILE");
    cut_off.write_all_at(&bytes, 0).expect("write");
    live.remount();
    assert!(cut_off.metadata().is_err(), "it was cut off");
    assert_eq!(live.command("left"), "0 0");
    assert!(fs::read_dir(live.mem()).expect("list").next().is_none());
}

/// Several threads link and unlink temporary files. For some files, the directory in which they were created
/// is removed first.
#[test]
fn linked_then_removed_tmpfiles_leak_nothing() {
    let mut live = LiveMount::with_backend("dev");
    thread::scope(|scope| {
        for worker in 0..4 {
            let live = &live;
            scope.spawn(move || {
                for round in 0..50 {
                    let dir = live.path(&format!("{worker}-{round}"));
                    fs::create_dir(&dir).expect("mkdir");
                    let mut file = open_tmpfile(&dir, 0).expect("O_TMPFILE");
                    let text = format!("{worker} {round}");
                    file.write_all(text.as_bytes()).expect("write");
                    if round % 3 == 0 {
                        fs::remove_dir(&dir).expect("it is empty");
                        assert_eq!(link(&file, &dir.join("late")), Err(Errno::NOENT));
                    }
                    let name = live.path(&format!("{worker}-{round}-file"));
                    link(&file, &name).expect("anywhere else");
                    if round % 2 == 0 {
                        drop(file);
                        assert_eq!(fs::read(&name).expect("read"), text.as_bytes());
                    }
                    fs::remove_file(&name).expect("unlink");
                    let _ = fs::remove_dir(&dir);
                }
            });
        }
    });
    wait_until_nothing_is_left(&mut live);
}

#[test]
fn tmpfile_is_refused_in_control_directory_and_by_fuser() {
    let live = LiveMount::with_backend("dev");
    let top = live.mem().parent().expect("the mount").to_path_buf();
    let errno = |created: std::io::Result<File>| created.map(drop).map_err(|e| e.raw_os_error());
    assert_eq!(errno(open_tmpfile(&top, 0)), Err(Some(libc::EPERM)));
    let fuser = LiveMount::with_backend("fuser");
    assert_eq!(errno(open_tmpfile(&fuser.mem(), 0)), Err(Some(libc::EOPNOTSUPP)));
}
