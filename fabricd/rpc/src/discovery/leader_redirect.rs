//! Redirects a joining machine to the leader.
//!
//! Any node can tell a joining machine the leader's address. The reply is in plaintext, because the machine
//! has no certificate yet. This is safe because the machine then uses its join token to verify the leader's
//! identity.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::limits::FRAME_DEADLINE;

/// The byte that requests the leader's address. No TLS record starts with this byte, so the plaintext query
/// can share a port with TLS.
const QUERY: [u8; 1] = *b"?";
/// The maximum length of the reply. It is long enough for any socket address in text form.
const REPLY_BYTES_MAX: u64 = 64;

/// Asks the connected node for the leader's address.
pub(crate) fn query_leader(mut node: TcpStream) -> io::Result<SocketAddr> {
    let mut answer = String::new();
    node.set_read_timeout(Some(FRAME_DEADLINE))?;
    node.write_all(&QUERY)?;
    node.take(REPLY_BYTES_MAX).read_to_string(&mut answer)?;
    answer.parse().map_err(|_| io::Error::new(io::ErrorKind::NotConnected, "that machine knows of no leader"))
}

/// Replies with the leader's address if a new connection asks for it. Otherwise returns false without
/// consuming any input.
pub(crate) fn serve_if_requested(
    mut stream: &TcpStream,
    leader: impl FnOnce() -> Option<SocketAddr>,
) -> io::Result<bool> {
    let mut first = [0];
    stream.set_read_timeout(Some(FRAME_DEADLINE))?;
    stream.peek(&mut first)?;
    if first != QUERY {
        return Ok(false);
    }
    // Consume the peeked byte, because closing a socket with unread data resets the connection.
    stream.read_exact(&mut first)?;
    stream.write_all(leader().map(|addr| addr.to_string()).unwrap_or_default().as_bytes())?;
    Ok(true)
}
