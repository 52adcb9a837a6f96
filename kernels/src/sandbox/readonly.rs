//! Makes the machine's filesystems read-only within a job's mount namespace, regardless of file permissions.
#![expect(unsafe_code, reason = "no safe wrapper sets the flags of many mounts at once")]

use std::io;
use std::ptr;

/// Linux's `struct mount_attr`.
#[repr(C)]
struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Makes all current mounts in this mount namespace read-only. Mounts added later are not affected.
pub(super) fn remount_all() -> io::Result<()> {
    let flags = libc::AT_RECURSIVE.cast_unsigned();
    let attributes = MountAttr { set: libc::MOUNT_ATTR_RDONLY, clear: 0, propagation: 0, user_namespace: 0 };
    let (attributes, size) = (ptr::from_ref(&attributes), size_of::<MountAttr>());
    // SAFETY: the path is a C string, and the structure has the given size and outlives the call.
    let set = unsafe {
        libc::syscall(libc::SYS_mount_setattr, libc::AT_FDCWD, c"/".as_ptr(), flags, attributes, size)
    };
    match io::Error::last_os_error() {
        _ if set == 0 => Ok(()),
        // Linux before 5.12 lacks mount_setattr(2). Tolerate that, since those versions also lack Landlock.
        e if e.raw_os_error() == Some(libc::ENOSYS) => Ok(()),
        e => Err(e),
    }
}
