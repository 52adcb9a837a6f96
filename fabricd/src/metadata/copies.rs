//! The set of metadata mirrors of one node. Every change is forwarded to them, and a sync waits for them. A
//! mirror that fails is dropped by starting a new epoch without it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use kos_store::disk_queue::SYNC_LIMIT;
use kos_types::{Error, Kind, NodeId, Result, lock, make_dir};

use super::election::Majority;
use super::epochs::{Epochs, machine};
use super::far::{self, Witness};
use super::replica::Replica;

/// The mirrors of the primary metadata database. Only the primary serves reads.
#[derive(Debug)]
pub(crate) struct Copies {
    /// The directory of the primary database.
    own: PathBuf,
    epochs: Mutex<Epochs>,
    majority: Mutex<Majority>,
    replicas: RwLock<Vec<(Arc<Replica>, i64)>>,
    /// Serializes the removal of failed mirrors.
    leaving: Mutex<()>,
    /// Set if too few voters were reachable to start a new epoch.
    is_cut_off: AtomicBool,
    witnesses: Mutex<Vec<Witness>>,
    has_led: AtomicBool,
}

/// Empties `dir` for a new mirror, provided that any mirror in it is an ancestor of `epochs`.
///
/// # Errors
/// `Io`, also if the existing mirror has diverged, which can happen if its disk has only just reappeared.
pub(crate) fn make_room(dir: &Path, epochs: &Epochs) -> Result<()> {
    if Epochs::read(dir).is_ok_and(|there| there.is_some_and(|there| !epochs.covers(&there))) {
        let what = format!(
            "metadata: the mirror in {} holds changes that the active \
             metadata lacks, so it was not overwritten",
            dir.display()
        );
        return Err(Error::new(Kind::Io, what));
    }
    clear(dir, &Epochs::default())
}

/// Empties `dir` unconditionally, and marks it as an unfinished mirror with the given `epochs`.
pub(crate) fn clear(dir: &Path, epochs: &Epochs) -> Result<()> {
    let io = |e| Error::io("metadata: cannot create a mirror", &e);
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(io(e)),
        // `create_dir` fails if the parent is missing, which indicates an unmounted disk. `make_dir` then
        // makes the new directory durable.
        _ => std::fs::create_dir(dir).and_then(|()| make_dir(dir)).map_err(io)?,
    }
    Epochs { unfinished: true, ..epochs.clone() }.write(dir)
}

/// The mirror syncs that are in progress, each with the position to wait for.
pub(crate) type Syncing = Vec<(Arc<Replica>, u64)>;

