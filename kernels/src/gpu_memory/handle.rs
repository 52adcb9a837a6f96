//! Opens a kosfs file by its inode number. Requests to preload a file into GPU memory identify the file in
//! this way, because the mount that sends them does not know the file's path.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;

/// Identifies a file by its mount and inode number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InodeHandle {
    pub(super) ino: u64,
    /// The mount point of the filesystem that contains the file.
    pub(super) mount: PathBuf,
}

impl FromStr for InodeHandle {
    type Err = io::Error;

    /// Parses the format `INO MOUNT`.
    fn from_str(text: &str) -> io::Result<Self> {
        let handle = text.split_once(' ').and_then(|(ino, mount)| Some((ino.parse().ok()?, mount)));
        let (ino, mount) = handle.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Self { ino, mount: mount.into() })
    }
}

impl InodeHandle {
    /// Opens the file for reading, which requires root.
    pub(super) fn open(&self) -> io::Result<File> {
        kos_types::mounts::open_inode(&self.mount, self.ino)
    }
}
