//! Tracks which metadata mirrors are up to date. An *epoch* is a period in which the set of in-sync mirrors
//! stays the same. Whenever that set changes, each mirror in the new set appends the same random epoch ID to
//! its list. Comparing two lists then shows whether one mirror is merely stale, or whether the mirrors have
//! diverged.

use std::fs;
use std::io;
use std::path::Path;

use kos_types::{Error, Result, atomic_file, ignore_not_found};
use serde::{Deserialize, Serialize};

/// The epoch file. It is stored in the database directory, so that it moves with the database.
const NAME: &str = "KOSFS-EPOCHS";
/// The number of recent epochs retained. A mirror that has missed more is treated as diverged.
const EPOCHS_MAX: usize = 1024;

/// The list of epochs that one metadata mirror took part in, stored in a file. An epoch is a period with an
/// unchanged set of in-sync mirrors. A database without this file counts as complete, and as older than any
/// database that has the file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Epochs {
    /// The random IDs of the epochs that this mirror took part in, oldest first.
    pub(crate) all: Vec<u64>,
    /// The value to add to this database's RocksDB sequence number to get a position that is comparable
    /// across mirrors.
    pub(crate) offset: i64,
    /// The number of databases in the newest epoch, including the primary.
    pub(crate) copies: u32,
    /// True while the mirror is still being created, and is therefore unusable.
    pub(crate) unfinished: bool,
    /// The term of the pre-Raft leader that wrote the database. Only the migration to Raft reads this field and the next two.
    #[serde(default)]
    pub(crate) life: u64,
    /// The nodes that could elect a pre-Raft leader.
    #[serde(default)]
    pub(crate) voters: Vec<u16>,
    /// The previous voters, if a change of voters was in progress.
    #[serde(default)]
    pub(crate) before: Vec<u16>,
}

/// Deletes the epoch file, so that the database counts as complete and without mirrors.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(dir.join(NAME)))
}

impl Epochs {
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>> {
        let bytes = match fs::read(dir.join(NAME)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|e| Error::io("metadata: epochs", &e))?,
        };
        let read = serde_json::from_slice(&bytes).map_err(io::Error::from);
        read.map(Some).map_err(|e| Error::io("metadata: epochs", &e))
    }

    /// Serializes the epochs as JSON.
    pub(crate) fn to_text(&self) -> Result<String> {
        serde_json::to_string(self).map_err(|e| Error::io("metadata: epochs", &e.into()))
    }

    pub(crate) fn from_text(text: &str) -> Result<Self> {
        serde_json::from_str(text).map_err(|e| Error::io("metadata: epochs", &e.into()))
    }

    /// Durably writes the epoch file in `dir`.
    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        let text = self.to_text()?;
        atomic_file::write(dir, NAME, text).map_err(|e| Error::io("metadata: epochs", &e))
    }

    /// Returns these epochs with `epoch` appended.
    pub(crate) fn next(&self, epoch: u64) -> Self {
        let mut all = self.all.clone();
        all.push(epoch);
        all.drain(..all.len().saturating_sub(EPOCHS_MAX));
        Self { all, ..self.clone() }
    }

    /// Whether this mirror took part in the latest epoch of `other`. If so, `other` is equally recent or
    /// stale, but has not diverged.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.all.last().is_none_or(|last| self.all.contains(last))
    }

    /// Converts this database's sequence number into a position that is comparable across mirrors.
    pub(crate) const fn position(&self, changes: u64) -> u64 {
        changes.wrapping_add_signed(self.offset)
    }
}
