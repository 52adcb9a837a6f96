//! The messages between the daemon and its supervisor. Each has a type byte and at most one attached
//! descriptor.
//!
//! The format may only be extended, never changed. An upgrade replaces the daemon but not the supervisor, so
//! the two may run different versions.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use std::time::{Duration, Instant};

/// The length of a message. All bytes after the first are reserved.
const LEN: usize = 8;

/// The type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkMessageKind {
    /// The attached descriptor is the memfd of the mount's shared memory (the arena).
    Memory = 1,
    /// The attached descriptor is one of the mount's /dev/fuse descriptors.
    Device = 2,
    /// Tells a new process that all inherited descriptors have been sent.
    End = 3,
    /// Tells the supervisor that the daemon has finished starting.
    Ready = 4,
    /// The attached descriptor is the connection to the supervisor. A process queues this message before an
    /// exec, and the new binary receives it.
    Supervisor = 5,
    /// The attached descriptor is the connection to the watchdog. A process queues this message before an
    /// exec, and the new binary receives it.
    Watchdog = 6,
    /// The attached descriptor is a file with additional state of the mount. A process writes the file before
    /// an exec, and the new binary reads it.
    HandoverState = 7,
    /// The attached descriptor is the binary to which a client mount has upgraded itself.
    Program = 8,
    /// The attached descriptor is a new channel. Only a notifier receives this message.
    Channel = 9,
}

impl LinkMessageKind {
    fn from_byte(byte: u8) -> Option<Self> {
        let all = [Self::Memory, Self::Device, Self::End, Self::Ready];
        all.into_iter()
            .chain([Self::Supervisor, Self::Watchdog, Self::HandoverState, Self::Program, Self::Channel])
            .find(|kind| *kind as u8 == byte)
    }
}

#[derive(Debug)]
pub(crate) struct LinkMessage {
    /// The message type, or `None` for an unknown type from a newer version.
    pub(crate) kind: Option<LinkMessageKind>,
    pub(crate) descriptor: Option<OwnedFd>,
}

pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Whether the peer has closed its end of the socket.
pub(crate) fn is_closed(socket: BorrowedFd<'_>) -> bool {
    let mut polled = [PollFd::new(&socket, PollFlags::empty())];
    wait(&mut polled, Some(Duration::ZERO)).is_ok()
        && polled[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

/// Sends a message without blocking, even if the peer is not reading.
pub(crate) fn send(
    socket: BorrowedFd<'_>,
    kind: LinkMessageKind,
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let mut bytes = [0; LEN];
    bytes[0] = kind as u8;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = descriptor.map(|descriptor| [descriptor]);
    if let Some(descriptors) = &descriptors {
        assert!(control.push(SendAncillaryMessage::ScmRights(descriptors)), "there is room for one");
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    Ok(retry_on_intr(|| sendmsg(socket, &[IoSlice::new(&bytes)], &mut control, flags)).map(drop)?)
}

/// Receives a message without blocking.
///
/// # Errors
/// `WouldBlock` if no message is pending, and `UnexpectedEof` if the peer has closed the socket.
pub(crate) fn receive(socket: BorrowedFd<'_>) -> io::Result<LinkMessage> {
    receive_with(socket, RecvFlags::empty())
}

fn receive_with(socket: BorrowedFd<'_>, flags: RecvFlags) -> io::Result<LinkMessage> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; LEN];
    let flags = flags | RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let received =
        retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags))?;
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok(LinkMessage { kind: LinkMessageKind::from_byte(bytes[0]), descriptor })
}

/// Returns the next message without consuming it.
pub(crate) fn peek(socket: BorrowedFd<'_>) -> Option<LinkMessage> {
    receive_with(socket, RecvFlags::PEEK).ok()
}

/// Waits for a message and receives it.
///
/// # Errors
/// `TimedOut` if none arrives before `until`.
pub(crate) fn await_message(socket: BorrowedFd<'_>, until: Instant) -> io::Result<LinkMessage> {
    loop {
        match receive(socket) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            other => return other,
        }
        let remaining = until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        wait(&mut [PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::IN)], Some(remaining))?;
    }
}

/// Waits until a descriptor is ready, a signal arrives or `limit` has passed.
pub(crate) fn wait(descriptors: &mut [PollFd<'_>], limit: Option<Duration>) -> io::Result<()> {
    // A duration too large for a `Timespec` is replaced by one hour.
    let limit = limit.map(|limit| Timespec::try_from(limit).unwrap_or(Timespec { tv_sec: 3600, tv_nsec: 0 }));
    match poll(descriptors, limit.as_ref()) {
        Err(Errno::INTR) => Ok(()),
        other => Ok(other.map(drop)?),
    }
}
