//! Implements the sd_notify(3) protocol, to tell systemd that the node is ready or needs more time to start
//! or stop.

use crate::cli;
use crate::node::data_dir::DataDir;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

/// The environment variable that names systemd's notification socket. It is not passed on to the daemon or to
/// jobs.
pub(crate) const SOCKET: &str = "NOTIFY_SOCKET";
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks of the daemon's disk I/O counters.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum disk I/O, in bytes, that counts as progress. Smaller amounts may be just log output.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// Returns the notification socket's name if this process runs under a service manager.
pub(crate) fn socket() -> Option<OsString> {
    std::env::var_os(SOCKET).filter(|name| !name.is_empty())
}

/// Tells systemd that the node is ready, and which process is the service's main process. That is the
/// supervisor if there is one, and otherwise the daemon.
pub(crate) fn ready(node: &DataDir) -> io::Result<()> {
    if socket().is_none() {
        return Ok(());
    }
    let run = node.run_file()?.ok_or(io::ErrorKind::NotFound)?;
    send(&format!("MAINPID={}\nREADY=1", run.supervisor.unwrap_or(run.pid)))
}

pub(crate) fn send(message: &str) -> io::Result<()> {
    let Some(name) = socket() else { return Ok(()) };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(message.as_bytes(), &address(&name)?)?;
    Ok(())
}

/// A timeout for starting or stopping the daemon. It is extended for as long as the daemon does disk I/O, because
/// loading a large index or saving a large memory tier takes minutes. systemd is asked to wait as long.
#[derive(Debug)]
pub(crate) struct ProgressDeadline {
    limit: Duration,
    /// When progress was last observed.
    last_progress: Instant,
    bytes: u64,
    last_check: Instant,
    last_report: Instant,
}

impl ProgressDeadline {
    pub(crate) fn new(limit: Duration) -> Self {
        let now = Instant::now();
        Self { limit, last_progress: now, bytes: 0, last_check: now, last_report: now }
    }

    /// Returns whether the timeout has expired. The callback `process` returns the PID of the process to
    /// watch. Disk I/O by that process extends the timeout.
    pub(crate) fn has_expired(&mut self, process: impl FnOnce() -> Option<i32>) -> bool {
        if self.last_check.elapsed() > CHECK_INTERVAL {
            self.last_check = Instant::now();
            let io = process().map(|pid| std::fs::read_to_string(format!("/proc/{pid}/io")));
            self.record_io(disk_io_bytes(&io.and_then(Result::ok).unwrap_or_default()));
            let left = self.limit.saturating_sub(self.last_progress.elapsed()) + CHECK_INTERVAL;
            if let Err(error) = send(&format!("EXTEND_TIMEOUT_USEC={}", left.as_micros())) {
                cli::print_error(format_args!("cannot ask the service manager for more time: {error}"));
            }
        }
        self.last_progress.elapsed() > self.limit
    }

    /// Says at intervals what the command waits for, and how much disk I/O the process has done.
    pub(crate) fn report(&mut self, awaited: impl std::fmt::Display) {
        if self.last_report.elapsed() >= REPORT_INTERVAL {
            self.last_report = Instant::now();
            cli::print_line(format_args!(
                "waiting for {awaited} ({} MiB read and written)",
                self.bytes >> 20
            ));
        }
    }

    fn record_io(&mut self, bytes: u64) {
        if bytes.abs_diff(self.bytes) >= PROGRESS_BYTES_MIN {
            (self.last_progress, self.bytes) = (Instant::now(), bytes);
        }
    }
}

/// Returns the bytes that a process has read from and written to disk, given the text of `/proc/PID/io`.
fn disk_io_bytes(io: &str) -> u64 {
    let bytes = |line: &str| {
        let (name, count) = line.split_once(": ")?;
        ["read_bytes", "write_bytes"].contains(&name).then(|| count.parse::<u64>().ok())?
    };
    io.lines().filter_map(bytes).sum()
}

/// Parses a socket path, or an abstract socket name if it starts with `@`.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disk_io_is_counted() {
        let io = "rchar: 1\nwchar: 2\nsyscr: 4\nsyscw: 8\nread_bytes: 4096\nwrite_bytes: 8192\ncancelled_write_bytes: 16\n";
        assert_eq!((disk_io_bytes(io), disk_io_bytes("")), (12288, 0));
    }

    #[test]
    fn log_output_does_not_count_as_progress() {
        let mut deadline = ProgressDeadline::new(Duration::from_secs(60));
        let begun = deadline.last_progress;
        for bytes in [4096, 8192, PROGRESS_BYTES_MIN - 1] {
            deadline.record_io(bytes);
            assert_eq!(deadline.last_progress, begun);
        }
        deadline.record_io(PROGRESS_BYTES_MIN);
        assert!(deadline.last_progress > begun && deadline.bytes == PROGRESS_BYTES_MIN);
    }
}
