//! Opens a node's metadata. The newest mirror becomes the primary database. The other mirrors that were in
//! sync then replay any changes that they missed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kos_store::disk_queue::DiskQueues;
use kos_types::state_files::METADATA_DIR;
use kos_types::{Result, scaled_timeout};

use super::catch_up::catch_up;
use super::choose::{MirrorCandidate, newest};
use super::db::MetadataStore;
use super::epochs::Epochs;
use super::inspect::{InspectedMirror, inspect};
use super::mirror::{Mirror, MirrorDb};
use super::mirrors::{MirrorSet, new_epoch};
use super::salvage;

/// The timeout for inspecting one of several metadata directories. It allows for a disk that has to spin up.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the metadata directory inside each of the given data directories.
pub(crate) fn dirs(state: &[PathBuf]) -> Vec<PathBuf> {
    state.iter().map(|state| state.join(METADATA_DIR)).collect()
}

/// Opens the most up-to-date metadata database in these data directories. If there is none, creates a
/// database in the first directory. Anything unusual is reported through the callback.
///
/// # Errors
/// `Io` if opening would lose synced changes and `accepts_loss` is false.
pub(crate) fn open(state: &[PathBuf], accepts_loss: bool, report: impl Fn(&str)) -> Result<MetadataStore> {
    let dirs = dirs(state);
    let mut found = inspect_all(&dirs)?;
    let copies: Vec<Option<MirrorCandidate>> =
        found.iter().map(|found| Some(found.as_ref()?.candidate.clone())).collect();
    let Some(at) = newest(&copies, accepts_loss)? else {
        let primary = dirs.first().cloned().unwrap_or_default();
        return MetadataStore::open(&primary, MirrorSet::new(primary.clone(), Epochs::default(), Vec::new()));
    };
    let (primary, mut epochs) =
        (&dirs[at], copies[at].as_ref().map(|mirror| mirror.epochs.clone()).unwrap_or_default());
    for (dir, mirror) in dirs.iter().zip(&copies).filter(|(dir, _)| *dir != primary) {
        match mirror {
            Some(MirrorCandidate { position: Err(e), .. }) => {
                let what = e.step().trim_start_matches("metadata: ");
                report(&format!("{what}; continuing with {}", primary.display()));
            }
            None if epochs.copies > 1 => {
                report(&format!("{} has no metadata; continuing with {}", dir.display(), primary.display()));
            }
            _ => {}
        }
    }
    let tables = found[at].take().and_then(|found| found.db);
    // Close the read-only handles, because the mirrors are about to be opened for writing.
    drop(found);
    let mut replicas = Vec::new();
    if let Some(newest) = tables.as_ref().filter(|_| !accepts_loss) {
        let is_as_new = |mirror: &&MirrorCandidate| {
            mirror.dir != *primary
                && mirror.position.is_ok()
                && !mirror.epochs.unfinished
                && mirror.epochs.all == epochs.all
        };
        for mirror in copies.iter().flatten().filter(is_as_new).filter(|_| !epochs.all.is_empty()) {
            let caught_up = MirrorDb::open(&mirror.dir).and_then(|mut tables| {
                let last = tables.last_sequence();
                catch_up(&mut tables, (&mirror.epochs, last), newest, &epochs)
            });
            match caught_up {
                Ok(Some(_)) => {
                    replicas.push((Arc::new(Mirror::open(&mirror.dir, true)?), mirror.epochs.offset));
                }
                Ok(None) => {}
                Err(e) => report(&format!("the metadata mirror in {}: {e}", mirror.dir.display())),
            }
        }
    }
    drop(tables);
    if accepts_loss {
        // The primary database may have lost its epoch file, which records its history. If another mirror's
        // history extends the primary's, adopt it. That mirror then counts as out of date, rather than as
        // diverged.
        for other in copies.iter().flatten().map(|mirror| &mirror.epochs) {
            if !epochs.covers(other) && other.covers(&epochs) {
                epochs = other.clone();
            }
        }
        if !epochs.all.is_empty() {
            epochs = epochs.next(new_epoch()?);
        }
        salvage::salvage(primary, &epochs, &report)?;
    }
    let whole = 1 + replicas.len() as u32;
    let changed = epochs.copies > whole || (accepts_loss && epochs.copies > 0);
    let copies = MirrorSet::new(primary.clone(), epochs, replicas);
    if changed {
        copies.begin_epoch()?;
    }
    MetadataStore::open(primary, copies)
}

/// Inspects all metadata directories in parallel.
///
/// If there are several directories, each inspection has a timeout, because a disk may hang. A directory that
/// times out is treated as empty, as long as another directory has metadata. Otherwise the timeout is
/// returned as an error.
fn inspect_all(dirs: &[PathBuf]) -> Result<Vec<Option<InspectedMirror>>> {
    if let [only] = dirs {
        return Ok(vec![inspect(only.clone())]);
    }
    let ask = |dir: &PathBuf| {
        let (dir, queues) = (dir.clone(), DiskQueues::new("metadata"));
        queues.reads.submit(move || inspect(dir), drop)
    };
    let pending: Vec<_> = dirs.iter().map(ask).collect();
    let (mut found, mut stalled) = (Vec::new(), Ok(()));
    for pending in pending {
        found.push(pending?.wait_for(scaled_timeout(INSPECT_TIMEOUT)).unwrap_or_else(|e| {
            stalled = Err(e);
            None
        }));
    }
    if found.iter().all(Option::is_none) {
        stalled?;
    }
    Ok(found)
}

