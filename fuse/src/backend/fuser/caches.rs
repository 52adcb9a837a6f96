//! Kernel cache invalidation for the `fuser` backend.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Weak;

use fuser::{INodeNo, Notifier};
use kos_types::Ino;

use crate::backend::extend_size::extend_size;
use crate::backend::protocol::notify;
use crate::kernel_cache::KernelCache;

/// Sends cache invalidations to the kernel for one mount.
pub(super) struct FuserNotifier {
    notifier: Notifier,
    /// The /dev/fuse descriptor. Notifications are written to it directly if the `fuser` crate does not
    /// support them.
    device: Weak<OwnedFd>,
}

impl FuserNotifier {
    pub(super) const fn new(notifier: Notifier, device: Weak<OwnedFd>) -> Self {
        Self { notifier, device }
    }
}

impl KernelCache for FuserNotifier {
    fn invalidate_range(&self, file: Ino, off: u64, len: u64) -> io::Result<()> {
        ignore_not_found(self.notifier.inval_inode(INodeNo(file.0), off.cast_signed(), len.cast_signed()))
    }

    fn invalidate_attributes(&self, file: Ino) -> io::Result<()> {
        ignore_not_found(self.notifier.inval_inode(INodeNo(file.0), -1, 0))
    }

    fn invalidate_entry(&self, (dir, name): (Ino, &[u8]), expire_only: bool) -> io::Result<()> {
        // Encode the message directly, because fuser cannot set `EXPIRE_ONLY`.
        let message = notify::inval_entry(dir.0, name, if expire_only { notify::EXPIRE_ONLY } else { 0 });
        let Some(device) = self.device.upgrade() else { return Ok(()) };
        ignore_not_found(rustix::io::write(&*device, &message).map(drop).map_err(io::Error::from))
    }

    fn extend_size(&self, file: Ino, size: u64) -> io::Result<()> {
        self.device.upgrade().map_or(Ok(()), |device| extend_size(&device, file.0, size))
    }
}

/// Treats `NotFound` as success, because it means that the kernel has nothing to invalidate.
fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
