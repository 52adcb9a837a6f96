//! Kernel cache invalidation for the `dev` and `uring` backends.

use std::io;
use std::sync::Weak;

use kos_types::Ino;

use super::device::Channels;
use crate::backend::extend_size::extend_size;
use crate::backend::protocol::notify;
use crate::kernel_cache::KernelCache;

/// Sends cache invalidations to the kernel for one mount.
pub(super) struct DeviceNotifier(pub(super) Weak<Channels>);

impl DeviceNotifier {
    pub(super) fn notify(&self, message: &[u8]) -> io::Result<()> {
        let Some(channels) = self.0.upgrade() else { return Ok(()) };
        match rustix::io::write(channels.primary().device(), message) {
            // ENOENT means that the kernel has nothing to invalidate.
            Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}

impl KernelCache for DeviceNotifier {
    fn invalidate_range(&self, file: Ino, off: u64, len: u64) -> io::Result<()> {
        self.notify(&notify::inval_inode(file.0, off.cast_signed(), len.cast_signed()))
    }

    fn invalidate_attributes(&self, file: Ino) -> io::Result<()> {
        self.notify(&notify::inval_inode(file.0, -1, 0))
    }

    fn invalidate_entry(&self, (dir, name): (Ino, &[u8]), expire_only: bool) -> io::Result<()> {
        self.notify(&notify::inval_entry(dir.0, name, if expire_only { notify::EXPIRE_ONLY } else { 0 }))
    }

    fn extend_size(&self, file: Ino, size: u64) -> io::Result<()> {
        self.0.upgrade().map_or(Ok(()), |channels| extend_size(channels.primary().device(), file.0, size))
    }
}
