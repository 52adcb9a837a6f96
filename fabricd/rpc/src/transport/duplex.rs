//! Full-duplex messaging over a connection, for any message type.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::SEND_QUEUE_MAX;
use crate::protocol::message::{decode, encode};
use crate::transport::frame;
use crate::transport::stream::Stream;

/// The maximum number of messages in one write to the socket.
const BATCH_MAX: usize = 64;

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
        // Ignore an error, because the socket may already be closed.
        drop(self.stream.shutdown(std::net::Shutdown::Both));
        // Tell the writer thread to stop. This fails if the queue is full, which is harmless: the thread then
        // stops when it next writes to the closed socket.
        drop(self.queue.try_send(None));
    }
}

/// Sends queued messages until the queue is closed or a write fails.
pub(crate) fn write_all<M: Serialize>(stream: &Stream, waiting: &SendQueueReceiver<M>) {
    let (mut frames, mut is_open) = (Vec::new(), true);
    while is_open && let Ok(first) = waiting.recv() {
        // Send the messages that are already queued in one write, to save system calls and packets.
        let batch = std::iter::once(first).chain(waiting.try_iter()).take(BATCH_MAX);
        let mut batch = batch.inspect(|message| is_open &= message.is_some()).map_while(|message| message);
        let framed = batch.try_for_each(|message| {
            frame::send(&mut frames, &encode(&message).map_err(io::Error::other)?, b"")
        });
        let sent = framed.and_then(|()| io::Write::write_all(&mut &*stream, &std::mem::take(&mut frames)));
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
