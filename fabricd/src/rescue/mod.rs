//! Offline recovery (`kos rescue`): copies files out of data directories without a running node, and never
//! modifies those directories.
//!
//! Shard headers identify their stripes, so no shard index is needed. The directories may come from any
//! machines, and some may be missing as long as enough shards remain.
//!
//! The main submodules are:
//!
//! - `offline_metadata`: opens the newest metadata that it can find.
//! - `shards`: scans the segment files and decodes stripes.
//! - `destination`: decides whether an earlier rescue can be resumed.
//! - `files`: writes the recovered directory trees.

mod destination;
mod files;
mod names;
pub(crate) mod offline_metadata;
pub(crate) mod shards;

use std::fs;
use std::path::{Path, PathBuf};

use kos_core::{SnapshotView, read, snapshots};
use kos_replication::set_aside::is_replica;
use kos_rpc::backups::Backup;
use kos_types::{Error, HOMES, Ino, JOBS, KERNELS, Kind, ROOT, Result};

use self::files::RescueCopier;
pub use self::files::RescueCounts;
use self::shards::ScannedShards;

/// The root inode of each directory tree, with its name below the mount point.
const TREES: [(&str, Ino); 4] = [("mem", ROOT), ("home", HOMES), ("jobs", JOBS), ("kernels", KERNELS)];
/// Subdirectories that the scan skips, because they hold neither shards nor usable metadata. Two of them
/// would also cause harm:
/// - `mnt` may be a dead mount point.
/// - `DRAFT` holds the half-built metadata of an interrupted restore, which would wrongly look newer than any
///   replica.
const SKIPPED_DIRS: [&str; 4] = ["mnt", "log", "tls", crate::restore::DRAFT];
/// Maximum depth of the scan below a data directory.
const DEPTH_MAX: usize = 8;

/// Selects the version of the files that a rescue copies.
#[derive(Debug, Clone, Copy)]
pub struct RescueOptions<'a> {
    /// Copy the contents of this snapshot instead of the current files.
    pub snapshot: Option<&'a str>,
    /// Use a metadata backup even if newer metadata has survived.
    pub from_backup: bool,
}

/// The files that the scan of the data directories has found.
#[derive(Default)]
struct DataDirScan {
    /// Segment files, which contain the shards.
    segments: Vec<PathBuf>,
    /// RocksDB directories.
    databases: Vec<PathBuf>,
    /// Metadata backups.
    backups: Vec<(Backup, PathBuf)>,
}

impl DataDirScan {
    fn scan(&mut self, dir: &Path, depth: usize, log: &dyn Fn(&str)) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) => return log(&format!("{}: {e}; skipping it", dir.display())),
        };
        for entry in entries {
            let Ok(entry) = entry else {
                log(&format!("{}: part of the directory cannot be read", dir.display()));
                break;
            };
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if is_dir && depth < DEPTH_MAX && !SKIPPED_DIRS.contains(&&*name) {
                self.scan(&path, depth + 1, log);
            } else if name.starts_with("seg-") && name.ends_with(".kos") {
                self.segments.push(path);
            } else if name == "CURRENT" {
                self.databases.push(dir.to_owned());
            } else if let Some(backup) = Backup::from_name(&name) {
                self.backups.push((backup, path));
            }
        }
    }
}

/// Copies all recoverable files out of a set of data directories, and reports progress through the callback.
/// - `states` lists the data directories to read.
/// - `to` is the destination directory. It is created if necessary. If it holds an earlier rescue of the same
///   metadata, that rescue is resumed. Any other rescue is moved to a subdirectory.
///
/// # Errors
/// `NotFound` if there is no metadata or no such snapshot; `Io` if the destination is not writable.
pub fn rescue(
    states: &[PathBuf],
    to: &Path,
    options: RescueOptions<'_>,
    log: &dyn Fn(&str),
) -> Result<RescueCounts> {
    fs::create_dir_all(to).map_err(|e| Error::io(&to.display().to_string(), &e))?;
    let copied = copy(states, to, options, log);
    offline_metadata::remove_scratch_dirs(to);
    copied
}

fn copy(
    states: &[PathBuf],
    to: &Path,
    options: RescueOptions<'_>,
    log: &dyn Fn(&str),
) -> Result<RescueCounts> {
    let mut found = DataDirScan::default();
    states.iter().for_each(|state| found.scan(state, 0, log));
    found.segments.sort();
    let mut set_aside: Vec<_> = found.databases.extract_if(.., |dir| is_replica(dir)).collect();
    if let Some(chosen) = states.iter().find(|dir| is_replica(dir)) {
        (found.databases, found.backups, set_aside) = (vec![chosen.clone()], Vec::new(), Vec::new());
    }
    for dir in &set_aside {
        log(&format!("{} is a set-aside replica; to copy its files, name it as well", dir.display()));
    }
    let newest = |dirs: &[PathBuf]| {
        if options.from_backup { Ok(None) } else { offline_metadata::newest(dirs, to, log) }
    };
    // The `set_aside` list holds metadata replicas that the cluster has discarded. Use them only if there is
    // no other metadata. They may contain abandoned commits, which would wrongly make them look newer than
    // the other replicas.
    let tables = match offline_metadata::or_backup(newest(&found.databases)?, found.backups, to, log)? {
        None => newest(&set_aside)?,
        current => current,
    };
    let tables = tables.ok_or_else(|| {
        let what = if options.from_backup { "no metadata backup" } else { "no metadata" };
        let what = format!("{what} was found; also give the data directories of other disks or machines");
        Error::new(Kind::NotFound, what)
    })?;
    let shards = ScannedShards::scan(found.segments, log);
    let view = match options.snapshot {
        None => SnapshotView::live(&tables),
        Some(name) => {
            let all = snapshots(&tables)?;
            let taken = all.iter().find(|taken| taken.name == name.as_bytes()).ok_or_else(|| {
                let names: Vec<_> = all.iter().map(|taken| String::from_utf8_lossy(&taken.name)).collect();
                Error::new(
                    Kind::NotFound,
                    format!("there is no snapshot {name:?}; available snapshots: {}", names.join(", ")),
                )
            })?;
            SnapshotView::for_inode(&tables, ROOT.in_view(taken.view))?
        }
    };
    let source = destination::identify(&tables, options.snapshot);
    let prepared = destination::prepare(to, &source, &TREES.map(|(name, _)| name));
    if let Some(aside) = prepared.map_err(|e| Error::io(&to.display().to_string(), &e))? {
        log(&format!(
            "the earlier rescue used other metadata, so its files were moved to {}",
            aside.display()
        ));
    }
    let mut copier = RescueCopier::new(&tables, &shards, to, log)?;
    let mut trees = TREES.into_iter().filter(|(_, ino)| read::inode(&view, *ino).is_ok());
    trees.try_for_each(|(name, ino)| copier.copy_tree(&view, ino, name))?;
    copier.finish()
}
