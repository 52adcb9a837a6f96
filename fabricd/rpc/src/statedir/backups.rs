//! Storage of metadata backups on a node: file names, receiving a backup in chunks, and retention. This
//! module reads only a backup's first line.
//!
//! A *full* backup holds all metadata. An *incremental* backup holds the differences from a full backup, its
//! *base*, which must be in the same directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result, ignore_not_found, make_dir, utc};
use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};

/// The subdirectory of the data directory that holds the backups.
const DIR: &str = "backups";
/// The file name prefixes of a full backup, an incremental backup, and a backup that is still being written.
const FULL_PREFIX: &str = "tables-";
const INCREMENTAL_PREFIX: &str = "changes-";
const PARTIAL_PREFIX: &str = "draft-";
/// The file name prefix of an abandoned backup. A backup becomes abandoned when a rollback of the metadata
/// undoes some of the backup's commits. Such a backup is neither restored nor deleted automatically.
const ABANDONED_PREFIX: &str = "abandoned-";
/// The interval between backups, in seconds.
const HOUR: i64 = 3600;
/// The retention rules, as (period in seconds, count). They keep one backup per hour for three hours, and one
/// per day for three days. The newest backup of each period is kept, and periods without a backup do not
/// count.
const RETENTION: [(i64, usize); 2] = [(HOUR, 3), (24 * HOUR, 3)];
/// The disk space that backups must leave free, so that the metadata store does not run out of space.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// The first line of an incremental backup consists of this text and the file name of its base.
const INCREMENTAL_HEADER: &str = "kosfs tables, format 2, changes since ";
const HEADER_BYTES_MAX: u64 = 128;
/// While full backups are smaller than this, every backup is full, and so can be restored by itself.
const BASE_BYTES_MIN: u64 = 8 << 20;

/// Identifies a metadata backup. Backups are ordered by the last commit that they contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backup {
    /// The sequence number of the last commit in the backup.
    pub seq: u64,
    /// When the backup was taken, in seconds since the Unix epoch.
    pub taken: i64,
}

/// Describes one chunk of a backup that is being transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupChunk {
    pub backup: Backup,
    /// The chunk's byte offset in the backup file.
    pub at: u64,
    pub is_last: bool,
}

impl Backup {
    /// Parses the file name of a complete backup.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let (taken, seq) = name
            .strip_prefix(FULL_PREFIX)
            .or_else(|| name.strip_prefix(INCREMENTAL_PREFIX))?
            .split_once('-')?;
        Some(Self { seq: seq.parse().ok()?, taken: taken.parse().ok()? })
    }

    /// Returns the path of this backup in a data directory.
    #[must_use]
    pub fn path(self, state: &Path) -> PathBuf {
        let incremental = self.named(state, INCREMENTAL_PREFIX);
        if incremental.exists() { incremental } else { self.named(state, FULL_PREFIX) }
    }

    /// Returns the file name that this backup has if it is a full backup.
    #[must_use]
    pub fn full_name(self) -> String {
        format!("{FULL_PREFIX}{}-{}", self.taken, self.seq)
    }

    /// Returns the first line for an incremental backup that is based on this one.
    #[must_use]
    pub fn incremental_header(self) -> String {
        format!("{INCREMENTAL_HEADER}{}\n", self.full_name())
    }

    /// Formats the time of the backup as RFC 3339.
    #[must_use]
    pub fn time(self) -> String {
        utc(self.taken) + "Z"
    }

    /// Whether the metadata was rolled back after the backup `old` was taken. A rollback must have happened
    /// if this backup was taken later than `old`, but contains fewer commits.
    const fn abandons(self, old: Self) -> bool {
        self.taken > old.taken && self.seq < old.seq
    }

    fn named(self, state: &Path, kind: &str) -> PathBuf {
        state.join(DIR).join(format!("{kind}{}-{}", self.taken, self.seq))
    }
}

/// Lists the complete backups in a data directory, newest first.
///
/// # Errors
/// If the backup directory cannot be read.
pub fn list(state: &Path) -> io::Result<Vec<Backup>> {
    let mut all: Vec<_> = names(state)?.iter().filter_map(|name| Backup::from_name(name)).collect();
    all.sort_unstable_by(|one, other| other.cmp(one));
    Ok(all)
}

/// Reads a backup's first line. Returns the line, and the base if the backup is incremental.
///
/// # Errors
/// If the read fails.
pub fn read_header(from: &mut impl BufRead) -> io::Result<(Vec<u8>, Option<Backup>)> {
    let mut line = Vec::new();
    from.take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)?;
    let name =
        str::from_utf8(&line).ok().and_then(|line| line.strip_prefix(INCREMENTAL_HEADER)?.strip_suffix('\n'));
    let base = name.and_then(Backup::from_name);
    Ok((line, base))
}