/// Describes the mirror that `open` would choose, and changes nothing.
pub(crate) fn newest_mirror(state: &[PathBuf], accepts_loss: bool) -> Result<Option<MirrorCandidate>> {
    let mut mirrors: Vec<_> =
        inspect_all(&dirs(state))?.into_iter().map(|found| Some(found?.candidate)).collect();
    Ok(newest(&mirrors, accepts_loss)?.and_then(|at| mirrors.swap_remove(at)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kos_core::record::StateRecord;
    use kos_core::{MetadataRead as _, keys, read};
    use kos_types::{Cred, Seq, Time};

    use super::*;

    /// Creates two data directories. The first holds the primary database, at commit number 99. The second
    /// holds an outdated mirror, which lacks that commit.
    fn with_stale_mirror(root: &tempfile::TempDir) -> [PathBuf; 2] {
        let state = ["a", "b"].map(|name| root.path().join(name));
        state.iter().for_each(|dir| fs::create_dir(dir).expect("creates"));
        let (db, mirror) = (open(&state, false, |_| ()).expect("opens"), state[1].join(METADATA_DIR));
        db.write(kos_core::initialise_for(Time::default(), Cred { uid: 0, gid: 0 })).expect("writes");
        assert_eq!(db.create_mirror(&mirror, || true), Ok(true));
        assert_eq!(db.leave(&mirror, "it is draining"), Ok(true));
        let record = StateRecord { seq: Seq(99), ..read::state(&db).expect("a state") };
        db.write([(keys::STATE.to_vec(), Some(record.encode()))]).expect("writes");
        db.close();
        state
    }

    #[test]
    fn mirror_that_a_crash_left_ahead_can_still_be_drained() {
        let root = tempfile::tempdir().expect("a directory");
        let state = with_stale_mirror(&root);
        let [first, second] = state.clone().map(|dir| dir.join(METADATA_DIR));
        let db = open(&state, false, |_| ()).expect("opens");
        assert_eq!(db.create_mirror(&second, || true), Ok(true));
        db.close();
        drop(db);
        let mut batch = rocksdb::WriteBatch::default();
        batch.put(b"key", b"only the mirror has this");
        MirrorDb::open(&second)
            .and_then(|mut db| db.write(&[batch.data().to_vec()]).and_then(|_| db.sync()))
            .expect("writes");
        let db = open(&state, false, |_| ()).expect("opens");
        assert_eq!((db.dir(), db.in_sync_copies()), (second.clone(), vec![first.clone()]));
        assert_eq!((db.leave(&second, "it is draining"), db.dir()), (Ok(true), first));
        assert!(db.get(b"key").expect("reads").is_some());
    }

    #[test]
    fn drained_primary_waits_until_the_outdated_copy_is_resynced() {
        let root = tempfile::tempdir().expect("a directory");
        let state = with_stale_mirror(&root);
        let [newer, outdated] = state.clone().map(|dir| dir.join(METADATA_DIR));
        let db = open(&state, false, |_| ()).expect("opens");
        assert_eq!(db.leave(&newer, "it is draining"), Ok(false));
        assert_eq!(db.create_mirror(&outdated, || true), Ok(true));
        assert_eq!((db.leave(&newer, "it is draining"), db.dir()), (Ok(true), outdated));
        assert_eq!(read::state(&db).expect("a state").seq, Seq(99));
    }

    #[test]
    fn stale_mirror_does_not_replace_one_that_lost_its_epoch_file() {
        for is_deleted in [false, true] {
            let root = tempfile::tempdir().expect("a directory");
            let state = with_stale_mirror(&root);
            let file = state[0].join("meta/KOSFS-EPOCHS");
            if is_deleted { fs::remove_file(file) } else { fs::write(file, "?") }.expect("damages it");
            assert!(open(&state, false, |_| ()).is_err_and(|e| e.step().contains("has the newest changes")));
            for accepts_loss in [true, false] {
                let db = open(&state, accepts_loss, |_| ()).expect("opens");
                assert_eq!(read::state(&db).expect("a state").seq, Seq(99));
            }
        }
    }

    #[test]
    fn mirror_is_not_wiped_if_its_source_is_damaged() {
        let root = tempfile::tempdir().expect("a directory");
        let state = with_stale_mirror(&root);
        let [primary, mirror] = state.clone().map(|dir| dir.join(METADATA_DIR));
        for path in fs::read_dir(primary).expect("lists").map(|entry| entry.expect("an entry").path()) {
            if path.extension().is_some_and(|extension| extension == "sst") {
                let mut bytes = fs::read(&path).expect("reads");
                bytes[10] ^= 4;
                fs::write(path, bytes).expect("writes");
            }
        }
        let (db, before) = (open(&state, false, |_| ()).expect("opens"), Epochs::read(&mirror));
        db.create_mirror(&mirror, || true).expect_err("the source is damaged");
        assert_eq!(Epochs::read(&mirror), before);
    }
}
