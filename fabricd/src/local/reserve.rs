//! Keeps disk space available for the metadata, so that a full pool can be emptied. Deleting files needs space before
//! it frees any: the metadata log grows, and a snapshot keeps a copy of every deleted record.
//!
//! Shards leave a *reserve* free, which follows the size of the databases on the disk. Other software can take that
//! space, so a *ballast* file holds some more. One thread watches each data directory, so that a hung disk affects no
//! other. The results are kept per process, because a cluster's shard node and its leader share them.

mod plan;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::sync::{Mutex, PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use kos_rpc::Disks;
use kos_rpc::cluster_files::REPLICA_DIR;
use kos_types::mounts::disk_of;
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, Kind, Result, ignore_not_found, lock};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use self::plan::{BallastChange, DiskSpace};
pub(crate) use self::plan::{FLUSH_MARGIN_BYTES, RESERVE_BYTES_MIN};

/// The name of the ballast file, in a data directory's database directory.
const BALLAST: &str = "KOSFS-BALLAST";
/// The subdirectory in which RocksDB keeps old logs, from which lagging replicas catch up.
const LOG_ARCHIVE: &str = "archive";
const PERIOD: Duration = Duration::from_millis(250);
/// A watcher pauses for at least this many times as long as it has worked, because a database can have many files.
const PAUSE_FACTOR: u32 = 20;

/// The latest result for each watched data directory that holds a database.
static RESERVES: RwLock<BTreeMap<PathBuf, Reserve>> = RwLock::new(BTreeMap::new());

struct Reserve {
    device: u64,
    /// The part of the reserve above [`RESERVE_BYTES_MIN`], which each disk needs only once.
    extra_bytes: u64,
    is_depleted: bool,
}

/// Returns the bytes that shards must leave free on `device`, or `None` if no database is known to be there.
pub(crate) fn bytes_on(device: u64) -> Option<u64> {
    let reserves = RESERVES.read().unwrap_or_else(PoisonError::into_inner);
    let extra =
        reserves.values().filter(|reserve| reserve.device == device).map(|reserve| reserve.extra_bytes);
    extra.reduce(u64::saturating_add).map(|extra| extra + RESERVE_BYTES_MIN)
}

/// Checks that the database in `dir` may grow for another purpose than deleting files.
///
/// # Errors
/// `NoSpace` if the rest of the reserve is needed for deletions.
pub(crate) fn check_growth(dir: &Path) -> Result<()> {
    let depleted: Vec<u64> = {
        let reserves = RESERVES.read().unwrap_or_else(PoisonError::into_inner);
        reserves.values().filter(|reserve| reserve.is_depleted).map(|reserve| reserve.device).collect()
    };
    if !depleted.is_empty() && disk_of(dir).is_ok_and(|disk| depleted.contains(&disk)) {
        return Err(Error::new(Kind::NoSpace, "metadata: the disk is full; delete files or snapshots"));
    }
    Ok(())
}

/// The threads that watch a node's data directories. A thread ends when its channel closes. Nothing waits for it,
/// because its disk may hang.
#[derive(Default)]
pub(crate) struct ReserveWatchers(Mutex<BTreeMap<PathBuf, Sender<()>>>);

impl ReserveWatchers {
    /// Watches exactly the data directories in `disks`.
    pub(crate) fn watch(&self, disks: &Disks) -> Result<()> {
        let dirs: Vec<_> =
            disks.all().iter().filter(|disk| !disk.is_removed()).map(|disk| &disk.dir).collect();
        let mut watched = lock(&self.0);
        watched.retain(|dir, _| dirs.contains(&dir));
        for dir in dirs {
            if !watched.contains_key(dir) {
                let ((sender, stop), own) = (channel(), dir.clone());
                let spawned = thread::Builder::new().name("reserve".into()).spawn(move || run(&own, &stop));
                spawned.map_err(|e| Error::io("cannot start the thread for the metadata's reserve", &e))?;
                watched.insert(dir.clone(), sender);
            }
        }
        Ok(())
    }
}

fn run(data_dir: &Path, stop: &Receiver<()>) {
    let publish = |reserve: Option<Reserve>| {
        let mut reserves = RESERVES.write().unwrap_or_else(PoisonError::into_inner);
        match reserve {
            Some(reserve) => reserves.insert(data_dir.to_owned(), reserve),
            None => reserves.remove(data_dir),
        }
    };
    let (mut before, mut reported) = (None, None);
    loop {
        let began = Instant::now();
        let polled = measure(data_dir).and_then(|found| {
            publish(found.map(|(device, space)| Reserve {
                device,
                extra_bytes: space.reserve() - RESERVE_BYTES_MIN,
                is_depleted: space.is_depleted(),
            }));
            match found {
                Some((_, space)) if stop.try_recv() == Err(TryRecvError::Empty) => {
                    adjust(data_dir, &space, &before.replace(space).unwrap_or(space))
                }
                _ => Ok(()),
            }
        });
        // Log a repeating error only once.
        if let Err(e) = polled
            && reported.replace(e.kind()) != Some(e.kind())
        {
            kos_types::log!("fabricd: cannot keep space for the metadata in {}: {e}", data_dir.display());
        }
        if stop.recv_timeout(PERIOD.max(began.elapsed() * PAUSE_FACTOR)) != Err(RecvTimeoutError::Timeout) {
            publish(None);
            return;
        }
    }
}

/// Returns the directories of the node's own database and of its replica.
fn databases(data_dir: &Path) -> [PathBuf; 2] {
    [data_dir.join(METADATA_DIR), data_dir.join(REPLICA_DIR).join(METADATA_DIR)]
}

