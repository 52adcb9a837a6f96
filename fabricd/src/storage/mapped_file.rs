//! The unsafe system calls that the cache of sealed files needs: file leases and writable mappings.
#![expect(unsafe_code, reason = "F_SETLEASE has no safe wrapper, and others may change a mapped file")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use memmap2::{MmapMut, MmapOptions};

/// Whether any process has the file open, including through a mapping or FUSE passthrough. Returns true if
/// that cannot be determined.
pub(crate) fn is_open_elsewhere(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return path.exists() };
    // Test for other users of the file by requesting a write lease. The kernel grants it only if the file is
    // not open anywhere else. Closing `file` releases the lease.
    //
    // SAFETY: `file` keeps the descriptor valid during the call, and the other arguments are integers.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) != 0 }
}

/// Maps a range of a cache file for writing, so that it can be filled in place.
///
/// # Errors
/// The errors of mmap(2).
pub(crate) fn map(file: &File, off: u64, len: usize) -> io::Result<MmapMut> {
    // SAFETY: the file is in a directory that only root can access. No other process writes or truncates it,
    // or reads the part that is not filled yet.
    unsafe { MmapOptions::new().offset(off).len(len).map_mut(file) }
}
