//! Helpers for testing unnamed files (`O_TMPFILE`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, linkat};

use crate::Daemon;

impl Daemon {
    /// Starts a daemon on an empty data directory, with a FUSE backend that supports `O_TMPFILE`.
    #[must_use]
    pub fn with_tmpfile_support() -> Self {
        let mut daemon = Self::unstarted(0);
        daemon.enable_tmpfile();
        daemon.spawn();
        daemon
    }

    /// Selects a FUSE backend that supports `O_TMPFILE` for the daemon's next start.
    pub fn enable_tmpfile(&mut self) {
        self.env.push((BACKEND_ENV.into(), native_backend().into()));
    }
}

/// The environment variable that selects the FUSE backend.
pub const BACKEND_ENV: &str = "KOS_SESSION";

/// Returns the name of one of kosfs's native FUSE backends: `uring` if the test run selects it, otherwise
/// `dev`.
#[must_use]
pub fn native_backend() -> &'static str {
    if std::env::var_os(BACKEND_ENV).is_some_and(|session| session == "uring") { "uring" } else { "dev" }
}

/// Creates an unnamed file in `dir` with `O_TMPFILE`.
///
/// # Errors
///
/// Any error from open(2).
pub fn open_tmpfile(dir: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)
}

/// Links an unnamed file into the filesystem at `to`.
///
/// # Errors
///
/// Any error from linkat(2).
pub fn link(file: &File, to: &Path) -> io::Result<()> {
    Ok(linkat(file, "", CWD, to, AtFlags::EMPTY_PATH)?)
}
