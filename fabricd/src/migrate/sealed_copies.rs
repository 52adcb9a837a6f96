//! Adopts the cached copies of a standalone node of release 0.1.0, which names them `ram/copies/INODE`.
//!
//! Programs may be reading those copies during an upgrade, and their files must not be unsealed meanwhile. The
//! copies therefore get hard links in the current cache. The old names stay until the upgrade has succeeded.
//! A daemon creates them again when it hands its mount over, because that may be a rollback.

use std::path::Path;
use std::{fs, io};

use kos_rpc::sealed_cache_paths;
use kos_types::{Ino, Seal, ignore_not_found};

const OLD_DIR: &str = "ram/copies";

/// Links the old copies into the current cache. `seal_of` receives each copy's inode and size, and returns `None`
/// unless that is a sealed file of this size.
pub(crate) fn link_old_copies(data_dir: &Path, seal_of: impl Fn(Ino, u64) -> Option<Seal>) -> io::Result<()> {
    let entries = match fs::read_dir(data_dir.join(OLD_DIR)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let dir = sealed_cache_paths::dir(data_dir);
    fs::create_dir_all(&dir)?;
    for entry in entries {
        let entry = entry?;
        let Some(ino) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        if let Some(seal) = seal_of(Ino(ino), entry.metadata()?.len()) {
            let path = sealed_cache_paths::complete_path(&dir, seal);
            ignore_not_found(fs::remove_file(&path))?;
            fs::hard_link(entry.path(), path)?;
        }
    }
    Ok(())
}

/// Gives the cached copies their old names too. `is_current` says whether a copy has its file's current contents.
pub(crate) fn link_for_rollback(data_dir: &Path, is_current: impl Fn(Seal) -> bool) -> io::Result<()> {
    let old_dir = data_dir.join(OLD_DIR);
    fs::create_dir_all(&old_dir)?;
    for entry in fs::read_dir(sealed_cache_paths::dir(data_dir))? {
        let entry = entry?;
        let seal = entry.file_name().to_str().and_then(sealed_cache_paths::seal_of);
        if let Some(seal) = seal.filter(|&seal| is_current(seal)) {
            // The copy may just have been evicted.
            ignore_not_found(fs::hard_link(entry.path(), old_dir.join(seal.ino.0.to_string())))?;
        }
    }
    Ok(())
}

/// Deletes the old names of the cached copies. Only logs a failure, which wastes memory until the next start.
pub fn remove_old_copies(data_dir: &Path) {
    if let Err(e) = ignore_not_found(fs::remove_dir_all(data_dir.join(OLD_DIR))) {
        kos_types::log!("fabricd: cannot delete the cached copies of the previous version: {e}");
    }
}
