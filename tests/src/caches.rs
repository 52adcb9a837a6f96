//! What the kernel caches, which is one thing for all processes of the machine.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};

/// Until this is closed the kernel keeps the inode of a file, whoever has it forget others. The file is not opened by it.
#[must_use]
pub fn pinned(path: &Path) -> OwnedFd {
    open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).expect("O_PATH")
}

/// Have the kernel forget names and inodes that nobody uses. A mount's inodes go with their pages.
pub fn forget_unused() {
    fs::write("/proc/sys/vm/drop_caches", "2").expect("drop caches");
}
