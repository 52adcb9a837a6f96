//! The protocol between the HTTP server and the privileged helper.
//!
//! The helper's standard input is a Unix socket that is connected to the server. For each request, the server
//! creates a socket pair and passes one end to the helper over that connection. The helper reads the request
//! from the new socket until end of file, and writes the response to the same socket.

use crate::keys::KeyKind;
use crate::request::ConsoleRequest;
use crate::response::HttpResponse;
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
pub(crate) enum HelperRequest {
    /// A request on behalf of a user. `key` is the login key or API token, which the helper has yet to
    /// verify. `kind` says how the client presented the key, and `from` is the client's IP address.
    AsUser { key: String, kind: KeyKind, from: String, ask: ConsoleRequest },
    /// Creates a local user's home directory, which stores that user's keys.
    MakeHome { uid: u32, gid: u32 },
}

/// The HTTP server's connection to the privileged helper. Dropping it makes the helper exit.
#[derive(Debug)]
pub(crate) struct HelperClient(UnixStream);

impl HelperClient {
    /// Starts the helper process, which inherits the current privileges of this process.
    pub(crate) fn start(mount: &Path, state: Option<&Path>) -> io::Result<(Self, Child)> {
        let (local_end, helper_end) = UnixStream::pair()?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--mount").arg(mount);
        if let Some(state) = state {
            command.arg("--state").arg(state);
        }
        command.arg("keep").current_dir("/").stdin(OwnedFd::from(helper_end)).stdout(Stdio::null());
        Ok((Self(local_end), command.spawn()?))
    }

    /// Sends a request to the helper and waits for the response.
    ///
    /// The wait deliberately has no timeout, so each unfinished request keeps one thread of the HTTP server
    /// busy. The number of those threads is limited, and this also limits the number of requests in the
    /// helper. The client does not wait forever, because the HTTP handler has its own timeout.
    pub(crate) fn call(&self, request: &HelperRequest) -> io::Result<HttpResponse> {
        let (mut local_end, helper_end) = UnixStream::pair()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (fds, mut control) = ([helper_end.as_fd()], SendAncillaryBuffer::new(&mut space));
        control.push(SendAncillaryMessage::ScmRights(&fds));
        sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
        drop(helper_end);
        local_end.write_all(&postcard::to_vec(request).map_err(io::Error::other)?)?;
        local_end.shutdown(Shutdown::Write)?;
        let mut answer = Vec::new();
        local_end.read_to_end(&mut answer)?;
        postcard::from_bytes(&answer)
            .map_err(|e| io::Error::other(format!("cannot decode the helper's response: {e:?}")))
    }
}

/// Runs the helper's request loop, with one thread per request, until the HTTP server closes the connection.
pub(super) fn serve(
    answer: impl Fn(HelperRequest) -> HttpResponse + Send + Sync + 'static,
) -> io::Result<()> {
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
            thread::Builder::new().spawn(move || serve_request(&stream, &*answer).unwrap_or_else(failed))
        {
            failed(e);
        }
    }
}

fn serve_request(mut stream: &UnixStream, answer: &impl Fn(HelperRequest) -> HttpResponse) -> io::Result<()> {
    let mut request = Vec::new();
    stream.take(REQUEST_BYTES_MAX).read_to_end(&mut request)?;
    let invalid = |e| io::Error::other(format!("cannot decode the request: {e:?}"));
    let answer = answer(postcard::from_bytes(&request).map_err(invalid)?);
    stream.write_all(&postcard::to_vec(&answer).map_err(io::Error::other)?)
}
