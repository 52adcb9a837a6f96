//! Lets other processes tell a busy mount from a hung one.
//!
//! The kernel queues FUSE requests in order, so a test request can wait behind any amount of file data. A mount
//! therefore also reports its progress on an abstract Unix socket, which depends on neither FUSE nor a disk. The socket
//! is named after the FUSE connection, and answers each connection with two counters.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// The interval between a watcher's queries.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after an error of the mount's socket.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether a call has succeeded since the last query. Unlike a counter, a flag is rarely written.
static HAS_ANSWERED: AtomicBool = AtomicBool::new(false);
static STRIPES_WRITTEN: AtomicU64 = AtomicU64::new(0);

pub(crate) fn record_call() {
    if !HAS_ANSWERED.load(Ordering::Relaxed) {
        HAS_ANSWERED.store(true, Ordering::Relaxed);
    }
}

pub(crate) fn record_stripe() {
    STRIPES_WRITTEN.fetch_add(1, Ordering::Relaxed);
}

/// A kind of progress. The values are the positions of the counters in the mount's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The mount has completed a call or written a stripe.
    Any = 0,
    /// The mount has written a stripe.
    Flushing = 1,
}

fn socket_name(connection: u32) -> String {
    format!("kosfs-progress-{connection}")
}

/// Answers queries about the mount with this FUSE connection number until the process exits.
pub(crate) fn publish(connection: u32) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(socket_name(connection))?;
    let run = move || {
        let mut calls = 0;
        let mut is_logged = false;
        // The process of an earlier mount with the same number can still hold the name, so keep trying.
        loop {
            let Err(e) = serve(&address, &mut calls);
            if !std::mem::replace(&mut is_logged, true) {
                kos_types::log!("kos-fuse: cannot report the mount's progress to job agents: {e}; retrying");
            }
            thread::sleep(RETRY_DELAY);
        }
    };
    thread::Builder::new().name("progress".into()).spawn(run).map(drop)
}

fn serve(address: &SocketAddr, calls: &mut u64) -> io::Result<std::convert::Infallible> {
    let listener = UnixListener::bind_addr(address)?;
    loop {
        let (mut watcher, _) = listener.accept()?;
        *calls += u64::from(HAS_ANSWERED.swap(false, Ordering::Relaxed));
        let stripes = STRIPES_WRITTEN.load(Ordering::Relaxed);
        match watcher.write_all([*calls + stripes, stripes].map(u64::to_le_bytes).as_flattened()) {
            // The watcher no longer needs the answer.
            Err(e) if matches!(e.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {}
            written => written?,
        }
    }
}

/// Measures the time since a mount last made progress, without ever blocking.
///
/// A mount that cannot be asked, such as one of release 0.4.0, shows no progress.
#[derive(Debug)]
pub struct ProgressWatch {
    connection: Option<u32>,
    kind: Progress,
    query: Option<UnixStream>,
    queried_at: Instant,
    count: Option<u64>,
    answered_at: Instant,
    progressed_at: Instant,
}

impl ProgressWatch {
    /// Starts to watch the mount at `dir`.
    #[must_use]
    pub fn new(dir: &Path, kind: Progress) -> Self {
        // These flags keep the kernel from sending a FUSE request.
        let found = statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        Self::of_connection(found.ok().map(|found| found.stx_dev_major << 20 | found.stx_dev_minor), kind)
    }

    fn of_connection(connection: Option<u32>, kind: Progress) -> Self {
        let now = Instant::now();
        Self {
            connection,
            kind,
            query: None,
            queried_at: now,
            count: None,
            answered_at: now,
            progressed_at: now,
        }
    }

    /// Counts the present moment as progress.
    pub fn reset(&mut self) {
        (self.answered_at, self.progressed_at) = (Instant::now(), Instant::now());
    }

    /// Returns the time since the mount's process last answered a query of [`Self::stalled_for`].
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        self.answered_at.elapsed()
    }

    /// Returns the time since the last progress, or since the start of the watch. Call this about once a second.
    pub fn stalled_for(&mut self) -> Duration {
        if let Some(count) = self.receive() {
            self.answered_at = Instant::now();
            if self.count.replace(count).is_some_and(|previous| previous != count) {
                self.reset();
            }
        }
        if self.query.is_none() && self.queried_at.elapsed() >= QUERY_INTERVAL {
            self.queried_at = Instant::now();
            self.query = self.connection.and_then(|connection| connect(connection).ok());
        }
        self.progressed_at.elapsed()
    }

    fn receive(&mut self) -> Option<u64> {
        let mut counters = [[0; 8]; 2];
        let read = self.query.as_ref()?.read_exact(counters.as_flattened_mut());
        if !read.as_ref().is_err_and(|e| e.kind() == ErrorKind::WouldBlock) {
            self.query = None;
        }
        read.ok().map(|()| u64::from_le_bytes(counters[self.kind as usize]))
    }
}

fn connect(connection: u32) -> io::Result<UnixStream> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(socket_name(connection).as_bytes())?)?;
    // Any user can bind an abstract name.
    let owner = rustix::net::sockopt::socket_peercred(&socket)?.uid;
    if !owner.is_root() && owner != rustix::process::geteuid() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a number that no FUSE connection has, and no other test process uses.
    fn unused_connection(nth: u32) -> u32 {
        (0x100 + nth) << 22 | std::process::id()
    }

    #[test]
    fn watch_sees_calls_and_stripes() {
        let connection = unused_connection(0);
        publish(connection).expect("a thread");
        for (kind, record) in [(Progress::Any, record_call as fn()), (Progress::Flushing, record_stripe)] {
            let mut watch = ProgressWatch::of_connection(Some(connection), kind);
            let began = watch.progressed_at;
            while watch.progressed_at == began {
                record();
                assert!(watch.stalled_for() < Duration::from_mins(1), "{kind:?}");
                thread::sleep(Duration::from_millis(10));
            }
        }
    }

    #[test]
    fn silent_or_idle_mount_shows_no_progress() {
        let connection = unused_connection(1);
        let address = SocketAddr::from_abstract_name(socket_name(connection)).expect("a name");
        let listener = UnixListener::bind_addr(&address).expect("a socket");
        let mut watch = ProgressWatch::of_connection(Some(connection), Progress::Any);
        let began = watch.progressed_at;
        for _ in 0..3 {
            thread::sleep(QUERY_INTERVAL);
            watch.stalled_for();
            // The query is still unanswered.
            watch.stalled_for();
            listener.accept().and_then(|(mut watcher, _)| watcher.write_all(&[7; 16])).expect("an answer");
        }
        assert!(watch.count.is_some() && watch.answered_at > began);
        assert_eq!(watch.progressed_at, began);
    }
}
