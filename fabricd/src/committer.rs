//! The committer, which applies every metadata change. This module also defines the state that the metadata
//! server shares with its background threads.
//!
//! The committer collects the commands of concurrent callers into a group. `kos_core` computes the group's
//! changes. The committer writes them to the metadata store before it starts the next group.

mod timers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_core::clock::ClockReading;
use kos_core::cluster::roles::{self, Handicap};
use kos_core::upstream::LinkRecord;
use kos_core::visibility;
use kos_core::{MetadataRead, Overlay, backlog, keys, read, truncation};
use kos_store::fault;
use kos_types::admin::AdminOp;
use kos_types::limits::{INLINE_BYTES_MAX, INLINE_COMMIT_MAX};
use kos_types::upstream::UpstreamOp;
use kos_types::{
    Command, Error, ExtentPut, FileKind, Ino, JobChange, Kind, NodeId, Op, Origin, Pin, Placement, Policy,
    Recode, Reply, Result, SessionId, Share, StripeId, Time, lock,
};

use crate::counters::Counters;
use crate::crashes;
use crate::events::EventLog;
use crate::jobs::changes::ChangedJobs;
use crate::jobs::schedule::Schedule;
use crate::local::{memory_pressure, reserve};
use crate::metadata::MetadataHealth;
use crate::metadata::changed_files::ChangedFiles;
use crate::metadata::db::{self, MetadataStore, WriteThread};
use crate::metadata::group_sync::GroupSync;
use crate::metadata::policy_cache::PolicyCache;
use crate::metadata::staged::StagedBytes;
use crate::storage::cache_coordinator::CacheCoordinator;
use crate::storage::cache_dirs::CacheDirState;
use crate::storage::eviction::ManagedMemory;
use crate::storage::packing::PackingQueue;
use crate::storage::policy_changes::PolicyGuard;
use crate::storage::ranges::RangeCache;
use crate::storage::rebuild_progress::RebuildProgress;
use crate::storage::reservations::{Reservations, coded};
use crate::storage::snapshots::AutoSnapshotState;
use crate::storage::stripes::{StripeIdAllocator, Stripes};
use crate::storage::upstreams::{LINK_ERROR_BYTES_MAX, UpstreamFiles, Upstreams};
use crate::storage::writing::DurableStripes;
use crate::storage::{IndexChanges, StorageLog};
use crate::sync::change_counter::ChangeCounter;
use crate::sync::group_commit::GroupCommit;
use crate::sync::timed_lock::TimedLock;

/// The state shared by the metadata server's request handlers and its background threads.
pub(crate) struct NodeState {
    pub(crate) db: Arc<MetadataStore>,
    pub(crate) stripes: Stripes,
    pub(crate) counters: Arc<Counters>,
    /// Incremented whenever a job changes, to wake waiting threads.
    pub(crate) jobs_changed: Arc<ChangeCounter>,
    /// The jobs that have changed since the job runner last checked.
    pub(crate) changed_jobs: ChangedJobs,
    /// The jobs that have changed since the index for job listings was last updated.
    pub(crate) changed_jobs_for_index: ChangedJobs,
    pub(crate) schedule: Mutex<Schedule>,
    pub(crate) events: Arc<EventLog>,
    /// Held during garbage collection, and while deleting old metadata versions that no snapshot needs any
    /// more.
    pub(crate) gc_lock: TimedLock,
    pub(crate) reservations: Reservations,
    pub(crate) policies: PolicyCache,
    pub(crate) staged: StagedBytes,
    pub(crate) packing: PackingQueue,
    /// The files that the next compaction pass must examine.
    pub(crate) changed_files: ChangedFiles,
    pub(crate) snapshots: AutoSnapshotState,
    pub(crate) cache_dirs: CacheDirState,
    pub(crate) upstreams: Upstreams,
    /// Tracks which nodes cache which sealed files.
    pub(crate) sealed_caches: CacheCoordinator,
    /// The group-commit queue, which applies the commands of concurrent callers together.
    pub(crate) committer: GroupCommit<Proposal, Result<Reply>>,
    /// The reading of the clocks to which the stored timers refer. `None` until this server has stored one.
    pub(crate) clock_mark: Mutex<Option<ClockReading>>,
    pub(crate) sync: GroupSync,
    pub(crate) ids: StripeIdAllocator,
    /// A number that is unique to this start of the metadata server.
    pub(crate) term: u64,
    /// Set to request a cleanup of old metadata versions. Such versions are kept for snapshots, and can be
    /// deleted once no snapshot needs them.
    pub(crate) prune: AtomicBool,
    /// The key at which the running cleanup continues.
    pub(crate) prune_cursor: Mutex<Option<Vec<u8>>>,
    /// Unlinked files whose deletion is incomplete and must be continued.
    pub(crate) partly_deleted: Mutex<Vec<Ino>>,
    /// The start time of the rebuild in progress, and the number of stripes that it has processed.
    pub(crate) rebuilding: Mutex<Option<(Instant, u64)>>,
    /// While the machines are being balanced, the bytes that have moved and the remaining difference in fullness, in
    /// thousandths.
    pub(crate) balancing: Mutex<Option<(u64, u64)>>,
    /// Set to request a compaction pass.
    pub(crate) compact: AtomicBool,
    /// Set to request a scrub pass.
    pub(crate) scrub: AtomicBool,
    /// Set to request a metadata backup.
    pub(crate) backup: AtomicBool,
    /// The health of the metadata store.
    pub(crate) metadata: Arc<MetadataHealth>,
}

