//! The copies of one node's tables: who is told of changes, whom a sync waits for, and what happens when one stays behind.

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

/// All copies but the one that is read.
#[derive(Debug)]
pub(crate) struct Copies {
    /// Where the tables are that are read.
    own: PathBuf,
    epochs: Mutex<Epochs>,
    majority: Mutex<Majority>,
    replicas: RwLock<Vec<(Arc<Replica>, i64)>>,
    /// Held by whoever goes on without some.
    leaving: Mutex<()>,
    /// Too few are left for that.
    is_cut_off: AtomicBool,
    witnesses: Mutex<Vec<Witness>>,
    has_led: AtomicBool,
}

/// Make room for a copy in a directory, in place of an older one than that of these epochs.
///
/// # Errors
/// `Io` also where the one that is there went on alone: its disk may have come back only now.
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

/// Begin a copy, whatever is there. What is known of these epochs stays known.
pub(crate) fn clear(dir: &Path, epochs: &Epochs) -> Result<()> {
    let io = |e| Error::io("metadata: cannot create a mirror", &e);
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(io(e)),
        // Where the directory above is missing, so is a disk. It is there: then the new name is made to stay.
        _ => std::fs::create_dir(dir).and_then(|()| make_dir(dir)).map_err(io)?,
    }
    Epochs { unfinished: true, ..epochs.clone() }.write(dir)
}

/// What a sync waits for.
pub(crate) type Syncing = Vec<(Arc<Replica>, u64)>;

