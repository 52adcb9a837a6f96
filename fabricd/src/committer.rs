//! Applies commands one group at a time: each is decided by kos-core, written to the tables, and in force before the next.
//! What the node and its background work share is here.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kos_core::{Overlay, Tables, keys, read};
use kos_store::fault;
use kos_types::limits::{INLINE_BYTES_MAX, INLINE_COMMIT_MAX};
use kos_types::{
    Command, Error, ExtentPut, Ino, JobChange, Kind, NodeId, Op, Origin, Pin, Placement, Policy, Reply,
    Result, SessionId, Share, StripeId, Time, lock,
};

use crate::counters::Counters;
use crate::events::Events;
use crate::jobs::changes::Changed;
use crate::jobs::schedule::Schedule;
use crate::metadata::Watched;
use crate::metadata::db::{self, By, Db};
use crate::metadata::group_sync::GroupSync;
use crate::metadata::policy_cache::PolicyCache;
use crate::metadata::staged::StagedBytes;
use crate::storage::eviction;
use crate::storage::near::Near;
use crate::storage::reservations::{Reservations, coded};
use crate::storage::sealed_copies::SealedCopies;
use crate::storage::snapshots::Snapshots;
use crate::storage::stripes::{Ids, Stripes};
use crate::storage::writing::DurableStripes;
use crate::storage::{IndexChanges, Log};
use crate::sync::change_counter::ChangeCounter;
use crate::sync::taken_along::Turns;
use crate::sync::timed_lock::TimedLock;

/// What the node and its background work share.
pub(crate) struct NodeState {
    pub(crate) db: Arc<Db>,
    pub(crate) stripes: Stripes,
    pub(crate) counters: Arc<Counters>,
    /// Rung when jobs change.
    pub(crate) jobs_changed: Arc<ChangeCounter>,
    /// Jobs that changed since the runner looked.
    pub(crate) changed: Changed,
    /// The same since the lists of jobs were brought up to date.
    pub(crate) changed_for_lists: Changed,
    pub(crate) schedule: Mutex<Schedule>,
    pub(crate) events: Arc<Events>,
    /// Held by whoever collects garbage or drops old versions.
    pub(crate) collecting: TimedLock,
    pub(crate) reservations: Reservations,
    pub(crate) policies: PolicyCache,
    pub(crate) staged: StagedBytes,
    pub(crate) snapshots: Snapshots,
    /// Copies of sealed files.
    pub(crate) copies: SealedCopies,
    /// The same on other nodes.
    pub(crate) near: Near,
    /// Of those who apply commands.
    pub(crate) committer: Turns<Proposal, Result<Reply>>,
    pub(crate) sync: GroupSync,
    pub(crate) ids: Ids,
    /// Of this start: no other has the same.
    pub(crate) term: u64,
    /// How often disks were silent of whose stripes all is known since; the highest number while one is.
    pub(crate) silences_known: AtomicU64,
    /// Old versions may be held by no snapshot.
    pub(crate) prune: AtomicBool,
    /// Files without a name of which a part is gone.
    pub(crate) partly_deleted: Mutex<Vec<Ino>>,
    /// When the rebuild began that is under way, and the stripes that it has been at.
    pub(crate) rebuilding: Mutex<Option<(Instant, u64)>>,
    /// Somebody asked for a pass of compaction.
    pub(crate) compact: AtomicBool,
    /// Somebody asked for a pass of scrub.
    pub(crate) scrub: AtomicBool,
    /// Somebody asked for a backup of the metadata.
    pub(crate) backup: AtomicBool,
    /// What is known of the metadata.
    pub(crate) metadata: Arc<Watched>,
}

/// A change on its way into the tables.
pub(crate) struct Proposal {
    origin: Origin,
    op: Op,
    /// What of the shards' index is written with it.
    index: IndexChanges,
    /// Where the stripes are that it brings.
    placed: Vec<(StripeId, Placement)>,
}

