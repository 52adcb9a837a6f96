//! Adds and removes disks while the node runs, by watching the disk list in the node's first data directory.
//!
//! A new disk receives its share of the shards and a metadata mirror. A draining disk is released once all
//! its shards have moved to other disks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_rpc::Disks;
use kos_rpc::disks::{self, Disk};
use kos_store::disk_queue::{DISK_WRITE_TIMEOUT, DiskQueues};
use kos_store::fault;
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, Kind, Result, try_lock};

use super::owner::ShardOwner;
use crate::local::identity;
use crate::local::shards::{self, Shards};
use crate::local::tiers::{ShardDirUsage, Tiers, data_dir_of};
use crate::status::DiskStatus;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks of the disk list for changes.
const PERIOD: Duration = Duration::from_millis(500);
/// The delay before the disk worker retries after an error. It is also the minimum interval between full
/// scans of the shard index.
const RETRY: Duration = Duration::from_secs(10);

/// The timeout for reading the file that lists the node's disks. It limits how long a hung disk can delay
/// shutdown.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the worker that watches the disk list.
///
/// - `disks` is the disk list at the time when the node started.
/// - `copied` lists the directories that should hold a metadata mirror. The worker updates this shared list
///   when disks are added or removed.
pub(crate) fn start<O: ShardOwner>(
    node: &Arc<O>,
    disks: Disks,
    copied: Arc<Mutex<Vec<PathBuf>>>,
) -> Result<Worker> {
    let mut watcher = DiskListWatcher {
        node: Arc::clone(node),
        disks,
        copied,
        pending_mirrors: Vec::new(),
        queues: DiskQueues::new("list"),
        seen: None,
        last_index_scan: None,
    };
    Worker::start("disks", move |stop| {
        watcher.make_private();
        let mut pause = PERIOD;
        while stop.sleep(pause) {
            let done = watcher.round(stop);
            pause = if done.is_ok() { PERIOD } else { RETRY };
            if let Err(e) = done {
                kos_types::log!("fabricd: cannot add or drain data directories: {e}; retrying");
            }
        }
    })
}

/// Identifies a version of a file by its inode number and its modification time (seconds, nanoseconds).
type FileId = (u64, i64, i64);

struct DiskListWatcher<O> {
    node: Arc<O>,
    /// The disk list that was applied last.
    disks: Disks,
    copied: Arc<Mutex<Vec<PathBuf>>>,
    /// New data directories that have yet to be added to the list of metadata mirrors.
    pending_mirrors: Vec<PathBuf>,
    /// The threads that read the disk list file. The reads run there because the disk that holds the file may
    /// hang.
    queues: DiskQueues,
    /// The version of the disk list file that was read last.
    seen: Option<FileId>,
    /// Before a draining disk is removed, the whole shard index is scanned to check that the disk is empty.
    /// This is when such a scan last found shards on the disk. It is used to limit how often the scan is
    /// repeated.
    last_index_scan: Option<Instant>,
}

impl<O: ShardOwner> DiskListWatcher<O> {
    fn round(&mut self, stop: &Stop) -> Result<()> {
        let first_dir = self.disks.first().to_owned();
        if let Some(list) = self.changed_list(&first_dir)? {
            self.apply(list)?;
        }
        // Add the new directories to the list of metadata mirrors. That list is locked while a mirror is
        // being created; in that case, try again in a later round.
        if let Some(mut copied) = try_lock(&self.copied) {
            copied.retain(|dir| !self.pending_mirrors.contains(dir));
            copied.append(&mut self.pending_mirrors);
        }
        self.node.redistribute(stop)?;
        // The node leaves a draining first directory when `kos up` next starts it.
        for disk in self.disks.clone().secondaries().filter(|disk| disk.is_draining) {
            self.finish_drain(&first_dir, disk)?;
        }
        Ok(())
    }

