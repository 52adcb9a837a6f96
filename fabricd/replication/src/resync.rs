//! The file operations of a resync, which replaces a replica with a RocksDB checkpoint of another replica.
//!
//! The checkpoint is downloaded next to the existing replica, and is renamed into place only when it is
//! complete.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, NodeId, Result, ignore_not_found};

use crate::messages::PAYLOAD_BYTES_MAX;

/// Directory names for the replica that is being downloaded (`NEW`) and the replica that it replaces (`OLD`).
const NEW: &str = "meta.new";
const OLD: &str = "meta.old";
/// The directory for the RocksDB checkpoints that other machines download during a resync. Each machine gets
/// its own subdirectory, because several machines may resync at once.
const CHECKPOINTS: &str = "meta.given";

fn resync_error(e: &io::Error) -> Error {
    Error::io("metadata: resync the replica", e)
}

fn clear(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(dir))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Completes or discards a resync that was interrupted by a crash, if there is one. Returns the path of the
/// replica's database in `dir`.
pub(crate) fn recover_db_dir(dir: &Path) -> Result<PathBuf> {
    let tables = dir.join(METADATA_DIR);
    let recover = || {
        fs::create_dir_all(dir)?;
        // Finish replacing the database if a crash interrupted that step. The replacement takes two renames.
        // The first moves the old database to the directory `OLD`. The second moves the downloaded database
        // from the directory `NEW` into place.
        //
        // If only the first rename happened, do the second now. This is safe, because the renames start only
        // after the download is complete.
        if !tables.exists() && dir.join(OLD).exists() && dir.join(NEW).exists() {
            fs::rename(dir.join(NEW), &tables)?;
            sync(dir)?;
        }
        [NEW, CHECKPOINTS].into_iter().try_for_each(|name| clear(&dir.join(name)))
    };
    recover().map_err(|e| resync_error(&e))?;
    Ok(tables)
}

/// The directory of a replica that was downloaded and is not in use yet.
pub(crate) fn download_dir(dir: &Path) -> PathBuf {
    dir.join(NEW)
}

/// Deletes a download that cannot be completed.
pub(crate) fn discard_download(dir: &Path) -> Result<()> {
    clear(&dir.join(NEW)).map_err(|e| resync_error(&e))
}

/// Moves the local database out of the way, so that an empty replica can take its place. This is for a
/// database that has never been replicated. The database is kept for `kos rescue`, because it may hold
/// changes that the cluster lacks.
pub(crate) fn retire_db(dir: &Path) -> Result<()> {
    let reason = "metadata from before this machine joined the current cluster";
    crate::set_aside::replica(dir, &dir.join(METADATA_DIR), reason).map(drop).map_err(|e| resync_error(&e))
}

/// Deletes the previous database (`OLD`), which a newer replica has replaced.
pub(crate) fn remove_old(dir: &Path) -> Result<()> {
    clear(&dir.join(OLD)).map_err(|e| resync_error(&e))
}

fn checkpoint_dir(dir: &Path, receiver: NodeId) -> PathBuf {
    dir.join(CHECKPOINTS).join(receiver.name())
}

/// Deletes any earlier checkpoint made for `receiver`, and returns the path at which to create a new
/// checkpoint.
pub(crate) fn prepare_checkpoint_dir(dir: &Path, receiver: NodeId) -> Result<PathBuf> {
    let path = checkpoint_dir(dir, receiver);
    clear(&path).and_then(|()| fs::create_dir_all(dir.join(CHECKPOINTS))).map_err(|e| resync_error(&e))?;
    Ok(path)
}

/// Deletes the checkpoint made for `receiver`, which would otherwise keep obsolete table files on disk.
pub(crate) fn delete_checkpoint(dir: &Path, receiver: NodeId) -> Result<()> {
    clear(&checkpoint_dir(dir, receiver)).map_err(|e| resync_error(&e))
}

/// Hashes one file of the checkpoint made for `receiver`.
pub(crate) fn hash_checkpoint_file(dir: &Path, receiver: NodeId, name: &str) -> Result<[u8; 32]> {
    validate_name(name)
        .and_then(|name| hash_file(&checkpoint_dir(dir, receiver).join(name)))
        .map_err(|e| resync_error(&e))
}

fn hash_file(path: &Path) -> io::Result<[u8; 32]> {
    Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize().into())
}

