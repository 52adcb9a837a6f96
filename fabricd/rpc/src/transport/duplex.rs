//! Full-duplex messaging over a connection, for any message type.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::SEND_QUEUE_MAX;
use crate::protocol::message::{decode, encode};
use crate::transport::frame;
use crate::transport::stream::Stream;

/// The receiving end of a send queue. `None` tells the writer thread to stop.
pub(crate) type SendQueueReceiver<M> = Receiver<Option<M>>;

/// The bounded send queue of a connection. If the queue overflows, the connection is closed. The peers then
/// bring each other up to date when they reconnect.
pub(crate) struct SendQueue<M> {
    queue: SyncSender<Option<M>>,
    stream: Stream,
}

impl<M> SendQueue<M> {
    pub(crate) fn new(stream: &Stream) -> (Self, SendQueueReceiver<M>) {
        let (queue, waiting) = mpsc::sync_channel(SEND_QUEUE_MAX);
        (Self { queue, stream: stream.clone() }, waiting)
    }

    pub(crate) fn push(&self, message: M) {
        if self.queue.try_send(Some(message)).is_err() {
            self.close();
        }
    }

    pub(crate) fn close(&self) {
        // The socket may already be closed.
        drop(self.stream.shutdown(std::net::Shutdown::Both));
        // Tell the writer thread to stop. This fails if the queue is full, which is harmless: the thread then
        // stops when it next writes to the closed socket.
        drop(self.queue.try_send(None));
    }
}

/// Sends queued messages until the queue is closed or a write fails.
pub(crate) fn write_all<M: Serialize>(stream: &Stream, waiting: &SendQueueReceiver<M>) {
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

/// What a reader does when the socket's read timeout expires without any data from the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdlePolicy {
    Allowed,
    /// The peer is considered dead, and the read fails.
    Disconnect,
}

/// Passes each received message to `on_message` until the connection ends.
pub(crate) fn read_all<M: DeserializeOwned>(
    stream: &Stream,
    idle_policy: IdlePolicy,
    mut on_message: impl FnMut(M),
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
            Err(e) if idle_policy == IdlePolicy::Allowed && frame::is_timeout(&e) => continue,
            Err(e) => return Err(e),
        }
        on_message(decode(&bytes).map_err(io::Error::other)?);
    }
}
