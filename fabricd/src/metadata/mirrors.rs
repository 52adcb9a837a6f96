//! The set of metadata mirrors of one node. Every change is forwarded to the mirrors, and a sync waits for
//! them. When a mirror fails, the remaining databases record a new random ID, called an *epoch*. The failed
//! mirror lacks that ID, which marks it as stale.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use kos_store::disk_queue::DISK_SYNC_TIMEOUT;
use kos_types::{Error, Kind, Result, lock, make_dir};

use super::epochs::Epochs;
use super::mirror::Mirror;

/// The mirrors of the primary metadata database. Only the primary serves reads.
#[derive(Debug)]
pub(crate) struct MirrorSet {
    /// The directory of the primary database.
    primary_dir: Mutex<PathBuf>,
    epochs: Mutex<Epochs>,
    mirrors: RwLock<Vec<(Arc<Mirror>, i64)>>,
    /// Serializes the removal of failed mirrors.
    removal_lock: Mutex<()>,
}

/// Empties `dir` to make room for a new mirror.
///
/// If the directory holds an old mirror, this first checks that deleting it is safe. The old mirror must not
/// have diverged from the primary database. The `epochs` argument supplies the primary's history for this
/// check.
///
/// # Errors
/// `Io` if the disk fails or the old mirror has diverged. A diverged mirror can turn up on a disk that has
/// only just reappeared.
pub(crate) fn prepare_mirror_dir(dir: &Path, epochs: &Epochs) -> Result<()> {
    let there = Epochs::read(dir);
    // Do not delete an old database if its history (the epoch file) is unreadable. Without the history, there
    // is no way to tell whether the database has changes that the primary lacks. Keep the database for `kos
    // rescue`.
    if there.is_err()
        && dir.join("CURRENT").exists()
        && let Some(parent) = dir.parent()
    {
        kos_replication::set_aside::replica(parent, dir, "a metadata mirror of unknown age")
            .map_err(|e| Error::io("metadata: cannot set a mirror aside", &e))?;
    }
    if there.is_ok_and(|there| there.is_some_and(|there| !epochs.covers(&there))) {
        let what = format!(
            "metadata: the mirror in {} holds changes that the active \
             metadata lacks, so it was not overwritten",
            dir.display()
        );
        return Err(Error::new(Kind::Io, what));
    }
    clear(dir, &Epochs::default())
}

/// Empties `dir` without checking what it holds. Then writes an epoch file that marks the directory as an
/// unfinished mirror.
pub(crate) fn clear(dir: &Path, epochs: &Epochs) -> Result<()> {
    let io = |e| Error::io("metadata: cannot create a mirror", &e);
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(io(e)),
        // Create the directory in two steps. `create_dir` fails if the parent directory is missing. That
        // failure is wanted, because it means that the disk is not mounted. `make_dir` then makes the new
        // directory durable.
        _ => std::fs::create_dir(dir).and_then(|()| make_dir(dir)).map_err(io)?,
    }
    Epochs { unfinished: true, ..epochs.clone() }.write(dir)
}

/// The mirrors that are currently syncing. The number beside each mirror is the value to pass to
/// `Mirror::await_sync`.
pub(crate) type PendingSyncs = Vec<(Arc<Mirror>, u64)>;

