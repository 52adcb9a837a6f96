//! The additional nodes of `kos up --nodes`. Node N keeps its data in `nodes/N` below the machine's data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kos_types::NodeId;
use kos_types::mounts::disk_of;

use crate::statedir::cluster_files::JOINED;

pub const DIR: &str = "nodes";

/// Returns the additional nodes below the data directory `state`, with their own data directories.
///
/// # Errors
/// If the directory cannot be read.
pub fn list(state: &Path) -> io::Result<BTreeMap<NodeId, PathBuf>> {
    let entries = match fs::read_dir(state.join(DIR)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let numbered =
        |entry: &fs::DirEntry| Some((NodeId(entry.file_name().to_str()?.parse().ok()?), entry.path()));
    Ok(entries.iter().filter_map(numbered).collect())
}

/// Returns the machine's data directory, given the data directory of any of its nodes.
#[must_use]
pub fn machine_dir(state: &Path) -> &Path {
    let above = state.parent().filter(|parent| parent.ends_with(DIR)).and_then(Path::parent);
    above.filter(|main| main.join(JOINED).exists()).unwrap_or(state)
}

/// Returns the device of each node's data directory, if the machine runs several nodes. `state` is the data directory
/// of any of them.
///
/// # Errors
/// If the machine's data directory cannot be read.
pub fn devices(state: &Path) -> io::Result<BTreeMap<NodeId, u64>> {
    let main = machine_dir(state);
    let mut nodes = list(main)?;
    if !nodes.is_empty() {
        nodes.insert(NodeId::FIRST, main.to_owned());
    }
    // A node whose directory is unreadable reports that itself when it starts.
    Ok(nodes.into_iter().filter_map(|(node, dir)| Some((node, disk_of(&dir).ok()?))).collect())
}

/// Returns this machine's nodes that share a filesystem with an earlier node. A metadata replica on such a node would
/// cost time and survive no further disk failure.
///
/// # Errors
/// As [`devices`].
pub fn on_shared_devices(state: &Path) -> io::Result<BTreeSet<NodeId>> {
    let mut seen = BTreeSet::new();
    Ok(devices(state)?
        .into_iter()
        .filter(|&(_, device)| !seen.insert(device))
        .map(|(node, _)| node)
        .collect())
}