/// A group of commands is closed when its changes reach this size, so that followers can receive and write it quickly.
const BATCH_BYTES: usize = 1 << 20;
/// How long the caller of a truncation or rename works off what the command has left in the backlog. The backlog's
/// thread does the rest. The time is well below that for which a mount waits for a response.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a pinned write makes room for itself. Concurrent writers can take the room that it has just made.
const EVICTIONS_MAX: u32 = 16;
/// No further eviction starts after this time, so that the write ends before the mount stops waiting for it.
const EVICTIONS_TIME_MAX: Duration = Duration::from_secs(20);

/// An operation that is waiting to be committed to the metadata store.
pub(crate) struct Proposal {
    origin: Origin,
    op: Op,
    /// The changes to the shard index, which are written atomically with the operation. The index records
    /// where on the disks each shard is stored.
    index: IndexChanges,
    /// For each new stripe that the operation refers to, the nodes that store its shards.
    placed: Vec<(StripeId, Placement)>,
}

/// Returns the wall-clock time with which commands are stamped.
pub(crate) fn now() -> Time {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs().cast_signed(), nanos: since.subsec_nanos() },
        // The system clock is set to before 1970. That cannot be the real time, so use the Unix epoch.
        Err(_) => Time::default(),
    }
}

impl NodeState {
    /// Commits one operation that the metadata server itself initiates, rather than a mount.
    pub(crate) fn propose(&self, op: Op) -> Result<Reply> {
        self.propose_with(Origin::default(), op, Vec::new())
    }

    /// Commits one operation, together with the given changes to the shard index. Both are written in one
    /// batch.
    pub(crate) fn propose_with(&self, origin: Origin, op: Op, index: IndexChanges) -> Result<Reply> {
        self.apply(vec![Proposal { origin, op, index, placed: Vec::new() }])
            .pop()
            .unwrap_or_else(missing_reply)
    }

    /// Applies the given operations in order, in one batch with those of other waiting callers. Waits for
    /// replication before it returns the replies, so an acknowledged change survives a failover.
    fn apply(&self, group: Vec<Proposal>) -> Vec<Result<Reply>> {
        let count = group.len();
        let await_replication = |replies: Vec<Result<Reply>>| match self.db.await_replication() {
            Ok(()) => replies,
            Err(e) => replies.into_iter().map(|reply| reply.and_then(|_| Err(e.clone()))).collect(),
        };
        let done = self.committer.run(
            group,
            || self.db.check(),
            |group| self.apply_locally(group),
            await_replication,
        );
        done.unwrap_or_else(|e| vec![Err(e); count])
    }

    /// Applies a group of commands to the local metadata store, in as few database writes as [`BATCH_BYTES`] allows.
    /// A separate write for each command would be costly: one write takes about as long as computing one command's
    /// changes.
    fn apply_locally(&self, group: Vec<Proposal>) -> Vec<Result<Reply>> {
        let (mut group, mut replies) = (VecDeque::from(group), Vec::new());
        while !group.is_empty() {
            replies.extend(self.apply_batch(&mut group));
        }
        replies
    }