    /// Returns the disk list if it has changed since it was last applied.
    fn changed_list(&mut self, first_dir: &Path) -> Result<Option<Disks>> {
        if self.queues.check().is_err() {
            // Do not read the list while its disk is hung. Another worker reports the hang.
            return Ok(None);
        }
        let (dir, seen) = (first_dir.to_owned(), self.seen);
        let read = self.queues.reads.submit(move || read(&dir, seen), drop)?.wait_for(LIST_TIMEOUT)?;
        let Some((file, list)) = read.map_err(|e| Error::io(disks::LIST, &e))? else { return Ok(None) };
        self.seen = Some(file);
        Ok(list.map(|list| list.with_primary(first_dir)).filter(|list| list.version() > self.disks.version()))
    }

    /// Applies a new disk list: opens the added disks, starts the requested drains and logs the changes.
    fn apply(&mut self, list: Disks) -> Result<()> {
        let (Shards { tiers, db, .. }, events) = (self.node.shards(), self.node.events());
        for refused in tiers.apply_disk_list(&list) {
            events.add("failed", &refused.to_string());
        }
        self.node.on_disks_changed();
        for disk in list.all().iter().filter(|disk| !disk.is_removed()) {
            let (before, dir) = (self.disks.find(&disk.dir), disk.dir.display());
            match (before.is_some_and(Disk::is_active), disk.is_draining) {
                (true, true) => {
                    events.add("disk", &format!("{dir} is draining: its data is moving to the other disks"))
                }
                (false, false) => {
                    events.add("disk", &format!("{dir} is now in use and receives its share of the data"))
                }
                _ => {}
            }
            if disk.is_active() && !before.is_some_and(Disk::is_active) {
                self.pending_mirrors.push(disk.dir.clone());
            }
        }
        let numbers = |disks: &Disks| {
            disks.all().iter().flat_map(|disk| disk.shard_dirs.clone()).collect::<BTreeSet<_>>()
        };
        let added = &numbers(&list) - &numbers(&self.disks);
        self.disks = list;
        self.make_private();
        self.distribute_list();
        identity::assign(db, tiers, &added)?;
        fault::at(fault::DISK_LIST_APPLIED).map_err(|e| Error::io("disks: taken", &e))
    }

    fn works(&self, disk: &Disk) -> bool {
        let places = self.node.shards().tiers.shard_dirs();
        places.iter().any(|place| disk.shard_dirs.contains(&place.number) && place.failed.is_none())
    }

    /// Closes all working data directories to other users.
    fn make_private(&self) {
        for disk in self.disks.all().iter().filter(|disk| !disk.is_removed() && self.works(disk)) {
            let dir = disk.dir.clone();
            if let Err(e) = run_with_timeout(move || disks::make_private(&dir)) {
                self.node.events().add("failed", &e.to_string());
            }
        }
    }

    /// Writes the disk list to every other working data directory, so that it survives the loss of the first
    /// directory.
    fn distribute_list(&self) {
        for disk in self.disks.secondaries().filter(|disk| self.works(disk)) {
            let (list, dir) = (self.disks.clone(), disk.dir.clone());
            if let Err(e) = run_with_timeout(move || list.write_secondary(&dir)) {
                kos_types::log!(
                    "fabricd: {}: cannot write the list of data directories: {e}",
                    disk.dir.display()
                );
            }
        }
    }

