//! Converts a standalone node into a cluster member. Its database, which holds both the metadata and the
//! shard index, is split into a metadata replica and a separate shard index.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use kos_core::{Tables as _, keys, read};
use kos_rpc::site;
use kos_types::state_files::TABLES;
use kos_types::{Error, Pin, Result, gone};

use crate::metadata;
use crate::metadata::recent::Change;
use crate::node::Options;
use crate::storage::location::TierId;
use crate::storage::shards;

/// The number of index records per database write.
const AT_ONCE: usize = 8192;

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Performs a pending conversion, or resumes an interrupted one. `mark` is the record that identifies the new
/// database as a shard index.
pub(super) fn run(options: &Options, mark: Change) -> Result<()> {
    let failed = |e: io::Error| Error::io("cannot create the metadata replica", &e);
    let Some(state) = options.state.first() else { return Ok(()) };
    let copy = state.join(site::COPY);
    if !copy.join(site::BEGINS).exists() {
        return Ok(());
    }
    let (own, moved) = (state.join(TABLES), copy.join(TABLES));
    if !moved.exists() {
        fs::rename(&own, &moved).and_then(|()| sync(&copy)).and_then(|()| sync(state)).map_err(failed)?;
    }
    // The epochs of the old mirrors are no longer needed: this database is complete, and the cluster state
    // tracks the replicas from now on.
    metadata::forget_epochs(&moved).map_err(failed)?;
    if own.exists() {
        return Ok(());
    }
    // Delete the metadata mirrors on the other disks. They are no longer updated, and could later be mistaken
    // for current metadata.
    for other in super::index::listed(options)?.others() {
        if let Err(e) = gone(fs::remove_dir_all(other.dir.join(TABLES))) {
            kos_types::log!("fabricd: {}: cannot delete an old metadata mirror: {e}", other.dir.display());
        }
    }
    let draft = state.join("index");
    match fs::remove_dir_all(&draft) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed(e)),
        _ => fs::create_dir(&draft).map_err(failed)?,
    }
    let open = |dir: &Path| metadata::open(&[dir.to_owned()], false, |_| ());
    let (from, to) = (Arc::new(open(&copy)?), open(&draft)?);
    let all = shards::all(&from)?;
    for some in all.chunks(AT_ONCE) {
        let record = |&(id, index, spot): &shards::Indexed| {
            let is_pinned = spot.tier == TierId::Memory
                && read::stripe(&*from, id)?.is_some_and(|stripe| stripe.policy.pin == Pin::Ram);
            Ok((shards::key(id, index), if is_pinned { spot.encode_pinned() } else { spot.encode() }))
        };
        to.write(some.iter().map(record).collect::<Result<Vec<_>>>()?)?;
    }
    to.write([mark])?;
    to.sync_alone()?;
    to.close();
    debug_assert!(from.get(keys::STATE)?.is_some(), "the metadata stays where it was moved");
    drop((from, to));
    fs::rename(draft.join(TABLES), &own).and_then(|()| sync(state)).map_err(failed)?;
    fs::remove_dir_all(&draft).map_err(failed)
}
