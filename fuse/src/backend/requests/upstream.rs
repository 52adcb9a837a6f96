//! Handles reads of files in upstream directories, and the commands of their fetchers. Neither may occupy a thread
//! that serves FUSE requests while it waits, because the fetcher needs those threads to deliver the data.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;

use kos_types::upstream::{FetcherCommand, RangeState};
use kos_types::{Fabric, Ino, Kind};

use super::replies::{ReadReply, ReplyFn, errno, map_errno};
use crate::file::ReadData;
use crate::fs::Fs;
use crate::waiting::Requester;

/// How often a read is tried. Data that has been fetched can be evicted, or lose its node, before it is read.
const READ_TRIES: u32 = 16;

thread_local! {
    /// Receives the data of a read. The reply's own buffer cannot be used, because taking it commits to a reply.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A read of a file in an upstream directory. It needs no lease, because the file's contents never change.
pub(super) struct UpstreamRead {
    pub(super) node: Ino,
    pub(super) handle: u64,
    pub(super) off: u64,
    pub(super) len: usize,
    pub(super) requester: Requester,
}

impl UpstreamRead {
    pub(super) fn run<F: Fabric + 'static>(self, fs: &Arc<Fs<F>>, reply: impl ReadReply) {
        self.attempt(fs, READ_TRIES, reply);
    }

    fn attempt<F: Fabric + 'static>(self, fs: &Arc<Fs<F>>, tries: u32, reply: impl ReadReply) {
        let Self { node, handle, off, len, requester } = self;
        let mut buffer = BUFFER.take();
        buffer.resize(len.max(buffer.len()), 0);
        match fs.read(node, handle, off, &mut buffer[..len]) {
            Ok(read) => reply.fill(len, |out| {
                out[..read.len()].copy_from_slice(read.bytes(&buffer));
                Ok(ReadData::Filled(read.len()))
            }),
            // The data has not been fetched, or the node that stores it has failed.
            Err(e)
                if tries > 1 && matches!(e.kind(), Kind::Busy | Kind::Io | Kind::TimedOut | Kind::Fenced) =>
            {
                let own = Arc::clone(fs);
                let deliver = move |state| match map_errno(state) {
                    Ok(RangeState::Failed(failure)) => reply.fill(len, |_| Err(failure.errno())),
                    Ok(_) => self.attempt(&own, tries - 1, reply),
                    Err(errno) => reply.fill(len, |_| Err(errno)),
                };
                fs.fetch_waiters.await_data(
                    &*fs.fabric,
                    (node, off, len as u64),
                    requester,
                    Box::new(deliver),
                );
            }
            Err(e) => reply.fill(len, |_| Err(errno(&e))),
        }
        BUFFER.set(buffer);
    }
}

/// Runs the command that a fetcher has set as an attribute of its temporary file `handle`.
pub(super) fn run_command<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    (handle, value): (Ino, &[u8]),
    requester: Requester,
    reply: impl ReplyFn<()>,
) {
    match postcard::from_bytes(value) {
        Err(_) => reply(Err(libc::EINVAL)),
        Ok(FetcherCommand::Wait { seen }) => {
            fs.fetch_waiters.await_work(seen, requester, Box::new(|woken| reply(map_errno(woken).map(drop))));
        }
        Ok(command) => {
            let fs = Arc::clone(fs);
            let run = move || reply(map_errno(fs.run_fetcher_command(handle, command)));
            // If the thread cannot be started, `reply` is dropped, which sends EIO.
            drop(thread::Builder::new().name("fetcher".into()).spawn(run));
        }
    }
}
