//! Backs up the metadata every hour, and sends the newest backup to every node that stores shards.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::{Pair, read};
use kos_rpc::backups::{self, Backup, BackupChunk};
use kos_rpc::limits::DATA_BYTES_MAX;
use kos_rpc::{MemberList, cluster_files};
use kos_types::state_files::RAFT_STATE_FILE;
use kos_types::{Error, Kind, NodeId, Result};

use crate::committer::{NodeState, now};
use crate::metadata::backup;
use crate::metadata::db::MetadataStore;
use crate::storage::nodes::RemoteNode;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks for a manually requested backup.
const PERIOD: Duration = Duration::from_millis(250);
/// Interval between checks for whether a scheduled backup is due.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
const FIRST_CHECK_DELAY: Duration = Duration::from_mins(5);
/// During recoding, the pause between backups is this many times as long as the last one took, within
/// [`PAUSE_MIN`] and [`RETRY`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Delay before a failed backup is retried.
const RETRY: Duration = Duration::from_mins(10);
/// Timeout for sending one chunk of a backup to another node.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for the backup's I/O thread to notice that it was cancelled.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the data directory in which backups are stored.
///
/// The argument is normally that data directory, and is returned unchanged. On a cluster member, the argument
/// may instead be the subdirectory that holds the metadata replica. The parent directory is then returned.
fn backup_root(state: &Path) -> &Path {
    state
        .parent()
        .filter(|machine| {
            state.ends_with(cluster_files::REPLICA_DIR) && machine.join(cluster_files::JOINED).exists()
        })
        .unwrap_or(state)
}

/// Fails if a metadata backup exists. Called before an empty metadata store is created.
///
/// A backup proves that this filesystem already had files. Empty metadata would not reference their shards,
/// so every node would delete those shards.
pub(crate) fn ensure_no_backup_exists(state: &Path) -> Result<()> {
    let all =
        backups::list(backup_root(state)).map_err(|e| Error::io("cannot list the metadata backups", &e))?;
    let Some(newest) = all.first() else { return Ok(()) };
    let what = format!(
        "open: {} has no metadata, although a backup shows that it had metadata at {}",
        state.display(),
        newest.time()
    );
    Err(Error::new(Kind::Io, what))
}

/// Starts the backup worker. `state` is the node's first data directory.
pub(crate) fn start(node: &Arc<NodeState>, state: &Path) -> Result<Worker> {
    let mut work = BackupWorker {
        node: Arc::clone(node),
        state: state.to_owned(),
        last_sent: BTreeMap::new(),
        rewrites_before: 0,
    };
    Worker::start("backups", move |stop| {
        let mut next_check = Instant::now() + FIRST_CHECK_DELAY;
        let mut pause_end = Instant::now();
        while stop.sleep(PERIOD) {
            let is_requested = work.node.backup.swap(false, Ordering::Relaxed);
            let started = Instant::now();
            let is_scheduled = started >= next_check;
            let has_recoded = started >= pause_end && work.rewrites() != work.rewrites_before;
            if !(is_requested || is_scheduled || has_recoded) {
                continue;
            }
            let done = work.round(is_requested, is_scheduled, stop);
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, RETRY);
            let pause = if done.is_ok() { pause } else { RETRY };
            pause_end = Instant::now() + pause;
            if is_requested || is_scheduled {
                next_check = Instant::now() + pause.max(CHECK_INTERVAL);
            }
            if let Some(e) = done.err().filter(|_| !stop.is_set()) {
                work.node.events.add("backup", &format!("cannot back up the metadata: {e}"));
            }
        }
    })
}

struct BackupWorker {
    node: Arc<NodeState>,
    state: PathBuf,
    /// For each node, the newest backup that the node has stored or rejected. That backup is not sent to the
    /// node again.
    last_sent: BTreeMap<NodeId, Backup>,
    /// The value of [`Self::rewrites`] before the last round.
    rewrites_before: u64,
}

impl BackupWorker {
    /// Returns a number that grows when recoding or packing frees stripes that the newest backup refers to, although their
    /// files have not changed. That calls for a new backup.
    fn rewrites(&self) -> u64 {
        self.node.stripes.recoding.progress().bytes
            + self.node.packing.outdated_backups.load(Ordering::Relaxed)
    }

