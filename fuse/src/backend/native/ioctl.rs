//! The ioctls of /dev/fuse: cloning a descriptor, and registering passthrough backing files.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{self, Opcode, Setter, opcode};

/// `struct fuse_backing_map` of linux/fuse.h.
#[repr(C)]
struct BackingMap {
    fd: i32,
    flags: u32,
    padding: u64,
}

const GROUP: u8 = 229;
const CLONE: Opcode = opcode::read::<u32>(GROUP, 0);
const BACKING_OPEN: Opcode = opcode::write::<BackingMap>(GROUP, 1);
const BACKING_CLOSE: Opcode = opcode::write::<u32>(GROUP, 2);

/// Opens another descriptor for the same connection, with its own list of pending requests.
pub(super) fn clone(device: &OwnedFd) -> io::Result<OwnedFd> {
    let other = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let number = device.as_raw_fd().cast_unsigned();
    #[expect(unsafe_code, reason = "an ioctl")]
    // SAFETY: The kernel only reads a `u32`, which is the number of an open descriptor, and retains no
    // pointer.
    unsafe { ioctl::ioctl(&other, Setter::<CLONE, u32>::new(number)) }?;
    Ok(other)
}

/// Registers `file` for passthrough, and returns its backing ID.
pub(super) fn backing_open(device: &OwnedFd, file: impl AsFd) -> io::Result<u32> {
    let map = BackingMap { fd: file.as_fd().as_raw_fd(), flags: 0, padding: 0 };
    #[expect(unsafe_code, reason = "an ioctl")]
    // SAFETY: The kernel only reads `map`, and the descriptor in it is open.
    let id = unsafe { libc::ioctl(device.as_raw_fd(), BACKING_OPEN as _, &raw const map) };
    u32::try_from(id).map_err(|_| io::Error::last_os_error())
}

/// Unregisters a backing file. Files that are already open continue to use it.
pub(super) fn backing_close(device: &OwnedFd, id: u32) -> rustix::io::Result<()> {
    #[expect(unsafe_code, reason = "an ioctl")]
    // SAFETY: the kernel reads a u32.
    unsafe {
        ioctl::ioctl(device, Setter::<BACKING_CLOSE, u32>::new(id))
    }
}
