//! The serving loops of a connection: one reads requests from /dev/fuse, and one runs the io_uring requests
//! that were passed to the thread pool.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use kos_types::Fabric;
use rustix::io::Errno;

use super::busy_poll::BusyPoll;
use super::deferred::{DeferredQueue, DeferredRequest};
use super::device::{Channel, Channels, is_cancellable};
use super::dispatch::FuseDispatcher;
use super::reply::NativeReply;
use super::threads::{PoolWorker, ThreadPool};
use super::unanswered::{RequestBuffer, Unanswered};
use crate::backend::protocol::{HEADER_BYTES, InHeader, Negotiated, Operation, decode, opcode, split};

/// Serves requests from /dev/fuse until the connection ends. The `threads` argument is the number of threads
/// to start. It is raised if necessary, so that every /dev/fuse descriptor has a thread.
pub(super) fn serve_device<F: Fabric + 'static>(
    dispatch: &Arc<FuseDispatcher<F>>,
    channels: &Arc<Channels>,
    threads: usize,
) -> io::Result<()> {
    let (all, dispatch, channels) = (channels.all(), Arc::clone(dispatch), Arc::clone(channels));
    let (threads, busy_poll) = (threads.max(all.len()), Arc::new(BusyPoll::new()));
    // Threads that the pool adds later share the existing /dev/fuse descriptors. The set of descriptors must
    // stay fixed, because all of them must be passed to any process that takes over the mount.
    let serve = move |worker: &mut PoolWorker| {
        serve_channel(&all[worker.number() % all.len()], (&channels, &busy_poll), &dispatch, worker)
    };
    ThreadPool::run("fuse", threads, serve)
}

/// Starts the thread pool for io_uring requests that may block. `threads` is its initial size. The pool grows
/// while all its threads are blocked.
pub(super) fn serve_deferred<F: Fabric + 'static>(
    deferred: &Arc<DeferredQueue>,
    threads: usize,
    dispatch: &Arc<FuseDispatcher<F>>,
) -> io::Result<()> {
    let (deferred, dispatch) = (Arc::clone(deferred), Arc::clone(dispatch));
    let work = move |worker: &mut PoolWorker| {
        while let Some(DeferredRequest { header, args, payload, reply }) = deferred.next() {
            let run = || dispatch.handle(&header, &args, &payload, reply);
            if !worker.serve(|| deferred.slow.measure(&header, run)) {
                break;
            }
        }
        Ok(())
    };
    let run = move || {
        if let Err(e) = ThreadPool::run("fuse-work", threads, work) {
            kos_types::log!("kos-fuse: cannot start more threads for waiting requests: {e}");
        }
    };
    thread::Builder::new().name("fuse-work".into()).spawn(run).map(drop)
}

/// Serves requests from one /dev/fuse descriptor. Returns when the mount ends or the pool no longer needs
/// this thread.
///
/// If this process took over the mount, it first replays the requests that the previous process left
/// unanswered.
fn serve_channel<F: Fabric + 'static>(
    channel: &Arc<Channel>,
    (channels, busy_poll): (&Channels, &BusyPoll),
    dispatch: &FuseDispatcher<F>,
    worker: &mut PoolWorker,
) -> io::Result<()> {
    let buffers = &dispatch.requests.fs.files.buffers;
    let mut buffer = RequestBuffer::new(buffers, &dispatch.negotiated).map_err(io::Error::other)?;
    while let Some((channel, inherited)) = channels.next_inherited() {
        if !worker.serve(|| _ = handle_request(&channel, &inherited.header, inherited.request(), dispatch)) {
            return Ok(());
        }
    }
    loop {
        let len = match rustix::io::read(channel.device(), buffer.bytes()) {
            Ok(len) => len,
            // The read was interrupted, no request was available, or the request was cancelled before it was
            // read.
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => continue,
            // Stop serving, because the filesystem was unmounted or the connection was aborted.
            Err(Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => return Ok(()),
            Err(e) => return Err(e.into()),
        };
        let request = &buffer.bytes()[..len];
        let header = InHeader::decode(request).map_err(io::Error::other)?;
        let mut is_answered = false;
        let keep_running = worker.serve(|| is_answered = handle_request(channel, &header, request, dispatch));
        buffer.done(header.opcode);
        if !keep_running {
            return Ok(());
        }
        if is_answered {
            busy_poll.wait(channel.device(), header.pid);
        }
    }
}

/// Whether a request is safe to execute again after it was partly executed. Such a request may keep running
/// while the mount is handed over to a new process, which replays it. All other requests are paused before
/// the handover.
fn is_replay_safe(header: &InHeader, request: &[u8], negotiated: &Negotiated) -> bool {
    match header.opcode {
        // Only the write-back of memory-mapped pages counts as a replay-safe write. It must not be paused
        // while the mount is handed over to a new process. The mount cannot give a lease back to the leader
        // until the write-back has finished.
        opcode::WRITE => {
            split(header.opcode, &request[HEADER_BYTES..], negotiated).is_ok_and(|(args, payload)| {
                matches!(decode(header, args, payload, negotiated), Ok(Operation::Write { cache: true, .. }))
            })
        }
        opcode::LOOKUP | opcode::READDIRPLUS | opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT => {
            true
        }
        opcode::GETLK | opcode::SETLK | opcode::SETLKW | opcode::FSYNCDIR | opcode::SYNCFS => true,
        other => is_cancellable(other),
    }
}

/// Handles one request. Returns true if it was answered, and false if another thread will reply later.
fn handle_request<F: Fabric + 'static>(
    channel: &Arc<Channel>,
    header: &InHeader,
    request: &[u8],
    dispatch: &FuseDispatcher<F>,
) -> bool {
    let fs = &dispatch.requests.fs;
    let pauses = fs.is_client_mount && !is_replay_safe(header, request, &dispatch.negotiated);
    let unanswered = Arc::new(Unanswered::new(pauses.then(|| fs.request_pause.begin())));
    let cancellable = is_cancellable(header.opcode);
    if cancellable {
        channel.add_pending(header.unique, header.pid);
    }
    let reply = NativeReply::to(channel, header.unique, cancellable, Arc::clone(&unanswered));
    match split(header.opcode, &request[HEADER_BYTES..], &dispatch.negotiated) {
        Ok((args, payload)) => {
            // Cancel the request if it has already been interrupted. Another thread may have received the
            // INTERRUPT first.
            if cancellable && dispatch.requests.fs.interrupts.take(header.unique) {
                dispatch.interrupt(header.unique);
            }
            dispatch.handle(header, args, payload, reply);
        }
        Err(e) => {
            kos_types::log!("kos-fuse: request {} of the kernel: {e}", header.opcode);
            reply.error(libc::EIO);
        }
    }
    let is_answered = Arc::strong_count(&unanswered) == 1;
    // If the request will be answered later, save a copy for replay after a crash. The original does not
    // last, because this thread reads its next request into the same buffer.
    if !is_answered
        && fs.is_resumable.load(Ordering::Relaxed)
        && let Err(e) = unanswered.save(&fs.files.buffers, request)
    {
        kos_types::log!(
            "kos-fuse: cannot record request {}: {e}; if this process is \
             killed now, the request gets no reply",
            header.unique
        );
    }
    is_answered
}