    /// Takes commands from the front of `group`, and applies them in one database write.
    fn apply_batch(&self, group: &mut VecDeque<Proposal>) -> Vec<Result<Reply>> {
        // Refuse the commands if an earlier database write has timed out and is still pending. That write
        // could yet complete, and change the records that these commands read.
        if let Err(e) = self.db.check() {
            return group.drain(..).map(|_| Err(e.clone())).collect();
        }
        let by = if group.iter().all(|p| p.op.effects().may_block) {
            WriteThread::Caller
        } else {
            WriteThread::DiskQueue
        };
        if let Err(e) = self.follow_clock(by) {
            return group.drain(..).map(|_| Err(e.clone())).collect();
        }
        let mut tables = Overlay::new(&*self.db);
        let (mut index, mut ran, mut bytes) = (Vec::new(), Vec::new(), 0);
        while (bytes < BATCH_BYTES || awaits_contents(&ran, group))
            && let Some(Proposal { origin, op, index: own, placed }) = group.pop_front()
        {
            // Read the clock while holding the commit lock. Timestamps then follow the commit order, unless
            // the clock is set back.
            let command = Command { now: now(), origin, op, placements: placed };
            let guard = crashes::guard_command(&tables, &command.op, &self.events);
            let applied = guard.and_then(|_guard| kos_core::apply(&tables, &command));
            let reply = applied.and_then(|applied| {
                self.policy_guard().admit(&tables, &command.op, &applied.changes)?;
                // A retried command that was already applied returns its stored reply and has no changes.
                let changed = !applied.changes.is_empty();
                if changed {
                    self.reservations
                        .admit_rename(&*self.db, &self.stripes.pool, &self.policies, &command.op)
                        .or_else(
                            // A directory that an earlier command of this batch has created is not stored yet.
                            |e| if e.kind() == Kind::Stale { Ok(()) } else { Err(e) },
                        )?;
                }
                if changed && only_adds(&command.op) {
                    self.check_growth()?;
                }
                let changes = applied.changes.iter().chain(own.iter().map(|(key, value)| (key, value)));
                bytes +=
                    changes.map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum::<usize>();
                tables.merge(applied.changes);
                index.extend(own);
                Ok((applied.reply, changed))
            });
            ran.push((command.op, reply));
        }
        let changes = tables.into_changes();
        let jobs = ChangedJobs::records_in(&changes);
        let files = ChangedFiles::affected_by(&changes);
        let ranges = RangeCache::affected_by(&changes);
        let written =
            if changes.is_empty() { Ok(()) } else { self.db.write_by(by, db::join(changes, index)) };
        self.stripes.ranges.invalidate(ranges);
        if let Err(e) = &written {
            kos_types::log!("fabricd: cannot commit a batch of {} operations: {e}", ran.len());
            // The failed write may or may not have taken effect, so invalidate the caches.
            self.policies.invalidate_all();
            self.changed_jobs.mark_all();
            self.changed_jobs_for_index.mark_all();
        }
        if !jobs.is_empty() {
            self.changed_jobs_for_index.add(jobs.clone());
        }
        self.changed_jobs.add(jobs);
        self.changed_files.add(files);
        let end = |(op, reply): (Op, Result<(Reply, bool)>)| {
            let (reply, changed) = reply?;
            written.clone()?;
            if changed {
                self.after_commit(&op, &reply);
            }
            Ok(reply)
        };
        ran.into_iter().map(end).collect()
    }

    /// Checks that the metadata may grow. A leader whose disk is full continues if it is about to pass the leadership
    /// to a machine that has space.
    fn check_growth(&self) -> Result<()> {
        reserve::check_growth(&self.db.dir()).or_else(|full| {
            let handicaps = self.handicaps();
            let successor = self
                .db
                .cluster_state()
                .and_then(|cluster| roles::successor(&cluster, &cluster.in_sync, &handicaps));
            let has_space = |node| handicaps.get(&node) < Some(&Handicap::FullDisk);
            let can_fail_over = self.db.leadership().is_some_and(|lead| lead.can_fail_over());
            if can_fail_over && successor.is_some_and(has_space) { Ok(()) } else { Err(full) }
        })
    }

