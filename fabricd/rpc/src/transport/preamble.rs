//! The preamble that both peers send first, which names the protocol and the message format. The layout of
//! its first line never changes, so that incompatible versions can always report why they cannot communicate.

use std::io::{self, Read, Write};
use std::time::Instant;

use crate::transport::frame;

/// The first line of the preamble. Increment its version when the preamble's format changes.
const MAGIC: [u8; 8] = *b"kosfs/2\n";
/// Identifies the message format between mounts and the leader. Keep the version number when you only add
/// messages, so that rolling upgrades work. Increment it for any other change. A peer that runs a pre-release
/// build sends a hash of its source code instead of this string.
const MOUNT_FORMAT: &str = "mounts-version-1";
/// Identifies the message format between job agents and the leader. Increment its version if older agents
/// could not understand the new messages.
const AGENT_FORMAT: &str = "agents-version-1";
const FORMAT_BYTES: usize = 16;
const _: () = assert!(MOUNT_FORMAT.len() == FORMAT_BYTES && AGENT_FORMAT.len() == FORMAT_BYTES);

/// The protocol that a connection uses after the preamble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientProtocol {
    /// The protocol between a mount and the leader.
    Mount,
    /// The protocol between a job agent and the leader.
    Agent,
}

/// The result of checking the peer's preamble.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preamble {
    /// The peer uses a protocol that this version supports.
    Compatible(ClientProtocol),
    /// The peer is incompatible. The text explains the mismatch to the user.
    Incompatible(String),
}

/// Sends the preamble for the given protocol.
pub(crate) fn send(mut stream: impl Write, protocol: ClientProtocol) -> io::Result<()> {
    let format = match protocol {
        ClientProtocol::Mount => MOUNT_FORMAT,
        ClientProtocol::Agent => AGENT_FORMAT,
    };
    stream.write_all(&[&MAGIC[..], format.as_bytes(), b"\n"].concat())
}

/// Reads and checks the peer's preamble.
pub(crate) fn receive(mut stream: impl Read, until: Instant) -> io::Result<Preamble> {
    let mut magic = [0; MAGIC.len()];
    frame::read_exact_until(&mut stream, &mut magic, until)?;
    if magic != MAGIC {
        return Ok(compare(&magic, &[]));
    }
    let mut format = [0; FORMAT_BYTES + 1];
    frame::read_exact_until(&mut stream, &mut format, until)?;
    Ok(compare(&magic, &format))
}

fn compare(magic: &[u8], format: &[u8]) -> Preamble {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    let (magic, own) = (text(magic), text(&MAGIC));
    if magic != own {
        return Preamble::Incompatible(format!(
            "the peer uses protocol {magic:?}, but this program uses {own}"
        ));
    }
    match text(format) {
        format if format == MOUNT_FORMAT => Preamble::Compatible(ClientProtocol::Mount),
        format if format == AGENT_FORMAT => Preamble::Compatible(ClientProtocol::Agent),
        format => Preamble::Incompatible(format!(
            "the peer is another build with message format {format:?}, but this program uses {MOUNT_FORMAT}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_preambles_report_the_mismatch() {
        let own = format!("{MOUNT_FORMAT}\n");
        assert_eq!(compare(&MAGIC, own.as_bytes()), Preamble::Compatible(ClientProtocol::Mount));
        assert_eq!(
            compare(&MAGIC, b"agents-version-1\n"),
            Preamble::Compatible(ClientProtocol::Agent),
            "whatever the build"
        );
        for (magic, format, word) in [
            (&b"kosfs/1\n"[..], own.as_bytes(), "kosfs/1"),
            (b"GET / HT", b"", "GET / HT"),
            (&MAGIC, b"0123456789abcdef\n", "0123456789abcdef"),
            (&MAGIC, &[255; 17], "another build"),
        ] {
            let Preamble::Incompatible(why) = compare(magic, format) else { panic!("{magic:?} {format:?}") };
            assert!(why.contains(word), "{why}");
        }
    }
}
