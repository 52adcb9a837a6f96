//! The message format of the GPU memory service: each packet holds one line of text and may carry file
//! descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Seek as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The maximum length of a packet's text.
pub(super) const BYTES_MAX: usize = 4096;
/// The maximum number of file descriptors in a packet.
const FILES_MAX: usize = 3;

/// A received line of text and its attached file descriptors.
#[derive(Debug)]
pub(super) struct Packet {
    pub(super) text: String,
    pub(super) files: Vec<OwnedFd>,
}

/// Waits for the next packet. Returns `None` if the peer has closed the connection.
pub(super) fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<Packet>> {
    let mut text = vec![0; BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = loop {
        match recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(Errno::INTR) => {}
            other => break other?,
        }
    };
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let files: Vec<_> = rights.flatten().collect();
    if received.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC) {
        let what = format!("a message can have at most {BYTES_MAX} bytes and {FILES_MAX} descriptors");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    if received.bytes == 0 {
        return Ok(None);
    }
    text.truncate(received.bytes);
    let text = String::from_utf8(text).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
    Ok(Some(Packet { text: text.trim_end().to_owned(), files }))
}

/// Sends a packet without blocking. Fails if the socket buffer is full because the peer is not reading.
pub(super) fn send(socket: BorrowedFd<'_>, text: &str, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::Error::other(format!("more than {FILES_MAX} descriptors")));
    }
    // Truncate the text, because an error message may contain a path of any length.
    let text = &text.as_bytes()[..text.len().min(BYTES_MAX)];
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    Ok(sendmsg(socket, &[IoSlice::new(text)], &mut control, flags).map(drop)?)
}

/// Returns a memfd that holds a text, for texts that may be too long for a packet.
pub(super) fn attachment(text: &str) -> io::Result<OwnedFd> {
    let mut file = File::from(rustix::fs::memfd_create("attachment", rustix::fs::MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file.into())
}

pub(super) fn read_attachment(file: OwnedFd) -> io::Result<String> {
    let mut file = File::from(file);
    file.rewind()?;
    io::read_to_string(file)
}
