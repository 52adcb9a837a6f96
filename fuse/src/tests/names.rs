//! Tests of renames, and of the lifetime of unlinked inodes.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::limits::GROUP_MAX;
use kos_types::{FileKind, Kind, ROOT, RenameMode, XattrMode};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{LiveMount, create, put, read, root, unmounted};

/// A delayed FORGET must not delete an unlinked file that is in use. The kernel can look up and open an inode
/// again while its earlier FORGET is still in flight.
#[test]
fn a_late_forget_drops_nothing_that_is_open() {
    let (model, fs) = unmounted();
    let ino = create(&fs, "a");
    let attr = fs.lookup((ROOT, b"a")).expect("lookup");
    fs.looked_up(attr.ino);
    fs.write(ino, Some(0), &[7; 100_000], false).expect("write");
    fs.unlink((ROOT, b"a")).expect("unlink");
    fs.forget(ino, 1);
    assert_eq!(read(&fs, ino, 0, 10).expect("it lives"), [7; 10]);
    fs.files.flush(ino).expect("flush");
    assert_eq!((model.orphans(), model.stripes()), (vec![ino], 1));
    fs.forget(ino, 1);
    fs.files.reap();
    assert_eq!((model.orphans(), model.stripes()), (vec![], 0));
}

#[test]
fn replaced_inode_lives_until_kernel_forgets_it() {
    let (model, fs) = unmounted();
    let (a, b) = (create(&fs, "a"), create(&fs, "b"));
    fs.rename((ROOT, b"a"), (ROOT, b"b"), RenameMode::Replace, root()).expect("rename");
    assert_eq!(model.orphans(), [b]);
    fs.forget(b, 1);
    fs.files.reap();
    assert!(model.orphans().is_empty());
    // Send the kernel's FORGET before the unlink. No further FORGET will arrive, so the unlink itself must
    // trigger the deletion of the inode.
    fs.forget(a, 1);
    fs.unlink((ROOT, b"b")).expect("unlink");
    fs.files.reap();
    assert!(model.orphans().is_empty());
}

#[test]
fn unlink_frees_inode_quota() {
    let (_, fs) = unmounted();
    let name = b"trusted.kos.quota";
    fs.set_xattr(ROOT, name, (b"inodes=2", XattrMode::Any), 0).expect("quota");
    let ino = create(&fs, "a");
    let caller = root();
    let full = fs.create((ROOT, b"b"), FileKind::File, (0o644, 0, 0), caller, b"");
    assert_eq!(full.expect_err("full").kind(), Kind::QuotaExceeded);
    fs.unlink((ROOT, b"a")).expect("unlink");
    fs.forget(ino, 1);
    create(&fs, "b");
}

/// Orphaned inodes are deleted in batches, and the last partial batch is deleted at unmount.
#[test]
fn orphans_are_deleted_in_batches_and_at_unmount() {
    let (model, fs) = unmounted();
    let unlinked = |count: usize| {
        for i in 0..count {
            let name = i.to_string();
            let ino = create(&fs, &name);
            fs.write(ino, Some(0), &[7; 100_000], false).expect("write");
            fs.files.flush(ino).expect("flush");
            fs.unlink((ROOT, name.as_bytes())).expect("unlink");
            fs.forget(ino, 1);
        }
    };
    unlinked(GROUP_MAX);
    assert_eq!((model.orphans(), model.stripes()), (vec![], 0), "a full batch is deleted");
    unlinked(GROUP_MAX - 1);
    assert_eq!(model.orphans().len(), GROUP_MAX - 1);
    fs.free_orphans();
    assert_eq!((model.orphans(), model.stripes()), (vec![], 0));
}

pub(super) fn wait_until_nothing_is_left(live: &mut LiveMount) {
    let start = Instant::now();
    while live.command("left") != "0 0" {
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "stripes and orphans left: {}",
            live.command("left")
        );
        thread::sleep(Duration::from_millis(10));
    }
}

