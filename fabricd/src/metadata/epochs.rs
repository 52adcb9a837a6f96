//! Epochs identify which metadata mirrors are up to date. Whenever the set of mirrors changes, the remaining
//! mirrors record a new random epoch. Comparing epoch lists then shows whether a mirror is merely stale, or
//! whether two mirrors have diverged.

use std::fs;
use std::io;
use std::path::Path;

use kos_types::{Error, Result, gone, whole_file};
use serde::{Deserialize, Serialize};

/// The epoch file. It is stored in the database directory, so that it moves with the database.
const NAME: &str = "KOSFS-EPOCHS";
/// The number of recent epochs retained. A mirror that has missed more is treated as diverged.
const EPOCHS_MAX: usize = 1024;

/// The epoch file of one metadata mirror. A database without this file counts as complete, and as older than
/// any database that has the file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Epochs {
    /// The random IDs of the epochs that this mirror took part in, oldest first.
    pub(crate) all: Vec<u64>,
    /// Added to this database's RocksDB sequence number, gives a position that is comparable across mirrors.
    pub(crate) offset: i64,
    /// The number of databases in the newest epoch, including the primary.
    pub(crate) copies: u32,
    /// True while the mirror is still being created, and is therefore unusable.
    pub(crate) unfinished: bool,
    /// The leader's term under the older replication protocol. It increases when another machine takes over.
    #[serde(default)]
    pub(crate) life: u64,
    /// The nodes in the newest epoch, including the leader. Their quorum keeps both sides of a network
    /// partition from continuing.
    #[serde(default)]
    pub(crate) voters: Vec<u16>,
    /// The voters of the previous epoch. Their quorum is also required until half of them know the new epoch.
    #[serde(default)]
    pub(crate) before: Vec<u16>,
}

/// Returns the leader's node ID, which is encoded in the low 16 bits of its term.
pub(crate) const fn machine(life: u64) -> u16 {
    let node = life as u16;
    if node == 0 { 1 } else { node }
}

fn count(voters: &[u16], there: &[u16]) -> usize {
    voters.iter().filter(|voter| there.contains(voter)).count()
}

/// Deletes the epoch file, so that the database counts as complete and without mirrors.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    gone(fs::remove_file(dir.join(NAME)))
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

    pub(crate) fn of_text(text: &str) -> Result<Self> {
        serde_json::from_str(text).map_err(|e| Error::io("metadata: epochs", &e.into()))
    }

    /// Durably writes the epoch file in `dir`.
    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        let text = self.to_text()?;
        whole_file::write(dir, NAME, text).map_err(|e| Error::io("metadata: epochs", &e))
    }

    /// Returns these epochs with `epoch` appended.
    pub(crate) fn next(&self, epoch: u64) -> Self {
        let mut all = self.all.clone();
        all.push(epoch);
        all.drain(..all.len().saturating_sub(EPOCHS_MAX));
        Self { all, ..self.clone() }
    }

    /// Whether this mirror's history includes the latest epoch of `other`, so that `other` has not diverged
    /// from it.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.all.last().is_none_or(|last| self.all.contains(last))
    }

    /// Whether the current leader may continue with the reachable nodes `there`, which include itself. Half
    /// of the voters suffice, because the rest cannot form a majority.
    pub(crate) fn may_lead(&self, there: &[u16]) -> bool {
        self.sets().all(|voters| 2 * count(voters, there) >= voters.len())
    }

    /// Whether the reachable nodes `there` are a majority, which a new leader needs in order to take over.
    pub(crate) fn may_take_over(&self, there: &[u16]) -> bool {
        self.sets().all(|voters| voters.is_empty() || 2 * count(voters, there) > voters.len())
    }

    /// Whether `others`, which may not know of the migration to Raft, could elect a leader under the older
    /// protocol.
    pub(crate) fn is_endangered_by(&self, others: &[u16]) -> bool {
        !self.voters.is_empty() && self.may_take_over(others)
    }

    /// Whether the leader is the only voter.
    pub(crate) fn is_alone(&self) -> bool {
        self.sets().flatten().all(|voter| *voter == machine(self.life))
    }

    /// Whether the leader has stopped and left its role to the other voters.
    pub(crate) fn is_left(&self) -> bool {
        self.before.is_empty() && !self.voters.is_empty() && !self.voters.contains(&machine(self.life))
    }

    fn sets(&self) -> impl Iterator<Item = &Vec<u16>> {
        [&self.voters, &self.before].into_iter()
    }

    /// Returns the next epoch with new `voters`, in a joint state that still requires a quorum of the
    /// previous voters.
    pub(crate) fn joint(&self, epoch: u64, voters: Vec<u16>) -> Self {
        let before = if self.before.is_empty() { &self.voters } else { &self.before };
        Self { copies: voters.len() as u32, before: before.clone(), voters, ..self.next(epoch) }
    }

    /// Returns these epochs without the previous voters, once half of those know the new epoch.
    pub(crate) fn settled(&self) -> Self {
        Self { before: Vec::new(), ..self.clone() }
    }

    /// Converts this database's sequence number into a position that is comparable across mirrors.
    pub(crate) const fn position(&self, changes: u64) -> u64 {
        changes.wrapping_add_signed(self.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_sides_of_a_network_go_on() {
        for count in 1..=5_u16 {
            let epochs = Epochs { voters: (1..=count).collect(), ..Epochs::default() };
            for side in 0..1_u16 << count {
                let (with_first, without): (Vec<u16>, Vec<u16>) =
                    (1..=count).partition(|node| side >> (node - 1) & 1 == 1);
                if with_first.contains(&1) {
                    assert!(
                        !(epochs.may_lead(&with_first) && epochs.may_take_over(&without)),
                        "{with_first:?}"
                    );
                }
            }
            assert!(epochs.may_lead(&(1..=count).collect::<Vec<_>>()));
        }
        let three = Epochs { voters: vec![1, 2, 3], ..Epochs::default() };
        assert!(three.may_lead(&[1, 3]) && three.may_take_over(&[2, 3]) && !three.may_lead(&[1]));
        let left = three.joint(5, vec![2]);
        assert!(!left.is_left() && !left.may_take_over(&[2]), "the third one may not know");
        let left = left.settled();
        assert!(left.is_left() && left.may_take_over(&[2]));
        assert!(!left.is_alone() && !left.may_lead(&[1]), "the old leader needs its successor");
    }
}