/// Returns the base of the backup in the given file, or `None` if the backup is not incremental.
///
/// # Errors
/// If the file cannot be read.
pub fn base_of(file: &Path) -> io::Result<Option<Backup>> {
    Ok(read_header(&mut BufReader::new(File::open(file)?))?.1)
}

/// Chooses the base for the backup `next`, or returns `None` if it should be a full backup. A base serves for
/// at most a day, and until the changes have reached half its size.
///
/// # Errors
/// If the existing backups cannot be read.
pub fn choose_base(state: &Path, next: Backup) -> io::Result<Option<Backup>> {
    let Some(&newest) = list(state)?.first().filter(|newest| **newest < next) else { return Ok(None) };
    let base = base_of(&newest.path(state))?.unwrap_or(newest);
    let bytes = |backup: Backup| fs::metadata(backup.path(state)).map(|file| file.len());
    let is_suitable = (0..24 * HOUR).contains(&next.taken.saturating_sub(base.taken))
        && bytes(base)? >= BASE_BYTES_MIN
        && (base == newest || bytes(newest)? < bytes(base)? / 2);
    Ok(is_suitable.then_some(base))
}

fn names(state: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(state.join(DIR)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// Whether it is time to take a backup. `all` lists the existing backups, and `next` describes the backup
/// that would be taken.
///
/// A backup is due if the metadata has changed and there was no backup in the last hour. After a rollback, a
/// backup is due at once.
#[must_use]
pub fn is_due(all: &[Backup], next: Backup) -> bool {
    // A backup dated in the future comes from a wrong clock, and does not count as recent.
    let is_recent = |backup: &Backup| (0..HOUR).contains(&next.taken.saturating_sub(backup.taken));
    all.iter().any(|&old| next.abandons(old))
        || !all.iter().any(|backup| is_recent(backup) || backup.seq == next.seq)
}

/// Selects the backups to keep. The backup that was just taken (`new`) is always kept. The input list must be
/// sorted newest first.
fn retained(all: &[Backup], new: Backup) -> BTreeSet<Backup> {
    let mut retained = BTreeSet::from([new]);
    for (secs, count) in RETENTION {
        let mut newest = all.to_vec();
        newest.dedup_by_key(|backup| backup.taken.div_euclid(secs));
        retained.extend(newest.into_iter().take(count));
    }
    retained
}

/// Appends a chunk to a backup. After the last chunk, makes the backup durable under its final name, and
/// deletes expired backups.
///
/// # Errors
/// - `Exists` if the backup is already complete.
/// - `NoSpace` if the backup would fill the disk.
/// - `Io`.
///
/// After `NoSpace` or `Io`, the partial backup is deleted.
pub fn put(state: &Path, chunk: BackupChunk, bytes: &[u8]) -> Result<()> {
    if chunk.backup.path(state).exists() {
        return Err(Error::new(Kind::Exists, "backup: this backup already exists"));
    }
    let put = append(state, chunk, bytes)
        .and_then(|()| if chunk.is_last { finalize(state, chunk.backup) } else { Ok(()) });
    put.map_err(|e| {
        // If this removal fails, the next backup deletes the partial file.
        drop(fs::remove_file(chunk.backup.named(state, PARTIAL_PREFIX)));
        Error::io(&format!("backup: {}", state.join(DIR).display()), &e)
    })
}

fn append(state: &Path, chunk: BackupChunk, bytes: &[u8]) -> io::Result<()> {
    let dir = state.join(DIR);
    if chunk.at == 0 {
        make_dir(&dir)?;
        for name in names(state)?.iter().filter(|name| name.starts_with(PARTIAL_PREFIX)) {
            ignore_not_found(fs::remove_file(dir.join(name)))?;
        }
    }
    let disk = statvfs(&dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN + bytes.len() as u64 {
        return Err(rustix::io::Errno::NOSPC.into());
    }
    let draft = chunk.backup.named(state, PARTIAL_PREFIX);
    let mut file = File::options().append(true).create_new(chunk.at == 0).mode(0o600).open(draft)?;
    if file.metadata()?.len() != chunk.at {
        return Err(io::Error::other("a piece is missing"));
    }
    file.write_all(bytes)?;
    // Sync every chunk, so that the last request does not have to sync the whole backup.
    file.sync_data()
}

fn finalize(state: &Path, new: Backup) -> io::Result<()> {
    let draft = new.named(state, PARTIAL_PREFIX);
    let prefix = match base_of(&draft)? {
        None => FULL_PREFIX,
        Some(base) if base.named(state, FULL_PREFIX).exists() => INCREMENTAL_PREFIX,
        Some(base) => return Err(io::Error::other(format!("its base {} is missing", base.full_name()))),
    };
    fs::rename(draft, new.named(state, prefix))?;
    let mut all = list(state)?;
    // Rename the older backups that contain rolled-back commits, to mark them as abandoned. They have higher
    // sequence numbers than the new backup. Without the rename, a restore and the retention rules would
    // mistake them for the newest backups.
    for old in all.extract_if(.., |old| new.abandons(*old)) {
        fs::rename(old.path(state), old.named(state, ABANDONED_PREFIX))?;
    }
    File::open(state.join(DIR))?.sync_all()?;
    let mut kept = retained(&all, new);
    // Also keep the bases of all backups that stay.
    let abandoned = names(state)?.into_iter().filter(|name| name.starts_with(ABANDONED_PREFIX));
    let staying =
        kept.iter().map(|backup| backup.path(state)).chain(abandoned.map(|name| state.join(DIR).join(name)));
    let mut bases = Vec::new();
    for file in staying {
        bases.extend(base_of(&file)?);
    }
    kept.extend(bases);
    all.iter()
        .filter(|old| !kept.contains(old))
        .try_for_each(|old| ignore_not_found(fs::remove_file(old.path(state))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(hour: i64) -> Backup {
        Backup { seq: hour as u64, taken: hour * HOUR + 5 }
    }

    #[test]
    fn backup_is_due_hourly_if_metadata_changed() {
        let next = |secs, seq| Backup { seq, taken: at(10).taken + secs };
        assert!(is_due(&[], next(0, 1)));
        assert!(!is_due(&[at(10), at(9)], next(HOUR - 1, 11)) && is_due(&[at(10), at(9)], next(HOUR, 11)));
        assert!(!is_due(&[at(10)], next(9 * HOUR, 10)), "nothing has changed");
        assert!(is_due(&[at(10)], next(-1, 11)), "the clock was set back");
    }

    #[test]
    fn retention_keeps_recent_hours_and_days() {
        let dir = tempfile::tempdir().expect("a directory");
        for hour in [20, 23, 24, 47, 48, 70, 71, 72, 73, 74, 75] {
            put(dir.path(), BackupChunk { backup: at(hour), at: 0, is_last: true }, b"tables")
                .expect("keeps");
        }
        assert_eq!(list(dir.path()).expect("lists"), [75, 74, 73, 71, 47].map(at));
    }

    #[test]
    fn backup_after_a_rollback_supersedes_the_abandoned_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = |backup| {
            put(dir.path(), BackupChunk { backup, at: 0, is_last: true }, b"tables").expect("stores");
            list(dir.path()).expect("lists")
        };
        store(at(9));
        assert_eq!(store(at(2)), [at(9), at(2)], "a late copy of an old backup abandons nothing");
        let current = Backup { seq: 3, taken: at(9).taken + 1 };
        assert!(is_due(&[at(9), at(2)], current));
        assert_eq!(store(current), [current, at(2)]);
        assert!(at(9).named(dir.path(), ABANDONED_PREFIX).exists());
    }

    #[test]
    fn base_is_required_and_outlives_its_incremental_backups() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = |hour, base: Option<i64>| {
            let header = base.map(|base| at(base).incremental_header()).unwrap_or_default();
            put(dir.path(), BackupChunk { backup: at(hour), at: 0, is_last: true }, header.as_bytes())
        };
        assert!(store(2, Some(1)).is_err() && names(dir.path()).expect("lists").is_empty());
        (1..8).for_each(|hour| store(hour, (hour > 1).then_some(1)).expect("stores"));
        assert_eq!(list(dir.path()).expect("lists"), [7, 6, 5, 1].map(at));

        let resize = |hour, len| File::options().write(true).open(at(hour).path(dir.path()))?.set_len(len);
        let base = |next| choose_base(dir.path(), next).expect("chooses");
        assert_eq!(base(at(8)), None, "the base is small");
        resize(1, BASE_BYTES_MIN).expect("grows");
        let rolled_back = Backup { seq: 3, ..at(8) };
        assert_eq!([at(8), at(25), rolled_back].map(base), [Some(at(1)), None, None]);
        resize(7, BASE_BYTES_MIN / 2).expect("grows");
        assert_eq!(base(at(8)), None, "much has changed");

        (8..11).for_each(|hour| store(hour, None).expect("stores"));
        assert_eq!(list(dir.path()).expect("lists"), [10, 9, 8].map(at));
    }

    #[test]
    fn backup_gets_final_name_only_when_complete() {
        let dir = tempfile::tempdir().expect("a directory");
        let put = |hour, at_byte, is_last| {
            let chunk = BackupChunk { backup: at(hour), at: at_byte, is_last };
            put(dir.path(), chunk, b"abc").map_err(|e| e.kind())
        };
        assert!(put(1, 0, false).is_ok() && put(1, 6, true).is_err() && put(1, 3, true).is_err());
        assert_eq!([put(2, 0, false), put(3, 0, false), put(3, 3, true)], [Ok(()); 3]);
        assert_eq!(put(3, 0, false), Err(Kind::Exists));
        assert_eq!(names(dir.path()).expect("lists"), ["tables-10805-3"]);
        assert_eq!(fs::read(at(3).path(dir.path())).expect("reads"), b"abcabc");
    }
}
