//! The location of the GPU memory service's socket.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The environment variable that gives jobs the socket's path.
pub const VARIABLE: &str = "KOS_GPU_MEMORY";
/// The control file that tells programs where the socket is. This path is relative to the mount point, and
/// any program can read it. The file always names the socket on the reader's machine, even if the cluster's
/// leader runs elsewhere.
pub const FILE: &str = "sys/gpu-memory";
/// The base directory for sockets if root runs the node. The node's data directory is unsuitable, because
/// other users cannot access it.
const ROOT_SOCKET_DIR: &str = "/run/kosfs";
/// The name of the socket's directory if a non-root user runs the node. It is inside the node's data
/// directory, because only that user needs to reach the socket.
const USER_SOCKET_DIR: &str = "gpu-memory";

/// Returns the path of the service's socket, whether or not the service is running. `state` is the node's
/// data directory. The caller must be the user who started the node.
///
/// # Errors
/// Fails if the data directory does not exist.
pub fn socket(state: &Path) -> io::Result<PathBuf> {
    let found = fs::metadata(state)?;
    let dir = if rustix::process::geteuid().is_root() {
        Path::new(ROOT_SOCKET_DIR).join(format!("{:x}-{}", found.dev(), found.ino()))
    } else {
        state.join(USER_SOCKET_DIR)
    };
    Ok(dir.join("socket"))
}

/// Returns the contents of the control file [`FILE`]: the socket's path, or an empty string if there is no
/// socket. `state` is the node's data directory.
#[must_use]
pub fn control_file_text(state: &Path) -> String {
    let socket = socket(state).ok().filter(|socket| socket.exists());
    socket.map_or_else(String::new, |socket| format!("{}\n", socket.display()))
}

/// Returns a `/proc/self/fd` path for a file in the open directory `dir`. Unlike the full path, it is short
/// enough for a Unix socket address.
pub(super) fn short_path(dir: &File, path: &Path) -> PathBuf {
    Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(path.file_name().unwrap_or_default())
}
