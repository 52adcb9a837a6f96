//! The threads of a connection: those that read requests from /dev/fuse, and those that serve the deferred ones of rings.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use kos_types::Fabric;
use rustix::io::Errno;

use super::busy_poll::BusyPoll;
use super::deferred::{Deferred, Job};
use super::device::{Channel, Channels, may_be_given_up};
use super::dispatch::Dispatch;
use super::reply::Reply;
use super::threads::{ThreadPool, Worker};
use super::unanswered::{RequestBuffer, Unanswered};
use crate::session::protocol::{Agreed, HEADER_BYTES, Header, Operation, decode, opcode, split};

/// Serve /dev/fuse with so many threads, and one for each descriptor at least, until the connection ends.
pub(super) fn serve_device<F: Fabric + 'static>(
    dispatch: &Arc<Dispatch<F>>,
    channels: &Arc<Channels>,
    threads: usize,
) -> io::Result<()> {
    let (all, dispatch, channels) = (channels.all(), Arc::clone(dispatch), Arc::clone(channels));
    let (threads, busy_poll) = (threads.max(all.len()), Arc::new(BusyPoll::new()));
    // Those beyond share a descriptor: the next process has to have all that there are.
    let serve = move |worker: &mut Worker| {
        serve_channel(&all[worker.number() % all.len()], (&channels, &busy_poll), &dispatch, worker)
    };
    ThreadPool::run("fuse", threads, serve)
}

/// Serve deferred requests with so many threads, and more while these are blocked, until the end.
pub(super) fn serve_deferred<F: Fabric + 'static>(
    deferred: &Arc<Deferred>,
    threads: usize,
    dispatch: &Arc<Dispatch<F>>,
) -> io::Result<()> {
    let (deferred, dispatch) = (Arc::clone(deferred), Arc::clone(dispatch));
    let work = move |worker: &mut Worker| {
        while let Some(Job { header, args, payload, reply }) = deferred.next() {
            let run = || dispatch.handle(&header, &args, &payload, reply);
            if !worker.serve(|| deferred.slow.watch(&header, run)) {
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

/// Serve requests until the mount is gone, or other threads are enough. Those that an earlier process left unanswered are
/// first.
fn serve_channel<F: Fabric + 'static>(
    channel: &Arc<Channel>,
    (channels, busy_poll): (&Channels, &BusyPoll),
    dispatch: &Dispatch<F>,
    worker: &mut Worker,
) -> io::Result<()> {
    let buffers = &dispatch.requests.fs.files.buffers;
    let mut buffer = RequestBuffer::new(buffers, &dispatch.agreed).map_err(io::Error::other)?;
    while let Some((channel, inherited)) = channels.next_inherited() {
        if !worker.serve(|| _ = answer(&channel, &inherited.header, inherited.request(), dispatch)) {
            return Ok(());
        }
    }
    loop {
        let len = match rustix::io::read(channel.device(), buffer.bytes()) {
            Ok(len) => len,
            // Interrupted here, or by who asked: before it was read, or as there is nothing.
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => continue,
            // Unmounted, or aborted.
            Err(Errno::NODEV | Errno::CONNABORTED | Errno::NOTCONN) => return Ok(()),
            Err(e) => return Err(e.into()),
        };
        let request = &buffer.bytes()[..len];
        let header = Header::decode(request).map_err(io::Error::other)?;
        let mut is_answered = false;
        let goes_on = worker.serve(|| is_answered = answer(channel, &header, request, dispatch));
        buffer.done(header.opcode);
        if !goes_on {
            return Ok(());
        }
        if is_answered {
            busy_poll.wait(channel.device(), header.pid);
        }
    }
}

/// Whether the next process may do all of a request again, however far this one has come with it.
fn may_be_repeated(header: &Header, request: &[u8], agreed: &Agreed) -> bool {
    match header.opcode {
        // Pages of a mapping: recalls wait for them.
        opcode::WRITE => {
            split(header.opcode, &request[HEADER_BYTES..], agreed).is_ok_and(|(args, payload)| {
                matches!(decode(header, args, payload, agreed), Ok(Operation::Write { cache: true, .. }))
            })
        }
        opcode::LOOKUP | opcode::READDIRPLUS | opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT => {
            true
        }
        opcode::GETLK | opcode::SETLK | opcode::SETLKW | opcode::FSYNCDIR | opcode::SYNCFS => true,
        other => may_be_given_up(other),
    }
}

/// Answers whether it is done: otherwise another thread has the reply.
fn answer<F: Fabric + 'static>(
    channel: &Arc<Channel>,
    header: &Header,
    request: &[u8],
    dispatch: &Dispatch<F>,
) -> bool {
    let fs = &dispatch.requests.fs;
    let pauses = fs.is_remote && !may_be_repeated(header, request, &dispatch.agreed);
    let unanswered = Arc::new(Unanswered::new(pauses.then(|| fs.pause.begin())));
    let may_end = may_be_given_up(header.opcode);
    if may_end {
        channel.begin(header.unique, header.pid);
    }
    let reply = Reply::to(channel, header.unique, may_end, Arc::clone(&unanswered));
    match split(header.opcode, &request[HEADER_BYTES..], &dispatch.agreed) {
        Ok((args, payload)) => {
            // The signal may have come by another thread of ours, and have been faster.
            if may_end && dispatch.requests.fs.signals.was_told(header.unique) {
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
    // This thread reads its next request over this one.
    if !is_answered
        && fs.outlives.load(Ordering::Relaxed)
        && let Err(e) = unanswered.keep(&fs.files.buffers, request)
    {
        kos_types::log!(
            "kos-fuse: cannot record request {}: {e}; if this process is \
             killed now, the request gets no reply",
            header.unique
        );
    }
    is_answered
}
