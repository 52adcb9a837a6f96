//! Message framing. A frame consists of a header with two lengths, an encoded message and a raw payload. On a
//! Unix socket, a file descriptor can accompany the frame's first byte.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Instant;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

use super::progress::{Transfer, record_slow_send};
use crate::limits::{DATA_BYTES_MAX, MESSAGE_BYTES_MAX, frame_deadline};

const HEADER_BYTES: usize = 8;
/// The receive buffer grows in steps of this size as data arrives, so that a false length in a header cannot
/// force a large allocation.
const GROWTH_BYTES: usize = 64 << 10;
/// The maximum number of separate buffers that can make up a frame's payload.
pub(crate) const PARTS_MAX: usize = 3;

/// A frame's header: the lengths of the message and of the payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    message: usize,
    pub(crate) data: usize,
}

impl FrameHeader {
    fn parse(bytes: [u8; HEADER_BYTES]) -> io::Result<Self> {
        let [a, b, c, d, e, f, g, h] = bytes;
        let message = u32::from_le_bytes([a, b, c, d]) as usize;
        let data = u32::from_le_bytes([e, f, g, h]) as usize;
        if message > MESSAGE_BYTES_MAX || data > DATA_BYTES_MAX {
            return Err(io::Error::new(ErrorKind::InvalidData, "frame: too long"));
        }
        Ok(Self { message, data })
    }
}

