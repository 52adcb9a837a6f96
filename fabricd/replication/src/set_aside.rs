//! Retains replicas and shards that the cluster no longer uses, but that may hold the only copy of some
//! files. Such data is *set aside*: it is moved to a directory from which `kos rescue` can still read it.
//!
//! Each such directory, or *item*, is named `<kind>.before-<seconds>` and is stored next to the metadata
//! replica. An item is deleted after a week, or earlier if the disk is full. A warning is always given first.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kos_types::atomic_file;
use kos_types::state_files::METADATA_DIR;

/// The name prefix for directories that keep unused shards for `kos rescue`. Directories that keep old
/// metadata replicas use the prefix [`METADATA_DIR`] instead.
pub const SHARDS: &str = "shards";
const INFIX: &str = ".before-";
/// The name of the file that explains why a directory is kept for `kos rescue`.
///
/// Earlier releases did not write this file, and kept such directories permanently. A directory without the
/// file is therefore never deleted automatically.
const REASON: &str = "KOSFS-SET-ASIDE";
/// The name of the file that records when the user was warned that a directory will be deleted.
const WARNED: &str = "KOSFS-WARNED";
const DAY: u64 = 24 * 3600;
const RETENTION: u64 = 7 * DAY;
/// The minimum time between warning the user and deleting old data when the disk is full, in seconds.
const NOTICE_WHEN_FULL: u64 = 60;
const LOW_BYTES: u64 = 10 << 30;
/// A disk with less free space than this counts as full, so old data on it is deleted early. The node refuses
/// new shards once less than 64 MiB is free. This threshold is higher, so that the deletion can happen before
/// writes fail.
const FULL_BYTES: u64 = 256 << 20;

/// A directory of data that the cluster no longer uses. It holds either an old metadata replica or shards. It
/// is kept for a limited time, so that `kos rescue` can recover files from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetAsideItem {
    /// The directory that holds the old data, from which `kos rescue` can still recover files.
    pub path: PathBuf,
    /// Why the data was set aside.
    pub reason: String,
    /// When the data was set aside, in seconds since 1970.
    pub since: u64,
    warned: Option<u64>,
}

/// How full a disk is. The level decides whether old data on that disk, which only `kos rescue` can still
/// use, is deleted early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceLevel {
    /// At least 5% or at least 10 GiB are free.
    Enough,
    /// Less than 5% and less than 10 GiB are free. Writes still succeed, so the user is warned but nothing is
    /// deleted early.
    Low,
    /// Space is low, and writes fail or are about to.
    Full,
}

impl SpaceLevel {
    /// Classifies a disk by its free and total bytes.
    #[must_use]
    pub const fn of(free: u64, total: u64) -> Self {
        if free >= total / 20 || free >= LOW_BYTES {
            Self::Enough
        } else if free >= FULL_BYTES {
            Self::Low
        } else {
            Self::Full
        }
    }
}

/// What to do next with a directory of old data. Such a directory is kept for a limited time, so that `kos
/// rescue` can recover files from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// Keep the directory for now.
    Keep,
    /// Warn that the directory will be deleted.
    Warn,
    /// Delete the directory.
    Delete,
}

/// The current time in seconds since 1970.
#[must_use]
pub fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Returns true if the name of `path` marks it as an old replica that is kept for `kos rescue`.
#[must_use]
pub fn is_replica(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.and_then(|name| name.split_once(INFIX)).is_some_and(|(kind, _)| kind == METADATA_DIR)
}

/// Lists the subdirectories of `dir` that are kept for rescue, oldest first.
///
/// # Errors
/// If `dir` cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<SetAsideItem>> {
    let item = |path: PathBuf| {
        let since = path.file_name()?.to_str()?.split_once(INFIX)?.1.parse().ok()?;
        let reason = fs::read_to_string(path.join(REASON)).ok()?;
        let warned = fs::read_to_string(path.join(WARNED)).ok().and_then(|text| text.parse().ok());
        Some(SetAsideItem { path, reason, since, warned })
    };
    let mut items = Vec::new();
    for entry in fs::read_dir(dir)? {
        items.extend(item(entry?.path()));
    }
    items.sort_by_key(|item| item.since);
    Ok(items)
}

/// Describes all data that a node keeps for `kos rescue`, with one line per directory. Two places are
/// searched:
/// - The node's first data directory, given by the parameter `state`. It holds data that was kept while the
///   node was standalone.
/// - The replica's subdirectory in that data directory. The parameter `replica_dir` gives its name.
#[must_use]
pub fn describe_all(state: &Path, replica_dir: &str) -> Vec<String> {
    [describe(state), describe(&state.join(replica_dir))].concat()
}