/// Generates a random ID for a new epoch. An epoch is a period during which the set of in-sync mirrors stays
/// the same.
pub(super) fn new_epoch() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| Error::io("metadata: epoch", &e.into()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl MirrorSet {
    /// Creates the set of mirrors for a primary database.
    ///
    /// - `own` is the primary's directory.
    /// - `mirrors` lists the mirrors, which must all be up to date. Each comes with an offset. Adding the
    ///   offset to the mirror's sequence numbers makes them comparable between databases (see
    ///   `Epochs::offset`).
    pub(crate) fn new(own: PathBuf, epochs: Epochs, mirrors: Vec<(Arc<Mirror>, i64)>) -> Self {
        Self {
            primary_dir: Mutex::new(own),
            epochs: Mutex::new(epochs),
            mirrors: RwLock::new(mirrors),
            removal_lock: Mutex::default(),
        }
    }

    fn all(&self) -> RwLockReadGuard<'_, Vec<(Arc<Mirror>, i64)>> {
        self.mirrors.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, change: impl FnOnce(&mut Vec<(Arc<Mirror>, i64)>)) {
        change(&mut self.mirrors.write().unwrap_or_else(PoisonError::into_inner));
    }

    /// Returns the contents of the primary database's epoch file. That file is used to tell which mirrors are
    /// up to date.
    pub(crate) fn epochs(&self) -> Epochs {
        lock(&self.epochs).clone()
    }

    /// Whether there is any mirror to forward changes to.
    pub(crate) fn any(&self) -> bool {
        !self.all().is_empty()
    }

    /// Returns the directories of the mirrors that are in sync.
    pub(crate) fn dirs(&self) -> Vec<PathBuf> {
        self.in_sync().iter().map(|mirror| mirror.dir.clone()).collect()
    }

    pub(crate) fn in_sync(&self) -> Vec<Arc<Mirror>> {
        self.all().iter().map(|(mirror, _)| mirror).filter(|mirror| mirror.is_in_sync()).cloned().collect()
    }

    /// Forwards a batch that was written to the primary to all mirrors.
    pub(crate) fn forward(&self, batch: &[u8]) {
        self.all().iter().for_each(|(mirror, _)| mirror.enqueue(batch.to_vec()));
    }

    /// Marks all mirrors as failed. Called when a write to the primary database fails. A failed write is not
    /// forwarded to the mirrors, but it may still have reached the primary's log. The mirrors may therefore
    /// differ from the primary.
    pub(crate) fn fail_all(&self, why: &Error) {
        self.all().iter().for_each(|(mirror, _)| mirror.fail(why.clone()));
    }

    pub(crate) fn begin_sync(&self) -> PendingSyncs {
        let in_sync = self.all();
        let in_sync = in_sync.iter().filter(|(mirror, _)| mirror.is_in_sync());
        in_sync.map(|(mirror, _)| (Arc::clone(mirror), mirror.begin_sync())).collect()
    }

    /// Waits until the mirrors have synced. A mirror that fails is removed from the set, and the removal is
    /// durable before this returns. Returns the removed mirrors with their errors.
    ///
    /// # Errors
    /// `Io` if a removal cannot be recorded. Without that record, the stale mirror could later be mistaken
    /// for an up-to-date one.
    pub(crate) fn end_sync(&self, syncing: PendingSyncs) -> Result<Vec<(PathBuf, Error)>> {
        let wait = |(mirror, upto): (Arc<Mirror>, u64)| {
            let failed = mirror.await_sync(upto, DISK_SYNC_TIMEOUT).err()?;
            Some((mirror, failed))
        };
        self.remove(syncing.into_iter().filter_map(wait).collect())
    }

    /// Drops the local mirror in `dir`, and waits until its files are closed.
    pub(crate) fn remove_dir(&self, dir: &Path, why: &str) -> Result<()> {
        let all: Vec<_> = self.all().iter().map(|(mirror, _)| Arc::clone(mirror)).collect();
        for mirror in all.into_iter().filter(|mirror| mirror.dir == dir) {
            self.remove(vec![(Arc::clone(&mirror), Error::new(Kind::Io, why))])?;
            mirror.await_closed(DISK_SYNC_TIMEOUT)?;
        }
        Ok(())
    }

    /// Closes an in-sync mirror, and lets `open` reopen it as the primary. Returns `None` if no mirror is usable.
    /// No change may be forwarded meanwhile.
    ///
    /// All forwarded changes are durable afterwards. A new epoch marks the old primary as stale, and the second
    /// value says whether that epoch was recorded.
    pub(crate) fn promote<T>(&self, open: impl Fn(&Path) -> Result<T>) -> Option<(T, Result<()>)> {
        let _one_at_a_time = lock(&self.removal_lock);
        let mut usable = Vec::new();
        for (mirror, upto) in self.begin_sync() {
            match mirror.await_sync(upto, DISK_SYNC_TIMEOUT) {
                Ok(()) => usable.push(mirror),
                Err(e) => mirror.fail(e),
            }
        }
        while !usable.is_empty() {
            let mirror = usable.remove(0);
            match mirror.release(DISK_SYNC_TIMEOUT).and_then(|()| open(&mirror.dir)) {
                Ok(primary) => return Some((primary, self.follow(&mirror, &usable))),
                Err(e) => mirror.fail(e),
            }
        }
        None
    }

    /// Makes the directory of `promoted` the primary's, and starts an epoch that includes only the mirrors in `kept`.
    fn follow(&self, promoted: &Mirror, kept: &[Arc<Mirror>]) -> Result<()> {
        let offset =
            self.all().iter().find(|(one, _)| one.dir == promoted.dir).map_or(0, |(_, offset)| *offset);
        let is_lost = |one: &Arc<Mirror>| one.is_in_sync() && !kept.iter().any(|kept| Arc::ptr_eq(kept, one));
        lock(&self.epochs).offset = offset;
        promoted.dir.clone_into(&mut lock(&self.primary_dir));
        let begun = self.begin_epoch_without(&is_lost);
        self.set(|all| all.retain(|(one, _)| !is_lost(one)));
        begun
    }

    /// Stops using the given mirrors. A new epoch ID is written to the remaining databases. The removed
    /// mirrors lack that ID, so they can later be recognized as stale.
    fn remove(&self, lost: Vec<(Arc<Mirror>, Error)>) -> Result<Vec<(PathBuf, Error)>> {
        if !lost.is_empty() {
            let _one_at_a_time = lock(&self.removal_lock);
            let is_lost = |one: &Arc<Mirror>| lost.iter().any(|(mirror, _)| Arc::ptr_eq(mirror, one));
            if self.all().iter().any(|(mirror, _)| is_lost(mirror)) {
                // Record on disk that the failed mirrors are stale before removing them from the list.
                // Starting a new epoch makes that record.
                //
                // In the opposite order, a concurrent sync could skip these mirrors and succeed. They would
                // then lack synced changes, but still look up to date on disk.
                let begun = self.begin_epoch_without(&is_lost);
                self.set(|all| all.retain(|(mirror, _)| !is_lost(mirror)));
                // Mark the lost mirrors as failed, which wakes any other threads that are waiting for them to
                // sync.
                lost.iter().for_each(|(mirror, e)| mirror.fail(e.clone()));
                begun?;
            }
        }
        Ok(lost.into_iter().map(|(mirror, e)| (mirror.dir.clone(), e)).collect())
    }

    /// Writes a new random epoch ID to the primary and to all in-sync mirrors. Any other mirror is then
    /// recognizably stale.
    pub(crate) fn begin_epoch(&self) -> Result<()> {
        self.begin_epoch_without(&|_| false)
    }

    fn begin_epoch_without(&self, is_lost: &dyn Fn(&Arc<Mirror>) -> bool) -> Result<()> {
        let mut epochs = lock(&self.epochs);
        let all = self.all();
        let current: Vec<_> =
            all.iter().filter(|(mirror, _)| mirror.is_in_sync() && !is_lost(mirror)).collect();
        *epochs = Epochs { copies: 1 + current.len() as u32, ..epochs.next(new_epoch()?) };
        // Write the new epoch ID to the mirrors first, and to the primary database last.
        //
        // If the node crashes in between, the next start makes a mirror with the new ID the primary. That is
        // safe, because only in-sync mirrors receive the ID.
        for (mirror, offset) in current {
            if let Err(e) = (Epochs { offset: *offset, ..epochs.clone() }).write(&mirror.dir) {
                mirror.fail(e);
            }
        }
        epochs.write(&lock(&self.primary_dir))
    }

    /// Adds a mirror that is being created. It receives all new changes while the existing data is copied.
    pub(crate) fn add(&self, mirror: &Arc<Mirror>) {
        self.set(|all| {
            all.retain(|(one, _)| one.dir != mirror.dir);
            all.push((Arc::clone(mirror), 0));
        });
    }

    /// Marks a new mirror as in sync. `changes` is the primary's sequence number, and `last` is the mirror's.
    /// Both must be read at a moment when the two databases have the same contents.
    pub(crate) fn complete(&self, mirror: &Arc<Mirror>, changes: u64, last: u64) -> Result<()> {
        let offset = lock(&self.epochs).position(changes).wrapping_sub(last).cast_signed();
        mirror.mark_in_sync();
        self.set(|all| {
            all.iter_mut().filter(|(one, _)| Arc::ptr_eq(one, mirror)).for_each(|(_, own)| *own = offset);
        });
        // Sync the new mirror now. Earlier syncs did not wait for it, so changes that were reported as
        // durable may not be on its disk yet.
        mirror.await_sync(mirror.begin_sync(), DISK_SYNC_TIMEOUT)?;
        self.begin_epoch()
    }

    /// Removes a mirror whose creation has failed.
    pub(crate) fn abort_creation(&self, mirror: &Arc<Mirror>) {
        self.set(|all| all.retain(|(one, _)| !Arc::ptr_eq(one, mirror)));
    }

    /// Flushes and closes all mirrors, so that the next start has no log to replay.
    pub(crate) fn close(&self) {
        for (mirror, _) in self.all().iter() {
            if let Err(e) = mirror.close(DISK_SYNC_TIMEOUT) {
                kos_types::log!("fabricd: cannot close the metadata mirror in {}: {e}", mirror.dir.display());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverged_mirror_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("directory");
        let epochs = |all: &[u64]| Epochs { all: all.to_vec(), ..Epochs::default() };
        epochs(&[1, 3]).write(dir.path()).expect("write");
        let refused =
            prepare_mirror_dir(dir.path(), &epochs(&[1, 2])).expect_err("it has changes of its own");
        assert!(refused.step().contains("was not overwritten"), "{refused}");
        assert_eq!(Epochs::read(dir.path()), Ok(Some(epochs(&[1, 3]))));
        prepare_mirror_dir(dir.path(), &epochs(&[1, 3, 4])).expect("a stale mirror");
        assert!(Epochs::read(dir.path()).is_ok_and(|made| made.is_some_and(|made| made.unfinished)));
    }

    #[test]
    fn mirror_with_unreadable_epochs_is_set_aside() {
        let root = tempfile::tempdir().expect("a directory");
        let dir = root.path().join("meta");
        for name in ["CURRENT", "KOSFS-EPOCHS"] {
            kos_types::atomic_file::write(&dir, name, "?").expect("writes");
        }
        prepare_mirror_dir(&dir, &Epochs::default()).expect("makes room");
        let items = kos_replication::set_aside::list(root.path()).expect("lists");
        assert!(items[0].path.join("CURRENT").exists() && !dir.join("CURRENT").exists());
    }
}
