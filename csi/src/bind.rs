//! Creates a bind mount, and sets its flags (such as read-only) before attaching it to the target path. The
//! order matters, because attaching copies the mount into other mount namespaces with its current flags. A
//! later remount would not change those copies.
#![expect(unsafe_code, reason = "mount_setattr(2) has no safe wrapper")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::ptr;

use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use crate::validate::VolumeAccess;

pub(crate) fn bind(volume: &File, target: &Path, access: VolumeAccess) -> io::Result<()> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(volume, "", flags)?;
    let read_only = if access.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    let no_exec = if access.no_exec { libc::MOUNT_ATTR_NOEXEC } else { 0 };
    let attr_set = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | read_only | no_exec;
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let (fd, size, attributes) = (mount.as_raw_fd(), size_of_val(&attributes), ptr::from_ref(&attributes));
    // SAFETY: the path is a C string, and the structure has the given size and outlives the call.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, attributes, size)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(move_mount(&mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}