/// Lists the names and sizes of the files in the checkpoint made for `receiver`.
pub(crate) fn checkpoint_files(dir: &Path, receiver: NodeId) -> Result<Vec<(String, u64)>> {
    let list = || {
        let files = fs::read_dir(checkpoint_dir(dir, receiver))?.map(|entry| {
            let entry = entry?;
            Ok((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()))
        });
        files.collect::<io::Result<Vec<_>>>()
    };
    list().map_err(|e| resync_error(&e))
}

/// Rejects a file name that could lead out of its directory. The names come from other machines.
fn validate_name(name: &str) -> io::Result<&str> {
    if name.contains('/') || name.starts_with('.') {
        return Err(io::Error::new(ErrorKind::InvalidInput, "invalid name of a metadata file"));
    }
    Ok(name)
}

/// Reads one chunk of a checkpoint file, starting at offset `at`. The chunk has at most `PAYLOAD_BYTES_MAX`
/// bytes. `receiver` is the machine that is downloading the checkpoint.
pub(crate) fn read_chunk(dir: &Path, receiver: NodeId, name: &str, at: u64) -> Result<Vec<u8>> {
    let read = || {
        let file = File::open(checkpoint_dir(dir, receiver).join(validate_name(name)?))?;
        let mut chunk =
            vec![0; (file.metadata()?.len().saturating_sub(at)).min(PAYLOAD_BYTES_MAX as u64) as usize];
        file.read_exact_at(&mut chunk, at)?;
        Ok(chunk)
    };
    read().map_err(|e: io::Error| resync_error(&e))
}

/// Downloads the given files into a staging directory (`NEW`), syncs them, and returns that directory. Table
/// files that this machine already has are not downloaded again.
///
/// `hash` asks for the hash of a file. `fetch` downloads one chunk, given a file name and an offset.
pub(crate) fn download_files(
    dir: &Path,
    files: &[(String, u64)],
    hash: impl Fn(&str) -> Option<[u8; 32]>,
    fetch: impl Fn(&str, u64) -> Result<Vec<u8>>,
) -> Result<PathBuf> {
    let new = dir.join(NEW);
    remove_unlisted(&new, files).map_err(|e| resync_error(&e))?;
    for (name, len) in files {
        let path = new.join(validate_name(name).map_err(|e| resync_error(&e))?);
        if reuse_table(&dir.join(METADATA_DIR).join(name), &path, *len, || hash(name)) {
            continue;
        }
        // Never overwrite an existing file, because it may be a hard link into the current replica.
        let created = ignore_not_found(fs::remove_file(&path)).and_then(|()| File::create_new(&path));
        let mut file = created.map_err(|e| resync_error(&e))?;
        let mut at = 0;
        while at < *len {
            let chunk = fetch(name, at)?;
            if chunk.is_empty() {
                return Err(resync_error(&ErrorKind::UnexpectedEof.into()));
            }
            file.write_all(&chunk).map_err(|e| resync_error(&e))?;
            at += chunk.len() as u64;
        }
        file.sync_all().map_err(|e| resync_error(&e))?;
    }
    sync(&new).and_then(|()| sync(dir)).map_err(|e| resync_error(&e))?;
    Ok(new)
}

