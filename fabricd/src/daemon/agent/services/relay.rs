//! Copies data between two TCP connections. The two directions are independent, and each reads no faster than
//! its receiver accepts data.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// The buffer size for each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// The idle time after which a connection is aborted if its instance no longer exists. Any data that the
/// instance sent has arrived by then.
const SILENCE: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// One direction of a relayed connection.
struct Flow<'a> {
    from: &'a TcpStream,
    to: &'a TcpStream,
    buffer: Vec<u8>,
    /// The range of `buffer` that has been read but not yet written.
    held: Range<usize>,
    is_over: bool,
}

/// Relays data until both directions have ended. `is_there` returns whether the instance may still be
/// running, which is needed because a machine that loses power does not close its connections.
///
/// # Errors
/// If either connection breaks, or the instance is gone.
pub(super) fn relay(client: &TcpStream, copy: &TcpStream, is_there: impl Fn() -> bool) -> io::Result<()> {
    for stream in [client, copy] {
        stream.set_nonblocking(true)?;
        // Disable Nagle's algorithm, because the original sender has already decided how to batch its data.
        stream.set_nodelay(true)?;
    }
    let flow = |from, to| Flow { from, to, buffer: vec![0; BUFFER_BYTES], held: 0..0, is_over: false };
    let (mut asks, mut answers) = (flow(client, copy), flow(copy, client));
    loop {
        // Forward response data first, because it may have arrived just before the instance closed the
        // connection.
        answers.step()?;
        asks.step()?;
        let mut fds: Vec<_> = [&asks, &answers].into_iter().filter_map(Flow::awaits).collect();
        if fds.is_empty() {
            return Ok(());
        }
        match poll(&mut fds, Some(&SILENCE)) {
            Ok(0) if answers.held.is_empty() && !is_there() => {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
}

fn is_early(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

impl<'a> Flow<'a> {
    fn awaits(&self) -> Option<PollFd<'a>> {
        let (stream, flags) =
            if self.held.is_empty() { (self.from, PollFlags::IN) } else { (self.to, PollFlags::OUT) };
        (!self.is_over).then(|| PollFd::new(stream, flags))
    }

    /// Performs at most one read and one write, without blocking.
    fn step(&mut self) -> io::Result<()> {
        if !self.is_over && self.held.is_empty() {
            match self.from.read(&mut self.buffer) {
                Ok(0) => {
                    self.is_over = true;
                    // If the receiver is gone, the opposite direction detects that.
                    let _ = self.to.shutdown(Shutdown::Write);
                }
                Ok(read) => self.held = 0..read,
                Err(e) if is_early(&e) => {}
                Err(e) => return Err(e),
            }
        }
        if !self.held.is_empty() {
            match self.to.write(&self.buffer[self.held.clone()]) {
                Ok(written) => self.held.start += written,
                Err(e) if is_early(&e) => {}
                // The receiver accepts no more data. End only this direction, because data that it has sent
                // must still be forwarded.
                Err(_) => (self.is_over, self.held) = (true, 0..0),
            }
        }
        Ok(())
    }
}
