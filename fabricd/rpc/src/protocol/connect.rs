//! Opens a connection to the leader for a mount or a job agent, and checks that both ends use the same
//! protocol.

use std::io;
use std::time::Duration;

use kos_types::{Error, Kind};
use serde::Serialize;

use super::message::encode;
use crate::discovery::address::Address;
use crate::limits::frame_deadline;
use crate::transport::connect_error::ConnectError;
use crate::transport::preamble::{ClientProtocol, Preamble};
use crate::transport::stream::Stream;
use crate::transport::{frame, preamble};

/// Connects to the server, exchanges preambles (which name the protocol and version), and sends the first
/// message. The `timeout` argument becomes the stream's read timeout.
///
/// Returns the stream and the result of the send. The caller should read from the stream even if the send
/// failed. An overloaded server sends its reason for rejecting a client without reading the client's message.
pub(crate) fn open<M: Serialize>(
    server: &Address,
    (protocol, first): (ClientProtocol, &M),
    timeout: Duration,
) -> Result<(Stream, io::Result<()>), ConnectError> {
    let stream = server.connect()?;
    let temporary = |e: io::Error| {
        if stream.is_remote() {
            ConnectError::from_network_error(&e)
        } else {
            ConnectError::Temporary(e.to_string())
        }
    };
    stream.set_read_timeout(Some(timeout)).map_err(temporary)?;
    let first = encode(first).map_err(ConnectError::Permanent)?;
    let sent = preamble::send(&stream, protocol).and_then(|()| frame::send(&stream, &first, b""));
    match preamble::receive(&stream, frame_deadline()).map_err(temporary)? {
        Preamble::Compatible(peer_protocol) if peer_protocol == protocol => Ok((stream, sent)),
        // The server's reply names a different protocol than the client asked for. Treat this as overload: an
        // overloaded server rejects a connection without reading which protocol the client wants.
        Preamble::Compatible(_) => {
            Err(ConnectError::Temporary("the server is not accepting connections now".to_owned()))
        }
        Preamble::Incompatible(how) => {
            let why = format!(
                "the daemon is incompatible with this program: {how}; install the same \
                 version of both, then unmount and mount again"
            );
            Err(ConnectError::Permanent(Error::new(Kind::Io, why)))
        }
    }
}
