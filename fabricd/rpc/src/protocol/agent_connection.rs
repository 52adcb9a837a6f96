//! The full-duplex connection between the leader and a job agent, the process that runs jobs on a machine.
//! The callers define the message types.

use std::fmt;
use std::io;
use std::net::{IpAddr, Shutdown};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kos_types::{Error, Kind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::discovery::address::Address;
use crate::protocol::connect::open;
use crate::protocol::message::{decode, encode};
use crate::transport::connect_error::ConnectError;
use crate::transport::duplex::{IdlePolicy, SendQueue, read_all, write_all};
use crate::transport::frame;
use crate::transport::preamble::ClientProtocol;
use crate::transport::stream::Stream;

/// One end of a connection between a job agent and the leader. Several processes may have this end's socket
/// open. The other end sees a disconnect once all of them have closed it.
#[derive(Debug)]
pub struct AgentConnection {
    stream: Stream,
}

/// A message from the leader to an agent, or the reason why the agent was rejected.
pub type AgentResponse<M> = std::result::Result<M, (Kind, String)>;

/// A handle that queues messages for the peer, in order and without blocking.
pub struct AgentSendQueue<M>(Arc<SendQueue<M>>);

impl<M> Clone for AgentSendQueue<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> fmt::Debug for AgentSendQueue<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentSendQueue").finish_non_exhaustive()
    }
}

impl<M> AgentSendQueue<M> {
    /// Queues a message for sending. The message is lost if the connection fails. If the queue is full, the
    /// connection is closed.
    pub fn send(&self, message: M) {
        self.0.push(message);
    }

    /// Shuts down the connection, even if other handles to it exist.
    pub fn close(&self) {
        self.0.close();
    }
}

impl AgentConnection {
    /// Connects to the leader and sends `hello`, which introduces the agent. `timeout` is the read timeout.
    ///
    /// # Errors
    /// A connection error, which indicates whether a retry can succeed.
    pub fn connect<M: Serialize>(
        server: &Address,
        hello: &M,
        timeout: Duration,
    ) -> std::result::Result<Self, ConnectError> {
        let (stream, sent) = open(server, (ClientProtocol::Agent, hello), timeout)?;
        sent.map_err(|e| ConnectError::Temporary(e.to_string()))?;
        Ok(Self { stream })
    }

    /// Wraps a connection that the leader has accepted from an agent.
    pub(crate) const fn new(stream: Stream) -> Self {
        Self { stream }
    }

    /// Whether this is a network connection. If so, a disconnect does not prove that the peer has stopped.
    #[must_use]
    pub const fn is_remote(&self) -> bool {
        self.stream.is_remote()
    }

    /// Returns the local and the peer's IP address, or `None` for a Unix socket.
    #[must_use]
    pub fn endpoints(&self) -> Option<(IpAddr, IpAddr)> {
        let socket = self.stream.as_remote()?;
        let (own, other) = socket.local_addr().ok().zip(socket.peer_addr().ok())?;
        Some((own.ip().to_canonical(), other.ip().to_canonical()))
    }

    /// Shuts down the connection, even if other handles to it exist.
    pub fn close(&self) {
        // Ignore an error, because the socket may already be closed.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    /// Sends a message, blocking until it has been written to the socket.
    ///
    /// # Errors
    /// `Io`.
    pub fn send<M: Serialize>(&self, message: &M) -> Result<()> {
        frame::send(&self.stream, &encode(message)?, b"").map_err(|e| Error::io("connection", &e))
    }

    /// Blocks until the next message arrives.
    ///
    /// # Errors
    /// `Io` if the connection closes or times out.
    pub fn receive<M: DeserializeOwned>(&self) -> Result<M> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let mut bytes = Vec::new();
        let header = frame::receive(&self.stream, &mut bytes).map_err(failed)?;
        header.ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?;
        decode(&bytes)
    }

    /// Starts a writer thread, and returns the handle that queues messages for it.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn outbox<M: Serialize + Send + 'static>(&self) -> Result<AgentSendQueue<M>> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let (outgoing, waiting) = SendQueue::new(&self.stream);
        let stream = self.stream.clone();
        let writer = thread::Builder::new().name("rpc-send".into());
        writer.spawn(move || write_all(&stream, &waiting)).map_err(failed)?;
        Ok(AgentSendQueue(Arc::new(outgoing)))
    }

    /// Passes each received message to the callback until the connection closes.
    ///
    /// # Errors
    /// `TimedOut` if the peer stays silent for longer than the idle timeout; `Io` if the connection fails in
    /// the middle of a message.
    pub fn listen<M: DeserializeOwned>(
        &self,
        idle_timeout: Option<Duration>,
        on_message: impl FnMut(M),
    ) -> Result<()> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let kind = if idle_timeout.is_some() { IdlePolicy::Disconnect } else { IdlePolicy::Allowed };
        if idle_timeout.is_some() {
            self.stream.set_read_timeout(idle_timeout).map_err(failed)?;
        }
        match read_all(&self.stream, kind, on_message) {
            Err(e) if frame::is_timeout(&e) => {
                Err(Error::new(Kind::TimedOut, "connection: the peer does not respond"))
            }
            // Treat a connection reset as a normal close. It only means that the peer closed its socket with
            // unread data.
            Err(e) if e.kind() == io::ErrorKind::ConnectionReset => Ok(()),
            other => other.map_err(failed),
        }
    }
}
