//! Runs bindfs as a baseline. bindfs only forwards calls to another directory, so it shows the overhead of
//! FUSE itself.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use kos_tests::{is_mounted, wait_for};
use rustix::mount::{UnmountFlags, unmount};

/// A running bindfs mount, which is unmounted on drop.
pub(crate) struct Bindfs {
    child: Child,
    pub(crate) mount: PathBuf,
}

impl Bindfs {
    /// Starts bindfs. `over` is the source directory, and `mount` is the mount point. Returns `None` if
    /// bindfs is not installed.
    pub(crate) fn start(over: &Path, mount: PathBuf) -> Option<Self> {
        fs::create_dir(&mount).expect("mkdir");
        let child = Command::new("bindfs")
            .args(["-f", "--multithreaded", "-o", "big_writes"])
            .arg(over)
            .arg(&mount)
            .spawn();
        if child.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            return None;
        }
        let started = Self { child: child.expect("bindfs"), mount };
        wait_for("bindfs", || is_mounted(&started.mount));
        Some(started)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Bindfs {
    fn drop(&mut self) {
        // bindfs exits when it is unmounted. Kill it if the unmount fails.
        if unmount(&self.mount, UnmountFlags::DETACH).is_err() {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
    }
}