/// Reads exactly `out.len()` bytes. Fails with `TimedOut` if the deadline passes first.
pub(crate) fn read_exact_until(mut stream: impl Read, mut out: &mut [u8], until: Instant) -> io::Result<()> {
    while !out.is_empty() {
        match stream.read(out) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => out = &mut out[count..],
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
        if !out.is_empty() && Instant::now() > until {
            return Err(ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}

/// Reads a frame's payload, for as long as it keeps arriving. Calls `is_arriving` now and then while that is slow.
pub(crate) fn read_payload(
    mut stream: impl Read,
    mut out: &mut [u8],
    is_arriving: impl Fn(),
) -> io::Result<()> {
    let mut transfer = Transfer::new(Instant::now());
    while !out.is_empty() {
        let count = read_some(out, |out| stream.read(out))?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        out = &mut out[count..];
        let now = Instant::now();
        if transfer.advance(count, now) {
            is_arriving();
        } else if !out.is_empty() && transfer.has_stalled(now) {
            return Err(ErrorKind::TimedOut.into());
        }
    }
    Ok(())
}

/// Whether the error is a read or write timeout.
pub(crate) fn is_timeout(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Reads the next frame's header and message. The caller must then read the payload. Returns `None` if the
/// peer closed the connection between frames.
///
/// The socket's read timeout limits the wait for the first byte. This function does not accept file
/// descriptors, so the kernel closes any that the peer passes.
pub(crate) fn receive(mut stream: impl Read, message: &mut Vec<u8>) -> io::Result<Option<FrameHeader>> {
    let mut bytes = [0; HEADER_BYTES];
    let first = read_some(&mut bytes, |bytes| stream.read(bytes))?;
    if first == 0 { Ok(None) } else { receive_rest(stream, (bytes, first), message).map(Some) }
}

/// Like `receive`, but also accepts a file descriptor from the peer. The descriptor is stored in the `file`
/// argument.
pub(crate) fn receive_file(
    stream: &UnixStream,
    message: &mut Vec<u8>,
    file: &mut Option<OwnedFd>,
) -> io::Result<Option<FrameHeader>> {
    let mut bytes = [0; HEADER_BYTES];
    let first = read_some(&mut bytes, |bytes| read_file(stream, bytes, file))?;
    if first == 0 { Ok(None) } else { receive_rest(stream, (bytes, first), message).map(Some) }
}

/// Reads the available bytes and at most one passed file descriptor. Additional descriptors are closed.
fn read_file(stream: &UnixStream, out: &mut [u8], file: &mut Option<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let read = recvmsg(stream, &mut [IoSliceMut::new(out)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = part {
            *file = files.last();
        }
    }
    Ok(read.bytes)
}

/// Performs one read, retrying on EINTR. Returns 0 at the end of the stream.
fn read_some(bytes: &mut [u8], mut read: impl FnMut(&mut [u8]) -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match read(bytes) {
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// Reads the rest of the frame header, and then the message. The `first` argument is the number of header
/// bytes that have already been read.
fn receive_rest(
    mut stream: impl Read,
    (mut bytes, first): ([u8; HEADER_BYTES], usize),
    message: &mut Vec<u8>,
) -> io::Result<FrameHeader> {
    let until = frame_deadline();
    let cut = |e: io::Error| {
        if is_timeout(&e) { io::Error::new(ErrorKind::InvalidData, "frame: cut short") } else { e }
    };
    read_exact_until(&mut stream, &mut bytes[first..], until).map_err(cut)?;
    let header = FrameHeader::parse(bytes)?;
    message.clear();
    while message.len() < header.message {
        let have = message.len();
        message.resize(header.message.min(have + GROWTH_BYTES), 0);
        read_exact_until(&mut stream, &mut message[have..], until).map_err(cut)?;
    }
    Ok(header)
}

/// Sends one frame. An error means that the frame was not sent completely, so the peer cannot have acted on
/// it.
pub(crate) fn send(mut stream: impl Write, message: &[u8], data: &[u8]) -> io::Result<()> {
    send_with(message, &[data], |parts| stream.write_vectored(parts))
}

/// Like `send`, with a payload made of several buffers.
pub(crate) fn send_parts(mut stream: impl Write, message: &[u8], data: &[&[u8]]) -> io::Result<()> {
    send_with(message, data, |parts| stream.write_vectored(parts))
}

/// Like `send`, but also passes a file descriptor if one is given.
pub(crate) fn send_file(
    mut stream: &UnixStream,
    message: &[u8],
    data: &[u8],
    mut file: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    send_with(message, &[data], |parts| {
        let written = match file {
            Some(file) => write_file(stream, parts, file),
            None => stream.write_vectored(parts),
        };
        if written.is_ok() {
            file = None;
        }
        written
    })
}

fn header(message: &[u8], data_len: usize) -> io::Result<[u8; HEADER_BYTES]> {
    if message.len() > MESSAGE_BYTES_MAX || data_len > DATA_BYTES_MAX {
        return Err(io::Error::new(ErrorKind::InvalidInput, "frame: too long"));
    }
    let mut header = [0; HEADER_BYTES];
    // The check above ensures that both lengths fit in a u32.
    header[..4].copy_from_slice(&(message.len() as u32).to_le_bytes());
    header[4..].copy_from_slice(&(data_len as u32).to_le_bytes());
    Ok(header)
}

/// Appends a frame without its payload to `out`. The caller must send `data_len` bytes of payload next.
pub(crate) fn append(out: &mut Vec<u8>, message: &[u8], data_len: usize) -> io::Result<()> {
    out.extend(header(message, data_len)?);
    out.extend_from_slice(message);
    Ok(())
}

/// Sends a frame by calling `write` repeatedly, because each call may write only part of the data.
fn send_with(
    message: &[u8],
    data: &[&[u8]],
    mut write: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>,
) -> io::Result<()> {
    let header = header(message, data.iter().map(|part| part.len()).sum())?;
    let mut transfer = Transfer::new(Instant::now());
    // The payload has up to three parts: a shard's header, data and checksums.
    let mut parts = [IoSlice::new(&[]); 2 + PARTS_MAX];
    parts[..2].copy_from_slice(&[IoSlice::new(&header), IoSlice::new(message)]);
    parts[2..].iter_mut().zip(data).for_each(|(part, data)| *part = IoSlice::new(data));
    let mut rest = &mut parts[..2 + data.len()];
    while rest.iter().any(|part| !part.is_empty()) {
        // Check the deadline before writing rather than after, so that a completely sent frame is never
        // reported as an error.
        if transfer.has_stalled(Instant::now()) {
            return Err(ErrorKind::TimedOut.into());
        }
        match write(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => {
                IoSlice::advance_slices(&mut rest, count);
                if transfer.advance(count, Instant::now()) {
                    record_slow_send();
                }
            }
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Writes as much as the socket accepts, and passes `file` with the first byte.
fn write_file(stream: &UnixStream, parts: &[IoSlice<'_>], file: BorrowedFd<'_>) -> io::Result<usize> {
    let files = [file];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(&files)) {
        return Err(io::Error::other("frame: no space for a file"));
    }
    Ok(sendmsg(stream, parts, &mut control, SendFlags::NOSIGNAL)?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    fn pair() -> (UnixStream, UnixStream) {
        let (a, b) = UnixStream::pair().expect("sockets");
        for stream in [&a, &b] {
            stream.set_read_timeout(Some(crate::limits::FRAME_DEADLINE)).expect("timeout");
        }
        (a, b)
    }

    #[test]
    fn frames_arrive_as_they_were_sent() {
        let (a, b) = pair();
        let data = vec![7; DATA_BYTES_MAX];
        std::thread::scope(|scope| {
            scope.spawn(|| send(&a, b"message", &data).and_then(|()| send(&a, b"", b"x")).expect("sends"));
            let mut message = Vec::new();
            let header = receive(&b, &mut message).expect("receives").expect("a frame");
            assert_eq!((message.as_slice(), header.data), (&b"message"[..], DATA_BYTES_MAX));
            let mut out = vec![0; header.data];
            read_exact_until(&b, &mut out, frame_deadline()).expect("data");
            assert!(out == data);
            let header = receive(&b, &mut message).expect("receives").expect("a frame");
            assert_eq!((message.len(), header.data), (0, 1));
        });
    }

    fn open_files() -> usize {
        std::fs::read_dir("/proc/self/fd").expect("descriptors").count()
    }

    #[test]
    fn descriptor_arrives_with_its_frame_and_extras_are_closed() {
        let (a, b) = pair();
        let mut sent = tempfile::tempfile().expect("a file");
        sent.write_all(b"bytes of the file").expect("writes");
        let mut message = Vec::new();
        // Queue several frames, to check that the descriptor arrives with the right frame.
        send(&a, b"without", b"").expect("sends");
        send_file(&a, b"with", b"data", Some(sent.as_fd())).expect("sends");
        send(&a, b"without", b"").expect("sends");
        for (expected, has_file) in [(&b"without"[..], false), (b"with", true), (b"without", false)] {
            let mut file = None;
            let header = receive_file(&b, &mut message, &mut file).expect("receives").expect("a frame");
            read_exact_until(&b, &mut vec![0; header.data], frame_deadline()).expect("data");
            assert_eq!((message.as_slice(), file.is_some()), (expected, has_file));
            if let Some(file) = file {
                let mut found = [0; 17];
                std::os::unix::fs::FileExt::read_exact_at(&File::from(file), &mut found, 0).expect("reads");
                assert_eq!(&found, b"bytes of the file");
            }
        }
        let before = open_files();
        // Extra and unexpected descriptors must not leak.
        for _ in 0..100 {
            let files = [sent.as_fd(); 9];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(9))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            assert!(control.push(SendAncillaryMessage::ScmRights(&files)));
            let frame = [IoSlice::new(&[0; HEADER_BYTES])];
            sendmsg(&a, &frame, &mut control, SendFlags::empty()).expect("sends");
            receive_file(&b, &mut message, &mut None).expect("receives").expect("a frame");
            send_file(&a, b"", b"", Some(sent.as_fd())).expect("sends");
            receive(&b, &mut message).expect("receives").expect("a frame");
        }
        // A leak would add at least 100 descriptors. Tolerate fewer than 90, which parallel tests may have
        // opened.
        assert!(open_files() < before + 90, "{} and {before}", open_files());
    }

    #[test]
    fn oversized_and_truncated_frames_fail_but_eof_does_not() {
        let mut message = Vec::new();
        for (bytes, whole) in
            [(&b""[..], true), (b"\x01", false), (&[255; 8], false), (&[1, 0, 0, 0, 0, 0, 0, 0], false)]
        {
            let (mut a, b) = pair();
            a.write_all(bytes).expect("writes");
            drop(a);
            let found = receive(&b, &mut message);
            assert_eq!(found.is_ok(), whole, "{bytes:?}: {found:?}");
        }
        let (a, _b) = pair();
        assert!(send(&a, &vec![0; MESSAGE_BYTES_MAX + 1], b"").is_err());
    }
}
