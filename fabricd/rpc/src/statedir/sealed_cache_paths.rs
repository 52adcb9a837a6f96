//! The file layout of a node's cache of sealed (immutable) files. Mounts on the same machine read this cache
//! directly.
//!
//! Each cached copy is a file in the memory tier. While the node is loading a copy, it also keeps a progress
//! file. It sets the progress file's length to the number of bytes loaded so far.

use std::path::{Path, PathBuf};

use kos_types::{Ino, Seal, Seq};

/// The cache directory, relative to the data directory.
const DIR: &str = "ram/near";
/// The file extension of a sealed file's cached copy while the node is still filling it with data.
const LOADING: &str = "new";
const PROGRESS: &str = "at";

/// Returns the directory in which a node caches sealed (immutable) files. The argument is the node's data
/// directory.
#[must_use]
pub fn dir(state: &Path) -> PathBuf {
    state.join(DIR)
}

fn name(seal: Seal) -> String {
    format!("{}-{}", seal.ino.0, seal.since.0)
}

/// Returns the path of a fully loaded cache entry.
#[must_use]
pub fn complete_path(dir: &Path, seal: Seal) -> PathBuf {
    dir.join(name(seal))
}

/// Returns the path of a sealed file's cached copy while the node is still loading it. The copy has its final
/// length from the start.
#[must_use]
pub fn loading_path(dir: &Path, seal: Seal) -> PathBuf {
    dir.join(name(seal)).with_extension(LOADING)
}

/// Returns the path of the file that tracks how much of a sealed file has been cached. The node sets this
/// progress file's length to the number of bytes loaded so far.
#[must_use]
pub fn progress_path(dir: &Path, seal: Seal) -> PathBuf {
    dir.join(name(seal)).with_extension(PROGRESS)
}

/// Parses the file name of a fully loaded cache entry. Returns `None` for any other file.
#[must_use]
pub fn seal_of(name: &str) -> Option<Seal> {
    let (ino, since) = name.split_once('-')?;
    Some(Seal { ino: Ino(ino.parse().ok()?), since: Seq(since.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_paths_derive_from_seal() {
        let (dir, seal) = (dir(Path::new("/state")), Seal { ino: Ino(7), since: Seq(99) });
        let names = [complete_path(&dir, seal), loading_path(&dir, seal), progress_path(&dir, seal)];
        assert_eq!(
            names.each_ref().map(|name| name.to_str()),
            [Some("/state/ram/near/7-99"), Some("/state/ram/near/7-99.new"), Some("/state/ram/near/7-99.at")]
        );
        let seals =
            names.map(|name| seal_of(name.file_name().and_then(|name| name.to_str()).expect("a name")));
        assert_eq!(seals, [Some(seal), None, None]);
    }
}