    /// Creates a backup if one is due, was requested or must follow recoding, then sends the newest backup to the nodes that lack
    /// it.
    fn round(&mut self, is_requested: bool, is_scheduled: bool, stop: &Stop) -> Result<()> {
        if !self.node.db.has_lease() {
            return Ok(());
        }
        let state = self.state.clone();
        let list = move |_: &_| {
            backups::list(backup_root(&state)).map_err(|e| Error::io("cannot list the metadata backups", &e))
        };
        let all = run_detached(stop, list)?;
        let rewrites = self.rewrites();
        let is_outdated = rewrites != self.rewrites_before && !all.is_empty();
        let is_new = is_requested || is_outdated || (is_scheduled && backups::is_due(&all, self.next()?));
        let newest = if is_new { Some(self.create(stop)?) } else { all.first().copied() };
        self.rewrites_before = rewrites;
        let Some(backup) = newest else { return Ok(()) };
        let mut count = 0;
        for other in &*self.node.stripes.pool.nodes().all() {
            let id = other.client.node();
            if !other.accepts_shards() || self.last_sent.get(&id) == Some(&backup) {
                continue;
            }
            match self.send_with_base(other, backup, stop) {
                Err(e) if stop.is_set() => return Err(e),
                // Sending the backup timed out. Skip this node for now, and try again in the next round.
                Err(e) if e.kind() == Kind::TimedOut => continue,
                // The node rejected the backup. Its disk is full, or it runs a kosfs version that does not
                // support backups. Skip the node until there is a newer backup.
                Err(e) if e.kind() != Kind::Exists => {
                    self.node
                        .events
                        .add("backup", &format!("cannot store the metadata backup on another node: {e}"));
                }
                _ => count += 1,
            }
            self.last_sent.insert(id, backup);
        }
        if is_new {
            let path = backup.path(backup_root(&self.state));
            let others = if count > 0 { format!("; copied to {count} nodes") } else { String::new() };
            self.node
                .events
                .add("backup", &format!("the metadata is backed up in {}{others}", path.display()));
        }
        Ok(())
    }

    /// Returns the identifier for a new backup. It consists of the last commit's sequence number and the
    /// current time.
    fn next(&self) -> Result<Backup> {
        Ok(Backup { seq: read::state(&*self.node.db)?.seq.0, taken: now().secs })
    }

    fn create(&self, stop: &Stop) -> Result<Backup> {
        // Flush the mounts first, or recently written files would be empty in the backup. If a mount does not
        // respond, a backup without its buffered writes is still better than none.
        if let Some(Err(e)) = self.node.snapshots.flush.get().map(|flush| flush()) {
            kos_types::log!(
                "fabricd: the backup omits the buffered writes of a mount that could not flush: {e}"
            );
        }
        let mut backed_up = self.node.packing.backed_up();
        let (db, state, backup) = (Arc::clone(&self.node.db), self.state.clone(), self.next()?);
        *backed_up = kos_types::Seq(backup.seq);
        let written = run_detached(stop, move |token| write(&db, &state, backup, token));
        // The backup may also contain any commit that was made while it was written.
        *backed_up = kos_types::Seq(self.next()?.seq);
        match written {
            Err(e) if e.kind() != Kind::Exists => Err(e),
            // `Exists` is not a failure: the same backup may have been requested twice.
            _ => Ok(backup),
        }
    }

    /// Sends a backup. If it is incremental, first sends its base, unless the node already has it.
    fn send_with_base(&self, to: &RemoteNode, backup: Backup, stop: &Stop) -> Result<()> {
        let state = self.state.clone();
        let base = run_detached(stop, move |_| {
            backups::base_of(&backup.path(backup_root(&state)))
                .map_err(|e| Error::io("cannot read the metadata backup", &e))
        })?;
        if let Some(base) = base {
            // Ask with an empty chunk, which the node rejects if it has the base.
            match to.client.backup(BackupChunk { backup: base, at: 0, is_last: false }, &[], CHUNK_TIMEOUT) {
                Err(e) if e.kind() == Kind::Exists => {}
                asked => asked.and_then(|()| self.send(to, base, stop))?,
            }
        }
        self.send(to, backup, stop)
    }