/// Lists the files in `dir` with their attributes. A missing directory is empty, and RocksDB may delete a file at any time.
fn files(dir: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
            Ok((path, file)) if file.is_file() => found.push((path, file)),
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            _ => {}
        }
    }
    Ok(found)
}

/// Returns the device and the space of a data directory's disk, or `None` if the directory holds no database.
fn measure(data_dir: &Path) -> io::Result<Option<(u64, DiskSpace)>> {
    let [own, replica] = databases(data_dir);
    let found = [files(&own)?, files(&replica)?];
    if !found[0].iter().any(|(path, _)| path.ends_with("CURRENT")) {
        return Ok(None);
    }
    let (ballast, others): (Vec<_>, Vec<_>) =
        found.iter().flatten().partition(|(path, _)| path.ends_with(BALLAST));
    let (disk, unfinished) = (statvfs(data_dir)?, found.iter().map(|files| unfinished_bytes(files)).sum());
    let space = DiskSpace {
        total: disk.f_blocks.saturating_mul(disk.f_frsize),
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
        metadata: others.iter().map(|(_, file)| file.len()).sum::<u64>() - unfinished,
        unfinished,
        old_logs: old_logs(data_dir)?.iter().map(|(_, file)| file.len()).sum(),
        ballast: ballast.iter().map(|(_, file)| file.len()).sum(),
    };
    Ok(Some((disk_of(data_dir)?, space)))
}

/// Returns the size of the tables that a flush or compaction is writing. They are newer than the manifest, which
/// records each finished one.
fn unfinished_bytes(database: &[(PathBuf, Metadata)]) -> u64 {
    let changed = |file: &Metadata| (file.mtime(), file.mtime_nsec());
    let is_manifest =
        |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST"));
    let recorded = database.iter().filter(|(path, _)| is_manifest(path)).map(|(_, file)| changed(file)).max();
    let tables =
        database.iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "sst"));
    tables.filter(|(_, file)| recorded.is_some_and(|at| changed(file) > at)).map(|(_, file)| file.len()).sum()
}

fn old_logs(data_dir: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let [own, replica] = databases(data_dir).map(|dir| files(&dir.join(LOG_ARCHIVE)));
    Ok([own?, replica?].concat())
}

/// Gives the metadata space if it is short: first that of the old logs, and then that of the ballast.
fn adjust(data_dir: &Path, space: &DiskSpace, before: &DiskSpace) -> io::Result<()> {
    if space.shortage() > 0 && delete_old_logs(data_dir, space.shortage())? {
        return Ok(());
    }
    // A standalone node's database becomes the replica when a cluster forms, and takes the ballast with it.
    let [ballast, moved] = databases(data_dir).map(|dir| dir.join(BALLAST));
    match space.ballast_change(before) {
        Some(BallastChange::Release) => {
            [ballast, moved].iter().try_for_each(|file| ignore_not_found(fs::remove_file(file)))?;
            kos_types::log!(
                "fabricd: the disk of {} is full, so the metadata uses its ballast",
                data_dir.display()
            );
        }
        Some(BallastChange::Allocate(bytes)) => {
            let file = File::create(&ballast)?;
            if let Err(e) = fallocate(&file, FallocateFlags::empty(), 0, bytes) {
                // A failed allocation can leave blocks behind.
                file.set_len(0)?;
                return Err(e.into());
            }
        }
        None => {}
    }
    Ok(())
}

/// Deletes the oldest archived logs until `bytes` are freed. Returns whether there were any. A replica or mirror that
/// would have needed them is copied whole instead.
fn delete_old_logs(data_dir: &Path, mut bytes: u64) -> io::Result<bool> {
    let mut logs = old_logs(data_dir)?;
    // The names are numbers, which a longer name exceeds.
    logs.sort_by_key(|(path, _)| (path.as_os_str().len(), path.clone()));
    for (path, file) in &logs {
        if bytes > 0 {
            ignore_not_found(fs::remove_file(path))?;
            bytes = bytes.saturating_sub(file.len());
        }
    }
    Ok(!logs.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a data directory with an index, and with these sparse files in its replica.
    fn data_dir(files: &[(&str, u64)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        let [own, replica] = databases(dir.path());
        fs::create_dir_all(replica.join(LOG_ARCHIVE)).expect("creates");
        kos_types::atomic_file::write(&own, "CURRENT", "").expect("writes");
        for (age, (name, len)) in (0..).zip(files) {
            let file = File::create(replica.join(name)).expect("creates");
            let modified = std::time::UNIX_EPOCH + Duration::from_secs(age);
            file.set_len(*len).and_then(|()| file.set_modified(modified)).expect("writes");
        }
        dir
    }

    #[test]
    fn running_compaction_and_old_logs_do_not_count_as_metadata() {
        let dir = data_dir(&[
            ("1.sst", 100),
            ("MANIFEST-2", 1),
            ("3.sst", 70),
            ("4.log", 10),
            ("archive/0.log", 5),
        ]);
        let (_, space) = measure(dir.path()).expect("measures").expect("a database");
        assert_eq!((space.metadata, space.unfinished, space.old_logs), (111, 70, 5));
    }

    #[test]
    fn ballast_in_the_replica_is_released() {
        let dir = data_dir(&[(BALLAST, 9)]);
        let measured = || measure(dir.path()).expect("measures").expect("a database").1;
        let full = DiskSpace { free: 0, ..measured() };
        assert_eq!(full.ballast, 9);
        adjust(dir.path(), &full, &full).expect("releases");
        assert_eq!(measured().ballast, 0);
    }
}
