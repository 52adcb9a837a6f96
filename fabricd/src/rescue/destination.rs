//! Decides whether a rescue may resume in its destination.
//!
//! A resumed rescue keeps the entries that it finds there. That is right only if they come from the same version of
//! the files, which their names, sizes and times do not prove.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use kos_core::{MetadataRead, keys};
use kos_types::{atomic_file, ignore_not_found};

use super::files::REPORT_FILE;

/// The file in the destination that identifies the rescued version.
const SOURCE_FILE: &str = "rescue-source.txt";
const SCAN_BATCH: usize = 256;

/// Returns a text that identifies a version of the files. It is a hash of their records, because replicas that have
/// diverged or are damaged can have the same sequence number.
pub(super) fn identify(tables: &impl MetadataRead, snapshot: Option<&str>) -> String {
    let mut hasher = DefaultHasher::new();
    snapshot.hash(&mut hasher);
    let is_of_snapshots = |table: &[u8]| table == keys::HISTORY || keys::snapshot(0).starts_with(table);
    let is_copied =
        |table: &[u8; 1]| keys::is_versioned(table) || snapshot.is_some() && is_of_snapshots(table);
    for table in (0..=u8::MAX).map(|table| [table]).filter(is_copied) {
        let (mut from, end) = (table.to_vec(), keys::prefix_end(&table));
        loop {
            // The copy reports unreadable records. Here they only distinguish this metadata from intact metadata.
            let page = tables.scan(&from, &end, SCAN_BATCH).ok();
            page.hash(&mut hasher);
            let Some((last, _)) = page.and_then(|mut page| page.pop()) else { break };
            from = [&last[..], &[0]].concat();
        }
    }
    format!("metadata {:016x}\n", hasher.finish())
}

/// Prepares `to` for the version `source`. If it holds a rescue of another version, moves that rescue's `trees` and
/// report into a new subdirectory, which it returns. They may be the only copy of some files.
pub(super) fn prepare(to: &Path, source: &str, trees: &[&str]) -> io::Result<Option<PathBuf>> {
    let has_earlier_rescue = match fs::read(to.join(SOURCE_FILE)) {
        Ok(found) if found == source.as_bytes() => return Ok(None),
        Ok(_) => true,
        Err(e) if e.kind() == io::ErrorKind::NotFound => fs::exists(to.join(REPORT_FILE))?,
        Err(e) => return Err(e),
    };
    let aside = has_earlier_rescue.then(|| create_unused_dir(to)).transpose()?;
    if let Some(aside) = &aside {
        // An interrupted move must leave the evidence of the earlier rescue, so those files go last.
        for name in trees.iter().chain(&[REPORT_FILE, SOURCE_FILE]) {
            ignore_not_found(fs::rename(to.join(name), aside.join(name)))?;
        }
    }
    atomic_file::write(to, SOURCE_FILE, source)?;
    Ok(aside)
}

fn create_unused_dir(to: &Path) -> io::Result<PathBuf> {
    let mut number = 1_u64;
    loop {
        let dir = to.join(format!("before-{number}"));
        match fs::create_dir(&dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return created.map(|()| dir),
        }
    }
}
