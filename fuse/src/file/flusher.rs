//! The thread that flushes buffers in the background.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::limits::DIRTY_AGE_SECS_MAX;
use kos_types::{Error, Fabric, Ino, Result};

use super::{FileTable, OpenFile};

/// How often the flusher checks for buffers that have been dirty for too long.
const PERIOD: Duration = Duration::from_secs(1);
/// How long closed files are collected for one flush. Together with the node's periodic sync, this puts a closed file
/// on disk within a second.
const CLOSED_DELAY: Duration = Duration::from_millis(200);

/// A command to the flusher thread.
pub(super) enum FlusherCommand {
    Flush,
    Stop,
}

/// The background thread that flushes a file once it is closed, or its buffer is old or large. Dropping this
/// value stops the thread.
pub(crate) struct Flusher {
    commands: SyncSender<FlusherCommand>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(crate) fn start<F: Fabric + 'static>(files: Arc<FileTable<F>>) -> Result<Self> {
        let (commands, received) = mpsc::sync_channel(1);
        let old = Duration::from_secs(DIRTY_AGE_SECS_MAX);
        // Give the file table a channel through which writes can wake the flusher thread. `get_or_init`
        // always stores this channel, because a mount starts only one flusher.
        files.flusher.get_or_init(|| commands.clone());
        let run = move || {
            let mut closed_due: Option<Instant> = None;
            loop {
                let timeout = closed_due.map_or(PERIOD, |due| due.saturating_duration_since(Instant::now()));
                match received.recv_timeout(timeout) {
                    Ok(FlusherCommand::Flush) => (),
                    Err(RecvTimeoutError::Timeout) if closed_due.is_some() => (),
                    Err(RecvTimeoutError::Timeout) => files.buffers.trim(),
                    Ok(FlusherCommand::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                }
                let flushes_closed = closed_due.take_if(|due| *due <= Instant::now()).is_some();
                if flushes_closed {
                    files.has_closed_files.store(false, Ordering::SeqCst);
                } else if files.has_closed_files.load(Ordering::SeqCst) {
                    closed_due.get_or_insert_with(|| Instant::now() + CLOSED_DELAY);
                }
                let due = |file: &OpenFile| {
                    let state = file.state();
                    state.dirty_since.is_some_and(|since| since.elapsed() >= old)
                        || state.is_large()
                        || flushes_closed && state.is_closed
                };
                files.read_cache.ahead.trim();
                files.reap();
                // The result can be ignored. The flush has already reported each error, and has stored it for
                // the affected file's next fsync or close.
                drop(files.flush_matching(due, |_| true));
            }
        };
        let thread = thread::Builder::new()
            .name("flusher".into())
            .spawn(run)
            .map_err(|e| Error::io("cannot start the flush thread", &e))?;
        Ok(Self { commands, thread: Some(thread) })
    }
}

impl<F: Fabric> FileTable<F> {
    /// Has the flusher commit a closed file's buffered writes soon.
    pub(crate) fn flush_soon(&self, ino: Ino) {
        let Some(file) = self.find(ino) else { return };
        let mut state = file.state();
        state.is_closed = !state.is_clean();
        if state.is_closed
            && !self.has_closed_files.swap(true, Ordering::SeqCst)
            && let Some(flusher) = self.flusher.get()
        {
            // If the channel is full, the flusher is about to wake up anyway.
            let _ = flusher.try_send(FlusherCommand::Flush);
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        // The send fails only if the thread has already exited.
        let _ = self.commands.send(FlusherCommand::Stop);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-fuse: the flusher panicked");
        }
    }
}
