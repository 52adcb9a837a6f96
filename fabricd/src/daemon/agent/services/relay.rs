//! Copies data between two TCP connections. The two directions are independent, and each reads no faster than
//! its receiver accepts data.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// The buffer size for each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// After a connection has been idle for this long, the relay checks whether the service instance still
/// exists. If not, it aborts the connection. The delay gives the instance's last data time to arrive.
const IDLE_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// One direction of a relayed connection.
struct Flow<'a> {
    from: &'a TcpStream,
    to: &'a TcpStream,
    buffer: Vec<u8>,
    /// The range of `buffer` that has been read but not yet written.
    pending: Range<usize>,
    is_closed: bool,
}

/// Relays data until both directions have ended. When the connection is idle, calls `is_alive` to ask whether
/// the service instance may still be running. That check is needed because a machine that loses power does
/// not close its connections.
///
/// # Errors
/// If either connection breaks, or the instance is gone.
pub(super) fn relay(client: &TcpStream, instance: &TcpStream, is_alive: impl Fn() -> bool) -> io::Result<()> {
    for stream in [client, instance] {
        stream.set_nonblocking(true)?;
        // Disable Nagle's algorithm, because the original sender has already decided how to batch its data.
        stream.set_nodelay(true)?;
    }
    let flow = |from, to| Flow { from, to, buffer: vec![0; BUFFER_BYTES], pending: 0..0, is_closed: false };
    let (mut requests, mut responses) = (flow(client, instance), flow(instance, client));
    loop {
        // Forward response data first, because it may have arrived just before the instance closed the
        // connection.
        responses.step()?;
        requests.step()?;
        let mut fds: Vec<_> = [&requests, &responses].into_iter().filter_map(Flow::poll_fd).collect();
        if fds.is_empty() {
            return Ok(());
        }
        match poll(&mut fds, Some(&IDLE_TIMEOUT)) {
            Ok(0) if responses.pending.is_empty() && !is_alive() => {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
}

fn is_retryable(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

impl<'a> Flow<'a> {
    fn poll_fd(&self) -> Option<PollFd<'a>> {
        let (stream, flags) =
            if self.pending.is_empty() { (self.from, PollFlags::IN) } else { (self.to, PollFlags::OUT) };
        (!self.is_closed).then(|| PollFd::new(stream, flags))
    }

    /// Performs at most one read and one write, without blocking.
    fn step(&mut self) -> io::Result<()> {
        if !self.is_closed && self.pending.is_empty() {
            match self.from.read(&mut self.buffer) {
                Ok(0) => {
                    self.is_closed = true;
                    // Forward the end-of-file to the receiver. Ignore an error: if the receiver is gone, the
                    // relay notices that when it reads in the opposite direction.
                    let _ = self.to.shutdown(Shutdown::Write);
                }
                Ok(read) => self.pending = 0..read,
                Err(e) if is_retryable(&e) => {}
                Err(e) => return Err(e),
            }
        }
        if !self.pending.is_empty() {
            match self.to.write(&self.buffer[self.pending.clone()]) {
                Ok(written) => self.pending.start += written,
                Err(e) if is_retryable(&e) => {}
                // The write failed, so the receiver accepts no more data. Close only this direction. The
                // opposite direction may still have data to deliver.
                Err(_) => (self.is_closed, self.pending) = (true, 0..0),
            }
        }
        Ok(())
    }
}
