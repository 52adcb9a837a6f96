//! Opens a kosfs file by its inode number. Requests to preload a file into GPU memory identify the file in
//! this way, because the mount that sends them does not know the file's path.
#![expect(unsafe_code, reason = "no safe wrapper opens a file by its handle")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::path::PathBuf;
use std::str::FromStr;

/// Identifies a file by its mount and inode number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InodeHandle {
    pub(super) ino: u64,
    /// The mount point of the filesystem that contains the file.
    pub(super) mount: PathBuf,
}

impl FromStr for InodeHandle {
    type Err = io::Error;

    /// Parses the format `INO MOUNT`.
    fn from_str(text: &str) -> io::Result<Self> {
        let handle = text.split_once(' ').and_then(|(ino, mount)| Some((ino.parse().ok()?, mount)));
        let (ino, mount) = handle.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Self { ino, mount: mount.into() })
    }
}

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

/// Opens the file for reading with open_by_handle_at(2), which requires root.
pub(super) fn open(InodeHandle { ino, mount }: &InodeHandle) -> io::Result<File> {
    let mount = File::open(mount)?;
    // The generation is always 0, because kosfs never reuses inode numbers.
    let raw = RawFileHandle { bytes: 12, kind: HANDLE_TYPE, words: [(ino >> 32) as u32, *ino as u32, 0] };
    let flags = libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NONBLOCK;
    // SAFETY: the handle has the length that it declares, and outlives the call.
    let opened =
        unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const raw, flags) };
    let opened = i32::try_from(opened).ok().filter(|&fd| fd >= 0).ok_or_else(io::Error::last_os_error)?;
    // SAFETY: Linux has just created this descriptor, and nothing else owns it.
    Ok(unsafe { File::from_raw_fd(opened) })
}
