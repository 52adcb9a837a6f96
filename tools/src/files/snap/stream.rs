//! The format of a snapshot stream: a magic line followed by frames. Each frame holds a message, file data,
//! and a hash chained over all frames so far. The hash is verified before the frame is used.

use crate::cli::shell_quote;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::str::FromStr;

/// The first line of a stream. Increase the format number whenever a message changes, because users store
/// streams in files.
const MAGIC: &[u8] = b"kosfs snapshot, format 1\n";
/// The first line of a mirror's stream, which may skip files. Its receiver lists what it cannot apply and continues.
const MIRROR_MAGIC: &[u8] = b"kosfs snapshot, format 2\n";
/// The maximum amount of file data in one frame.
pub(super) const DATA_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a message. One message must be able to hold all extended attributes of an inode: up to
/// 1024 values of 64 KiB each.
const MESSAGE_BYTES_MAX: usize = 65 << 20;

pub(super) type Hash = [u8; blake3::OUT_LEN];
/// A slash-separated path relative to the snapshot's root. Empty for the root itself.
pub(super) type RelativePath = Vec<u8>;
/// Seconds and nanoseconds since the Unix epoch.
pub(super) type Time = (i64, i64);

/// Identifies a snapshot by name and creation time, because names can be reused.
///
/// Renaming this type or a field prevents interrupted transfers from resuming. The reason is that a transfer
/// is identified by a hash that covers this type's `Debug` text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) name: Vec<u8>,
    pub(super) taken: Time,
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shell_quote(OsStr::from_bytes(&self.name)))
    }
}

/// A position from which a transfer can resume. `step` is the number of the first unfinished step. `byte` is
/// the offset up to which that step's file has been received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(super) struct StreamPosition {
    pub(super) step: u64,
    pub(super) byte: u64,
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.step, self.byte)
    }
}

impl FromStr for StreamPosition {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = text.split_once(':').and_then(|(step, byte)| step.parse().ok().zip(byte.parse().ok()));
        numbers
            .map(|(step, byte)| Self { step, byte })
            .ok_or("use the position that `kos snap receive` printed, such as 12:4096")
    }
}

/// The first message of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamHeader {
    pub(super) snapshot: Snapshot,
    pub(super) since: Option<Snapshot>,
    /// A hash that identifies the transfer. It covers the snapshots involved and the list of steps. A step
    /// number means the same in two streams only if their hashes match.
    pub(super) plan: Hash,
    /// The position at which this stream starts. A resumed stream omits everything before it.
    pub(super) from: StreamPosition,
}

/// The metadata of an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attributes {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) atime: Time,
    pub(super) mtime: Time,
    /// The names and values of the extended attributes, including ACLs.
    pub(super) extended: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) is_sealed: bool,
}

/// An operation for the receiver to perform. Each message after the stream's header consists of a step number
/// and one operation.
///
/// A resumed transfer may repeat operations. This is safe only for the operations since the last `Barrier`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamOp {
    /// Saves the inode at this path in a temporary directory, so that it can get new names later. The number
    /// is used as the file name in the temporary directory. Directories are moved there, and all other inodes
    /// are hard-linked there.
    Hold(RelativePath, u64),
    Remove(RelativePath),
    /// Makes the receiver record a checkpoint, so that a resumed transfer never repeats the operations before
    /// this one.
    Barrier,
    /// Gives a new name to an inode that a `Hold` operation saved. The fields are the new path and the number
    /// from that `Hold`.
    Place(RelativePath, u64),
    /// Creates the first path as a hard link to the second.
    Link(RelativePath, RelativePath),
    Directory(RelativePath),
    Symlink(RelativePath, Vec<u8>),
    /// Creates a FIFO, socket or device from a mode and a device number.
    Special(RelativePath, u32, u64),
    /// Selects the file that the following `Write`, `Hole` and `Checksum` operations apply to.
    File {
        path: RelativePath,
        size: u64,
        is_new: bool,
    },
    /// Writes the frame's data at this offset.
    Write(u64),
    /// Punches a hole, given by offset and length.
    Hole(u64, u64),
    /// Verifies the checksum of the whole file.
    Checksum(Hash),
    Attributes(RelativePath, Attributes),
    /// Removes the temporary directory that `Hold` uses.
    Cleanup,
    End,
    /// Says that the sender could not read this part of an entry. It occurs only in a mirror's stream.
    Skip(RelativePath, Lack),
}

