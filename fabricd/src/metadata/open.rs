//! Opens a node's metadata: the newest mirror becomes the primary, and the other mirrors of its epoch catch
//! up with it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kos_store::disk_queue::DiskQueues;
use kos_types::state_files::TABLES;
use kos_types::{Result, patience};

use super::catch_up::catch_up;
use super::choose::{Copy, newest};
use super::copies::Copies;
use super::db::Db;
use super::epochs::Epochs;
use super::found::{Found, look};
use super::replica::{CopiedTables, Replica};
use super::salvage;

/// The timeout for inspecting one of several metadata directories. It allows for a disk that has to spin up.
const LOOK_LIMIT: Duration = Duration::from_secs(30);

/// Returns the metadata directory inside each of the given data directories.
pub(crate) fn dirs(state: &[PathBuf]) -> Vec<PathBuf> {
    state.iter().map(|state| state.join(TABLES)).collect()
}

/// Opens the newest mirror in these data directories, or creates a database in the first directory. Anything
/// unusual is reported through the callback.
///
/// # Errors
/// `Io` if opening would lose synced changes and `accepts_loss` is false.
pub(crate) fn open(state: &[PathBuf], accepts_loss: bool, say: impl Fn(&str)) -> Result<Db> {
    let dirs = dirs(state);
    let mut found = look_at(&dirs)?;
    let copies: Vec<Option<Copy>> = found.iter().map(|found| Some(found.as_ref()?.copy.clone())).collect();
    let Some(at) = newest(&copies, accepts_loss)? else {
        let own = dirs.first().cloned().unwrap_or_default();
        return Db::open(&own, Copies::new(own.clone(), Epochs::default(), Vec::new()));
    };
    let (own, epochs) = (&dirs[at], copies[at].as_ref().map(|copy| copy.epochs.clone()).unwrap_or_default());
    for (dir, copy) in dirs.iter().zip(&copies).filter(|(dir, _)| *dir != own) {
        match copy {
            Some(Copy { position: Err(e), .. }) => {
                let what = e.step().trim_start_matches("metadata: ");
                say(&format!("{what}; continuing with {}", own.display()));
            }
            None if epochs.copies > 1 => {
                say(&format!("{} has no metadata; continuing with {}", dir.display(), own.display()));
            }
            _ => {}
        }
    }
    let tables = found[at].take().and_then(|found| found.tables);
    // Close the read-only handles, because the mirrors are about to be opened for writing.
    drop(found);
    let mut replicas = Vec::new();
    if let Some(newest) = tables.as_ref().filter(|_| !accepts_loss) {
        let is_as_new = |copy: &&Copy| {
            copy.dir != *own
                && copy.position.is_ok()
                && !copy.epochs.unfinished
                && copy.epochs.all == epochs.all
        };
        for copy in copies.iter().flatten().filter(is_as_new).filter(|_| !epochs.all.is_empty()) {
            let caught_up = CopiedTables::open(&copy.dir).and_then(|mut tables| {
                let last = tables.last();
                catch_up(&mut tables, (&copy.epochs, last), newest, &epochs)
            });
            match caught_up {
                Ok(Some(_)) => {
                    replicas.push((Arc::new(Replica::open(&copy.dir, true)?), copy.epochs.offset));
                }
                Ok(None) => {}
                Err(e) => say(&format!("the metadata mirror in {}: {e}", copy.dir.display())),
            }
        }
    }
    drop(tables);
    if accepts_loss {
        salvage::mend(own, &say)?;
    }
    let whole = 1 + replicas.len() as u32;
    let changed = epochs.copies > whole || (accepts_loss && epochs.copies > 0);
    let copies = Copies::new(own.clone(), epochs, replicas);
    if changed {
        copies.begin_epoch()?;
    }
    Db::open(own, copies)
}

/// Inspects all directories in parallel. If there are several, a directory whose disk hangs counts as empty,
/// unless no other has metadata.
fn look_at(dirs: &[PathBuf]) -> Result<Vec<Option<Found>>> {
    if let [only] = dirs {
        return Ok(vec![look(only.clone())]);
    }
    let ask = |dir: &PathBuf| {
        let (dir, queues) = (dir.clone(), DiskQueues::new("metadata"));
        queues.reads.ask(move || look(dir), drop)
    };
    let asked: Vec<_> = dirs.iter().map(ask).collect();
    let (mut found, mut silent) = (Vec::new(), Ok(()));
    for asked in asked {
        found.push(asked?.wait_for(patience(LOOK_LIMIT)).unwrap_or_else(|e| {
            silent = Err(e);
            None
        }));
    }
    if found.iter().all(Option::is_none) {
        silent?;
    }
    Ok(found)
}

/// Describes the mirror that `open` would choose, and changes nothing.
pub(crate) fn newest_mirror(state: &[PathBuf], accepts_loss: bool) -> Result<Option<Copy>> {
    let mut mirrors: Vec<_> = look_at(&dirs(state))?.into_iter().map(|found| Some(found?.copy)).collect();
    Ok(newest(&mirrors, accepts_loss)?.and_then(|at| mirrors.swap_remove(at)))
}
