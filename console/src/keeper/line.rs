//! The protocol between the HTTP server and the privileged helper.
//!
//! For each request, the server passes a new socket over the helper's standard input. The helper reads the
//! request from that socket until end of file, and writes the response to it.

use crate::answer::Answer;
use crate::ask::Ask;
use crate::keys::Kind;
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use kos_types::log_line;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;

/// The maximum size of a request, which allows for a job file plus any data taken from the HTTP headers.
const REQUEST_BYTES_MAX: u64 = 2 * JOB_SPEC_BYTES_MAX as u64;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A request on behalf of a user, with the unverified key, the way in which the key was presented, and
    /// the client's IP address.
    Ask { key: String, kind: Kind, from: String, ask: Ask },
    /// Creates a local user's home directory, which stores that user's keys.
    Home { uid: u32, gid: u32 },
}

/// The HTTP server's connection to the privileged helper. Dropping it makes the helper exit.
#[derive(Debug)]
pub(crate) struct Line(UnixStream);

impl Line {
    /// Starts the helper process, which inherits the current privileges of this process.
    pub(crate) fn start(mount: &Path, state: Option<&Path>) -> io::Result<(Self, Child)> {
        let (own, his) = UnixStream::pair()?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--mount").arg(mount);
        if let Some(state) = state {
            command.arg("--state").arg(state);
        }
        command.arg("keep").current_dir("/").stdin(OwnedFd::from(his)).stdout(Stdio::null());
        Ok((Self(own), command.spawn()?))
    }

    /// Sends a request and waits for the response. There is no timeout here, so the helper never handles more
    /// requests than the server has blocking threads. The HTTP handler applies its own deadline.
    pub(crate) fn ask(&self, request: &Request) -> io::Result<Answer> {
        let (mut own, his) = UnixStream::pair()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (fds, mut control) = ([his.as_fd()], SendAncillaryBuffer::new(&mut space));
        control.push(SendAncillaryMessage::ScmRights(&fds));
        sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
        drop(his);
        own.write_all(&postcard::to_stdvec(request).map_err(io::Error::other)?)?;
        own.shutdown(Shutdown::Write)?;
        let mut answer = Vec::new();
        own.read_to_end(&mut answer)?;
        postcard::from_bytes(&answer).map_err(io::Error::other)
    }
}

/// Runs the helper's request loop, with one thread per request, until the HTTP server closes the connection.
pub(super) fn serve(answer: impl Fn(Request) -> Answer + Send + Sync + 'static) -> io::Result<()> {
    let answer = Arc::new(answer);
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (mut byte, mut control) = ([0], RecvAncillaryBuffer::new(&mut space));
        let mut into = [IoSliceMut::new(&mut byte)];
        if recvmsg(io::stdin(), &mut into, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
            return Ok(());
        }
        let Some(RecvAncillaryMessage::ScmRights(mut fds)) = control.drain().next() else { continue };
        let Some(stream) = fds.next().map(UnixStream::from) else { continue };
        let answer = Arc::clone(&answer);
        let failed = |e| log_line(format_args!("kos serve: cannot answer a request: {e}"));
        if let Err(e) =
            thread::Builder::new().spawn(move || converse(&stream, &*answer).unwrap_or_else(failed))
        {
            failed(e);
        }
    }
}

fn converse(mut stream: &UnixStream, answer: &impl Fn(Request) -> Answer) -> io::Result<()> {
    let mut request = Vec::new();
    stream.take(REQUEST_BYTES_MAX).read_to_end(&mut request)?;
    let answer = answer(postcard::from_bytes(&request).map_err(io::Error::other)?);
    stream.write_all(&postcard::to_stdvec(&answer).map_err(io::Error::other)?)
}
