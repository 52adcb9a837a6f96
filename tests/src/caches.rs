//! Helpers to pin or drop entries in the kernel's caches. The caches are machine-wide, so concurrent tests
//! affect each other.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

/// Pins a file's inode in the kernel's cache until the returned descriptor is closed, even if another test
/// drops the caches. Uses `O_PATH`, so the filesystem sees no open.
#[must_use]
pub fn pin_inode(path: &Path) -> OwnedFd {
    open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).expect("O_PATH")
}

/// Pins a file's pages by splicing them into pipes. Until the pipes are closed, the kernel cannot reclaim the
/// pages, but the mount can still invalidate them.
#[must_use]
pub fn pin_pages(path: &Path) -> Vec<OwnedFd> {
    const PIPE_BYTES: usize = 1 << 20;
    let file = File::open(path).expect("open");
    let fill = || {
        let (out, into) = pipe_with(PipeFlags::CLOEXEC).expect("pipe");
        fcntl_setpipe_size(&into, PIPE_BYTES).expect("a larger pipe");
        (splice(&file, None, &into, None, PIPE_BYTES, SpliceFlags::empty()).expect("splice") > 0)
            .then_some(out)
    };
    std::iter::from_fn(fill).collect()
}

/// Makes the kernel drop unused dentries and inodes. Evicting a FUSE inode also drops its cached pages.
pub fn drop_unused_inodes() {
    fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
}
