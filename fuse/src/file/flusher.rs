//! The thread that flushes buffers in the background.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_types::limits::DIRTY_AGE_SECS_MAX;
use kos_types::{Error, Fabric, Result};

use super::{FileTable, OpenFile};

/// How often the flusher checks for buffers that have been dirty for too long.
const PERIOD: Duration = Duration::from_secs(1);

/// A command to the flusher thread.
pub(super) enum FlusherCommand {
    Flush,
    Stop,
}

/// The background thread that flushes a file once its buffer is old or large. Dropping this value stops the
/// thread.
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
            loop {
                match received.recv_timeout(PERIOD) {
                    Ok(FlusherCommand::Flush) => (),
                    Err(RecvTimeoutError::Timeout) => files.buffers.trim(),
                    Ok(FlusherCommand::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                }
                let due = |file: &OpenFile| {
                    let state = file.state();
                    state.dirty_since.is_some_and(|since| since.elapsed() >= old) || state.is_large()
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

impl Drop for Flusher {
    fn drop(&mut self) {
        // The send fails only if the thread has already exited.
        let _ = self.commands.send(FlusherCommand::Stop);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-fuse: the flusher panicked");
        }
    }
}