fn epoch() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| Error::io("metadata: epoch", &e.into()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl Copies {
    /// Creates the set from the mirrors that match the primary in `own`, each with its sequence number
    /// offset. `has_led` is false for a new leader until a majority knows of its takeover.
    pub(crate) fn new(
        own: PathBuf,
        epochs: Epochs,
        replicas: Vec<(Arc<Replica>, i64)>,
        (witnesses, has_led): (Vec<Witness>, bool),
    ) -> Self {
        Self {
            own,
            majority: Mutex::new(Majority::new(&epochs, Instant::now())),
            epochs: Mutex::new(epochs),
            replicas: RwLock::new(replicas),
            leaving: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
            witnesses: Mutex::new(witnesses),
            has_led: AtomicBool::new(has_led),
        }
    }

    fn all(&self) -> RwLockReadGuard<'_, Vec<(Arc<Replica>, i64)>> {
        self.replicas.read().expect("nothing panics under this lock")
    }

    fn set(&self, change: impl FnOnce(&mut Vec<(Arc<Replica>, i64)>)) {
        change(&mut self.replicas.write().expect("nothing panics under this lock"));
    }

    /// Returns the epochs of the primary database.
    pub(crate) fn epochs(&self) -> Epochs {
        lock(&self.epochs).clone()
    }

    /// Whether there is any mirror to forward changes to.
    pub(crate) fn any(&self) -> bool {
        !self.all().is_empty()
    }

    /// Returns the directories of the mirrors that are in sync.
    pub(crate) fn dirs(&self) -> Vec<PathBuf> {
        self.all().iter().filter(|(replica, _)| replica.counts()).map(|(one, _)| one.dir.clone()).collect()
    }

    /// Forwards a batch that was written to the primary to all mirrors.
    pub(crate) fn tell(&self, batch: &[u8]) {
        self.all().iter().for_each(|(replica, _)| replica.tell(batch.to_vec()));
    }

    /// Marks all mirrors as failed. Called after a failed write, which may be in the primary's log although
    /// no mirror has it.
    pub(crate) fn lose_all(&self, why: &Error) {
        self.all().iter().for_each(|(replica, _)| replica.fail(why.clone()));
    }

    pub(crate) fn begin_sync(&self) -> Syncing {
        let counting = self.all();
        let counting = counting.iter().filter(|(replica, _)| replica.counts());
        counting.map(|(replica, _)| (Arc::clone(replica), replica.begin_sync())).collect()
    }

    /// Waits for the mirrors' syncs. A mirror that fails is dropped, and its removal is durable before this
    /// returns. Returns the dropped mirrors with their errors.
    ///
    /// # Errors
    /// `Io` if the removal cannot be recorded, so that a stale mirror could later be mistaken for an
    /// up-to-date one.
    pub(crate) fn end_sync(&self, syncing: Syncing) -> Result<Vec<(PathBuf, Error)>> {
        let wait = |(replica, upto): (Arc<Replica>, u64)| {
            let failed = replica.await_sync(upto, SYNC_LIMIT).err()?;
            Some((replica, failed))
        };
        self.leave(syncing.into_iter().filter_map(wait).collect())
    }

    /// Waits until the remote replicas have all changes so far, so that the changes survive a failover.
    ///
    /// # Errors
    /// As [`Self::end_sync`].
    pub(crate) fn await_far(&self) -> Result<Vec<(PathBuf, Error)>> {
        let far = |(replica, _): &(Arc<Replica>, i64)| {
            Some(Arc::clone(replica)).filter(|replica| replica.node.is_some() && replica.counts())
        };
        let far: Vec<_> = self.all().iter().filter_map(far).collect();
        let wait = |replica: Arc<Replica>| {
            let failed = replica.await_applied(self.patience_with(replica.node)).err()?;
            Some((replica, failed))
        };
        self.leave(far.into_iter().filter_map(wait).collect())
    }

    /// Returns how long to wait for a remote replica, reduced by the time that it has already been
    /// unresponsive, so that a stalled replica does not delay every change. That time is measured against the
    /// other replicas, so a pause of this machine does not count.
    fn patience_with(&self, node: Option<NodeId>) -> Duration {
        let majority = lock(&self.majority);
        let heard = node.and_then(|node| majority.heard.get(&node.0));
        let last = majority.heard.values().max();
        let silent = last.zip(heard).map_or(Duration::ZERO, |(last, heard)| last.duration_since(*heard));
        far::LIMIT.saturating_sub(silent).max(far::LIMIT / 10)
    }

    /// Drops the replica on `node`, which is about to stop.
    pub(crate) fn part(&self, node: NodeId) -> Result<Vec<(PathBuf, Error)>> {
        let all: Vec<_> = self.all().iter().map(|(replica, _)| Arc::clone(replica)).collect();
        let its = all.into_iter().filter(|replica| replica.node == Some(node));
        self.leave(its.map(|replica| (replica, Error::new(Kind::Io, "its node is stopping"))).collect())
    }

    /// Drops the local mirror in `dir`, and waits until its files are closed.
    pub(crate) fn part_from(&self, dir: &Path) -> Result<()> {
        let all: Vec<_> = self.all().iter().map(|(replica, _)| Arc::clone(replica)).collect();
        for replica in all.into_iter().filter(|replica| replica.node.is_none() && replica.dir == dir) {
            self.leave(vec![(Arc::clone(&replica), Error::new(Kind::Io, "its data directory is draining"))])?;
            replica.await_end(SYNC_LIMIT)?;
        }
        Ok(())
    }

    /// Drops the `lost` mirrors by starting a new epoch without them.
    fn leave(&self, lost: Vec<(Arc<Replica>, Error)>) -> Result<Vec<(PathBuf, Error)>> {
        if !lost.is_empty() {
            let _one_at_a_time = lock(&self.leaving);
            let is_lost = |one: &Arc<Replica>| lost.iter().any(|(replica, _)| Arc::ptr_eq(replica, one));
            if self.all().iter().any(|(replica, _)| is_lost(replica)) {
                // The nodes of dropped replicas can still vote for the new epoch, as witnesses.
                lock(&self.witnesses).extend(lost.iter().filter_map(|(replica, _)| replica.witness.clone()));
                // Record the epoch before removing the mirrors. Until the others have it, no write may be
                // acknowledged without them.
                let begun = self.begin_epoch_without(&is_lost);
                self.set(|all| all.retain(|(replica, _)| !is_lost(replica)));
                // Wake any other threads that are waiting for these mirrors to sync.
                lost.iter().for_each(|(replica, e)| replica.fail(e.clone()));
                begun?;
            }
        }
        Ok(lost.into_iter().map(|(replica, e)| (replica.dir.clone(), e)).collect())
    }

    /// Starts a new epoch that includes the primary and all mirrors that are in sync.
    pub(crate) fn begin_epoch(&self) -> Result<()> {
        self.begin_epoch_without(&|_| false)
    }

    fn begin_epoch_without(&self, is_lost: &dyn Fn(&Arc<Replica>) -> bool) -> Result<()> {
        self.begin_epoch_of(is_lost, |own, far| [&[own], far].concat())
    }

    /// Starts a new epoch without the lost mirrors. `voters` chooses the epoch's voters from this machine and
    /// the machines with a replica.
    fn begin_epoch_of(
        &self,
        is_lost: &dyn Fn(&Arc<Replica>) -> bool,
        voters: impl FnOnce(u16, &[u16]) -> Vec<u16>,
    ) -> Result<()> {
        let mut epochs = lock(&self.epochs);
        let all = self.all();
        let counting = all.iter().filter(|(replica, _)| replica.counts() && !is_lost(replica));
        let counting: Vec<_> = counting.collect();
        let own = machine(epochs.life);
        let far: Vec<u16> =
            counting.iter().filter_map(|(replica, _)| replica.node).map(|node| node.0).collect();
        let voters = voters(own, &far);
        let next = Epochs { copies: 1 + counting.len() as u32, ..epochs.joint(epoch()?, voters) };
        // Writes the epoch to the mirrors, and returns the machines that have it. The primary is written
        // last, so that after a crash any mirror with the new epoch counts as newest.
        let note = |next: &Epochs| {
            let mut there = vec![own];
            for (replica, offset) in &counting {
                match replica.belongs(&Epochs { offset: *offset, ..next.clone() }) {
                    Ok(()) => there.extend(replica.node.map(|node| node.0)),
                    Err(e) => replica.fail(e),
                }
            }
            there
        };
        let has_led = self.has_led.load(Ordering::SeqCst);
        let is_enough =
            |there: &[u16]| if has_led { next.may_lead(there) } else { next.may_take_over(there) };
        let witnesses = lock(&self.witnesses).clone().into_iter().map(|witness| {
            let next = next.clone();
            (witness.node, move || witness.note(&next).is_ok())
        });
        let may_lead = far::ask_until(note(&next), witnesses, is_enough).unwrap_or_else(|e| {
            kos_types::log!("fabricd: {e}");
            false
        });
        // Adopt the epoch in memory even without a quorum, because some mirrors already have it. The previous
        // voters then remain required, and the primary's file is left unchanged.
        *epochs = if may_lead { next.settled() } else { next };
        lock(&self.majority).voters = epochs.clone();
        if may_lead && counting.iter().any(|(replica, _)| replica.node.is_some()) {
            note(&epochs);
        }
        self.is_cut_off.store(!may_lead, Ordering::SeqCst);
        self.has_led.fetch_or(may_lead, Ordering::SeqCst);
        if may_lead { epochs.write(&self.own) } else { Ok(()) }
    }

    /// Adds a mirror that is being created. It receives all new changes while the existing data is copied.
    pub(crate) fn begin(&self, replica: &Arc<Replica>) {
        lock(&self.witnesses).retain(|witness| Some(witness.node) != replica.node);
        self.set(|all| {
            all.retain(|(one, _)| one.dir != replica.dir);
            all.push((Arc::clone(replica), 0));
        });
    }

    /// Marks a new mirror as in sync. `changes` and `last` are the sequence numbers of the same state in the
    /// primary and in the mirror.
    pub(crate) fn complete(&self, replica: &Arc<Replica>, changes: u64, last: u64) -> Result<()> {
        let offset = lock(&self.epochs).position(changes).wrapping_sub(last).cast_signed();
        replica.begin_to_count();
        self.set(|all| {
            all.iter_mut().filter(|(one, _)| Arc::ptr_eq(one, replica)).for_each(|(_, own)| *own = offset);
        });
        // Earlier syncs did not wait for this mirror, so sync it now to cover everything that they
        // acknowledged.
        replica.await_sync(replica.begin_sync(), SYNC_LIMIT)?;
        self.begin_epoch()
    }

    /// Removes a mirror whose creation has failed.
    pub(crate) fn give_up(&self, replica: &Arc<Replica>) {
        self.set(|all| all.retain(|(one, _)| !Arc::ptr_eq(one, replica)));
    }

    /// Records that `node` has acknowledged a message sent at `sent`, and thus followed no other leader at
    /// that time.
    pub(crate) fn heard_by(&self, node: NodeId, sent: Instant) {
        lock(&self.majority).heard.insert(node.0, sent);
    }

    /// Returns the time left on the leader's lease, during which no other machine can lead.
    pub(crate) fn leads_for(&self) -> Duration {
        lock(&self.majority).leads_for(Instant::now())
    }

    /// Whether this machine was certainly the only leader at time `then`.
    pub(crate) fn led_at(&self, then: Instant) -> bool {
        lock(&self.majority).led_at(then)
    }

    /// Whether this leader has lost its quorum of replicas.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    /// Whether there are remote replicas, or the quorum of remote replicas has been lost.
    pub(crate) fn any_far(&self) -> bool {
        self.is_cut_off() || self.all().iter().any(|(replica, _)| replica.node.is_some())
    }

    /// Flushes and closes all mirrors. The `successors` become the voters, so that one of them takes over.
    /// Without successors this node becomes the only voter, and can restart without an election.
    pub(crate) fn close(&self, successors: &[NodeId]) {
        let is_far = |(replica, _): &(Arc<Replica>, i64)| replica.node.is_some() && replica.counts();
        let has_far = self.all().iter().any(is_far);
        let voters = |own, far: &[u16]| {
            let next: Vec<u16> =
                successors.iter().map(|node| node.0).filter(|node| far.contains(node)).collect();
            if next.is_empty() { vec![own] } else { next }
        };
        if let Some(Err(e)) = has_far.then(|| self.begin_epoch_of(&|_| false, voters)) {
            kos_types::log!("fabricd: cannot close the metadata replicas cleanly: {e}");
        }
        for (replica, _) in self.all().iter() {
            if let Err(e) = replica.close(SYNC_LIMIT) {
                kos_types::log!(
                    "fabricd: cannot close the metadata mirror in {}: {e}",
                    replica.dir.display()
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_went_on_alone_is_not_replaced() {
        let dir = tempfile::tempdir().expect("directory");
        let epochs = |all: &[u64]| Epochs { all: all.to_vec(), ..Epochs::default() };
        epochs(&[1, 3]).write(dir.path()).expect("write");
        let refused = make_room(dir.path(), &epochs(&[1, 2])).expect_err("it has changes of its own");
        assert!(refused.step().contains("was not overwritten"), "{refused}");
        assert_eq!(Epochs::read(dir.path()), Ok(Some(epochs(&[1, 3]))));
        make_room(dir.path(), &epochs(&[1, 3, 4])).expect("a stale mirror");
        assert!(Epochs::read(dir.path()).is_ok_and(|made| made.is_some_and(|made| made.unfinished)));
    }
}
