//! What each end says before anything else: the protocol's version, and that of the messages. The first line is the same for ever,
//! so that any two builds understand why they do not understand each other.

use std::io::{self, Read, Write};
use std::time::Instant;

use crate::frame;

/// The protocol and its version. Raised when this greeting changes.
const MAGIC: [u8; 8] = *b"kosfs/2\n";
/// What mounts and the leader speak. Messages are only added, so that machines are upgraded one after the other; else this is
/// raised. Builds before there was a version said a number of their sources.
const FORMAT: &str = "mounts-version-1";
/// What agents say in its place. Raised when an earlier one could not understand what it is told.
const WORK: &str = "agents-version-1";
const FORMAT_BYTES: usize = 16;
const _: () = assert!(FORMAT.len() == FORMAT_BYTES && WORK.len() == FORMAT_BYTES);

/// What is spoken after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speech {
    /// What mounts and the leader say to each other.
    Mount,
    /// What agents and those they work for say to each other.
    Work,
}

/// How the other end greets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// It speaks what this one understands.
    Known(Speech),
    /// Something else, which is to be told to people.
    Other(String),
}

/// Say it.
pub(crate) fn send(mut stream: impl Write, speech: Speech) -> io::Result<()> {
    let format = match speech {
        Speech::Mount => FORMAT,
        Speech::Work => WORK,
    };
    stream.write_all(&[&MAGIC[..], format.as_bytes(), b"\n"].concat())
}

/// Hear what the other end says.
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