/// Returns one line of text for each subdirectory of `dir` that is kept for `kos rescue`. The lines are shown
/// to the user.
#[must_use]
pub fn describe(dir: &Path) -> Vec<String> {
    let line = |item: &SetAsideItem| {
        let until = kos_types::utc(item.expires().cast_signed());
        let state = if item.warned.is_some() {
            format!("about to be deleted, by {until}Z or as soon as the disk is full")
        } else {
            format!("set aside until {until}Z")
        };
        format!("{} ({}) is {state}; kos rescue reads it", item.path.display(), item.reason)
    };
    match list(dir) {
        Ok(items) => items.iter().map(line).collect(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(e) => vec![format!("cannot list set-aside data in {}: {e}", dir.display())],
    }
}

fn unused_path(dir: &Path, kind: &str) -> PathBuf {
    let mut secs = now();
    loop {
        let path = dir.join(format!("{kind}{INFIX}{secs}"));
        if !path.exists() {
            return path;
        }
        secs += 1;
    }
}

/// Moves the closed replica at `from` to a new subdirectory of `dir`, where it is kept for rescue. Returns
/// the new path.
///
/// # Errors
/// If the replica cannot be moved.
pub fn replica(dir: &Path, from: &Path, reason: &str) -> io::Result<PathBuf> {
    let path = unused_path(dir, METADATA_DIR);
    // Write the `REASON` file before the rename, so that the moved replica is visible immediately. The
    // function `list` ignores directories without that file. If the leader missed the replica even briefly,
    // it could free shards that only this replica references.
    atomic_file::write(from, REASON, reason)?;
    fs::rename(from, &path)?;
    File::open(dir)?.sync_all()?;
    kos_types::log!("kos-replication: set aside {}: {reason}", path.display());
    Ok(path)
}

/// Moves all items from the directory `from` to `to`. Their retention starts again.
pub(crate) fn move_all(from: &Path, to: &Path) -> io::Result<()> {
    for item in list(from)? {
        let kind = if is_replica(&item.path) { METADATA_DIR } else { SHARDS };
        kos_types::ignore_not_found(fs::remove_file(item.path.join(WARNED)))?;
        fs::rename(&item.path, unused_path(to, kind))?;
    }
    // `list` omits what earlier releases have set aside, which is kept permanently.
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if let Some((kind, _)) = entry.file_name().to_str().and_then(|name| name.split_once(INFIX)) {
            fs::rename(entry.path(), unused_path(to, kind))?;
        }
    }
    Ok(())
}

/// Returns a directory in which to keep unreferenced shards for `kos rescue`. The newest existing directory
/// is reused if it is less than a day old and is not about to be deleted. Otherwise a new directory is
/// created.
///
/// # Errors
/// If the directory cannot be created.
pub fn shard_dir(dir: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let is_open =
        |item: &SetAsideItem| !is_replica(&item.path) && item.warned.is_none() && now() < item.since + DAY;
    if let Some(item) = list(dir)?.into_iter().rfind(is_open) {
        return Ok(item.path);
    }
    let path = unused_path(dir, SHARDS);
    atomic_file::write(&path, REASON, "shards that the metadata does not reference since a recovery")?;
    Ok(path)
}

impl SetAsideItem {
    /// Returns the time at which this directory is due for deletion. A full disk can cause an earlier
    /// deletion.
    #[must_use]
    pub fn expires(&self) -> u64 {
        (self.since + RETENTION).max(self.warned.map_or(0, |warned| warned + DAY))
    }

    /// Decides what to do with this directory at time `now`: keep it, warn that it will be deleted, or delete
    /// it.
    #[must_use]
    pub fn expiry(&self, now: u64, space: SpaceLevel) -> Expiry {
        let is_disk_full = space == SpaceLevel::Full;
        match self.warned {
            None if space != SpaceLevel::Enough || now + DAY >= self.expires() => Expiry::Warn,
            Some(warned) if now >= self.expires() || is_disk_full && now >= warned + NOTICE_WHEN_FULL => {
                Expiry::Delete
            }
            _ => Expiry::Keep,
        }
    }

    /// Records that the user was warned at time `now` that this directory will be deleted.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn mark_warned(&self, now: u64) -> io::Result<()> {
        atomic_file::write(&self.path, WARNED, now.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_of_an_earlier_release_moves_too_and_stays_permanent() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        atomic_file::write(&from.path().join("meta.before-5"), "table", "").expect("writes");
        move_all(from.path(), to.path()).expect("moves");
        let moved = fs::read_dir(to.path()).expect("lists").next().expect("an item").expect("reads").path();
        assert!(is_replica(&moved) && moved.join("table").exists());
        assert_eq!(list(to.path()).expect("lists"), []);
    }

    #[test]
    fn item_expires_only_after_a_warning() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("meta.before-5")).expect("a directory of an earlier release");
        let path = shard_dir(dir.path()).expect("creates");
        let only = || match &list(dir.path()).expect("lists")[..] {
            [item] => item.clone(),
            other => panic!("{other:?}"),
        };
        let (item, since) = (only(), only().since);
        assert_eq!(shard_dir(dir.path()).expect("reuses"), path);
        assert_eq!(item.expiry(since + 5 * DAY, SpaceLevel::Enough), Expiry::Keep);
        assert_eq!(item.expiry(since + 6 * DAY, SpaceLevel::Enough), Expiry::Warn);
        assert_eq!(item.expiry(since, SpaceLevel::Full), Expiry::Warn);
        // Simulate a machine that was off for a month, or whose clock jumped.
        let late = since + 30 * DAY;
        assert_eq!(item.expiry(late, SpaceLevel::Enough), Expiry::Warn);
        item.mark_warned(late).expect("writes");
        assert_eq!(only().expiry(late + DAY - 1, SpaceLevel::Enough), Expiry::Keep);
        assert_eq!(only().expiry(late + DAY, SpaceLevel::Enough), Expiry::Delete);
        let [enough, low, full] = [6 << 30, 4 << 30, 100 << 20].map(|free| SpaceLevel::of(free, 100 << 30));
        assert_eq!([enough, low, full], [SpaceLevel::Enough, SpaceLevel::Low, SpaceLevel::Full]);
        assert_eq!(item.expiry(since, low), Expiry::Warn);
        assert_eq!(only().expiry(late + DAY - 1, low), Expiry::Keep, "nothing needs the space yet");
        assert_eq!(only().expiry(late + 1, SpaceLevel::Full), Expiry::Keep);
        assert_eq!(only().expiry(late + NOTICE_WHEN_FULL, SpaceLevel::Full), Expiry::Delete);
    }
}
