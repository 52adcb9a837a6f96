//! Opens a kosfs file by its inode number.
#![expect(unsafe_code, reason = "no safe wrapper opens a file by its handle")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::path::Path;

use super::{table, topmost};

/// `struct file_handle` of a FUSE filesystem.
#[repr(C)]
struct RawFileHandle {
    bytes: u32,
    kind: i32,
    /// The high and low 32 bits of the inode number, followed by the generation.
    words: [u32; 3],
}

/// The file handle type that FUSE uses, `FILEID_INO64_GEN`.
const HANDLE_TYPE: i32 = 0x81;
/// The inode number of every FUSE filesystem's root.
const FUSE_ROOT: u64 = 1;

/// Opens an inode of the filesystem at `mount` for reading.
///
/// # Errors
/// Those of open_by_handle_at(2), which requires root.
pub fn open_inode(mount: &Path, ino: u64) -> io::Result<File> {
    let mount = File::open(mount)?;
    // The generation is always 0, because kosfs never reuses inode numbers.
    let raw = RawFileHandle { bytes: 12, kind: HANDLE_TYPE, words: [(ino >> 32) as u32, ino as u32, 0] };
    let flags = libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK;
    // SAFETY: the handle has the length that it declares, and outlives the call.
    let opened =
        unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const raw, flags) };
    let opened = i32::try_from(opened).ok().filter(|&fd| fd >= 0).ok_or_else(io::Error::last_os_error)?;
    // SAFETY: Linux has just created this descriptor, and nothing else owns it.
    Ok(unsafe { File::from_raw_fd(opened) })
}

/// Opens the root directory of the mount at `point`, through which the whole mount is flushed and reports its losses.
/// No path leads to that directory if the mount shows only a subtree.
///
/// # Errors
/// If the directory cannot be opened. For a subtree, that requires root.
pub fn open_root(point: &Path) -> io::Result<File> {
    let is_subtree =
        topmost(&table()?, point).is_some_and(|own| own.is_kosfs() && own.root != Path::new("/"));
    if is_subtree { open_inode(point, FUSE_ROOT) } else { File::open(point) }
}
