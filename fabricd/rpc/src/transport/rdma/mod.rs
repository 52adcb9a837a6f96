//! A reliable byte stream over an RDMA queue pair. The design is in docs/design/rdma.md.
//!
//! The stream belongs to a TCP socket, which carries no more data. The socket supplies the timeouts, and closing it
//! at either end also ends the stream.

mod ports;
#[expect(unsafe_code, reason = "calls libibverbs, and shares buffers with the adapter")]
mod queue_pair;
#[expect(unsafe_code, reason = "loads libibverbs")]
mod verbs;

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};

pub(crate) use queue_pair::QueuePairAddress;
use queue_pair::{Message, QueuePair, RECEIVE_BUFFERS};

/// The number of data messages that a sender may be ahead of the reader. The other two buffers receive credits.
const WINDOW: usize = RECEIVE_BUFFERS - 2;
/// An empty message is a credit, which allows this many more data messages.
const CREDIT: usize = WINDOW / 2;

pub(crate) struct RdmaStream {
    queue_pair: QueuePair,
    unread: VecDeque<Message>,
    /// The bytes of the first unread message that were already returned.
    offset: usize,
    /// The number of data messages for which the peer has buffers.
    allowed: usize,
    /// The data messages that were read since the last credit was sent.
    consumed: usize,
}

impl RdmaStream {
    /// Creates one end of a stream, on the named adapter or on the adapter that suits `socket` best.
    pub(crate) fn new(socket: &TcpStream, device: Option<&str>) -> io::Result<Self> {
        let queue_pair = QueuePair::new(&ports::find(socket.local_addr()?.ip(), device)?)?;
        Ok(Self { queue_pair, unread: VecDeque::new(), offset: 0, allowed: WINDOW, consumed: 0 })
    }

    pub(crate) const fn address(&self) -> QueuePairAddress {
        self.queue_pair.address
    }

    pub(crate) fn connect(self, peer: &QueuePairAddress) -> io::Result<Self> {
        self.queue_pair.connect(peer).map(|()| self)
    }

    /// Waits until a read would not block. Fails with `WouldBlock` after the timeout, as a socket does.
    pub(crate) fn await_data(&mut self, socket: &TcpStream, timeout: Option<Duration>) -> io::Result<()> {
        self.wait(socket, || Ok(timeout), |own| !own.unread.is_empty())
    }

    pub(crate) fn read(&mut self, socket: &TcpStream, out: &mut [u8]) -> io::Result<usize> {
        // Send the credit first, so that a timeout loses no data that was already copied.
        if self.consumed >= CREDIT {
            self.wait(socket, || socket.read_timeout(), |own| own.queue_pair.can_send())?;
            self.queue_pair.send(&[])?;
            self.consumed -= CREDIT;
        }
        self.wait(socket, || socket.read_timeout(), |own| !own.unread.is_empty())?;
        let message = self.unread.pop_front().ok_or(ErrorKind::UnexpectedEof)?;
        let rest = &self.queue_pair.bytes(&message)[self.offset..];
        let count = rest.len().min(out.len());
        out[..count].copy_from_slice(&rest[..count]);
        if count < rest.len() {
            self.offset += count;
            self.unread.push_front(message);
        } else {
            self.queue_pair.release(message)?;
            (self.offset, self.consumed) = (0, self.consumed + 1);
        }
        Ok(count)
    }

    pub(crate) fn write_all(&mut self, socket: &TcpStream, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        // Revoking a machine shuts its sockets down. A busy stream might never wait, and so never notice.
        if retry_on_intr(|| poll(&mut [PollFd::new(socket, PollFlags::empty())], Some(&Timespec::default())))?
            > 0
        {
            return Err(ErrorKind::BrokenPipe.into());
        }
        while parts.iter().any(|part| !part.is_empty()) {
            self.wait(socket, || socket.write_timeout(), |own| own.allowed > 0 && own.queue_pair.can_send())?;
            let sent = self.queue_pair.send(parts)?;
            self.allowed -= 1;
            IoSlice::advance_slices(&mut parts, sent);
        }
        Ok(())
    }

    fn take_completions(&mut self) -> io::Result<()> {
        while let Some(message) = self.queue_pair.next_message()? {
            if self.queue_pair.bytes(&message).is_empty() {
                self.queue_pair.release(message)?;
                self.allowed += CREDIT;
            } else {
                self.unread.push_back(message);
            }
        }
        Ok(())
    }

    fn wait(
        &mut self,
        socket: &TcpStream,
        timeout: impl FnOnce() -> io::Result<Option<Duration>>,
        is_ready: fn(&Self) -> bool,
    ) -> io::Result<()> {
        self.take_completions()?;
        if is_ready(self) {
            return Ok(());
        }
        let (until, mut is_closed) = (timeout()?.map(|timeout| Instant::now() + timeout), false);
        loop {
            // Only later completions cause an event, so look for earlier ones afterwards.
            self.queue_pair.request_event()?;
            self.take_completions()?;
            if is_ready(self) {
                return Ok(());
            }
            if is_closed {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let left =
                until.and_then(|until| until.saturating_duration_since(Instant::now()).try_into().ok());
            let mut sources =
                [PollFd::new(socket, PollFlags::IN), PollFd::new(&self.queue_pair, PollFlags::IN)];
            match poll(&mut sources, left.as_ref()) {
                Ok(0) => return Err(ErrorKind::WouldBlock.into()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
            is_closed = !sources[0].revents().is_empty();
            if !sources[1].revents().is_empty() {
                self.queue_pair.take_event()?;
            }
        }
    }
}
