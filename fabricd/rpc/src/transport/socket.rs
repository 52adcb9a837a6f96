//! Binds and connects Unix sockets, even if the path is too long for a socket address or the filesystem does
//! not support sockets.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use kos_types::ignore_not_found;
use rustix::io::Errno;

/// The directory that a file is in.
fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Calls the callback with a short path that leads to the same file as the given path. The short path goes
/// through `/proc/self/fd`, so that it fits in a socket address.
fn with_short_path<T>(path: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a valid socket path"));
    };
    let dir = File::open(dir_of(path))?;
    act(&PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name))
}

/// Returns an alternative location for a socket, under `/run`. It is used if the requested path is on a
/// filesystem that does not support sockets.
fn fallback_path(path: &Path) -> io::Result<PathBuf> {
    let (metadata, user) = (fs::metadata(dir_of(path))?, rustix::process::geteuid());
    // Choose a directory in which other users cannot create files, so that they cannot plant a fake socket.
    let run = if user.is_root() { "/run".to_owned() } else { format!("/run/user/{}", user.as_raw()) };
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok(PathBuf::from(run).join(format!("kosfs-{:x}-{:x}-{name}", metadata.dev(), metadata.ino())))
}

pub(crate) fn connect(path: &Path) -> io::Result<UnixStream> {
    let connected = with_short_path(path, |path| UnixStream::connect(path));
    match &connected {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            fallback_path(path).and_then(UnixStream::connect).or(connected)
        }
        _ => connected,
    }
}

/// Listens on `path`, replacing any existing socket. If that filesystem does not support sockets, listens on
/// a fallback path under `/run`, which [`connect`] also tries. The socket gets mode 0600 before it appears
/// under its final name. Returns the listener and the path used.
pub(crate) fn listen(path: &Path) -> io::Result<(UnixListener, PathBuf)> {
    match listen_at(path) {
        // Filesystems that do not support sockets return one of these errors.
        Err(e) if matches!(Errno::from_io_error(&e), Some(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM)) => {
            let fallback = fallback_path(path)?;
            listen_at(&fallback).map(|listener| (listener, fallback)).map_err(|_| e)
        }
        listener => Ok((listener?, path.to_owned())),
    }
}

fn listen_at(path: &Path) -> io::Result<UnixListener> {
    let temp_path = path.with_extension("new");
    ignore_not_found(fs::remove_file(&temp_path))?;
    let listener = with_short_path(&temp_path, |path| UnixListener::bind(path))?;
    fs::set_permissions(&temp_path, Permissions::from_mode(0o600))?;
    fs::rename(&temp_path, path)?;
    Ok(listener)
}