    /// Returns the machines that should not lead, and why.
    pub(crate) fn handicaps(&self) -> BTreeMap<NodeId, Handicap> {
        let mut full = self.stripes.pool.nodes().lacking_metadata_space();
        // The leader learns about its own disk before the next poll.
        if reserve::check_growth(&self.db.dir()).is_err() {
            full.extend(self.db.cluster_state().and_then(|cluster| cluster.leader).map(|(_, leader)| leader));
        }
        roles::handicaps(&self.stripes.maintenance.open(), &full)
    }

    const fn policy_guard(&self) -> PolicyGuard<'_> {
        PolicyGuard { stripes: &self.stripes, policies: &self.policies }
    }

    /// Returns a share of the memory tier, or the whole local tier for `Share::NONE`.
    pub(crate) fn memory(&self, share: Share) -> ManagedMemory<'_> {
        ManagedMemory { stripes: &self.stripes, cache: self.sealed_caches.local.as_ref(), log: self, share }
    }

    /// Deletes the stored replies to requests from this daemon's own mount. The server stores each reply so
    /// that it can recognize a retry of the same request.
    ///
    /// Call this only when that mount can no longer retry any request. A later retry would be applied a
    /// second time.
    pub(crate) fn forget_replies(&self) -> Result<()> {
        self.propose(Op::ForgetSession { session: SessionId::default() }).map(drop)
    }

    /// Updates caches and wakes background threads after a command has been written. Runs before the next
    /// group of commands is applied.
    fn after_commit(&self, op: &Op, reply: &Reply) {
        let touches = op.effects();
        self.policies.applied(touches.policies, reply);
        self.policy_guard().applied(op, reply);
        self.reservations.applied(op, reply);
        self.staged.applied(op, reply);
        self.packing.applied(op);
        self.cache_dirs.applied(op, reply);
        self.upstreams.applied(op, reply);
        if let Op::Upstream { op: UpstreamOp::Release(files), .. } = op {
            for &ino in files {
                self.sealed_caches.forget(ino);
            }
        }
        if matches!(op, Op::DropSnapshot { .. } | Op::TakeDueSnapshot) {
            self.prune.store(true, Ordering::Relaxed);
        }
        if matches!(
            op,
            Op::Admin(AdminOp::SetRepair(_) | AdminOp::BeginMaintenance { .. } | AdminOp::EndMaintenance(_))
        ) {
            self.update_settings();
        }
        if let Op::Reap { ino } = op {
            self.sealed_caches.forget(*ino);
            // A file that has a name again, such as a linked `O_TMPFILE` file, exists too but must not be queued.
            if self.db.get(&keys::orphan(*ino)).is_ok_and(|orphan| orphan.is_some()) {
                lock(&self.partly_deleted).push(*ino);
            }
        }
        // The quotas have changed. Mark every job as changed, so that the scheduler checks it against the new
        // quotas.
        if touches.jobs == JobChange::Quotas {
            self.update_memory_shares();
            self.changed_jobs.mark_all();
            // The same settings define the memory types, on which any file's storage policy may depend.
            self.changed_files.mark_all();
        }
        if touches.jobs != JobChange::Unchanged {
            self.jobs_changed.increase();
        }
    }

    /// Handles a database write that completed after its caller had timed out. The commands in that write are
    /// no longer known. This function therefore refreshes everything that they could have affected: the
    /// cached storage policies, the memory tier's quotas and the jobs.
    pub(crate) fn after_late_commit(&self) {
        self.cache_dirs.request_reload();
        self.upstreams.request_reload();
        self.stripes.ranges.invalidate_all();
        self.update_settings();
        self.stripes.recoding.add_all();
        self.changed_files.mark_all();
        self.policies.invalidate_all();
        self.update_memory_shares();
        self.prune.store(true, Ordering::Relaxed);
        self.changed_jobs.mark_all();
        self.changed_jobs_for_index.mark_all();
        self.jobs_changed.increase();
    }

    pub(crate) fn rebuild_progress(&self) -> Option<RebuildProgress> {
        let (began, done) = (*lock(&self.rebuilding))?;
        Some(RebuildProgress { elapsed: began.elapsed(), done, left: self.stripes.defects.backlog().1 })
    }

    fn update_settings(&self) {
        if let Err(e) = self.stripes.load_settings() {
            kos_types::log!(
                "fabricd: cannot read the settings of repairs and maintenance: {e}; keeping the previous ones"
            );
        }
        self.jobs_changed.increase();
    }

    /// Reads the memory tier's quotas from the metadata, and applies them to the tier. Each quota limits one
    /// *share*, a named part of the tier's capacity.
    pub(crate) fn update_memory_shares(&self) {
        let pool = &self.stripes.pool;
        match pool.ram_usage().and_then(|(_, total)| kos_core::shares(&*self.db, total)) {
            Ok(table) => pool.shares.set_limits(table),
            Err(e) => kos_types::log!(
                "fabricd: cannot update the shares of the memory tier: {e}; keeping the previous limits"
            ),
        }
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.sync
            .run(|| self.db.begin_sync(), |syncing| self.db.sync(syncing))
            .map_err(db::timeout_as_io_error)
    }

    pub(crate) fn open_batch(&self) -> Result<u64> {
        fault::at(fault::BATCH).map_err(|e| Error::io("open batch", &e))?;
        let batch = self.propose(Op::OpenBatch)?.into_batch()?;
        // Sync the metadata before using any of the stripe IDs that `OpenBatch` has just reserved. A power
        // cut could otherwise undo the reservation. The same IDs could then be allocated again, while other
        // nodes still store or read shards with those IDs.
        self.sync()?;
        Ok(batch)
    }

    pub(crate) fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        // Fail early if the metadata store is not writable. Otherwise every retry would leave an uncommitted
        // stripe behind.
        self.db.check_writable()?;
        let id = self.ids.next(|| self.open_batch())?;
        let (began, mut evictions) = (Instant::now(), 0);
        while let Err(e) = self.stripes.write(id, policy, data) {
            let may_evict =
                evictions == 0 || evictions < EVICTIONS_MAX && began.elapsed() < EVICTIONS_TIME_MAX;
            if !(e.kind() == Kind::NoSpace && policy.pin == Pin::Ram && may_evict) {
                return Err(e);
            }
            self.evict_from_memory(Share::NONE, coded(policy, data.len() as u64))?;
            evictions += 1;
        }
        self.stripes.protect(id, data, || self.ids.next(|| self.open_batch()))
    }

    /// Allocates an ID for a stripe that a mount encodes itself, and chooses the node for each shard.
    pub(crate) fn assign_stripe(&self, policy: Policy) -> Result<(StripeId, Vec<NodeId>)> {
        self.db.check_writable()?;
        let id = self.ids.next(|| self.open_batch())?;
        Ok((id, self.stripes.assign(id, policy)?))
    }

    /// Evicts data from the memory tier to free the given number of bytes. The `share` argument selects a
    /// memory quota, and only data charged to that quota is evicted. `Share::NONE` allows any data to be
    /// evicted.
    pub(crate) fn evict_from_memory(&self, share: Share, bytes: u64) -> Result<()> {
        memory_pressure::make_room(&self.memory(share), bytes)
    }

    pub(crate) fn upstream_files(&self, root: Ino) -> UpstreamFiles<'_> {
        UpstreamFiles { db: &self.db, stripes: &self.stripes, outages: self.stripes.outages(now()), root }
    }

    /// Records `message` as the last error of a directory that is linked to external storage. Also logs an
    /// event, unless the previous error was the same.
    pub(crate) fn report_link_error(&self, link: &LinkRecord, message: &str) {
        let message =
            message[..message.floor_char_boundary(LINK_ERROR_BYTES_MAX)].replace(char::is_control, " ");
        if self.upstreams.with(link, |state| std::mem::replace(&mut state.error, message.clone())) != message
        {
            let is_public = link.direction == kos_types::upstream::LinkDirection::Upstream
                && visibility::may_list(&*self.db, &kos_types::Viewer::ANYBODY, link.root) == Ok(true);
            let what = if is_public { &message } else { "a transfer has failed (`kos upstream` shows why)" };
            self.events
                .add("upstream", &format!("{}: {what}", visibility::public_name(&*self.db, link.root)));
        }
    }

    /// Locks and returns the scheduler's in-memory state.
    pub(crate) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        lock(&self.schedule)
    }

    pub(crate) fn commit(&self, origin: Origin, op: Op) -> Result<Reply> {
        self.commit_all(vec![(origin, op)]).pop().unwrap_or_else(missing_reply)
    }

    /// Commits `ops` as one group, after making each operation's new stripes durable.
    pub(crate) fn commit_all(&self, ops: Vec<(Origin, Op)>) -> Vec<Result<Reply>> {
        let mut group = Vec::with_capacity(ops.len());
        let take = |(origin, op): (Origin, Op)| {
            let prepare = |mut op: Op| {
                self.stripes.correct_codes(&mut op);
                self.make_durable(origin, &op).map(|durable| (op, durable))
            };
            let (op, durable) = if !matches!(op, Op::Commit { .. }) || self.staged.has_capacity() {
                prepare(op)?
            } else {
                // The create is applied in any case, so a failure here would leave a closed file empty.
                let inline = fills_closed_file(&op, &group).then(|| op.clone());
                let striped = self.stripe_inline_data(op, &group).and_then(prepare);
                striped.or_else(|error| prepare(inline.ok_or(error)?))?
            };
            group.push(Proposal { origin, op, index: durable.index(), placed: durable.placements() });
            Ok(durable)
        };
        let durable: Vec<Result<DurableStripes>> = ops.into_iter().map(take).collect();
        let may_leave_work: Vec<bool> = group.iter().map(|proposal| may_leave_work(&proposal.op)).collect();
        let finish = |(reply, may_leave_work): (Result<Reply>, bool)| {
            reply.map(|reply| if may_leave_work { self.finish(reply) } else { reply })
        };
        let mut replies = self.apply(group).into_iter().zip(may_leave_work).map(finish);
        let end = |durable: Result<DurableStripes>| {
            let durable = durable?;
            let reply = replies.next().unwrap_or_else(missing_reply);
            self.finish_stripes(&durable, &reply);
            reply
        };
        durable.into_iter().map(end).collect()
    }

    /// Works off what a truncation or rename has left in the backlog, so that its caller then sees exact usage. Other
    /// commands run between the steps. Returns the command's `reply`, brought up to date.
    fn finish(&self, mut reply: Reply) -> Reply {
        let (db, began) = (&*self.db, Instant::now());
        let work_off = |is_left: &dyn Fn() -> Result<bool>| {
            while began.elapsed() < FINISH_TIME_MAX && is_left()? {
                self.propose(Op::WorkOffBacklog)?;
            }
            Ok(())
        };
        let mut finish = || -> Result<()> {
            match &mut reply {
                Reply::Attr(attr) if truncation::is_unfinished(db, attr.ino)? => {
                    work_off(&|| truncation::is_unfinished(db, attr.ino))?;
                    attr.bytes = read::inode(db, attr.ino)?.attr.bytes;
                }
                Reply::Renamed { moved, .. }
                    if moved.kind == FileKind::Dir
                        && db.get(&keys::backlog(keys::BACKLOG_DIRS, moved.ino.0))?.is_some() =>
                {
                    work_off(&|| backlog::has_work(db, keys::BACKLOG_DIRS))?;
                }
                _ => {}
            }
            Ok(())
        };
        // The command itself has succeeded.
        if let Err(e) = finish() {
            kos_types::log!(
                "fabricd: cannot finish a truncation or rename: {e}; it continues in the background"
            );
        }
        reply
    }

    /// Moves a commit's file data into a new stripe, because the metadata store has no room for that data.
    ///
    /// The data of small writes is normally stored inline, that is, in the metadata store. A background
    /// thread moves it into stripes later.
    ///
    /// A file no larger than `INLINE_BYTES_MAX` always stays inline.
    fn stripe_inline_data(&self, mut op: Op, earlier: &[Proposal]) -> Result<Op> {
        let Op::Commit { ino, stripes, extents, inline, size_min, .. } = &mut op else { return Ok(op) };
        let len = inline.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
        // Do not move inline data that exceeds `INLINE_COMMIT_MAX`. Such a command is invalid, and is
        // rejected when it is applied.
        if !(1..=INLINE_COMMIT_MAX).contains(&len) {
            return Ok(op);
        }
        let ends = inline.iter().map(|(off, bytes)| off.saturating_add(bytes.len() as u64));
        // The file and the directories above it may be created by this batch. Find the nearest inode that exists.
        let existing = earlier.iter().rev().fold(*ino, |at, proposal| match &proposal.op {
            Op::CreateDeferred(create) if create.ino == at => create.parent,
            _ => at,
        });
        let is_small = |size| size <= INLINE_BYTES_MAX as u64;
        if ends.chain([*size_min]).all(is_small)
            && (existing != *ino || is_small(read::inode(&*self.db, *ino)?.attr.size))
        {
            return Ok(op);
        }
        let policy = self.policies.of(&*self.db, existing)?;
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

    /// Makes an operation's new stripes durable. Each stripe's durability class (`disk`, `memory` or
    /// `scratch`) determines what that requires. This must happen before the metadata refers to the stripes.
    fn make_durable(&self, origin: Origin, op: &Op) -> Result<DurableStripes> {
        // Return early if the request is a retry of a command that was already applied. A stored reply shows
        // that this is the case. The command's stripes are then already durable.
        if origin.seq > 0 && MetadataRead::get(&*self.db, &keys::reply(origin.session, origin.seq))?.is_some()
        {
            return Ok(DurableStripes::default());
        }
        let durable = match op {
            Op::Commit { stripes, .. } => self.stripes.make_durable(stripes)?,
            Op::Recode(Recode { new, is_written: true, must_tolerate_loss: false, .. }) => {
                self.stripes.make_durable(&[*new])?
            }
            Op::Compact { stripe, .. }
            | Op::Destage { stripe, .. }
            | Op::Pack { stripe, .. }
            | Op::Recode(Recode { new: stripe, is_written: true, .. }) => {
                self.stripes.make_replacement_durable(*stripe)?
            }
            _ => return Ok(DurableStripes::default()),
        };
        fault::at(fault::SHARDS_DURABLE).map_err(|e| Error::io("commit", &e))?;
        Ok(durable)
    }

    /// Marks a command's new stripes as committed if it succeeded, or discards them if it was rejected.
    fn finish_stripes(&self, durable: &DurableStripes, reply: &Result<Reply>) {
        match reply {
            Ok(_) => self.stripes.committed(durable),
            // Keep the stripes, because the command may have reached the disk despite the error. If it did,
            // it takes effect after a restart. If it did not, the next startup frees the stripes.
            Err(e) if matches!(e.kind(), Kind::Io | Kind::NoSpace) => {}
            Err(_) => self.stripes.discard(durable),
        }
    }
}