/// The clock of commands.
pub(crate) fn now() -> Time {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs().cast_signed(), nanos: since.subsec_nanos() },
        // A clock before 1970 is wrong anyway.
        Err(_) => Time::default(),
    }
}

impl NodeState {
    /// Apply one command and put it in force.
    pub(crate) fn propose(&self, op: Op) -> Result<Reply> {
        self.propose_with(Origin::default(), op, Vec::new())
    }

    /// The same, with changes of the shards' index in the same batch.
    pub(crate) fn propose_with(&self, origin: Origin, op: Op, index: IndexChanges) -> Result<Reply> {
        self.apply(vec![Proposal { origin, op, index, placed: Vec::new() }]).pop().unwrap_or_else(no_answer)
    }

    /// Apply commands in order, with those of others who wait, and answer them once other machines know of them that are to go on
    /// when this one is gone.
    fn apply(&self, group: Vec<Proposal>) -> Vec<Result<Reply>> {
        let count = group.len();
        let settle = |replies: Vec<Result<Reply>>| match self.db.await_far() {
            Ok(()) => replies,
            Err(e) => replies.into_iter().map(|reply| reply.and_then(|_| Err(e.clone()))).collect(),
        };
        let done = self.committer.run(group, || self.db.check(), |group| self.apply_here(group), settle);
        done.unwrap_or_else(|e| vec![Err(e); count])
    }

    /// Put what commands changed in force with one write: that costs as much as applying one of them.
    fn apply_here(&self, group: Vec<Proposal>) -> Vec<Result<Reply>> {
        // Nothing is decided by tables that a change that was given up may still alter.
        if let Err(e) = self.db.check() {
            return vec![Err(e); group.len()];
        }
        let by = if group.iter().all(|p| p.op.touches().may_block) { By::Caller } else { By::DiskQueue };
        let mut tables = Overlay::new(&*self.db);
        let mut index = Vec::new();
        let run = |Proposal { origin, op, index: own, placed }| {
            // Read under the lock: later commits never have earlier times but for a clock set back.
            let command = Command { now: now(), origin, op, placed };
            let reply = kos_core::apply(&tables, &command).map(|applied| {
                // None when it is the answer to a command that was applied before.
                let changed = !applied.changes.is_empty();
                tables.absorb(applied.changes);
                index.extend(own);
                (applied.reply, changed)
            });
            (command.op, reply)
        };
        let ran: Vec<_> = group.into_iter().map(run).collect();
        let changes = tables.into_changes();
        let jobs = Changed::of(&changes);
        let written =
            if changes.is_empty() { Ok(()) } else { self.db.write_by(by, db::join(changes, index)) };
        if written.is_err() {
            // What failed may be there or not.
            self.policies.forget();
            self.changed.all();
            self.changed_for_lists.all();
        }
        if !jobs.is_empty() {
            self.changed_for_lists.add(jobs.clone());
        }
        self.changed.add(jobs);
        let end = |(op, reply): (Op, Result<(Reply, bool)>)| {
            let (reply, changed) = reply?;
            written.clone()?;
            if changed {
                self.in_force(&op, &reply);
            }
            Ok(reply)
        };
        ran.into_iter().map(end).collect()
    }

