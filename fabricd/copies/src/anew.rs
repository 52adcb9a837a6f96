//! The file operations of a resync, which replaces a replica with a RocksDB checkpoint of another replica.
//!
//! The checkpoint is downloaded next to the existing replica, and is renamed into place only when it is
//! complete.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use kos_types::state_files::TABLES;
use kos_types::{Error, NodeId, Result, gone};

use crate::messages::DATA_BYTES;

/// Directory names for the replica that is being downloaded (`NEW`) and the replica that it replaces (`OLD`).
const NEW: &str = "meta.new";
const OLD: &str = "meta.old";
/// Checkpoints that other machines download, one subdirectory for each machine: several may resync at once.
const GIVEN: &str = "meta.given";

fn failed(e: &io::Error) -> Error {
    Error::io("metadata: resync the replica", e)
}

fn clear(dir: &Path) -> io::Result<()> {
    gone(fs::remove_dir_all(dir))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Returns the path of the replica's database in `dir`, after completing or discarding a resync that a crash
/// interrupted.
pub(crate) fn tables(dir: &Path) -> Result<PathBuf> {
    let tables = dir.join(TABLES);
    let settle = || {
        fs::create_dir_all(dir)?;
        // The crash came between the two renames of the swap. The swap starts only after the download is
        // complete, so finishing it is safe.
        if !tables.exists() && dir.join(OLD).exists() && dir.join(NEW).exists() {
            fs::rename(dir.join(NEW), &tables)?;
            sync(dir)?;
        }
        [NEW, GIVEN].into_iter().try_for_each(|name| clear(&dir.join(name)))
    };
    settle().map_err(|e| failed(&e))?;
    Ok(tables)
}

/// The directory of a replica that was downloaded and is not in use yet.
pub(crate) fn downloaded(dir: &Path) -> PathBuf {
    dir.join(NEW)
}

/// Renames a database that has no replication history to `OLD`, so that an empty replica can take its place.
/// The old database is retained until the new replica has data.
pub(crate) fn set_aside(dir: &Path) -> Result<()> {
    let set_aside = || {
        clear(&dir.join(OLD))?;
        fs::rename(dir.join(TABLES), dir.join(OLD))?;
        sync(dir)
    };
    set_aside().map_err(|e| failed(&e))
}

/// Deletes the previous database (`OLD`), which a newer replica has replaced.
pub(crate) fn forget_old(dir: &Path) -> Result<()> {
    clear(&dir.join(OLD)).map_err(|e| failed(&e))
}

fn checkpoint(dir: &Path, receiver: NodeId) -> PathBuf {
    dir.join(GIVEN).join(receiver.name())
}

/// Deletes any earlier checkpoint made for `receiver`, and returns the path at which to create a new
/// checkpoint.
pub(crate) fn make_room_to_give(dir: &Path, receiver: NodeId) -> Result<PathBuf> {
    let given = checkpoint(dir, receiver);
    clear(&given).and_then(|()| fs::create_dir_all(dir.join(GIVEN))).map_err(|e| failed(&e))?;
    Ok(given)
}

/// Lists the names and sizes of the files in the checkpoint made for `receiver`.
pub(crate) fn given(dir: &Path, receiver: NodeId) -> Result<Vec<(String, u64)>> {
    let list = || {
        let files = fs::read_dir(checkpoint(dir, receiver))?.map(|entry| {
            let entry = entry?;
            Ok((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()))
        });
        files.collect::<io::Result<Vec<_>>>()
    };
    list().map_err(|e| failed(&e))
}

/// Rejects a file name that could lead out of its directory. The names come from other machines.
fn is_name(name: &str) -> io::Result<&str> {
    if name.contains('/') || name.starts_with('.') {
        return Err(io::Error::new(ErrorKind::InvalidInput, "invalid name of a metadata file"));
    }
    Ok(name)
}

/// Reads up to `DATA_BYTES` at offset `at` from a file of the checkpoint made for `receiver`.
pub(crate) fn piece(dir: &Path, receiver: NodeId, name: &str, at: u64) -> Result<Vec<u8>> {
    let read = || {
        let file = File::open(checkpoint(dir, receiver).join(is_name(name)?))?;
        let mut piece = vec![0; (file.metadata()?.len().saturating_sub(at)).min(DATA_BYTES as u64) as usize];
        file.read_exact_at(&mut piece, at)?;
        Ok(piece)
    };
    read().map_err(|e: io::Error| failed(&e))
}

/// Downloads `files` into the directory `NEW`, syncs them, and returns that directory. `fetch` returns the
/// chunk of a file that starts at the given offset.
pub(crate) fn write(
    dir: &Path,
    files: &[(String, u64)],
    fetch: impl Fn(&str, u64) -> Result<Vec<u8>>,
) -> Result<PathBuf> {
    let new = dir.join(NEW);
    clear(&new).and_then(|()| fs::create_dir(&new)).map_err(|e| failed(&e))?;
    for (name, len) in files {
        let mut file = is_name(name).and_then(|name| File::create(new.join(name))).map_err(|e| failed(&e))?;
        let mut at = 0;
        while at < *len {
            let piece = fetch(name, at)?;
            if piece.is_empty() {
                return Err(failed(&ErrorKind::UnexpectedEof.into()));
            }
            file.write_all(&piece).map_err(|e| failed(&e))?;
            at += piece.len() as u64;
        }
        file.sync_all().map_err(|e| failed(&e))?;
    }
    sync(&new).and_then(|()| sync(dir)).map_err(|e| failed(&e))?;
    Ok(new)
}

/// Replaces the current database, which must be closed, with the downloaded replica. If a `reason` is given,
/// the old database is set aside for rescue; otherwise it is deleted.
pub(crate) fn exchange(dir: &Path, reason: Option<&str>) -> Result<()> {
    let exchange = || {
        if dir.join(TABLES).exists() {
            clear(&dir.join(OLD))?;
            if let Some(reason) = reason {
                // After a crash, this directory tells `tables` that the new replica is complete.
                fs::create_dir(dir.join(OLD))?;
                crate::set_aside::replica(dir, &dir.join(TABLES), reason)?;
            } else {
                fs::rename(dir.join(TABLES), dir.join(OLD))?;
            }
        }
        fs::rename(dir.join(NEW), dir.join(TABLES))?;
        sync(dir)?;
        clear(&dir.join(OLD))
    };
    exchange().map_err(|e: io::Error| failed(&e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_resync_leaves_the_first_ones_checkpoint_in_place() {
        let dir = tempfile::tempdir().expect("a directory");
        for receiver in [NodeId(2), NodeId(3)] {
            let checkpoint = make_room_to_give(dir.path(), receiver).expect("makes room");
            fs::create_dir(&checkpoint)
                .and_then(|()| fs::write(checkpoint.join("1.sst"), receiver.name()))
                .expect("writes");
        }
        assert_eq!(given(dir.path(), NodeId(2)), Ok(vec![("1.sst".to_owned(), 6)]));
        assert_eq!(piece(dir.path(), NodeId(2), "1.sst", 0), Ok(b"node-2".to_vec()));
    }
}
