//! Sends the single reply to a request, through the transport that delivered the request.

use std::io::IoSlice;
use std::sync::{Arc, Mutex};

use kos_types::lock;
use rustix::io::Errno;

use super::device::Channel;
use super::ring::RingReply;
use super::unanswered::Unanswered;
use crate::backend::protocol::OutHeader;
use crate::backend::read_buffer;
use crate::backend::requests::FuseResult;
use crate::file::ReadData;
use crate::metrics::CallTimer;

/// A reply handle for an io_uring request, shared between threads. One thread serves the request, while
/// another may cancel it or time it out. Only the first thread to take the handle sends a reply.
#[derive(Debug, Clone)]
pub(super) struct SharedReply(Arc<Mutex<Option<RingReply>>>);

impl SharedReply {
    pub(super) fn new(reply: RingReply) -> Self {
        Self(Arc::new(Mutex::new(Some(reply))))
    }

    /// Takes the reply for sending. Returns `None` if another thread has already taken it.
    pub(super) fn take(&self) -> Option<RingReply> {
        lock(&self.0).take()
    }

    pub(super) fn is_taken(&self) -> bool {
        lock(&self.0).is_none()
    }
}

/// The transport through which a reply must be sent.
#[derive(Debug)]
enum ReplyTransport {
    /// The reply is written to /dev/fuse. If `cancellable` is set, another thread may cancel the request and
    /// reply first.
    Device { channel: Arc<Channel>, cancellable: bool, unanswered: Arc<Unanswered> },
    /// The reply is sent through the io_uring entry that delivered the request.
    Ring(RingReply),
    /// The reply is sent through io_uring, for a request that the thread pool serves.
    Shared(SharedReply),
}

/// A handle for replying to a request. If it is dropped without a reply, it sends EIO, so that the calling
/// program does not hang.
#[derive(Debug)]
pub(super) struct NativeReply {
    unique: u64,
    to: Option<ReplyTransport>,
    timed: Option<CallTimer>,
}

impl NativeReply {
    /// Creates a reply for a request from /dev/fuse.
    /// - `cancellable` must be true if the request was registered with `Channel::add_pending`.
    /// - `unanswered` holds the request's crash-recovery state, and is kept until the reply is sent.
    pub(super) fn to(
        channel: &Arc<Channel>,
        unique: u64,
        cancellable: bool,
        unanswered: Arc<Unanswered>,
    ) -> Self {
        Self {
            unique,
            to: Some(ReplyTransport::Device { channel: Arc::clone(channel), cancellable, unanswered }),
            timed: None,
        }
    }

    pub(super) const fn to_ring(unique: u64, ring: RingReply) -> Self {
        Self { unique, to: Some(ReplyTransport::Ring(ring)), timed: None }
    }

    pub(super) const fn to_shared(unique: u64, shared: SharedReply) -> Self {
        Self { unique, to: Some(ReplyTransport::Shared(shared)), timed: None }
    }

    /// Attaches a latency timer, which stops when the reply is sent.
    pub(super) const fn timed(mut self, timed: Option<CallTimer>) -> Self {
        self.timed = timed;
        self
    }

    /// Completes a request that takes no reply, such as FORGET.
    pub(super) fn none(mut self) {
        if let Some(ReplyTransport::Ring(ring)) = self.to.take() {
            ring.bytes(&[]);
        }
    }

    pub(super) fn error(mut self, errno: i32) {
        self.complete(Err(errno));
    }

    pub(super) fn bytes(mut self, bytes: impl AsRef<[u8]>) {
        self.complete(Ok(bytes.as_ref()));
    }

    pub(super) fn done(self, answer: FuseResult<()>) {
        self.answer(answer.map(|()| []));
    }

    pub(super) fn answer(self, answer: FuseResult<impl AsRef<[u8]>>) {
        match answer {
            Ok(bytes) => self.bytes(bytes),
            Err(e) => self.error(e),
        }
    }

    /// Replies to a read. The callback `fill` receives a buffer of `len` bytes and produces the data to send.
    pub(super) fn fill(mut self, len: usize, fill: impl FnOnce(&mut [u8]) -> FuseResult<ReadData>) {
        let mut timed = self.timed.take();
        let fill = |out: &mut [u8]| {
            fill(out).inspect(|read| timed.iter_mut().for_each(|timed| timed.bytes = read.len()))
        };
        match self.to.take() {
            Some(ReplyTransport::Ring(ring)) => ring.fill(len, |out| fill(out).map(|read| read.fill(out))),
            Some(ReplyTransport::Shared(shared)) => {
                let mut bytes = vec![0; len];
                let filled = fill(&mut bytes).map(|read| read.fill(&mut bytes));
                if let Some(ring) = shared.take() {
                    match filled {
                        Ok(len) => {
                            bytes.truncate(len);
                            ring.owned(bytes);
                        }
                        Err(e) => ring.error(e),
                    }
                }
            }
            to => {
                self.to = to;
                read_buffer::with(len, |out| match fill(out) {
                    Ok(read) => self.bytes(read.bytes(out)),
                    Err(e) => self.error(e),
                });
            }
        }
        timed.into_iter().for_each(|timed| timed.end(true));
    }

    fn complete(&mut self, answer: FuseResult<&[u8]>) {
        // Update the latency metrics before replying. A program that reads the metrics right after its system
        // call then finds that call included.
        self.timed.take().into_iter().for_each(|timed| timed.end(answer.is_ok()));
        match self.to.take() {
            Some(ReplyTransport::Device { channel, cancellable, unanswered })
                if !cancellable || channel.remove_pending(self.unique) =>
            {
                send(&channel, self.unique, answer);
                drop(unanswered);
            }
            // Send nothing, because the request was already answered or cancelled.
            None | Some(ReplyTransport::Device { .. }) => {}
            Some(ReplyTransport::Ring(ring)) => send_to_ring(ring, answer),
            Some(ReplyTransport::Shared(shared)) => {
                if let Some(ring) = shared.take() {
                    send_to_ring(ring, answer);
                }
            }
        }
    }
}

fn send_to_ring(ring: RingReply, answer: FuseResult<&[u8]>) {
    match answer {
        Ok(bytes) => ring.bytes(bytes),
        Err(e) => ring.error(e),
    }
}

fn send(channel: &Channel, unique: u64, answer: FuseResult<&[u8]>) {
    let (header, body) = match answer {
        Ok(body) => (OutHeader::success(unique, body.len()), body),
        Err(e) => (OutHeader::error(unique, e), &[][..]),
    };
    let header = header.encode();
    let parts = [IoSlice::new(&header), IoSlice::new(body)];
    let parts = if body.is_empty() { &parts[..1] } else { &parts[..] };
    match rustix::io::writev(channel.device(), parts) {
        // These errors are harmless: the caller is gone, another thread has replied, or the filesystem was
        // unmounted.
        Ok(_) | Err(Errno::NOENT | Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => {}
        Err(e) => {
            kos_types::log!("kos-fuse: the kernel rejected a reply of {} bytes: {e}", body.len());
            let error = OutHeader::error(unique, libc::EIO).encode();
            if !body.is_empty() && rustix::io::write(channel.device(), &error).is_err() {
                kos_types::log!("kos-fuse: cannot reply to request {unique}");
            }
        }
    }
}

impl Drop for NativeReply {
    fn drop(&mut self) {
        self.complete(Err(libc::EIO));
    }
}
