//! A connection on which both ends speak at any time. It knows nothing of what they say.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::frame;
use crate::limits::OUTGOING_MAX;
use crate::message::{decode, encode};
use crate::stream::Stream;

/// What is sent, until there is nothing.
pub(crate) type Waiting<M> = Receiver<Option<M>>;

/// Messages that wait to be sent, and the connection they go to. When there are too many, it is closed: the next
/// one begins anew.
pub(crate) struct Outgoing<M> {
    queue: SyncSender<Option<M>>,
    stream: Stream,
}

impl<M> Outgoing<M> {
    pub(crate) fn new(stream: &Stream) -> (Self, Waiting<M>) {
        let (queue, waiting) = mpsc::sync_channel(OUTGOING_MAX);
        (Self { queue, stream: stream.clone() }, waiting)
    }

    pub(crate) fn push(&self, message: M) {
        if self.queue.try_send(Some(message)).is_err() {
            self.close();
        }
    }

    pub(crate) fn close(&self) {
        // It may be closed already.
        drop(self.stream.shutdown(std::net::Shutdown::Both));
        // The queue may be full, but then its writer has nobody to write to, and ends by itself.
        drop(self.queue.try_send(None));
    }
}

/// Send what comes until there is nothing, or nobody.
pub(crate) fn write_all<M: Serialize>(stream: &Stream, waiting: &Waiting<M>) {
    while let Ok(Some(message)) = waiting.recv() {
        let sent = encode(&message).map_err(io::Error::other).and_then(|m| frame::send(stream, &m, b""));
        if let Err(e) = sent {
            if e.kind() != io::ErrorKind::BrokenPipe {
                kos_types::log!("kos-rpc: {e}");
            }
            drop(stream.shutdown(std::net::Shutdown::Both));
            return;
        }
    }
}

/// Whether the other end may say nothing for as long as the socket waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Silence {
    Allowed,
    /// Then it is taken for dead.
    Deadly,
}

/// Give all messages that come to `hear`, until the connection ends.
pub(crate) fn read_all<M: DeserializeOwned>(
    stream: &Stream,
    silence: Silence,
    mut hear: impl FnMut(M),
) -> io::Result<()> {
    let mut bytes = Vec::new();
    loop {
        match frame::receive(stream, &mut bytes) {
            Ok(Some(header)) if header.data == 0 => {}
            Ok(Some(_)) => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "received bytes that belong to no message",
                ));
            }
            Ok(None) => return Ok(()),
            Err(e) if silence == Silence::Allowed && frame::is_late(&e) => continue,
            Err(e) => return Err(e),
        }
        hear(decode(&bytes).map_err(io::Error::other)?);
    }
}