fn epoch() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| Error::io("metadata: epoch", &e.into()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl Copies {
    /// Those that are as the tables in `own` are, each with its offset. A first node that takes the place of another `has_led`
    /// only once more than half know it.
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

    /// Those of the tables that are read.
    pub(crate) fn epochs(&self) -> Epochs {
        lock(&self.epochs).clone()
    }

    /// Whether anybody is to be told of changes.
    pub(crate) fn any(&self) -> bool {
        !self.all().is_empty()
    }

    /// Where copies are that are as the tables.
    pub(crate) fn dirs(&self) -> Vec<PathBuf> {
        self.all().iter().filter(|(replica, _)| replica.counts()).map(|(one, _)| one.dir.clone()).collect()
    }

    /// These changes were made.
    pub(crate) fn tell(&self, batch: &[u8]) {
        self.all().iter().for_each(|(replica, _)| replica.tell(batch.to_vec()));
    }

    /// A change was refused, and may be in the tables' log all the same.
    pub(crate) fn lose_all(&self, why: &Error) {
        self.all().iter().for_each(|(replica, _)| replica.fail(why.clone()));
    }

    pub(crate) fn begin_sync(&self) -> Syncing {
        let counting = self.all();
        let counting = counting.iter().filter(|(replica, _)| replica.counts());
        counting.map(|(replica, _)| (Arc::clone(replica), replica.begin_sync())).collect()
    }

    /// Wait for the copies. One that fails stays behind from now on, and that is on stable storage before anybody is
    /// told of the sync. Answers why each did.
    ///
    /// # Errors
    /// `Io`: then one that lacks what was written may be taken for whole.
    pub(crate) fn end_sync(&self, syncing: Syncing) -> Result<Vec<(PathBuf, Error)>> {
        let wait = |(replica, upto): (Arc<Replica>, u64)| {
            let failed = replica.await_sync(upto, SYNC_LIMIT).err()?;
            Some((replica, failed))
        };
        self.leave(syncing.into_iter().filter_map(wait).collect())
    }

    /// Wait until other machines have all changes so far: one of them may go on when this one is gone.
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

    /// What a node with a copy may take for a change: one that hangs is waited for once, and not by each change anew. Where this
    /// machine stood still it has heard nobody since, and waits as if nothing were.
    fn patience_with(&self, node: Option<NodeId>) -> Duration {
        let majority = lock(&self.majority);
        let heard = node.and_then(|node| majority.heard.get(&node.0));
        let last = majority.heard.values().max();
        let silent = last.zip(heard).map_or(Duration::ZERO, |(last, heard)| last.duration_since(*heard));
        far::LIMIT.saturating_sub(silent).max(far::LIMIT / 10)
    }

    /// Go on without the copy of a node that is about to end.
    pub(crate) fn part(&self, node: NodeId) -> Result<Vec<(PathBuf, Error)>> {
        let all: Vec<_> = self.all().iter().map(|(replica, _)| Arc::clone(replica)).collect();
        let its = all.into_iter().filter(|replica| replica.node == Some(node));
        self.leave(its.map(|replica| (replica, Error::new(Kind::Io, "its node is stopping"))).collect())
    }

    /// Go on without the copy in a directory of this machine. Nothing is open there when this returns.
    pub(crate) fn part_from(&self, dir: &Path) -> Result<()> {
        let all: Vec<_> = self.all().iter().map(|(replica, _)| Arc::clone(replica)).collect();
        for replica in all.into_iter().filter(|replica| replica.node.is_none() && replica.dir == dir) {
            self.leave(vec![(Arc::clone(&replica), Error::new(Kind::Io, "its data directory is draining"))])?;
            replica.await_end(SYNC_LIMIT)?;
        }
        Ok(())
    }

    /// Go on without these.
    fn leave(&self, lost: Vec<(Arc<Replica>, Error)>) -> Result<Vec<(PathBuf, Error)>> {
        if !lost.is_empty() {
            let _one_at_a_time = lock(&self.leaving);
            let is_lost = |one: &Arc<Replica>| lost.iter().any(|(replica, _)| Arc::ptr_eq(replica, one));
            if self.all().iter().any(|(replica, _)| is_lost(replica)) {
                // They may know of it, too.
                lock(&self.witnesses).extend(lost.iter().filter_map(|(replica, _)| replica.witness.clone()));
                // Until the others know, nobody is answered without them.
                let begun = self.begin_epoch_without(&is_lost);
                self.set(|all| all.retain(|(replica, _)| !is_lost(replica)));
                // Who waits for a sync of theirs goes on without them, too.
                lost.iter().for_each(|(replica, e)| replica.fail(e.clone()));
                begun?;
            }
        }
        Ok(lost.into_iter().map(|(replica, e)| (replica.dir.clone(), e)).collect())
    }

    /// Those that are as the tables now belong together.
    pub(crate) fn begin_epoch(&self) -> Result<()> {
        self.begin_epoch_without(&|_| false)
    }

    fn begin_epoch_without(&self, is_lost: &dyn Fn(&Arc<Replica>) -> bool) -> Result<()> {
        self.begin_epoch_of(is_lost, |own, far| [&[own], far].concat())
    }

    /// `voters` says who is asked from then on before anybody goes on without some, of this machine and the others with a copy.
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
        // The others first: until the own one has it, each of them by itself is the newest. Answers who has it.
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
        // Those that have it belong to these tables also where this fails, and the same as before are asked then. The next
        // start finds others as they were.
        *epochs = if may_lead { next.settled() } else { next };
        lock(&self.majority).voters = epochs.clone();
        if may_lead && counting.iter().any(|(replica, _)| replica.node.is_some()) {
            note(&epochs);
        }
        self.is_cut_off.store(!may_lead, Ordering::SeqCst);
        self.has_led.fetch_or(may_lead, Ordering::SeqCst);
        if may_lead { epochs.write(&self.own) } else { Ok(()) }
    }

    /// One is to be told of all changes from now on, and gets what was before.
    pub(crate) fn begin(&self, replica: &Arc<Replica>) {
        lock(&self.witnesses).retain(|witness| Some(witness.node) != replica.node);
        self.set(|all| {
            all.retain(|(one, _)| one.dir != replica.dir);
            all.push((Arc::clone(replica), 0));
        });
    }

    /// It has everything: `changes` is the count of the tables where it has come to `last` by its own.
    pub(crate) fn complete(&self, replica: &Arc<Replica>, changes: u64, last: u64) -> Result<()> {
        let offset = lock(&self.epochs).position(changes).wrapping_sub(last).cast_signed();
        replica.begin_to_count();
        self.set(|all| {
            all.iter_mut().filter(|(one, _)| Arc::ptr_eq(one, replica)).for_each(|(_, own)| *own = offset);
        });
        // A sync that did not wait for it has begun before; whatever it acknowledged is here.
        replica.await_sync(replica.begin_sync(), SYNC_LIMIT)?;
        self.begin_epoch()
    }

    /// A copy could not be made.
    pub(crate) fn give_up(&self, replica: &Arc<Replica>) {
        self.set(|all| all.retain(|(one, _)| !Arc::ptr_eq(one, replica)));
    }

    /// A node with a copy has answered what it was told at `sent`: then it heard no other first node.
    pub(crate) fn heard_by(&self, node: NodeId, sent: Instant) {
        lock(&self.majority).heard.insert(node.0, sent);
    }

    /// For how long no other machine can lead.
    pub(crate) fn leads_for(&self) -> Duration {
        lock(&self.majority).leads_for(Instant::now())
    }

    /// Whether no other machine can have led then.
    pub(crate) fn led_at(&self, then: Instant) -> bool {
        lock(&self.majority).led_at(then)
    }

    /// Whether too few of those are there that had copies.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    /// Whether other machines have copies, or had too many.
    pub(crate) fn any_far(&self) -> bool {
        self.is_cut_off() || self.all().iter().any(|(replica, _)| replica.node.is_some())
    }

    /// End all, with nothing left to replay. One of the `successors` takes the place of this first node; without any nobody does,
    /// and it begins again without asking.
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
        make_room(dir.path(), &epochs(&[1, 3, 4])).expect("it stayed behind");
        assert!(Epochs::read(dir.path()).is_ok_and(|made| made.is_some_and(|made| made.unfinished)));
    }
}
