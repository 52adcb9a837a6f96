//! Implements the sd_notify(3) protocol, to tell systemd that the node is ready or needs more time to start
//! or stop.

use crate::cli;
use crate::state::State;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

/// The environment variable that names systemd's notification socket. It is not passed on to the daemon or to
/// jobs.
pub(crate) const SOCKET: &str = "NOTIFY_SOCKET";
const SEND_LIMIT: Duration = Duration::from_secs(5);
/// The interval between checks of the daemon's disk I/O counters.
const LOOK: Duration = Duration::from_secs(5);
/// The minimum disk I/O, in bytes, that counts as progress. Smaller amounts may be just log output.
const MOVED_MIN: u64 = 1 << 20;

/// Returns the notification socket's name if this process runs under a service manager.
pub(crate) fn socket() -> Option<OsString> {
    std::env::var_os(SOCKET).filter(|name| !name.is_empty())
}

/// Tells systemd that the node is ready. The main PID is the supervisor's, or the daemon's if there is no
/// supervisor.
pub(crate) fn ready(node: &State) -> io::Result<()> {
    if socket().is_none() {
        return Ok(());
    }
    let run = node.run()?.ok_or(io::ErrorKind::NotFound)?;
    tell(&format!("MAINPID={}\nREADY=1", run.supervisor.unwrap_or(run.pid)))
}

pub(crate) fn tell(news: &str) -> io::Result<()> {
    let Some(name) = socket() else { return Ok(()) };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_LIMIT))?;
    socket.send_to_addr(news.as_bytes(), &address(&name)?)?;
    Ok(())
}

/// A timeout for starting or stopping the daemon. Under systemd it is extended for as long as the daemon does
/// disk I/O, because systemd would kill the daemon on a timeout. An interactive user can simply repeat the
/// command.
#[derive(Debug)]
pub(crate) struct Patience {
    limit: Duration,
    /// When progress was last observed.
    since: Instant,
    bytes: u64,
    looked: Instant,
}

impl Patience {
    pub(crate) fn new(limit: Duration) -> Self {
        let now = Instant::now();
        Self { limit, since: now, bytes: 0, looked: now }
    }

    /// Returns whether the timeout has expired. `process` returns the PID whose disk I/O counts as progress.
    pub(crate) fn is_over(&mut self, process: impl FnOnce() -> Option<i32>) -> bool {
        if socket().is_some() && self.looked.elapsed() > LOOK {
            self.looked = Instant::now();
            let io = process().map(|pid| std::fs::read_to_string(format!("/proc/{pid}/io")));
            self.see(moved(&io.and_then(Result::ok).unwrap_or_default()));
            let left = self.limit.saturating_sub(self.since.elapsed()) + LOOK;
            if let Err(error) = tell(&format!("EXTEND_TIMEOUT_USEC={}", left.as_micros())) {
                cli::complain(format_args!("cannot ask the service manager for more time: {error}"));
            }
        }
        self.since.elapsed() > self.limit
    }

    fn see(&mut self, bytes: u64) {
        if bytes.abs_diff(self.bytes) >= MOVED_MIN {
            (self.since, self.bytes) = (Instant::now(), bytes);
        }
    }
}

/// Returns the bytes that a process has read from and written to disk, given the text of `/proc/PID/io`.
fn moved(io: &str) -> u64 {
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
    fn bytes_from_and_to_disks_are_what_moves() {
        let io = "rchar: 1\nwchar: 2\nsyscr: 4\nsyscw: 8\nread_bytes: 4096\nwrite_bytes: 8192\ncancelled_write_bytes: 16\n";
        assert_eq!((moved(io), moved("")), (12288, 0));
    }

    #[test]
    fn a_few_lines_of_a_log_are_no_move() {
        let mut patience = Patience::new(Duration::from_secs(60));
        let begun = patience.since;
        for bytes in [4096, 8192, MOVED_MIN - 1] {
            patience.see(bytes);
            assert_eq!(patience.since, begun);
        }
        patience.see(MOVED_MIN);
        assert!(patience.since > begun && patience.bytes == MOVED_MIN);
    }
}
