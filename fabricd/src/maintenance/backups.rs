//! A backup of the tables each hour, and the newest one brought to each node that keeps shards.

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
use kos_rpc::backups::{self, Backup, BackupPiece};
use kos_rpc::limits::DATA_BYTES_MAX;
use kos_rpc::{Cluster, site};
use kos_types::state_files::RECORD;
use kos_types::{Error, Kind, NodeId, Result};

use crate::committer::{NodeState, now};
use crate::metadata::backup;
use crate::metadata::db::Db;
use crate::storage::nodes::OtherNode;
use crate::sync::thread::{Stop, Worker};

/// Between two looks at whether somebody has asked for one.
const PERIOD: Duration = Duration::from_millis(250);
/// Between two looks at whether one is due, and from the start to the first.
const LOOK: Duration = Duration::from_mins(1);
const FIRST_LOOK: Duration = Duration::from_mins(5);
/// After one that could not be made.
const RETRY: Duration = Duration::from_mins(10);
/// For a node to take a piece.
const PIECE_LIMIT: Duration = Duration::from_secs(10);
/// For what works on the disk to notice the end.
const END_LIMIT: Duration = Duration::from_secs(2);

/// The state directory that has the backups of a node with this one: that of the machine, where it lies in that.
fn home(state: &Path) -> &Path {
    state
        .parent()
        .filter(|machine| state.ends_with(site::COPY) && machine.join(site::JOINED).exists())
        .unwrap_or(state)
}

/// A backup shows that there were files: new tables would have all nodes free their shards.
pub(crate) fn refuse_new_tables(state: &Path) -> Result<()> {
    let all = backups::list(home(state)).map_err(|e| Error::io("cannot list the metadata backups", &e))?;
    let Some(newest) = all.first() else { return Ok(()) };
    let what = format!(
        "open: {} has no metadata, although a backup shows that it had metadata at {}",
        state.display(),
        newest.time()
    );
    Err(Error::new(Kind::Io, what))
}

/// Of the node with this first state directory.
pub(crate) fn start(node: &Arc<NodeState>, state: &Path) -> Result<Worker> {
    let mut work = Work { node: Arc::clone(node), state: state.to_owned(), given: BTreeMap::new() };
    Worker::start("backups", move |stop| {
        let mut look = Instant::now() + FIRST_LOOK;
        while stop.sleep(PERIOD) {
            let is_asked = work.node.backup.swap(false, Ordering::Relaxed);
            if !is_asked && Instant::now() < look {
                continue;
            }
            let done = work.round(is_asked, stop);
            look = Instant::now() + if done.is_ok() { LOOK } else { RETRY };
            if let Some(e) = done.err().filter(|_| !stop.is_set()) {
                work.node.events.add("backup", &format!("cannot back up the metadata: {e}"));
            }
        }
    })
}

struct Work {
    node: Arc<NodeState>,
    state: PathBuf,
    /// The last one that each node has, or has refused.
    given: BTreeMap<NodeId, Backup>,
}

impl Work {
    /// Make one where it is due, and bring the newest one to those who lack it.
    fn round(&mut self, is_asked: bool, stop: &Stop) -> Result<()> {
        if !self.node.db.leads() {
            return Ok(());
        }
        let state = self.state.clone();
        let list = move |_: &_| {
            backups::list(home(&state)).map_err(|e| Error::io("cannot list the metadata backups", &e))
        };
        let all = apart(stop, list)?;
        let is_new = is_asked || backups::is_due(&all, self.next()?);
        let backup = match all.first() {
            Some(newest) if !is_new => *newest,
            _ => self.make(stop)?,
        };
        let mut count = 0;
        for other in self.node.stripes.tiers().nodes.all() {
            let id = other.client.node();
            if !other.takes_shards() || self.given.get(&id) == Some(&backup) {
                continue;
            }
            match self.send(other, backup, stop) {
                Err(e) if stop.is_set() => return Err(e),
                // With the next look.
                Err(e) if e.kind() == Kind::TimedOut => continue,
                // Its disk is full, or its program an earlier one: it is offered the next.
                Err(e) if e.kind() != Kind::Exists => {
                    self.node
                        .events
                        .add("backup", &format!("cannot store the metadata backup on another node: {e}"));
                }
                _ => count += 1,
            }
            self.given.insert(id, backup);
        }
        if is_new {
            let path = backup.path(home(&self.state));
            let others = if count > 0 { format!("; copied to {count} nodes") } else { String::new() };
            self.node
                .events
                .add("backup", &format!("the metadata is backed up in {}{others}", path.display()));
        }
        Ok(())
    }

