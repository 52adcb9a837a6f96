//! The copy of a node's identity in each additional data directory: its keys, its membership and its settings.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_types::state_files::{CLUSTER_FILES, LEARNER_MARKER, NEW_CLUSTER, RAFT_STATE_FILE};
use kos_types::{atomic_file, ignore_not_found};

use super::redirects::FORMER_DIRS;
use super::survey::on_each;
use crate::protocol::message::{decode, encode};
use crate::statedir::cluster_files::{self, DRAINED, JOINED, REPLACED, REPLICA_DIR};
use crate::statedir::disks::{Disks, IDENTITY_COPY, LIST, PRIMARY_LINK, remove_entry};
use crate::statedir::{hint_files, local_nodes, members, tls_files};

/// The files and directories of a first data directory that make up the node's identity.
const ENTRIES: [&str; 18] = [
    tls_files::DIR,
    JOINED,
    members::FILE,
    DRAINED,
    REPLACED,
    NEW_CLUSTER,
    FORMER_DIRS,
    hint_files::LEADER_FILE,
    hint_files::NODES_FILE,
    "web",
    "rack",
    "tier-ram",
    "job-hardware.json",
    "drained-gpus",
    "failure-timeout",
    "shard-transport",
    "made-mount-dir",
    "closed-mount-dir",
];

/// How long [`refresh_all`] waits for a disk.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Each file's path below the data directory, and its contents.
type Files = Vec<(String, Vec<u8>)>;

fn raft_state() -> String {
    format!("{REPLICA_DIR}/{RAFT_STATE_FILE}")
}

fn collect(first: &Path, name: String, files: &mut Files) -> io::Result<()> {
    match fs::read(first.join(&name)) {
        Ok(bytes) => files.push((name, bytes)),
        Err(e) if e.kind() == io::ErrorKind::IsADirectory => {
            let entries = fs::read_dir(first.join(&name))?.collect::<io::Result<Vec<_>>>()?;
            let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
            let mut names: Vec<_> =
                names.filter(|name| Path::new(name).extension() != Some("new".as_ref())).collect();
            names.sort_unstable();
            names.iter().try_for_each(|below| collect(first, format!("{name}/{below}"), files))?;
        }
        Err(e) => ignore_not_found(Err(e))?,
    }
    Ok(())
}

/// Brings the copy in the data directory `other` up to date.
///
/// # Errors
/// If `first` cannot be read completely. The previous copy then stays.
pub fn refresh(first: &Path, other: &Path) -> io::Result<()> {
    if !other.join(PRIMARY_LINK).try_exists()? {
        return Ok(());
    }
    // The additional nodes of `kos up --nodes` are inside the first directory, so nothing can replace it.
    if !local_nodes::list(first)?.is_empty() {
        return ignore_not_found(fs::remove_file(other.join(IDENTITY_COPY)));
    }
    // Without the lock, a slow caller could overwrite a newer copy.
    let guard = fs::File::open(other.join(cluster_files::MARKER))?;
    guard.lock()?;
    let mut files = Files::new();
    let mut names = ENTRIES
        .map(str::to_owned)
        .into_iter()
        .chain([raft_state(), format!("{REPLICA_DIR}/{CLUSTER_FILES}")]);
    // If the disk is unmounted meanwhile, the files only seem to be gone.
    fs::metadata(first.join(LIST))?;
    names.try_for_each(|name| collect(first, name, &mut files))?;
    fs::metadata(first.join(LIST))?;
    let packed = encode(&files).map_err(io::Error::other)?;
    if fs::read(other.join(IDENTITY_COPY)).is_ok_and(|stored| stored == packed) {
        return Ok(());
    }
    atomic_file::write(other, IDENTITY_COPY, packed)
}

/// Brings the copies in all other data directories up to date. Returns the directories that fail or do not answer.
///
/// # Errors
/// If the disk list cannot be read.
pub fn refresh_all(first: &Path) -> io::Result<Vec<PathBuf>> {
    let list = Disks::read(first)?;
    let mut others: Vec<_> = list.iter().flat_map(Disks::secondaries).map(|disk| disk.dir.clone()).collect();
    let first = first.to_owned();
    let done = on_each(others.clone(), REFRESH_TIMEOUT, move |other| refresh(&first, other).ok())?;
    others.retain(|dir| !done.contains_key(dir));
    Ok(others)
}

/// Unpacks the copy in `dir`, if there is one. A cluster member becomes a learner, because the copy of its Raft state
/// may lack its latest vote.
pub(super) fn install(dir: &Path) -> io::Result<()> {
    let files: Files = match fs::read(dir.join(IDENTITY_COPY)) {
        Ok(packed) => decode(&packed).map_err(io::Error::other)?,
        Err(e) => return ignore_not_found(Err(e)),
    };
    remove(dir)?;
    if files.iter().any(|(name, _)| *name == raft_state()) {
        remove_entry(&dir.join(REPLICA_DIR))?;
        atomic_file::write(&dir.join(REPLICA_DIR), LEARNER_MARKER, b"")?;
    }
    files.iter().try_for_each(|(name, bytes)| cluster_files::write_below(dir, name, bytes))
}

/// Deletes the identity from a directory that is not the first data directory.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    ENTRIES.iter().try_for_each(|name| remove_entry(&dir.join(name)))
}
