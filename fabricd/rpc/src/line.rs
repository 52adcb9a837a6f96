//! The connection of a process that is no mount but works for the host: both ends speak at any time, in words that are
//! theirs alone.

use std::fmt;
use std::io;
use std::net::{IpAddr, Shutdown};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kos_types::{Error, Kind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::address::Address;
use crate::client::{Refused, open};
use crate::duplex::{Outgoing, Silence, read_all, write_all};
use crate::frame;
use crate::greeting::Speech;
use crate::message::{decode, encode};
use crate::stream::Stream;

/// One end of it. The other hears that this one is gone when no process holds it any more.
#[derive(Debug)]
pub struct Line {
    stream: Stream,
}

/// What the host says: an error is why nobody is let in.
pub type Told<M> = std::result::Result<M, (Kind, String)>;

/// Where messages to the other end go: in order, and nobody waits for them.
pub struct Outbox<M>(Arc<Outgoing<M>>);

impl<M> Clone for Outbox<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> fmt::Debug for Outbox<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").finish_non_exhaustive()
    }
}

impl<M> Outbox<M> {
    /// Lost when the connection is; when too many wait, it ends.
    pub fn send(&self, message: M) {
        self.0.push(message);
    }

    /// End the connection, whoever holds it.
    pub fn close(&self) {
        self.0.close();
    }
}

impl Line {
    /// Connect, and say who works for the host. That may take as long as `patience` to greet.
    ///
    /// # Errors
    /// Whether another try is of use.
    pub fn connect<M: Serialize>(
        server: &Address,
        about: &M,
        patience: Duration,
    ) -> std::result::Result<Self, Refused> {
        let (stream, said) = open(server, (Speech::Work, about), patience)?;
        said.map_err(|e| Refused::ForNow(e.to_string()))?;
        Ok(Self { stream })
    }

    /// The serving end.
    pub(crate) const fn new(stream: Stream) -> Self {
        Self { stream }
    }

    /// Whether the other end is on another machine: that it breaks says nothing of who is there.
    #[must_use]
    pub const fn is_remote(&self) -> bool {
        self.stream.is_remote()
    }

    /// The addresses of this end and the other one, between machines.
    #[must_use]
    pub fn ends(&self) -> Option<(IpAddr, IpAddr)> {
        let socket = self.stream.as_remote()?;
        let (own, other) = socket.local_addr().ok().zip(socket.peer_addr().ok())?;
        Some((own.ip().to_canonical(), other.ip().to_canonical()))
    }

    /// End it, whoever else holds it.
    pub fn close(&self) {
        // It may have ended.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    /// Say something, and wait until it is on its way.
    ///
    /// # Errors
    /// `Io`.
    pub fn send<M: Serialize>(&self, message: &M) -> Result<()> {
        frame::send(&self.stream, &encode(message)?, b"").map_err(|e| Error::io("connection", &e))
    }

    /// The next message.
    ///
    /// # Errors
    /// `Io` when there is none.
    pub fn receive<M: DeserializeOwned>(&self) -> Result<M> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let mut bytes = Vec::new();
        let header = frame::receive(&self.stream, &mut bytes).map_err(failed)?;
        header.ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?;
        decode(&bytes)
    }

    /// A thread that sends what is put there.
    ///
    /// # Errors
    /// `Io` when there is none.
    pub fn outbox<M: Serialize + Send + 'static>(&self) -> Result<Outbox<M>> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let (outgoing, waiting) = Outgoing::new(&self.stream);
        let stream = self.stream.clone();
        let writer = thread::Builder::new().name("rpc-send".into());
        writer.spawn(move || write_all(&stream, &waiting)).map_err(failed)?;
        Ok(Outbox(Arc::new(outgoing)))
    }

    /// Give all messages that come to `hear`, until the connection ends, or nothing comes for `silence`.
    ///
    /// # Errors
    /// `TimedOut` after a silence; `Io` when the connection does not end between messages.
    pub fn listen<M: DeserializeOwned>(&self, silence: Option<Duration>, hear: impl FnMut(M)) -> Result<()> {
        let failed = |e: io::Error| Error::io("connection", &e);
        let kind = if silence.is_some() { Silence::Deadly } else { Silence::Allowed };
        if silence.is_some() {
            self.stream.set_read_timeout(silence).map_err(failed)?;
        }
        match read_all(&self.stream, kind, hear) {
            Err(e) if frame::is_late(&e) => {
                Err(Error::new(Kind::TimedOut, "connection: the peer does not respond"))
            }
            // It ended before it had read all.
            Err(e) if e.kind() == io::ErrorKind::ConnectionReset => Ok(()),
            other => other.map_err(failed),
        }
    }
}
