//! The leader's end of the connection that carries a client's lease messages.

use std::sync::Arc;
use std::{io, thread};

use kos_types::lease::{Epoch, ToClient, ToLeader};

use crate::server::backend::ClientSession;
use crate::server::mounts::ConnectionGate;
use crate::transport::duplex::{IdlePolicy, SendQueue, read_all, write_all};
use crate::transport::stream::Stream;

/// Serves a client's lease connection until it closes.
///
/// For each incoming message, the `may_answer` callback decides whether the server may still respond. If not,
/// the connection is closed. The callback receives the message's send time, if the client included one.
pub(crate) fn serve<S: ClientSession>(
    session: &S,
    stream: &Stream,
    gate: &ConnectionGate,
    may_answer: &dyn Fn(Option<u64>) -> bool,
) -> io::Result<()> {
    // Raise this thread's priority. The writer thread started below inherits it. Both threads handle session
    // renewals, so a delay could make the session expire.
    kos_types::raise_thread_priority();
    let (outgoing, waiting) = SendQueue::new(stream);
    let outgoing = Arc::new(outgoing);
    let outbox = Arc::clone(&outgoing);
    session.lease_connected(Box::new(move |epoch, message: ToClient| outbox.push((epoch, message))));
    thread::scope(|scope| {
        let writer = thread::Builder::new().name("rpc-leases".into());
        let writer = writer.spawn_scoped(scope, move || write_all(stream, &waiting))?;
        let on_message = |(epoch, message): (Epoch, ToLeader)| {
            if may_answer(message.sent()) {
                _ = gate.run_if_open(|| session.lease_message(epoch, message));
            } else {
                // Ignore an error, because the socket may already be closed.
                drop(stream.shutdown(std::net::Shutdown::Both));
            }
        };
        let read = read_all(stream, IdlePolicy::Allowed, on_message);
        outgoing.close();
        drop(writer.join());
        read
    })
}