/// Creates the staging directory if necessary, and deletes everything in it that `files` does not list.
fn remove_unlisted(new: &Path, files: &[(String, u64)]) -> io::Result<()> {
    fs::create_dir_all(new)?;
    let listed: BTreeSet<_> = files.iter().map(|(name, _)| new.join(name)).collect();
    for entry in fs::read_dir(new)? {
        let path = entry?.path();
        if path.is_dir() {
            clear(&path)?;
        } else if !listed.contains(&path) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Tries to provide a table file at `staged` without downloading it. An interrupted download may have left it
/// there, or the current replica may have it at `current`. Table files never change, so a hard link is safe.
///
/// Replicas number their files independently, so only the hash proves that two files are equal.
fn reuse_table(current: &Path, staged: &Path, len: u64, hash: impl Fn() -> Option<[u8; 32]>) -> bool {
    let has_len = |path: &Path| fs::metadata(path).is_ok_and(|file| file.len() == len);
    staged.extension().is_some_and(|extension| extension == "sst")
        && (has_len(staged) || has_len(current) && fs::hard_link(current, staged).is_ok())
        && hash().is_some_and(|wanted| hash_file(staged).is_ok_and(|found| found == wanted))
        && sync(staged).is_ok()
}

/// Replaces the current database with the downloaded replica. The current database must be closed.
///
/// If `reason` is `None`, the old database is deleted. Otherwise it is kept for `kos rescue`, and the text
/// tells the user why.
pub(crate) fn swap_in_download(dir: &Path, reason: Option<&str>) -> Result<()> {
    let exchange = || {
        if dir.join(METADATA_DIR).exists() {
            clear(&dir.join(OLD))?;
            if let Some(reason) = reason {
                // Create an empty `OLD` directory as a marker. After a crash, `recover_db_dir` finishes the
                // swap only if `OLD` exists.
                fs::create_dir(dir.join(OLD))?;
                crate::set_aside::replica(dir, &dir.join(METADATA_DIR), reason)?;
            } else {
                fs::rename(dir.join(METADATA_DIR), dir.join(OLD))?;
            }
        }
        fs::rename(dir.join(NEW), dir.join(METADATA_DIR))?;
        sync(dir)?;
        clear(&dir.join(OLD))
    };
    exchange().map_err(|e: io::Error| resync_error(&e))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use kos_types::Kind;

    use super::*;

    #[test]
    fn a_second_resync_leaves_the_first_ones_checkpoint_in_place() {
        let dir = tempfile::tempdir().expect("a directory");
        for receiver in [NodeId(2), NodeId(3)] {
            let checkpoint = prepare_checkpoint_dir(dir.path(), receiver).expect("makes room");
            fs::create_dir(&checkpoint)
                .and_then(|()| fs::write(checkpoint.join("1.sst"), receiver.name()))
                .expect("writes");
        }
        assert_eq!(checkpoint_files(dir.path(), NodeId(2)), Ok(vec![("1.sst".to_owned(), 6)]));
        assert_eq!(read_chunk(dir.path(), NodeId(2), "1.sst", 0), Ok(b"node-2".to_vec()));
    }

    #[test]
    fn only_missing_and_different_files_are_downloaded() {
        let (root, node) = (tempfile::tempdir().expect("a directory"), NodeId(2));
        let [source, dir] = ["source", "receiver"].map(|name| root.path().join(name));
        let fill = |dir: PathBuf, files: &[(&str, &str)]| {
            fs::create_dir_all(&dir).expect("creates");
            files.iter().for_each(|(name, text)| fs::write(dir.join(name), text).expect("writes"));
        };
        let contains = |dir: PathBuf, files: &[(&str, &str)]| {
            fs::read_dir(&dir).expect("lists").count() == files.len()
                && files
                    .iter()
                    .all(|(name, text)| fs::read_to_string(dir.join(name)).expect("reads") == *text)
        };
        let wanted = [("1.sst", "same"), ("2.sst", "new"), ("3.sst", "missing"), ("4.log", "log")];
        let current = [("1.sst", "same"), ("2.sst", "old"), ("4.log", "log")];
        fill(checkpoint_dir(&source, node), &wanted);
        fill(dir.join(METADATA_DIR), &current);
        fill(dir.join(NEW), &[("9.log", "left over")]);
        let download = |has_hashes: bool, fails_at: &str| {
            let fetched = RefCell::new(Vec::new());
            let hash =
                |name: &str| has_hashes.then(|| hash_checkpoint_file(&source, node, name).expect("hashes"));
            let fetch = |name: &str, at| {
                if name == fails_at {
                    return Err(Error::new(Kind::TimedOut, "interrupted"));
                }
                fetched.borrow_mut().push(name.to_owned());
                read_chunk(&source, node, name, at)
            };
            let files = wanted.map(|(name, text)| (name.to_owned(), text.len() as u64));
            let is_complete =
                download_files(&dir, &files, hash, fetch).is_ok_and(|new| contains(new, &wanted));
            assert!(is_complete == fails_at.is_empty() && contains(dir.join(METADATA_DIR), &current));
            fetched.into_inner()
        };
        assert_eq!(download(true, "3.sst"), ["2.sst"]);
        assert_eq!(download(true, ""), ["3.sst", "4.log"]);
        assert_eq!(download(false, "").len(), 4);
    }
}
