//! Tests of rules that the kernel enforces within one mount, and that must also hold across mounts. For
//! example, a running program's file cannot be overwritten.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use kos_tests::wait_for;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, fstat, mkdirat, open, statat, unlinkat};
use rustix::io::Errno;

use crate::mount_cache::mounted;

#[test]
fn directory_that_another_mount_removed_is_empty() {
    let (mut daemon, second) = mounted(true);
    let inodes =
        || rustix::fs::statvfs(daemon.mem()).map(|usage| usage.f_files - usage.f_ffree).expect("statvfs");
    let before = inodes();
    for (user, remover) in [(second.mem(), daemon.mem()), (daemon.mem(), second.mem())] {
        fs::create_dir_all(user.join("dir/sub")).expect("mkdir");
        let dir = File::open(user.join("dir")).expect("open");
        fs::remove_dir_all(remover.join("dir")).expect("remove");
        wait_for("the directories to be freed", || inodes() == before);
        assert_eq!(fstat(&dir).expect("fstat").st_nlink, 0);
        let found = statat(&dir, "sub", AtFlags::empty()).map(drop);
        assert_eq!(
            [found, unlinkat(&dir, "sub", AtFlags::REMOVEDIR), mkdirat(&dir, "new", Mode::RWXU)],
            [Err(Errno::NOENT); 3]
        );
        assert_eq!(Dir::new(dir).expect("opendir").count(), 0);
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn program_that_runs_on_another_mount_cannot_be_overwritten() {
    let (mut daemon, second) = mounted(true);
    for (name, runner, writer) in [("one", second.mem(), daemon.mem()), ("two", daemon.mem(), second.mem())] {
        fs::copy("/bin/cat", writer.join(name)).expect("copy");
        let mut program = Command::new(runner.join(name)).stdin(Stdio::piped()).spawn().expect("runs");
        let overwrite = || {
            open(writer.join(name), OFlags::WRONLY | OFlags::TRUNC | OFlags::CLOEXEC, Mode::empty()).map(drop)
        };
        assert_eq!(overwrite(), Err(Errno::TXTBSY));
        assert!(program.wait().expect("exits").success());
        wait_for("the file to become writable", || overwrite().is_ok());
    }
    second.umount(false);
    daemon.stop();
}
