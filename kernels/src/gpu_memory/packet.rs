//! Packets between processes of one machine: a line of text, with descriptors beside it.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Bytes of a line.
pub(super) const BYTES_MAX: usize = 4096;
/// Descriptors beside it.
const FILES_MAX: usize = 2;

/// A line, and what came with it.
#[derive(Debug)]
pub(super) struct Packet {
    pub(super) text: String,
    pub(super) files: Vec<OwnedFd>,
}

/// Wait for the next one. None when the other end is closed.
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

/// Send one. It fails where the other end does not read what it was sent before.
pub(super) fn send(socket: BorrowedFd<'_>, text: &str, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::Error::other(format!("more than {FILES_MAX} descriptors")));
    }
    // An error may name a path of any length.
    let text = &text.as_bytes()[..text.len().min(BYTES_MAX)];
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    Ok(sendmsg(socket, &[IoSlice::new(text)], &mut control, flags).map(drop)?)
}
