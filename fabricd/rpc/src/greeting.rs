//! The preamble that both peers send first, which names the protocol and the message format. The layout of
//! its first line never changes, so that incompatible versions can always report why they cannot communicate.

use std::io::{self, Read, Write};
use std::time::Instant;

use crate::frame;

/// The first line of the preamble. Increment its version when the preamble's format changes.
const MAGIC: [u8; 8] = *b"kosfs/2\n";
/// Identifies the message format between mounts and the leader. Adding messages keeps this version, which
/// permits rolling upgrades; any other change must increment it. Pre-release builds sent a hash of their
/// sources instead.
const FORMAT: &str = "mounts-version-1";
/// Identifies the message format between job agents and the leader. Increment its version if older agents
/// could not understand the new messages.
const WORK: &str = "agents-version-1";
const FORMAT_BYTES: usize = 16;
const _: () = assert!(FORMAT.len() == FORMAT_BYTES && WORK.len() == FORMAT_BYTES);

/// The protocol that a connection uses after the preamble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speech {
    /// The protocol between a mount and the leader.
    Mount,
    /// The protocol between a job agent and the leader.
    Work,
}

/// The result of checking the peer's preamble.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// The peer uses a protocol that this version supports.
    Known(Speech),
    /// The peer is incompatible. The text explains the mismatch to the user.
    Other(String),
}

/// Sends the preamble for the given protocol.
pub(crate) fn send(mut stream: impl Write, speech: Speech) -> io::Result<()> {
    let format = match speech {
        Speech::Mount => FORMAT,
        Speech::Work => WORK,
    };
    stream.write_all(&[&MAGIC[..], format.as_bytes(), b"\n"].concat())
}

/// Reads and checks the peer's preamble.
pub(crate) fn receive(mut stream: impl Read, until: Instant) -> io::Result<Greeting> {
    let mut magic = [0; MAGIC.len()];
    frame::fill(&mut stream, &mut magic, until)?;
    if magic != MAGIC {
        return Ok(compare(&magic, &[]));
    }
    let mut format = [0; FORMAT_BYTES + 1];
    frame::fill(&mut stream, &mut format, until)?;
    Ok(compare(&magic, &format))
}

fn compare(magic: &[u8], format: &[u8]) -> Greeting {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    let (magic, own) = (text(magic), text(&MAGIC));
    if magic != own {
        return Greeting::Other(format!("the peer uses protocol {magic:?}, but this program uses {own}"));
    }
    match text(format) {
        format if format == FORMAT => Greeting::Known(Speech::Mount),
        format if format == WORK => Greeting::Known(Speech::Work),
        format => Greeting::Other(format!(
            "the peer is another build with message format {format:?}, but this program uses {FORMAT}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_version_and_another_build_are_told_apart() {
        let own = format!("{FORMAT}\n");
        assert_eq!(compare(&MAGIC, own.as_bytes()), Greeting::Known(Speech::Mount));
        assert_eq!(
            compare(&MAGIC, b"agents-version-1\n"),
            Greeting::Known(Speech::Work),
            "whatever the build"
        );
        for (magic, format, word) in [
            (&b"kosfs/1\n"[..], own.as_bytes(), "kosfs/1"),
            (b"GET / HT", b"", "GET / HT"),
            (&MAGIC, b"0123456789abcdef\n", "0123456789abcdef"),
            (&MAGIC, &[255; 17], "another build"),
        ] {
            let Greeting::Other(why) = compare(magic, format) else { panic!("{magic:?} {format:?}") };
            assert!(why.contains(word), "{why}");
        }
    }
}
