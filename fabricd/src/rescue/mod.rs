//! Copies files out of state directories of which no node runs, and changes nothing there. Shards say themselves what they are, so
//! it takes no index: any machine's directories help, and those that are missing are done without.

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

/// Trees of files, and what they are called below a mount.
const TREES: [(&str, Ino); 4] = [("mem", ROOT), ("home", HOMES), ("jobs", JOBS), ("kernels", KERNELS)];
/// Directories below a state that have neither: one may be a dead mount.
const PASSED_OVER: [&str; 3] = ["mnt", "log", "tls"];
/// A state has others in it no deeper than this.
const DEPTH_MAX: usize = 8;

/// Which files are to be copied.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    /// Only what this snapshot shows.
    pub snapshot: Option<&'a str>,
    /// Those that a backup of the metadata names, also where newer tables are left.
    pub from_backup: bool,
}

/// What is below the state directories.
#[derive(Default)]
struct Found {
    /// Files with shards.
    segments: Vec<PathBuf>,
    /// Directories of tables.
    tables: Vec<PathBuf>,
    /// Backups of them.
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

/// Copy all files that can be had from these state directories to `to`, which is made, or has what an earlier call has copied.
/// `say` is told how far it is.
///
/// # Errors
/// `NotFound` where none has any metadata, or no such snapshot; `Io` when `to` cannot be written to.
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