    /// Finishes removing a draining disk, if the shard index shows no shards left on it. Closes the disk's
    /// data directory and clears it.
    fn finish_drain(&mut self, first_dir: &Path, disk: &Disk) -> Result<()> {
        let node = Arc::clone(&self.node);
        let (Shards { tiers, db, .. }, events) = (node.shards(), node.events());
        let has_any = |place: &ShardDirUsage| {
            disk.shard_dirs.contains(&place.number) && place.failed.is_none() && place.bytes_shards > 0
        };
        let scanned_recently = self.last_index_scan.is_some_and(|scanned| scanned.elapsed() < RETRY);
        if scanned_recently || tiers.shard_dirs().iter().any(has_any) {
            return Ok(());
        }
        if shards::any_in(db, &disk.shard_dirs)? {
            self.last_index_scan = Some(Instant::now());
            return Ok(());
        }
        // Take two locks. The lock file prevents concurrent changes to the disk list. The mutex prevents
        // metadata mirrors from being created meanwhile. If either is busy, try again in a later round.
        let path = first_dir.join(disks::LOCK);
        let lock = File::options().create(true).truncate(false).write(true).open(&path);
        let lock = lock.map_err(|e| Error::io(disks::LOCK, &e))?;
        let (Ok(()), Some(mut copied)) = (lock.try_lock(), try_lock(&self.copied)) else { return Ok(()) };
        let io = |e: io::Error| Error::io(&disk.dir.to_string_lossy(), &e);
        let listed = Disks::read(first_dir).map_err(io)?.map(|list| list.with_primary(first_dir));
        let Some(mut list) = listed.filter(|list| *list == self.disks) else { return Ok(()) };
        if !db.leave(&disk.dir.join(METADATA_DIR), "its disk is draining")? {
            return Ok(());
        }
        copied.retain(|dir| *dir != disk.dir);
        if !tiers.close_dirs(&disk.shard_dirs) {
            return Ok(());
        }
        db.write(disk.shard_dirs.iter().map(|&number| (identity::key(number), None)))?;
        // Sync first, so that a power failure cannot bring back index entries that point to this disk.
        node.sync_index()?;
        fault::at(fault::DISK_EMPTY).map_err(io)?;
        let (dir, of) = (disk.dir.clone(), first_dir.to_owned());
        let cleared = run_with_timeout(move || disks::clear(&dir, &of));
        fault::at(fault::DISK_CLEARED).map_err(io)?;
        list.mark_removed(&disk.dir);
        list.write().map_err(io)?;
        // A broken disk is removed from the list even if its files cannot be deleted.
        let stays = cleared
            .err()
            .map(|e| format!("; some of its files could not be deleted: {e}"))
            .unwrap_or_default();
        events.add("disk", &format!("{} is drained and can be removed{stays}", disk.dir.display()));
        drop((copied, lock));
        self.disks = list;
        self.distribute_list();
        Ok(())
    }
}

/// Returns the status of each data directory.
pub(crate) fn status(tiers: &Tiers) -> Vec<DiskStatus> {
    let mut dirs: Vec<(PathBuf, Vec<ShardDirUsage>)> = Vec::new();
    for place in tiers.shard_dirs() {
        let dir = data_dir_of(&place.dir);
        match dirs.iter_mut().find(|(known, _)| known == dir) {
            Some((_, places)) => places.push(place),
            None => dirs.push((dir.to_owned(), vec![place])),
        }
    }
    let status = |(dir, places): (PathBuf, Vec<ShardDirUsage>)| {
        let failed = places.iter().find_map(|place| place.failed.clone());
        let is_draining = places.iter().any(|place| tiers.is_draining(place.number));
        DiskStatus {
            dir: dir.to_string_lossy().into_owned(),
            state: match &failed {
                _ if is_draining => "draining",
                Some(e) if e.kind() == Kind::TimedOut => "silent",
                Some(_) => "failed",
                None => "up",
            },
            bytes_shards: places.iter().map(|place| place.bytes_shards).sum(),
            why: failed.map(|e| e.to_string()),
        }
    };
    dirs.into_iter().map(status).collect()
}

/// Reads the disk list. Returns `None` if the file is missing or unchanged. `seen` identifies the version of
/// the file that was read last.
fn read(first_dir: &Path, seen: Option<FileId>) -> io::Result<Option<(FileId, Option<Disks>)>> {
    let file = match fs::metadata(first_dir.join(disks::LIST)) {
        // There is no list if the node was never started with `kos up`.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))?,
    };
    if seen == Some(file) { Ok(None) } else { Ok(Some((file, Disks::read(first_dir)?))) }
}

/// Runs disk I/O on another thread with a timeout, because the disk may hang.
fn run_with_timeout(act: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<()> {
    let pending = DiskQueues::new("list").writes.submit(act, drop)?;
    pending.wait_for(DISK_WRITE_TIMEOUT)?.map_err(|e| Error::io("data directory", &e))
}
