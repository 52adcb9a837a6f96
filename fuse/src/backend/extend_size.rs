//! Forces the kernel to raise its cached size of a file.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::ptr;

use super::protocol::notify;

/// Raises the kernel's cached file size to at least `size`, which must be nonzero.
///
/// This sends NOTIFY_STORE, which asks the kernel to store the file's last byte in the page cache. The kernel
/// first extends the size, and then copies the byte. The data pointer is deliberately null, so the copy fails
/// and the cached pages stay unchanged.
pub(super) fn extend_size(device: &OwnedFd, file: u64, size: u64) -> io::Result<()> {
    let mut message = notify::store(file, size - 1, 1);
    let parts = [
        libc::iovec { iov_base: message.as_mut_ptr().cast(), iov_len: message.len() },
        libc::iovec { iov_base: ptr::null_mut(), iov_len: 1 },
    ];
    #[expect(unsafe_code, reason = "writev with a deliberately null buffer")]
    // SAFETY: The kernel only reads. `message` outlives the call, and the null pointer causes EFAULT.
    let written = unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), parts.len() as i32) };
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // Two errors count as success. EFAULT is caused by the deliberate null pointer. ENOENT means that the
        // kernel no longer caches the inode.
        _ if written >= 0 => Ok(()),
        Some(libc::EFAULT | libc::ENOENT) => Ok(()),
        _ => Err(error),
    }
}