    /// Which nodes have how many bytes of a sealed file in memory, this one first.
    pub(crate) fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        let is_first = !self.stripes.tiers().nodes.is_beside();
        let own = (is_first && self.copies.has(ino)).then(|| read::inode(&*self.db, ino).ok()).flatten();
        let own = own.map(|inode| (NodeId::FIRST, inode.attr.size));
        own.into_iter().chain(self.near.holders(ino)).collect()
    }

    /// Nobody asks again for what the mount of this node asked.
    pub(crate) fn forget_answers(&self) -> Result<()> {
        self.propose(Op::ForgetSession { session: SessionId::default() }).map(drop)
    }

    /// What follows from a command, before the next one.
    fn in_force(&self, op: &Op, reply: &Reply) {
        let touches = op.touches();
        self.policies.applied(touches.policies, reply);
        self.reservations.applied(op, reply);
        self.staged.applied(op, reply);
        if matches!(op, Op::DropSnapshot { .. } | Op::TakeDueSnapshot) {
            self.prune.store(true, Ordering::Relaxed);
        }
        if let Op::Reap { ino } = op {
            self.copies.forget(*ino);
            self.near.forget(*ino);
            if read::inode(&*self.db, *ino).is_ok() {
                lock(&self.partly_deleted).push(*ino);
            }
        }
        // Each job was looked at by the old ones.
        if touches.jobs == JobChange::Quotas {
            self.share_memory();
            self.changed.all();
        }
        if touches.jobs != JobChange::Kept {
            self.jobs_changed.increase();
        }
    }

    /// A command is in force that nobody waited for any more, whichever it was.
    pub(crate) fn in_force_late(&self) {
        self.policies.forget();
        self.share_memory();
        self.prune.store(true, Ordering::Relaxed);
        self.changed.all();
        self.changed_for_lists.all();
        self.jobs_changed.increase();
    }

    /// Bound the shares of memory as the table says now.
    pub(crate) fn share_memory(&self) {
        let tiers = self.stripes.tiers();
        match tiers.ram_usage().and_then(|(_, total)| kos_core::shares(&*self.db, total)) {
            Ok(table) => tiers.shares.limit(table),
            Err(e) => kos_types::log!(
                "fabricd: cannot update the shares of the memory tier: {e}; keeping the previous limits"
            ),
        }
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.sync.run(|| self.db.begin_sync(), |syncing| self.db.sync(syncing)).map_err(db::unanswered)
    }

    pub(crate) fn open_batch(&self) -> Result<u64> {
        fault::at(fault::BATCH).map_err(|e| Error::io("open batch", &e))?;
        let batch = self.propose(Op::OpenBatch)?.into_batch()?;
        // Others may have shards of these numbers, or read them: a power cut must not have them given out again.
        self.sync()?;
        Ok(batch)
    }

    pub(crate) fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        // While the metadata takes no change, each try would leave its stripe.
        self.db.take_changes_again()?;
        let id = self.ids.next(|| self.open_batch())?;
        match self.stripes.write(id, policy, data) {
            Err(e) if e.kind() == Kind::NoSpace && policy.pin == Pin::Ram => {
                self.make_room(Share::NONE, coded(policy, data.len() as u64))?;
                self.stripes.write(id, policy, data)?;
            }
            result => result?,
        }
        Ok(self.stripes.protect(id, data, || self.ids.next(|| self.open_batch())))
    }

    /// Number a stripe that a mount codes itself, and say which node is to have each shard.
    pub(crate) fn assign_stripe(&self, policy: Policy) -> Result<(StripeId, Vec<NodeId>)> {
        self.db.take_changes_again()?;
        let id = self.ids.next(|| self.open_batch())?;
        Ok((id, self.stripes.assign(id, policy)?))
    }

    /// Free memory of a share, or without one of the whole tier, by what can move to disk.
    pub(crate) fn make_room(&self, share: Share, bytes: u64) -> Result<()> {
        eviction::make_room(&self.stripes, &self.copies, self, share, bytes)
    }

    /// The scheduler's view of the jobs.
    pub(crate) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        lock(&self.schedule)
    }

    pub(crate) fn commit(&self, origin: Origin, op: Op) -> Result<Reply> {
        self.commit_all(origin, vec![op]).pop().unwrap_or_else(no_answer)
    }

    /// Apply changes together, each with the stripes it brings.
    pub(crate) fn commit_all(&self, origin: Origin, ops: Vec<Op>) -> Vec<Result<Reply>> {
        let mut group = Vec::with_capacity(ops.len());
        let take = |op: Op| {
            let mut op = self.place(op)?;
            self.stripes.correct_codes(&mut op);
            let durable = self.make_durable(origin, &op)?;
            group.push(Proposal { origin, op, index: durable.index(), placed: durable.placed() });
            Ok(durable)
        };
        let durable: Vec<Result<DurableStripes>> = ops.into_iter().map(take).collect();
        let mut replies = self.apply(group).into_iter();
        let end = |durable: Result<DurableStripes>| {
            let durable = durable?;
            let reply = replies.next().unwrap_or_else(no_answer);
            self.committed(&durable, &reply);
            reply
        };
        durable.into_iter().map(end).collect()
    }

    /// While the metadata takes no more, the few bytes of a commit go into a stripe at once.
    fn place(&self, mut op: Op) -> Result<Op> {
        let Op::Commit { ino, stripes, extents, inline, size_min, .. } = &mut op else { return Ok(op) };
        let len = inline.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
        // What is too long is refused.
        if !(1..=INLINE_COMMIT_MAX).contains(&len) || self.staged.takes_more() {
            return Ok(op);
        }
        let ends = inline.iter().map(|(off, bytes)| off.saturating_add(bytes.len() as u64));
        let is_small = |size| size <= INLINE_BYTES_MAX as u64;
        if ends.chain([*size_min]).all(is_small) && is_small(read::inode(&*self.db, *ino)?.attr.size) {
            return Ok(op);
        }
        let policy = self.policies.of(&*self.db, *ino)?;
        let mut data = Vec::with_capacity(len);
        let puts = std::mem::take(inline).into_iter().map(|(off, bytes)| {
            let at = data.len() as u64;
            data.extend_from_slice(&bytes);
            (off, bytes.len() as u64, at)
        });
        let puts: Vec<_> = puts.collect();
        let stripe = self.write_stripe(policy, &data)?;
        stripes.push((stripe, policy, len as u64));
        extents.extend(puts.into_iter().map(|(off, len, at)| ExtentPut { off, len, stripe, at }));
        Ok(op)
    }

    /// Take the stripes that a command brings, as durable as their class says.
    fn make_durable(&self, origin: Origin, op: &Op) -> Result<DurableStripes> {
        // Applied before: its stripes are durable already.
        if origin.seq > 0 && Tables::get(&*self.db, &keys::answer(origin.session, origin.seq))?.is_some() {
            return Ok(DurableStripes::default());
        }
        let durable = match op {
            Op::Commit { stripes, .. } => self.stripes.make_durable(stripes)?,
            Op::Compact { stripe, .. } | Op::Destage { stripe, .. } => {
                self.stripes.make_replacement_durable(*stripe)?
            }
            _ => return Ok(DurableStripes::default()),
        };
        fault::at(fault::SETTLED).map_err(|e| Error::io("commit", &e))?;
        Ok(durable)
    }

    /// The command that brought them was answered.
    fn committed(&self, durable: &DurableStripes, reply: &Result<Reply>) {
        match reply {
            Ok(_) => self.stripes.committed(durable),
            // The tables may hold it or not, and a restart may show it: then its bytes must be
            // there. What they do not hold, the next start gives back.
            Err(e) if matches!(e.kind(), Kind::Io | Kind::NoSpace) => {}
            Err(_) => self.stripes.discard(durable),
        }
    }
}

impl Log for NodeState {
    fn sync(&self) -> Result<()> {
        Self::sync(self)
    }

    fn confirm_lead(&self) -> Result<()> {
        self.db.confirm_lead()
    }

    fn move_shards(&self, shards: Vec<(StripeId, u8, NodeId)>, index: IndexChanges) -> Result<()> {
        self.propose_with(Origin::default(), Op::Move { shards }, index).map(drop)
    }
}

/// Every command has an answer.
fn no_answer() -> Result<Reply> {
    Err(Error::new(Kind::Io, "a metadata change received no response"))
}