/// Whether `op` adds metadata that no reservation covers, and is never needed to free space. A deferred create has
/// already succeeded for its program, so its inode numbers are refused instead.
const fn only_adds(op: &Op) -> bool {
    matches!(
        op,
        Op::Create { .. }
            | Op::CreateUnnamed { .. }
            | Op::ReserveInodes
            | Op::Link { .. }
            | Op::SetXattr { .. }
            | Op::Clone { .. }
    )
}

/// Whether `op` is a truncation or a move to another directory, which can leave work in the backlog.
fn may_leave_work(op: &Op) -> bool {
    match op {
        Op::SetAttr { set, .. } => set.size.is_some(),
        Op::Rename { parent, new_parent, .. } => parent != new_parent,
        _ => false,
    }
}

/// Whether one of the commands that `ran` has created a file whose contents are in the `rest` of the group. Both
/// belong in one batch, so that a crash cannot leave a closed file empty.
fn awaits_contents<R>(ran: &[(Op, R)], rest: &VecDeque<Proposal>) -> bool {
    let is_created =
        |ino| ran.iter().any(|(op, _)| matches!(op, Op::CreateDeferred(create) if create.ino == ino));
    rest.iter().any(|proposal| matches!(proposal.op, Op::Commit { ino, .. } if is_created(ino)))
}

/// Whether `op` carries the inline contents of a file that `earlier` creates, and whose writer was already told of success.
fn fills_closed_file(op: &Op, earlier: &[Proposal]) -> bool {
    let Op::Commit { ino, stripes, may_exceed_quota: true, .. } = op else { return false };
    let creates =
        |proposal: &Proposal| matches!(&proposal.op, Op::CreateDeferred(create) if create.ino == *ino);
    stripes.is_empty() && earlier.iter().any(creates)
}

impl StorageLog for NodeState {
    fn sync(&self) -> Result<()> {
        Self::sync(self)
    }

    fn confirm_leadership(&self) -> Result<()> {
        self.db.confirm_leadership()
    }

    fn move_shards(&self, shards: Vec<(StripeId, u8, NodeId)>) -> Result<()> {
        self.propose(Op::Move { shards }).map(drop)
    }
}

/// The error for a command without a reply, which should never occur.
fn missing_reply() -> Result<Reply> {
    Err(Error::new(Kind::Io, "a metadata change received no response"))
}
