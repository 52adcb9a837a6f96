//! What the kernel caches, which is one thing for all processes of the machine.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

/// Until this is closed the kernel keeps the inode of a file, whoever has it forget others. The file is not opened by it.
#[must_use]
pub fn pinned(path: &Path) -> OwnedFd {
    open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).expect("O_PATH")
}

/// Read a file into pipes. Until these are closed the kernel reclaims none of its pages, but drops those that a mount tells it to.
#[must_use]
pub fn pinned_pages(path: &Path) -> Vec<OwnedFd> {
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

/// Have the kernel forget names and inodes that nobody uses. A mount's inodes go with their pages.
pub fn forget_unused() {
    fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
}
