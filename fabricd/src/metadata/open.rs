//! Opens a node's metadata: the newest mirror becomes the primary, and the other mirrors of its epoch catch
//! up with it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kos_rpc::ShardClient;
use kos_store::disk_queue::DiskQueues;
use kos_types::state_files::TABLES;
use kos_types::{Error, Kind, Result, patience};

use super::catch_up::catch_up;
use super::choose::{Copy, newest};
use super::copies::Copies;
use super::db::Db;
use super::election::Recovery;
use super::epochs::Epochs;
use super::found::{Found, look};
use super::replica::{CopiedTables, Replica};
use super::{far, salvage};

/// The timeout for inspecting one of several metadata directories. It allows for a disk that has to spin up.
const LOOK_LIMIT: Duration = Duration::from_secs(30);

/// Returns the metadata directory inside each of the given data directories.
pub(crate) fn dirs(state: &[PathBuf]) -> Vec<PathBuf> {
    state.iter().map(|state| state.join(TABLES)).collect()
}

/// Opens the newest metadata in the data directories `state`, or creates a database in the first. `others`
/// are nodes that may have replicas, and `recovery` is set when taking over from a replica. Anomalies are
/// reported to `say`.
///
/// # Errors
/// `Io` if synced changes are missing and `accepts_loss` is not set, `Busy` without a quorum, or `Stale` if
/// another machine is the leader.
pub(crate) fn open(
    state: &[PathBuf],
    (others, recovery): (&[Arc<ShardClient>], Option<Recovery>),
    accepts_loss: bool,
    say: impl Fn(&str),
) -> Result<Db> {
    let dirs = dirs(state);
    let mut found = look_at(&dirs)?;
    let copies: Vec<Option<Copy>> = found.iter().map(|found| Some(found.as_ref()?.copy.clone())).collect();
    let far = if accepts_loss { Vec::new() } else { far::look(others) };
    let Some(at) = newest(&copies, accepts_loss)? else {
        let own = dirs.first().cloned().unwrap_or_default();
        if let Some(found) = far.first() {
            let (own, node) = (own.display(), found.client.node().0);
            let what = format!(
                "metadata: {own} has no metadata, but node {node} has a replica; \
                 run `kos recover` on that machine"
            );
            return Err(Error::new(Kind::Io, what));
        }
        return Db::open(&own, Copies::new(own.clone(), Epochs::default(), Vec::new(), (Vec::new(), true)));
    };
    let (own, mut epochs) =
        (&dirs[at], copies[at].as_ref().map(|copy| copy.epochs.clone()).unwrap_or_default());
    let position = copies[at].as_ref().and_then(|copy| copy.position.clone().ok());
    let fetch = |position| match far::fetch(&far, own, (&epochs, position)) {
        // A takeover can ignore the failure, because changes that only the other replicas have were never
        // acknowledged.
        Err(_) if recovery.is_some() => Ok(false),
        fetched => fetched,
    };
    if position.map_or(Ok(false), fetch)? {
        say("metadata changes that this machine lost in a power failure were restored from another machine");
        return open(state, (others, recovery), accepts_loss, say);
    }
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
    let (mut replicas, mut witnesses) = (Vec::new(), Vec::new());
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
        let resumed = far::resume(far, (own, newest), &mut epochs, recovery)?;
        replicas.extend(resumed.replicas.into_iter().map(|(replica, offset)| (Arc::new(replica), offset)));
        witnesses = resumed.witnesses;
    }
    drop(tables);
    if accepts_loss {
        salvage::mend(own, &say)?;
    }
    let whole = 1 + replicas.len() as u32;
    let has_far = !witnesses.is_empty() || replicas.iter().any(|(replica, _)| replica.node.is_some());
    let changed =
        epochs.copies > whole || recovery.is_some() || has_far || (accepts_loss && epochs.copies > 0);
    let copies = Copies::new(own.clone(), epochs, replicas, (witnesses, recovery.is_none()));
    if changed {
        copies.begin_epoch()?;
    }
    if copies.is_cut_off() {
        return Err(Error::new(Kind::Busy, far::ALONE));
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
