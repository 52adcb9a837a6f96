//! A common interface for Unix socket and TLS connections. Threads can write to a connection while another
//! thread reads from it.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use kos_types::NodeId;

use crate::auth::certificate::PeerRole;
use crate::transport::frame::{self, FrameHeader};
use crate::transport::tls_stream::TlsStream;

/// A cloneable handle to a Unix socket or TLS connection.
#[derive(Debug, Clone)]
pub(crate) enum Stream {
    Local(Arc<UnixStream>),
    Remote(Arc<TlsStream>),
}

impl Stream {
    pub(crate) const fn is_remote(&self) -> bool {
        matches!(self, Self::Remote(_))
    }

    /// Returns the underlying TCP socket, or `None` for a Unix socket.
    pub(crate) fn as_remote(&self) -> Option<&TcpStream> {
        if let Self::Remote(stream) = self { Some(stream.socket()) } else { None }
    }

    /// Returns the peer's node ID, if it authenticated over TLS with a node certificate.
    pub(crate) fn node(&self) -> Option<NodeId> {
        let Self::Remote(stream) = self else { return None };
        match PeerRole::from_chain(&stream.peer()?) {
            PeerRole::Node(node) => Some(node),
            PeerRole::Mount | PeerRole::Guest => None,
        }
    }

    pub(crate) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match self {
            Self::Local(stream) => stream.shutdown(how),
            Self::Remote(stream) => stream.socket().shutdown(how),
        }
    }

    /// Sets how long a read waits for its first byte.
    pub(crate) fn set_read_timeout(&self, time: Option<Duration>) -> io::Result<()> {
        match self {
            Self::Local(stream) => stream.set_read_timeout(time),
            Self::Remote(stream) => stream.socket().set_read_timeout(time),
        }
    }

    /// Like [`frame::receive`], but on a Unix socket also receives a passed file descriptor.
    pub(crate) fn receive_file(
        &self,
        message: &mut Vec<u8>,
        file: &mut Option<OwnedFd>,
    ) -> io::Result<Option<FrameHeader>> {
        match self {
            Self::Local(stream) => frame::receive_file(stream, message, file),
            Self::Remote(stream) => frame::receive(&**stream, message),
        }
    }

    /// Like [`frame::send`], but on a Unix socket also passes `file`. A TLS connection ignores `file`.
    pub(crate) fn send_file(
        &self,
        message: &[u8],
        data: &[u8],
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        match self {
            Self::Local(stream) => frame::send_file(stream, message, data, file),
            Self::Remote(stream) => frame::send(&**stream, message, data),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Local(stream) => stream.as_fd(),
            Self::Remote(stream) => stream.socket().as_fd(),
        }
    }
}

impl Read for &Stream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Local(stream) => (&**stream).read(out),
            Stream::Remote(stream) => (&**stream).read(out),
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Local(stream) => (&**stream).write_vectored(parts),
            Stream::Remote(stream) => (&**stream).write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
