//! Examines a replica that was on a disk which was lost for a while and has returned.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kos_types::state_files::{METADATA_DIR, RETURNED_DRAFT, RETURNED_PREFIX};
use kos_types::{Error, Result, ignore_not_found};

use crate::follower::BOOT_ID_FILE;
use crate::lineage::{ABANDONED, was_abandoned};
use crate::{OfflineReplica, ReplicaDb, resync, set_aside};

fn failed(e: io::Error) -> Error {
    Error::io("take over the replica of a returned disk", &e)
}

impl OfflineReplica<'_> {
    /// Uses each returned replica if the machine has no other. Otherwise sets it aside if it may hold acknowledged
    /// changes that the machine's replica lacks, and deletes it if not.
    ///
    /// # Errors
    /// `Io`; the next call continues.
    pub fn absorb_returned(&self) -> Result<()> {
        let mut found: Vec<(u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(self.dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let version =
                entry.file_name().to_str().and_then(|name| name.strip_prefix(RETURNED_PREFIX)?.parse().ok());
            found.extend(version.map(|version| (version, entry.path())));
        }
        // The newest replica is the one to use.
        found.sort_unstable();
        found.iter().rev().try_for_each(|(_, returned)| self.absorb(returned))
    }

    fn absorb(&self, returned: &Path) -> Result<()> {
        OfflineReplica { dir: returned, ..*self }.absorb_returned()?;
        set_aside::move_all(returned, self.dir).map_err(failed)?;
        let (old, own) = (resync::recover_db_dir(returned)?, resync::recover_db_dir(self.dir)?);
        if old.try_exists().map_err(failed)? {
            let history =
                ReplicaDb::open(&own, self.options).and_then(|db| Ok((db.history()?, db.lineage()?)));
            match (ReplicaDb::last_change_in(&old, self.options), history) {
                (Ok(_), Ok((Some(history), _))) if history.last().number == 0 => {
                    self.reinstate(&old).map_err(failed)?;
                }
                (Ok(last), Ok((Some(history), lineage))) if !was_abandoned(last, (&history, lineage)) => {}
                _ => drop(set_aside::replica(self.dir, &old, ABANDONED).map_err(failed)?),
            }
        }
        // A partly deleted database must not be examined again.
        let discarded = self.dir.join(RETURNED_DRAFT);
        ignore_not_found(fs::remove_dir_all(&discarded))
            .and_then(|()| File::open(self.dir)?.sync_all())
            .and_then(|()| fs::rename(returned, &discarded))
            .and_then(|()| fs::remove_dir_all(&discarded))
            .map_err(failed)
    }

    /// Replaces the machine's empty database with `old`.
    fn reinstate(&self, old: &Path) -> io::Result<()> {
        let own = self.dir.join(METADATA_DIR);
        // The failure of the disk may have lost changes that were not synced.
        ignore_not_found(fs::remove_file(self.dir.join(BOOT_ID_FILE)))?;
        File::open(self.dir)?.sync_all()?;
        rustix::fs::renameat_with(
            rustix::fs::CWD,
            old,
            rustix::fs::CWD,
            &own,
            rustix::fs::RenameFlags::EXCHANGE,
        )?;
        kos_types::log!("kos-replication: using the metadata replica of a disk that has returned");
        Ok(())
    }
}
