//! Kernel cache invalidation for the `fuser` backend.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Weak;

use fuser::{INodeNo, Notifier};
use kos_types::Ino;

use crate::kernel_cache::Caches;
use crate::session::enlarge::enlarge;
use crate::session::protocol::notify;

/// The kernel's caches of one mount.
pub(super) struct Kernel {
    notifier: Notifier,
    /// The FUSE descriptor, for notifications that `notifier` does not support.
    device: Weak<OwnedFd>,
}

impl Kernel {
    pub(super) const fn new(notifier: Notifier, device: Weak<OwnedFd>) -> Self {
        Self { notifier, device }
    }
}

impl Caches for Kernel {
    fn drop_range(&self, file: Ino, off: u64, len: u64) -> io::Result<()> {
        known(self.notifier.inval_inode(INodeNo(file.0), off.cast_signed(), len.cast_signed()))
    }

    fn drop_attributes(&self, file: Ino) -> io::Result<()> {
        known(self.notifier.inval_inode(INodeNo(file.0), -1, 0))
    }

    fn drop_name(&self, (dir, name): (Ino, &[u8]), stays: bool) -> io::Result<()> {
        // Encode the message directly, because fuser cannot set `EXPIRE_ONLY`.
        let message = notify::inval_entry(dir.0, name, if stays { notify::EXPIRE_ONLY } else { 0 });
        let Some(device) = self.device.upgrade() else { return Ok(()) };
        known(rustix::io::write(&*device, &message).map(drop).map_err(io::Error::from))
    }

    fn enlarge(&self, file: Ino, size: u64) -> io::Result<()> {
        self.device.upgrade().map_or(Ok(()), |device| enlarge(&device, file.0, size))
    }
}

/// Treats `NotFound` as success, because it means that the kernel has nothing to invalidate.
fn known(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
