//! Lets the kubelet's requests through, whose `:authority` header is the path of the Unix socket.
//!
//! The HTTP/2 library rejects an authority that is not a host name, and has no setting to accept one. The driver does
//! not need the header, so this module renames it to `user-agent`. Both names have ten characters, which keeps the
//! header compression tables (RFC 7541) of the two ends equal in size.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const PREFACE_BYTES: u64 = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// HTTP/2's default limit for the payload of a frame.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS_FRAME: u8 = 1;
/// The flags PADDED and PRIORITY, which put other data in front of the headers.
const PREFIX_FLAGS: u8 = 0x28;

/// A header's first byte has one of these bits, and a table index. `INDEXED` takes the name and the value from the
/// table. `LITERAL` takes only the name, and is followed by the value's length and the value.
const INDEXED: u8 = 0x80;
const LITERAL: u8 = 0x40;
const POST: u8 = INDEXED | 3;
const HTTP: u8 = INDEXED | 6;
const AUTHORITY: u8 = LITERAL | 1;
const PATHS: [u8; 2] = [LITERAL | 4, LITERAL | 5];
const USER_AGENT: u8 = LITERAL | 58;

/// Copies a client's frames to the server, until either of them fails or closes the connection.
pub(crate) async fn forward(
    mut client: impl AsyncRead + Unpin,
    mut server: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut (&mut client).take(PREFACE_BYTES), &mut server).await?;
    let (mut header, mut buffer) = ([0; FRAME_HEADER_BYTES], vec![0; FRAME_BYTES_MAX]);
    loop {
        client.read_exact(&mut header).await?;
        server.write_all(&header).await?;
        let [high, middle, low, kind, flags, ..] = header;
        let len = u32::from_be_bytes([0, high, middle, low]) as usize;
        let payload = buffer.get_mut(..len).ok_or(ErrorKind::InvalidData)?;
        client.read_exact(payload).await?;
        if kind == HEADERS_FRAME
            && flags & PREFIX_FLAGS == 0
            && let Some(name) = find_authority(payload)
        {
            *name = USER_AGENT;
        }
        server.write_all(payload).await?;
    }
}

/// Returns the name of the authority if it follows the other pseudo-headers, as it does in Go's gRPC library. An
/// ordinary header is allowed only there.
fn find_authority(headers: &mut [u8]) -> Option<&mut u8> {
    let [POST, HTTP, rest @ ..] = headers else { return None };
    // An index or a length has seven bits. If all are set, it continues in the next byte.
    let path_bytes = match *rest {
        [0xff, ..0x80, ..] => 2,
        [INDEXED..=0xfe, ..] => 1,
        [name, len, ..] if PATHS.contains(&name) && len & 0x7f != 0x7f => 2 + usize::from(len & 0x7f),
        _ => return None,
    };
    rest.get_mut(path_bytes).filter(|name| **name == AUTHORITY)
}
