//! What Raft must not forget: votes, entries, and the record up to which they were applied. It is one small file, written whole and
//! synced before anybody is answered.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kos_types::state_files::RECORD;
use kos_types::{lock, whole_file};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::checksum;
use crate::messages::{LogEntry, LogId, SnapshotMeta, Types, Vote};

/// What is in it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Kept {
    vote: Option<Vote>,
    #[serde(default)]
    committed: Option<LogId>,
    /// The last entry that is there no more.
    purged: Option<LogId>,
    pub(crate) entries: BTreeMap<u64, LogEntry>,
    /// The record, and the last entry in it.
    pub(crate) record: Option<(SnapshotMeta, String)>,
}

/// The file.
#[derive(Clone)]
pub(crate) struct Log {
    dir: PathBuf,
    kept: Arc<Mutex<Kept>>,
    /// Held by whoever writes, and taken before that.
    writing: Arc<Mutex<()>>,
}

fn parse(bytes: &[u8]) -> Result<Kept, String> {
    if !checksum::is_intact(bytes) {
        return Err("its checksum does not match".to_owned());
    }
    serde_json::from_slice(bytes).map_err(|e| e.to_string())
}

/// The file is not replaced by an empty one, because a machine that forgets its vote could vote twice in one term.
fn damaged(dir: &Path, why: &str) -> io::Error {
    let path = dir.join(RECORD);
    let advice = "remove this machine with `kos forget` on another machine, then join it again";
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged ({why}): {advice}", path.display()))
}

impl Log {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let kept = match fs::read(dir.join(RECORD)) {
            Ok(bytes) => parse(&bytes).map_err(|why| damaged(dir, &why))?,
            Err(e) if e.kind() == ErrorKind::NotFound => Kept::default(),
            Err(e) => return Err(e),
        };
        Ok(Self { dir: dir.to_owned(), kept: Arc::new(Mutex::new(kept)), writing: Arc::default() })
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Kept) -> T) -> T {
        change(&mut lock(&self.kept))
    }

    /// All that was changed so far is on disk when this returns.
    fn write(&self) -> io::Result<()> {
        let _one = lock(&self.writing);
        let text = serde_json::to_vec(&*lock(&self.kept))?;
        whole_file::write(&self.dir, RECORD, checksum::append(text))
    }

    /// The same, where the disk may take long.
    async fn save(&self) -> io::Result<()> {
        let own = self.clone();
        spawn_blocking(move || own.write()).await.map_err(io::Error::other)?
    }

    /// Have a later write bring what is applied: until then it is applied again.
    pub(crate) fn save_soon(&self) {
        let own = self.clone();
        spawn_blocking(move || {
            if let Err(e) = own.write() {
                kos_types::log!("kos-raft: the record: {e}; its entries are applied again");
            }
        });
    }
}

/// Whether a machine takes part, or listens, with what is in this directory.
#[must_use]
pub fn is_there(dir: &Path) -> bool {
    dir.join(RECORD).exists()
}

/// Have a machine that takes no part now begin to listen, as one that knows of no cluster.
///
/// # Errors
/// `Io`.
pub fn forget(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    Log { dir: dir.to_owned(), kept: Arc::default(), writing: Arc::default() }.write()
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        Ok(lock(&self.kept).entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.kept).vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let kept = lock(&self.kept);
        let last = kept.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: kept.purged, last_log_id: last.or(kept.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.change(|kept| kept.vote = Some(*vote));
        self.save().await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // It is written with whatever comes next: without, whoever leads says it.
        self.change(|kept| kept.committed = committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(lock(&self.kept).committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.change(|kept| kept.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry))));
        let own = self.clone();
        spawn_blocking(move || flushed.io_completed(own.write()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let next = last.map_or(0, |last| last.index + 1);
        self.change(|kept| drop(kept.entries.split_off(&next)));
        self.save().await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.change(|kept| {
            kept.entries = kept.entries.split_off(&(upto.index + 1));
            kept.purged = Some(upto);
        });
        self.save().await
    }
}
