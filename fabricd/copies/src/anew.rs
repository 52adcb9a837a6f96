//! A copy is made anew from the files of another one, beside what is there.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use kos_types::state_files::TABLES;
use kos_types::{Error, NodeId, Result, gone};

use crate::messages::DATA_BYTES;

/// Those that are being made, and those that were replaced.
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

/// Where the tables are. What an earlier process left unfinished is gone, or in its place.
pub(crate) fn tables(dir: &Path) -> Result<PathBuf> {
    let tables = dir.join(TABLES);
    let settle = || {
        fs::create_dir_all(dir)?;
        // The new ones were whole when the old ones made way.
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

/// Tables of no known history make way for others. They stay until those are whole.
pub(crate) fn set_aside(dir: &Path) -> Result<()> {
    let set_aside = || {
        clear(&dir.join(OLD))?;
        fs::rename(dir.join(TABLES), dir.join(OLD))?;
        sync(dir)
    };
    set_aside().map_err(|e| failed(&e))
}

/// What those were that others have taken the place of.
pub(crate) fn forget_old(dir: &Path) -> Result<()> {
    clear(&dir.join(OLD)).map_err(|e| failed(&e))
}

fn checkpoint(dir: &Path, receiver: NodeId) -> PathBuf {
    dir.join(GIVEN).join(receiver.name())
}

/// Make room for files that others ask for.
pub(crate) fn make_room_to_give(dir: &Path, receiver: NodeId) -> Result<PathBuf> {
    let given = checkpoint(dir, receiver);
    clear(&given).and_then(|()| fs::create_dir_all(dir.join(GIVEN))).map_err(|e| failed(&e))?;
    Ok(given)
}

/// The names and lengths of those files.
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

/// Other machines say which.
fn is_name(name: &str) -> io::Result<&str> {
    if name.contains('/') || name.starts_with('.') {
        return Err(io::Error::new(ErrorKind::InvalidInput, "invalid name of a metadata file"));
    }
    Ok(name)
}

/// A part of one, from this byte on.
pub(crate) fn piece(dir: &Path, receiver: NodeId, name: &str, at: u64) -> Result<Vec<u8>> {
    let read = || {
        let file = File::open(checkpoint(dir, receiver).join(is_name(name)?))?;
        let mut piece = vec![0; (file.metadata()?.len().saturating_sub(at)).min(DATA_BYTES as u64) as usize];
        file.read_exact_at(&mut piece, at)?;
        Ok(piece)
    };
    read().map_err(|e: io::Error| failed(&e))
}

/// Write files beside the tables, and sync them; `fetch` gets a part of one.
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

/// Have the new ones take the place of the old ones, which nobody has open. With a `reason`, the old ones are set aside.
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
