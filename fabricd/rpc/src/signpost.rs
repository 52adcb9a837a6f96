//! A machine that wants to join has no certificate to ask others by where the leader is: any node tells it, in the clear. The
//! answer need not be believed, as the token says whom to trust there.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::limits::FRAME_DEADLINE;

/// No record of TLS begins so.
const QUESTION: [u8; 1] = *b"?";
/// More than the longest address has.
const ANSWER_BYTES: u64 = 64;

/// Where the leader is, as the node at the other end knows.
pub(crate) fn ask(mut node: TcpStream) -> io::Result<SocketAddr> {
    let mut answer = String::new();
    node.set_read_timeout(Some(FRAME_DEADLINE))?;
    node.write_all(&QUESTION)?;
    node.take(ANSWER_BYTES).read_to_string(&mut answer)?;
    answer.parse().map_err(|_| io::Error::new(io::ErrorKind::NotConnected, "that machine knows of no leader"))
}

/// Answer, if that is what a new connection is for; says whether it was.
pub(crate) fn answer(
    mut stream: &TcpStream,
    leader: impl FnOnce() -> Option<SocketAddr>,
) -> io::Result<bool> {
    let mut first = [0];
    stream.set_read_timeout(Some(FRAME_DEADLINE))?;
    stream.peek(&mut first)?;
    if first != QUESTION {
        return Ok(false);
    }
    // What is not read has the connection reset at its end.
    stream.read_exact(&mut first)?;
    stream.write_all(leader().map(|addr| addr.to_string()).unwrap_or_default().as_bytes())?;
    Ok(true)
}
