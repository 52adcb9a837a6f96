//! Offline recovery (`kos rescue`): copies files out of data directories without a running node, and never
//! modifies those directories.
//!
//! Shard headers identify their stripes, so no shard index is needed. The directories may come from any
//! machines, and some may be missing as long as enough shards remain. `tables` opens the newest metadata that
//! it can find, `shards` scans the segment files and decodes stripes, and `files` writes the directory trees.

mod files;
pub(crate) mod shards;
pub(crate) mod tables;

use std::fs;
use std::path::{Path, PathBuf};

use kos_core::{AsOf, read, snapshots};
use kos_rpc::backups::Backup;
use kos_types::{Error, HOMES, Ino, JOBS, KERNELS, Kind, ROOT, Result};

use self::files::Copier;
pub use self::files::Counts;
use self::shards::Shards;

/// The root inode of each directory tree, with its name below the mount point.
const TREES: [(&str, Ino); 4] = [("mem", ROOT), ("home", HOMES), ("jobs", JOBS), ("kernels", KERNELS)];
/// Subdirectories that the scan skips. They hold neither shards nor metadata, and `mnt` may be a dead mount.
const PASSED_OVER: [&str; 3] = ["mnt", "log", "tls"];
/// Maximum depth of the scan below a data directory.
const DEPTH_MAX: usize = 8;

/// Selects the version of the files that a rescue copies.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    /// Copy the contents of this snapshot instead of the current files.
    pub snapshot: Option<&'a str>,
    /// Use a metadata backup even if newer metadata has survived.
    pub from_backup: bool,
}

/// The files that the scan of the data directories has found.
#[derive(Default)]
struct Found {
    /// Segment files, which contain the shards.
    segments: Vec<PathBuf>,
    /// RocksDB directories.
    tables: Vec<PathBuf>,
    /// Metadata backups.
    backups: Vec<(Backup, PathBuf)>,
}

impl Found {
    fn look(&mut self, dir: &Path, depth: usize, say: &dyn Fn(&str)) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) => return say(&format!("{}: {e}; skipping it", dir.display())),
        };
        for entry in entries {
            let Ok(entry) = entry else {
                say(&format!("{}: part of the directory cannot be read", dir.display()));
                break;
            };
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if is_dir && depth < DEPTH_MAX && !PASSED_OVER.contains(&&*name) {
                self.look(&path, depth + 1, say);
            } else if name.starts_with("seg-") && name.ends_with(".kos") {
                self.segments.push(path);
            } else if name == "CURRENT" {
                self.tables.push(dir.to_owned());
            } else if let Some(backup) = Backup::of_name(&name) {
                self.backups.push((backup, path));
            }
        }
    }
}

/// Copies all recoverable files from the data directories `states` to `to`, and reports progress through the
/// callback. Creates `to`, or resumes an earlier rescue into it.
///
/// # Errors
/// `NotFound` if there is no metadata or no such snapshot; `Io` if `to` is not writable.
pub fn rescue(states: &[PathBuf], to: &Path, wanted: Wanted<'_>, say: &dyn Fn(&str)) -> Result<Counts> {
    fs::create_dir_all(to).map_err(|e| Error::io(&to.display().to_string(), &e))?;
    let copied = copy(states, to, wanted, say);
    tables::forget_mended(to);
    copied
}

fn copy(states: &[PathBuf], to: &Path, wanted: Wanted<'_>, say: &dyn Fn(&str)) -> Result<Counts> {
    let mut found = Found::default();
    states.iter().for_each(|state| found.look(state, 0, say));
    found.segments.sort();
    let is_set_aside = |dir: &&PathBuf| kos_copies::set_aside::is_replica(dir);
    if let Some(chosen) = states.iter().find(is_set_aside) {
        (found.tables, found.backups) = (vec![chosen.clone()], Vec::new());
    } else {
        for dir in found.tables.iter().filter(is_set_aside) {
            say(&format!("{} is a set-aside replica; to copy its files, name it as well", dir.display()));
        }
    }
    let left = if wanted.from_backup { None } else { tables::newest(&found.tables, to, say)? };
    let tables = tables::or_backup(left, found.backups, to, say)?.ok_or_else(|| {
        let what = if wanted.from_backup { "no metadata backup" } else { "no metadata" };
        let what = format!("{what} was found; also give the data directories of other disks or machines");
        Error::new(Kind::NotFound, what)
    })?;
    let shards = Shards::find(found.segments, say);
    let mut copier = Copier::new(&tables, &shards, to, say)?;
    match wanted.snapshot {
        None => {
            let trees = TREES.iter().filter(|(_, ino)| read::inode(&tables, *ino).is_ok());
            trees.into_iter().try_for_each(|(name, ino)| copier.tree(&AsOf::now(&tables), *ino, name))?;
        }
        Some(name) => {
            let all = snapshots(&tables)?;
            let taken = all.iter().find(|taken| taken.name == name.as_bytes()).ok_or_else(|| {
                let names: Vec<_> = all.iter().map(|taken| String::from_utf8_lossy(&taken.name)).collect();
                Error::new(
                    Kind::NotFound,
                    format!("there is no snapshot {name:?}; available snapshots: {}", names.join(", ")),
                )
            })?;
            copier.tree(&AsOf::seen_by(&tables, ROOT.in_view(taken.view))?, ROOT, "mem")?;
        }
    }
    copier.end()
}