impl StreamOp {
    /// Returns the path that the operation creates, changes or removes, if it names one.
    pub(super) const fn path(&self) -> Option<&RelativePath> {
        match self {
            Self::Hold(path, _)
            | Self::Remove(path)
            | Self::Place(path, _)
            | Self::Link(path, _)
            | Self::Directory(path)
            | Self::Symlink(path, _)
            | Self::Special(path, ..)
            | Self::File { path, .. }
            | Self::Attributes(path, _)
            | Self::Skip(path, _) => Some(path),
            Self::Barrier
            | Self::Cleanup
            | Self::End
            | Self::Write(_)
            | Self::Hole(..)
            | Self::Checksum(_) => None,
        }
    }
}

/// What a copy lacks of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Lack {
    /// The mode or the extended attributes.
    Attributes,
    /// The entry is absent, or holds an older version. For a directory, this includes everything below it.
    Contents,
}

fn chain(before: &Hash, parts: [&[u8]; 3]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    for part in [&before[..]].into_iter().chain(parts) {
        hasher.update(part);
    }
    hasher.finalize().into()
}

pub(super) struct FrameWriter<W>(W, Hash);

impl<W: Write> FrameWriter<W> {
    pub(super) fn begin(mut to: W, head: &StreamHeader, may_skip: bool) -> io::Result<Self> {
        to.write_all(if may_skip { MIRROR_MAGIC } else { MAGIC })?;
        let mut writer = Self(to, Hash::default());
        writer.frame(head, &[]).map(|()| writer)
    }

    pub(super) fn frame(&mut self, message: &impl Serialize, data: &[u8]) -> io::Result<()> {
        let message = postcard::to_vec(message).map_err(io::Error::other)?;
        let lengths = [message.len(), data.len()].map(|len| (len as u32).to_le_bytes());
        let parts = [lengths.as_flattened(), &message, data];
        self.1 = chain(&self.1, parts);
        parts.into_iter().chain([&self.1[..]]).try_for_each(|part| self.0.write_all(part))
    }

    pub(super) fn end(mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(super) struct FrameReader<R> {
    from: R,
    hash: Hash,
    /// The file data of the most recently read frame.
    pub(super) data: Vec<u8>,
    /// Whether this is a mirror's stream.
    pub(super) may_skip: bool,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl<R: Read> FrameReader<R> {
    pub(super) fn begin(from: R) -> io::Result<(Self, StreamHeader)> {
        let mut reader = Self { from, hash: Hash::default(), data: Vec::new(), may_skip: false };
        let magic = reader.bytes(MAGIC.len())?;
        if magic.starts_with(b"age-encryption.org/") {
            return Err(invalid("it is encrypted; give the private key's file with --identity"));
        }
        reader.may_skip = magic == MIRROR_MAGIC;
        if magic != MAGIC && !reader.may_skip {
            return Err(invalid("it is not a stream from `kos snap send`, or it comes from a newer version"));
        }
        reader.frame().map(|head| (reader, head))
    }

    pub(super) fn frame<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let damaged = || invalid("the stream is damaged");
        let lengths = self.bytes(8)?;
        let len = |nth: usize| u32::from_le_bytes(lengths.as_chunks().0[nth]) as usize;
        if len(0) > MESSAGE_BYTES_MAX || len(1) > DATA_BYTES_MAX {
            return Err(damaged());
        }
        let message = self.bytes(len(0))?;
        self.data = self.bytes(len(1))?;
        self.hash = chain(&self.hash, [&lengths, &message, &self.data]);
        if self.bytes(self.hash.len())? != self.hash {
            return Err(damaged());
        }
        postcard::from_bytes(&message).map_err(|_unknown| damaged())
    }

    pub(super) fn skip_to_end(&mut self) -> io::Result<()> {
        io::copy(&mut self.from, &mut io::sink()).map(drop)
    }

    fn bytes(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        match self.from.read_exact(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(invalid("the stream ends early"))
            }
            read => read.map(|()| bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_and_truncation_are_detected() {
        let snapshot = Snapshot { name: b"monday".to_vec(), taken: (1, 2) };
        let head = StreamHeader { snapshot, since: None, plan: [3; 32], from: StreamPosition::default() };
        let frames = [((4, StreamOp::Write(5)), b"bytes".to_vec()), ((5_u64, StreamOp::End), Vec::new())];
        let mut bytes = Vec::new();
        let mut writer = FrameWriter::begin(&mut bytes, &head, false).expect("writes");
        frames.iter().for_each(|(message, data)| writer.frame(message, data).expect("writes"));
        let read = |bytes: &[u8]| {
            let (mut reader, head) = FrameReader::begin(bytes).ok()?;
            let mut next = || Some((reader.frame::<(u64, StreamOp)>().ok()?, reader.data.clone()));
            Some((head, [next()?, next()?]))
        };
        assert_eq!(read(&bytes), Some((head, frames)));
        // The encoding must not change, because later versions have to read stored streams.
        assert_eq!(&blake3::hash(&bytes).to_hex()[..16], "010a2d07856e94c1");
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!((read(&flipped), read(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