/// Several threads link, rename and unlink open files across directories.
#[test]
fn unlinked_files_stay_readable_until_closed() {
    let mut live = LiveMount::new();
    for dir in ["x", "y"] {
        fs::create_dir(live.path(dir)).expect("mkdir");
    }
    thread::scope(|scope| {
        for worker in 0..4 {
            let live = &live;
            scope.spawn(move || {
                for round in 0..100 {
                    let one = live.path(&format!("x/{worker}-{round}"));
                    let two = live.path(&format!("y/{worker}-{round}"));
                    put(&one, format!("{worker} {round}").as_bytes());
                    let file = File::open(&one).expect("open");
                    fs::hard_link(&one, &two).expect("link");
                    fs::remove_file(&one).expect("unlink");
                    assert!(fs::read_dir(live.path("y")).expect("list").count() > 0);
                    let second = File::open(&two).expect("open");
                    if round % 2 == 0 {
                        fs::remove_file(&two).expect("unlink");
                    } else {
                        put(&one, b"new");
                        fs::rename(&one, &two).expect("rename over it");
                        fs::remove_file(&two).expect("unlink");
                    }
                    for mut file in [file, second] {
                        file.sync_all().expect("fsync");
                        let mut text = String::new();
                        file.read_to_string(&mut text).expect("read");
                        assert_eq!(text, format!("{worker} {round}"));
                    }
                }
            });
        }
    });
    wait_until_nothing_is_left(&mut live);
}

/// Unmounting deletes an unlinked file even if a process still has it open.
#[test]
fn an_unmount_leaves_no_orphans() {
    let mut live = LiveMount::new();
    let path = live.path("file");
    put(&path, &[7; 100_000]);
    let file = File::open(&path).expect("open");
    fs::remove_file(&path).expect("unlink");
    file.sync_all().expect("fsync");
    assert_eq!(live.command("left"), "1 1");
    live.remount();
    assert!(file.read_at(&mut [0; 5], 0).is_err(), "it was cut off");
    assert_eq!(live.command("left"), "0 0");
}

/// The mount's process must exit at shutdown even if another mount namespace still has a copy of the mount.
/// Any container that was started after the mount has such a copy.
#[test]
fn shutdown_succeeds_while_another_namespace_holds_mount() {
    let mut live = LiveMount::new();
    put(&live.path("file"), b"bytes");
    let here = fs::read_link("/proc/self/ns/mnt").expect("namespace");
    let mut other = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sleep", "60"])
        .spawn()
        .expect("unshare");
    let there = format!("/proc/{}/ns/mnt", other.id());
    while fs::read_link(&there).expect("namespace") == here {
        thread::sleep(Duration::from_millis(1));
    }
    let began = Instant::now();
    let ended = live.shut_down();
    let lives = other.try_wait().expect("unshare").is_none();
    other.kill().and_then(|()| other.wait()).expect("kill");
    assert!(ended && lives, "after {:?}", began.elapsed());
}

#[test]
fn renames_with_flags() {
    let live = LiveMount::new();
    let [a, b, dir] = ["a", "b", "dir"].map(|name| live.path(name));
    let rename = |from: &PathBuf, to: &PathBuf, flags| renameat_with(CWD, from, CWD, to, flags);
    put(&a, b"a");
    put(&b, b"b");
    fs::create_dir(&dir).expect("mkdir");
    put(&dir.join("in"), b"in");
    assert_eq!(rename(&a, &b, RenameFlags::NOREPLACE), Err(Errno::EXIST));
    rename(&a, &live.path("c"), RenameFlags::NOREPLACE).expect("no such name yet");
    rename(&live.path("c"), &a, RenameFlags::empty()).expect("rename");
    rename(&a, &b, RenameFlags::EXCHANGE).expect("exchange");
    assert_eq!((fs::read(&a).expect("a"), fs::read(&b).expect("b")), (b"b".to_vec(), b"a".to_vec()));
    // Exchange a file with a directory, whose contents move with it.
    rename(&a, &dir, RenameFlags::EXCHANGE).expect("exchange");
    assert_eq!(fs::read(a.join("in")).expect("in"), b"in");
    assert_eq!(fs::read(&dir).expect("file"), b"b");
    assert_eq!(rename(&b, &live.path("none"), RenameFlags::EXCHANGE), Err(Errno::NOENT));
    assert_eq!(rename(&a, &a.join("in"), RenameFlags::EXCHANGE), Err(Errno::INVAL));
    // Rename a file and leave a whiteout in its place. overlayfs does this to hide a file of a lower layer.
    rename(&b, &live.path("moved"), RenameFlags::WHITEOUT).expect("leave a whiteout");
    let left = fs::symlink_metadata(&b).expect("stat");
    assert_eq!((left.mode(), left.rdev(), left.nlink()), (libc::S_IFCHR, 0, 1));
    assert_eq!(fs::read(live.path("moved")).expect("moved"), b"a");
}