    fn send(&self, to: &RemoteNode, backup: Backup, stop: &Stop) -> Result<()> {
        let mut at = 0;
        loop {
            let state = self.state.clone();
            let (bytes, is_last) = run_detached(stop, move |_| {
                let path = backup.path(backup_root(&state));
                read_chunk(&path, at).map_err(|e| Error::io(&path.display().to_string(), &e))
            })?;
            to.client.backup(BackupChunk { backup, at, is_last }, &bytes, CHUNK_TIMEOUT)?;
            if is_last {
                return Ok(());
            }
            at += bytes.len() as u64;
        }
    }
}

/// Reads one chunk of a backup file, starting at the given offset. The chunk has as many bytes as fit in one
/// network message. The returned flag is true for the file's last chunk.
fn read_chunk(path: &Path, at: u64) -> io::Result<(Vec<u8>, bool)> {
    let file = File::open(path)?;
    let left = file.metadata()?.len().saturating_sub(at);
    let mut bytes = vec![0; left.min(DATA_BYTES_MAX as u64) as usize];
    file.read_exact_at(&mut bytes, at)?;
    Ok((bytes, left <= DATA_BYTES_MAX as u64))
}

/// Writes an incremental backup if there is a suitable base, and a full backup otherwise.
fn write(db: &MetadataStore, state: &Path, backup: Backup, token: &Weak<()>) -> Result<()> {
    let (root, files) = (backup_root(state), cluster_files_to_back_up(state)?);
    let check_cancelled = || if token.strong_count() > 0 { Ok(()) } else { Err(shutdown_error()) };
    let new_file = || {
        let mut at = 0;
        move |bytes: &[u8], is_last| {
            check_cancelled()?;
            backups::put(root, BackupChunk { backup, at, is_last }, bytes)?;
            at += bytes.len() as u64;
            Ok(())
        }
    };
    if let Some(base) = backups::choose_base(root, backup).transpose() {
        let written = base.map_err(|e| Error::io("cannot read the previous backups", &e)).and_then(|base| {
            backup::write_incremental(db, &files, (base, &base.path(root)), check_cancelled, new_file())
        });
        match written {
            Err(e) if !matches!(e.kind(), Kind::Exists | Kind::NoSpace | Kind::TimedOut) => {
                kos_types::log!("fabricd: {e}; making a full backup instead of an incremental one");
            }
            written => return written,
        }
    }
    backup::write(db, &files, new_file())
}

/// Returns the names and contents of the cluster configuration files to include in a backup. Another machine
/// needs them, along with the metadata, to restore the cluster. A standalone node has no such files.
fn cluster_files_to_back_up(state: &Path) -> Result<Vec<Pair>> {
    if MemberList::load(state)?.members.is_empty() {
        return Ok(Vec::new());
    }
    let read = || match fs::read(state.join(RAFT_STATE_FILE)) {
        Ok(record) => Ok(vec![
            (cluster_files::CLUSTER_FILES.into(), cluster_files::pack_for_replicas(state)?),
            (RAFT_STATE_FILE.into(), record),
        ]),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Ok(vec![(cluster_files::CLUSTER_FILES.into(), cluster_files::pack(state)?)])
        }
        Err(e) => Err(e),
    };
    read().map_err(|e| Error::io("backup: cannot read the cluster's files", &e))
}

fn shutdown_error() -> Error {
    Error::new(Kind::TimedOut, "backup: the node is stopping")
}

/// Runs a closure that does disk I/O, and waits for its result. The closure runs on a detached thread, so
/// that a hung disk cannot block shutdown.
///
/// The closure's argument is a cancellation token. The closure should stop once `Weak::upgrade` fails on that
/// token.
fn run_detached<T: Send + 'static>(
    stop: &Stop,
    act: impl FnOnce(&Weak<()>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (token, (sender, done)) = (Arc::new(()), mpsc::channel());
    let weak = Arc::downgrade(&token);
    // The send fails only after shutdown, when the result is no longer needed.
    let run = move || drop(sender.send(act(&weak)));
    thread::Builder::new()
        .name("backup".into())
        .spawn(run)
        .map_err(|e| Error::io("cannot start the backup thread", &e))?;
    while !stop.is_set() {
        match done.recv_timeout(PERIOD) {
            Ok(done) => return done,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Error::new(Kind::Io, "the backup thread panicked"));
            }
        }
    }
    drop(token);
    // Give the thread time to exit: it uses the metadata store, which is closed next.
    drop(done.recv_timeout(SHUTDOWN_TIMEOUT));
    Err(shutdown_error())
}
