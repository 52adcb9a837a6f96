//! The fetcher. Its main thread polls the leader, and passes the tasks to worker threads.
//!
//! - `directory` holds what all tasks share.
//! - `pieces` fetches pieces, and `verify` checks complete files.
//! - `listing` imports a listing, and `listed` remembers its paths.
//! - `export` runs an export pass, and `export_file` uploads one file.

mod directory;
mod export;
mod export_file;
mod listed;
mod listing;
mod pieces;
mod verify;

use crate::error::{Error, Result};
use directory::{LinkedDir, or_exit};
use kos_link::calls;
use kos_link::keys::KeysDir;
use kos_types::Ino;
use kos_types::upstream::{FetcherCommand, FetcherQuery, FetcherTask, LinkDirection, UpstreamResponse};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// The number of threads that fetch or list. Each has one request in flight, and a buffer for one piece.
const WORKERS: usize = 16;
/// The maximum number of files that wait to be verified.
const VERIFY_QUEUE_MAX: usize = 16_384;
const IDLE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncState {
    Idle,
    Running,
    /// A new leader has assigned `Sync` during a pass. That pass began too early to answer it.
    Superseded,
}

struct Fetcher {
    dir: LinkedDir,
    /// The pieces that are queued or being downloaded. A new leader may assign them again.
    pieces: Mutex<HashSet<(Ino, u64)>>,
    /// Locked during each poll and while `Synced` is sent, so that the two cannot overtake each other.
    sync: Mutex<SyncState>,
    /// The number of tasks that are queued or running.
    unfinished: AtomicUsize,
}

pub(crate) fn run(keys_dir: KeysDir, path: &Path) -> Result<()> {
    // A walk holds two descriptors for each level of the tree.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let (dir, handle) = LinkedDir::open(keys_dir, path).map_err(|error| error.context(path.display()))?;
    let sync = Mutex::new(SyncState::Idle);
    let fetcher = Fetcher { dir, pieces: Mutex::default(), sync, unfinished: AtomicUsize::new(0) };
    // There is room for all assigned pieces and one `Sync`.
    let (transfers, transfer_queue) = sync_channel(WORKERS + 1);
    // Verification has its own thread, because its reads may wait for the workers.
    let (checks, check_queue) = sync_channel(VERIFY_QUEUE_MAX);
    let (transfer_queue, check_queue) = (Mutex::new(transfer_queue), Mutex::new(check_queue));
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| fetcher.work(&transfer_queue));
        }
        scope.spawn(|| fetcher.work(&check_queue));
        or_exit(fetcher.poll_until_idle(&handle, &transfers, &checks));
        drop((transfers, checks));
    });
    Ok(())
}

impl Fetcher {
    fn poll_until_idle(
        &self,
        handle: &File,
        transfers: &SyncSender<FetcherTask>,
        checks: &SyncSender<FetcherTask>,
    ) -> std::io::Result<()> {
        let mut last_busy = Instant::now();
        for seq in 1.. {
            let mut sync = self.sync.lock();
            let pieces = WORKERS.saturating_sub(self.pieces.lock().len()) as u32;
            let response = calls::query(handle, FetcherQuery::Poll { seq, pieces })?;
            let UpstreamResponse::Tasks { mut tasks, changes } = response else {
                return Err(calls::unexpected_response());
            };
            tasks.retain(|task| self.admit(task, &mut sync));
            drop(sync);
            if self.unfinished.fetch_add(tasks.len(), SeqCst) + tasks.len() > 0 {
                last_busy = Instant::now();
            } else if last_busy.elapsed() >= IDLE_MAX {
                break;
            }
            for task in tasks {
                let FetcherTask::Verify { object, .. } = &task else {
                    transfers.send(task).map_err(std::io::Error::other)?;
                    continue;
                };
                if checks.try_send(task.clone()).is_err() {
                    self.unfinished.fetch_sub(1, SeqCst);
                    self.dir.warn(
                        &Error::other("not verified, because too many files are waiting")
                            .context(&object.path),
                    );
                }
            }
            calls::send(handle, &FetcherCommand::Wait { seen: changes })?;
        }
        Ok(())
    }

    /// Records a task. Returns false if a worker already has it.
    fn admit(&self, task: &FetcherTask, sync: &mut SyncState) -> bool {
        match task {
            FetcherTask::Fetch { ino, off, .. } => self.pieces.lock().insert((*ino, *off)),
            FetcherTask::Verify { .. } => true,
            FetcherTask::Sync => {
                *sync = if *sync == SyncState::Idle { SyncState::Running } else { SyncState::Superseded };
                *sync == SyncState::Running
            }
        }
    }

    fn work(&self, queue: &Mutex<Receiver<FetcherTask>>) {
        let mut buffer = Vec::new();
        loop {
            let Ok(task) = queue.lock().recv() else { return };
            match task {
                FetcherTask::Sync => self.sync(),
                FetcherTask::Fetch { ino, off, object } => {
                    let downloaded = pieces::download(&self.dir, &object, off, &mut buffer);
                    // Forget the piece before ending its task. Ending it triggers a poll, which must ask for a
                    // replacement, and may be assigned the same piece again.
                    self.pieces.lock().remove(&(ino, off));
                    if let Err(error) = downloaded.and_then(|()| pieces::fill(&self.dir, ino, off, &buffer)) {
                        pieces::fail(&self.dir, ino, off, &object, error);
                    }
                }
                FetcherTask::Verify { ino, object } => {
                    if let Err(error) = verify::run(&self.dir, ino, &object) {
                        self.dir.report(&FetcherCommand::Warn(error.context(&object.path).to_string()));
                    }
                }
            }
            self.unfinished.fetch_sub(1, SeqCst);
        }
    }

    fn sync(&self) {
        loop {
            let status = or_exit(calls::status(&self.dir.handle));
            let result = match status.direction {
                LinkDirection::Upstream => listing::run(&self.dir, &status),
                LinkDirection::Export => export::run(&self.dir, &status),
            };
            let mut sync = self.sync.lock();
            if *sync == SyncState::Running {
                *sync = SyncState::Idle;
                return self.dir.report(&FetcherCommand::Synced(result.map_err(|error| error.to_string())));
            }
            *sync = SyncState::Running;
        }
    }
}
