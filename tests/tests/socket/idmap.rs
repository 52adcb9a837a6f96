//! Tests of ID-mapped mounts, through which containers in user namespaces access a volume.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use kos_tests::second_mount::{SecondMount, source, with_credentials};
use kos_tests::{Daemon, wait_for};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

/// The host user ID to which the container's root is mapped.
const SHIFT: u32 = 100_000;

/// Creates a user namespace that maps ID 0 to `SHIFT`, and returns a descriptor that keeps it alive.
fn user_namespace() -> File {
    let mut member = Command::new("unshare").args(["--user", "sleep", "60"]).spawn().expect("unshare");
    let proc_dir = format!("/proc/{}", member.id());
    let own = fs::read_link("/proc/self/ns/user").expect("a namespace");
    wait_for("a namespace", || fs::read_link(format!("{proc_dir}/ns/user")).is_ok_and(|its| its != own));
    for map in ["uid_map", "gid_map"] {
        fs::write(format!("{proc_dir}/{map}"), format!("0 {SHIFT} 65536")).expect("its users");
    }
    let users = File::open(format!("{proc_dir}/ns/user")).expect("the namespace");
    member.kill().and_then(|()| member.wait()).expect("kill");
    users
}

/// Creates an ID-mapped bind mount of `from` at `at`.
fn attach(from: &Path, at: &Path) -> io::Result<()> {
    let tree = open_tree(CWD, from, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    shift(tree.as_fd(), &user_namespace())?;
    Ok(move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

#[expect(unsafe_code, reason = "no safe wrapper sets a mount's attributes")]
fn shift(tree: BorrowedFd<'_>, users: &File) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: 0,
        userns_fd: users.as_raw_fd() as u64,
    };
    let (path, size): (&CStr, _) = (c"", size_of_val(&attributes));
    // SAFETY: the kernel only reads `path` and `attributes`, both of which outlive the call.
    let set = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            path.as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size,
        )
    };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns true if a shell command succeeds when run as `uid`.
fn succeeds_as(uid: u32, command: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).uid(uid).gid(uid).output().expect("sh").status.success()
}

#[test]
fn containers_have_their_own_users_in_a_volume() {
    let mut daemon = Daemon::start();
    let (plain, shown) = (SecondMount::mount(&daemon), SecondMount::unmounted());
    let refused = attach(plain.dir(), shown.dir()).expect_err("it is off by default");
    assert_eq!(refused.raw_os_error(), Some(libc::EINVAL));
    let second = SecondMount::unmounted();
    let (code, output) = second.run(&source(&daemon, ""), &with_credentials(&daemon, "idmap"));
    if output.contains("need Linux 6.12 or later") {
        eprintln!("left out: {output}");
        return daemon.stop();
    }
    assert_eq!((code, output.as_str()), (Some(0), ""));
    attach(second.dir(), shown.dir()).expect("shifted users");
    let (mem, volume) = (second.mem(), shown.mem().display().to_string());
    fs::write(mem.join("of-root"), "text").expect("write");
    assert_eq!(fs::metadata(shown.mem().join("of-root")).expect("its owner").uid(), SHIFT);

    // The container's root owns files in the volume, but must not gain the privileges of the host's root.
    assert!(succeeds_as(SHIFT, &format!("echo x >{volume}/of-container")));
    assert_eq!(fs::metadata(mem.join("of-container")).expect("its owner").uid(), 0);
    let pin = |dir: &str| format!("setfattr -n user.kos.pin -v ram {dir}/of-container");
    assert!(!succeeds_as(SHIFT, &pin(&volume)) && succeeds_as(0, &pin(&mem.display().to_string())));
    let job = |mount: &SecondMount, name: &str| {
        format!("printf '#!/bin/sh\nid -u\n' | cp /dev/stdin {}/jobs/{name}", mount.dir().display())
    };
    assert!(!succeeds_as(SHIFT, &job(&shown, "theirs")), "it would run as the machine's root");
    assert!(succeeds_as(0, &job(&second, "ours")));

    // Modifying a file must clear its setuid bit unless the caller is root. This must work even though the
    // kernel omits the caller's user ID from requests on a mount that allows ID mapping.
    let file = mem.join("setuid");
    fs::write(&file, "text").and_then(|()| chown(&file, Some(1000), Some(1000))).expect("a file");
    for (uid, kept) in [(0, 0o4000), (1000, 0)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(0o4755)).expect("chmod");
        assert!(succeeds_as(uid, &format!("fallocate -l 8192 {}", file.display())));
        assert_eq!(fs::metadata(&file).expect("its mode").mode() & 0o4000, kept, "{uid}");
    }
    shown.umount(false);
    drop((second, plain));
    daemon.stop();
}
