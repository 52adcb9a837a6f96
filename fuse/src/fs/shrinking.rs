//! Lowers the kernel's cached size of a file that another mount has truncated, before a read fills a page. The kernel
//! would otherwise show the missing bytes as zeros.

use std::thread;

use kos_types::{Fabric, Ino};

use super::{Fs, KernelCaches};
use crate::leases::KernelNotification;

impl<F: Fabric> Fs<F> {
    /// Returns a file's size if the kernel's cached size may be larger. The caller must hold a lease on some part of
    /// the file. Without `may_enforce`, the mount gives up until the next recall.
    pub(super) fn size_to_enforce(&self, ino: Ino, may_enforce: bool) -> Option<u64> {
        let file = self.files.find(ino).filter(|file| file.state().may_have_shrunk)?;
        // The read that follows reports the error.
        let size = self.attr(ino).ok()?.size;
        if self.kernel_inodes.with_file(ino, |cached| cached.may_exceed(size)) && may_enforce {
            return Some(size);
        }
        file.state().may_have_shrunk = false;
        None
    }

    /// Tries to lower the kernel's size through a descriptor of `thread`, and then calls `read` on a new thread. If that
    /// thread cannot be started, `read` is dropped with its reply, which sends EIO.
    pub(super) fn shrink_then(
        &self,
        ino: Ino,
        (size, thread): (u64, u32),
        read: impl FnOnce() + Send + 'static,
    ) {
        let then = || drop(thread::Builder::new().name("shrunk".into()).spawn(read));
        self.leases.notify_then(ino, KernelNotification::ShrinkSize { size, thread }, Box::new(then));
    }
}

impl<F: Fabric> KernelCaches<F> {
    pub(super) fn shrink_size(&self, ino: Ino, size: u64, thread: u32) {
        self.fs.kernel_inodes.with_file(ino, |cached| cached.begin_shrinking(size));
        // After a failure the read tries again, and finally relies on its short reply.
        if self.kernel.shrink_size(ino, size, thread).is_ok() {
            self.fs.kernel_inodes.with_file(ino, |cached| cached.shrunk(size));
        }
    }
}