    /// The one that would be made now.
    fn next(&self) -> Result<Backup> {
        Ok(Backup { seq: read::state(&*self.node.db)?.seq.0, taken: now().secs })
    }

    fn make(&self, stop: &Stop) -> Result<Backup> {
        // Else files that were just written are empty in it. One that lacks what a silent mount has is better than none.
        if let Some(Err(e)) = self.node.snapshots.flush.get().map(|flush| flush()) {
            kos_types::log!(
                "fabricd: the backup omits the buffered writes of a mount that could not flush: {e}"
            );
        }
        let (db, state, backup) = (Arc::clone(&self.node.db), self.state.clone(), self.next()?);
        match apart(stop, move |wanted| write(&db, &state, backup, wanted)) {
            Err(e) if e.kind() != Kind::Exists => Err(e),
            // The same one may have been asked for twice.
            _ => Ok(backup),
        }
    }

    fn send(&self, to: &OtherNode, backup: Backup, stop: &Stop) -> Result<()> {
        let mut at = 0;
        loop {
            let state = self.state.clone();
            let (bytes, is_last) = apart(stop, move |_| {
                let path = backup.path(home(&state));
                piece(&path, at).map_err(|e| Error::io(&path.display().to_string(), &e))
            })?;
            to.client.backup(BackupPiece { backup, at, is_last }, &bytes, PIECE_LIMIT)?;
            if is_last {
                return Ok(());
            }
            at += bytes.len() as u64;
        }
    }
}

/// The bytes of a file from this one on, as many as go with a message, and whether they are its last.
fn piece(path: &Path, at: u64) -> io::Result<(Vec<u8>, bool)> {
    let file = File::open(path)?;
    let left = file.metadata()?.len().saturating_sub(at);
    let mut bytes = vec![0; left.min(DATA_BYTES_MAX as u64) as usize];
    file.read_exact_at(&mut bytes, at)?;
    Ok((bytes, left <= DATA_BYTES_MAX as u64))
}

fn write(db: &Db, state: &Path, backup: Backup, wanted: &Weak<()>) -> Result<()> {
    let mut at = 0;
    backup::write(db, &files(state)?, |bytes, is_last| {
        wanted.upgrade().ok_or_else(ends)?;
        backups::put(home(state), BackupPiece { backup, at, is_last }, bytes)?;
        at += bytes.len() as u64;
        Ok(())
    })
}

/// What another machine needs beside the tables to go on from them, by the names that it has there.
fn files(state: &Path) -> Result<Vec<Pair>> {
    if Cluster::of(state)?.members.is_empty() {
        return Ok(Vec::new());
    }
    let read = || match fs::read(state.join(RECORD)) {
        Ok(record) => Ok(vec![(site::SITE.into(), site::pack_for_others(state)?), (RECORD.into(), record)]),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(vec![(site::SITE.into(), site::pack(state)?)]),
        Err(e) => Err(e),
    };
    read().map_err(|e| Error::io("backup: cannot read the cluster's files", &e))
}

fn ends() -> Error {
    Error::new(Kind::TimedOut, "backup: the node is stopping")
}

/// Do what may hang with a disk in a thread that the node's end does not wait for. It is wanted as long as its argument lives.
fn apart<T: Send + 'static>(
    stop: &Stop,
    act: impl FnOnce(&Weak<()>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (wanted, (tell, done)) = (Arc::new(()), mpsc::channel());
    let weak = Arc::downgrade(&wanted);
    // Nobody listens to one that comes after the end.
    let run = move || drop(tell.send(act(&weak)));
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
    drop(wanted);
    // It has the tables open, which are closed next.
    drop(done.recv_timeout(END_LIMIT));
    Err(ends())
}
