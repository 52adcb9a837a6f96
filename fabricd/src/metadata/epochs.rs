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
/// The maximum length of a mirror's list of epoch IDs. A new ID is added whenever the set of in-sync mirrors
/// changes. When the list is full, the oldest ID is dropped.
///
/// If a mirror is offline for more epochs than this, its latest ID is no longer in the other mirrors' lists.
/// It is then treated as diverged, rather than merely out of date.
const EPOCHS_MAX: usize = 1024;

/// The contents of a metadata mirror's epoch file. An epoch is a period during which the set of in-sync
/// mirrors stays the same. The file lists the epochs in which this mirror was in sync.
///
/// If a database has no epoch file, it is assumed to be complete, but older than any database that has one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Epochs {
    /// The random IDs of the epochs that this mirror took part in, oldest first. An epoch is a period in
    /// which the set of in-sync mirrors stays the same.
    pub(crate) all: Vec<u64>,
    /// A correction for this database's RocksDB sequence numbers. Mirrors with the same contents can have
    /// different sequence numbers. Adding each mirror's offset makes the numbers comparable.
    pub(crate) offset: i64,
    /// The number of databases that were in sync when this file was written, including the primary.
    pub(crate) copies: u32,
    /// True while the mirror is still being created, and is therefore unusable.
    pub(crate) unfinished: bool,
    /// The election term of the leader that wrote the database.
    ///
    /// This field, `voters` and `before` belong to the replication protocol that older releases use. They are
    /// read only when a cluster is migrated from that protocol to Raft.
    #[serde(default)]
    pub(crate) life: u64,
    /// The nodes that could vote in leader elections before the cluster was migrated to Raft.
    #[serde(default)]
    pub(crate) voters: Vec<u16>,
    /// The previous voters, if a change of voters was in progress.
    #[serde(default)]
    pub(crate) before: Vec<u16>,
}

/// Deletes the epoch file. The database is then treated as a complete database that has no mirrors.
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

    /// Returns true if the other mirror has not diverged from this one. The other mirror may still be behind.
    /// The test is whether its latest epoch ID appears in this mirror's list of epoch IDs.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.all.last().is_none_or(|last| self.all.contains(last))
    }

    /// Converts this database's sequence number into a position that is comparable across mirrors.
    pub(crate) const fn position(&self, changes: u64) -> u64 {
        changes.wrapping_add_signed(self.offset)
    }
}
