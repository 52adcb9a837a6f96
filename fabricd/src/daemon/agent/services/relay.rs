//! Passes bytes on between two connections, each way by itself and no faster than they are taken.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// For each way.
const BUFFER_BYTES: usize = 64 << 10;
/// Of silence, after which a copy that is gone is given up: what it had sent has come by then.
const SILENCE: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// One way.
struct Flow<'a> {
    from: &'a TcpStream,
    to: &'a TcpStream,
    buffer: Vec<u8>,
    /// What is read and not passed on yet.
    held: Range<usize>,
    is_over: bool,
}

/// Until both ways have ended. `is_there` says whether the copy may still run: a machine without power closes nothing.
///
/// # Errors
/// One of them broke, or the copy is gone.
pub(super) fn relay(client: &TcpStream, copy: &TcpStream, is_there: impl Fn() -> bool) -> io::Result<()> {
    for stream in [client, copy] {
        stream.set_nonblocking(true)?;
        // Whoever wrote it has decided how much goes together.
        stream.set_nodelay(true)?;
    }
    let flow = |from, to| Flow { from, to, buffer: vec![0; BUFFER_BYTES], held: 0..0, is_over: false };
    let (mut asks, mut answers) = (flow(client, copy), flow(copy, client));
    loop {
        // Answers first: they may have come before the copy has broken off.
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

    /// Do what can be done without waiting.
    fn step(&mut self) -> io::Result<()> {
        if !self.is_over && self.held.is_empty() {
            match self.from.read(&mut self.buffer) {
                Ok(0) => {
                    self.is_over = true;
                    // That it is gone the other way hears.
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
                // It takes no more, and what it has said is still to be passed on.
                Err(_) => (self.is_over, self.held) = (true, 0..0),
            }
        }
        Ok(())
    }
}
