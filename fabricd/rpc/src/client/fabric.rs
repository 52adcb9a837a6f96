//! Implements the `Fabric` traits for `Client` by translating each call into a request.

use std::fs::File;
use std::time::Duration;

use kos_types::fabric::{self, DirOpContext, DirOpReply, Prefetch, TreeRemoval};
use kos_types::lease::OnReadLeaseEnd;
use kos_types::upstream::{UpstreamRequest, UpstreamResponse};
use kos_types::{
    Access, Attr, Dirent, Error, ExtentMap, Fabric, FileLock, IdempotencyKey, Ino, Job, JobId, JobTask, Kind,
    LockOutcome, Op, Policy, Reply, Result, Seal, SessionId, Sharing, Snapshot, SpaceUsage, StripeId, Viewer,
    lock,
};

use super::{Attachments, Client, OpenFileCount, answer, unexpected};
use crate::protocol::message::{MountRequest, MountResponse};
use crate::protocol::trailer::{LeasePurpose, SpaceRule};

impl Fabric for Client {
    fn propose(&self, op: Op) -> Result<Reply> {
        self.propose_one(op, None)
    }

    fn propose_once(&self, op: Op, once: Option<IdempotencyKey>) -> Result<Reply> {
        self.propose_one(op, once)
    }

    fn set_crash_journal(&self, journal: Box<dyn fabric::CrashJournal>) {
        self.journal.get_or_init(|| journal);
        self.save_session();
    }

    fn propose_in(&self, op: Op, _once: Option<IdempotencyKey>, context: DirOpContext) -> Result<DirOpReply> {
        self.propose_dir_op(op, context)
    }

    fn propose_all(&self, ops: Vec<Op>) -> Vec<Result<Reply>> {
        self.propose_batch(ops, false).0
    }

    fn propose_all_and_sync(&self, ops: Vec<Op>) -> (Vec<Result<Reply>>, Result<()>) {
        self.propose_batch(ops, true)
    }

    fn sync(&self) -> Result<()> {
        self.call(&MountRequest::Sync).map(drop)
    }

    fn sync_inode(&self, ino: Ino) -> Result<()> {
        self.call(&MountRequest::SyncInode(ino)).map(drop)
    }

    fn flush_mounts(&self) -> Result<()> {
        self.call(&MountRequest::FlushMounts).map(drop)
    }

    fn empty_dir(&self, dir: Ino, user: &Viewer, progress: TreeRemoval) -> Result<TreeRemoval> {
        answer!(TreeRemoval, self.call(&MountRequest::EmptyDir(dir, user.clone(), progress)))
    }

    fn report_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        let report = || answer!(Bytes, self.call_once(&MountRequest::ReportLoss(ino, reason.to_owned())));
        let path = report();
        if path.as_ref().is_err_and(|e| e.kind() != Kind::Invalid) {
            self.queue_report(MountRequest::ReportLoss(ino, reason.to_owned()));
        }
        let unreported = path
            .as_ref()
            .err()
            .map_or_else(String::new, |e| format!(" (could not be reported to the leader: {e})"));
        self.report("lost", &format!("inode {}: {reason}{unreported}", ino.0));
        path.ok().filter(|path| !path.is_empty()).map(|path| String::from_utf8_lossy(&path).into_owned())
    }

    fn report_slow_files(&self, files: &[(Ino, Duration)]) -> Result<()> {
        self.call_once(&MountRequest::SlowFiles(files.to_vec())).map(drop)
    }

    fn is_unchanged_since(&self, fenced: SessionId, ino: Ino) -> Result<bool> {
        Ok(self.is_allowed(&MountRequest::UnchangedSince(fenced, ino))? || self.is_as_repeated(ino)?)
    }

    fn upstream(&self, request: UpstreamRequest) -> Result<UpstreamResponse> {
        answer!(Upstream, self.call(&MountRequest::Upstream(request)))
    }

    fn usage(&self) -> Result<SpaceUsage> {
        answer!(Usage, self.call(&MountRequest::Usage))
    }

    fn shared(&self) -> bool {
        true
    }

    fn on_read_lease_end(&self, callback: Option<OnReadLeaseEnd>) {
        self.metadata_cache.on_read_lease_end(callback);
    }

    fn with_read_lease(&self, attr: &Attr, act: &mut dyn FnMut(Duration)) {
        // Fetch a directory's read lease if it is missing. `attr` may come from the mount's name cache, which
        // holds no read leases.
        if attr.kind == kos_types::FileKind::Dir && attr.nlink > 0 && !self.is_queued(attr.ino) {
            self.fetch_leases(|cache, now| {
                Vec::from_iter(cache.attr(now, attr.ino).is_none().then_some((attr.ino, LeasePurpose::Query)))
            });
        }
        self.metadata_cache.with_read_lease(attr, act);
    }

    fn defer_create(&self, create: &Op, dir: &Attr, is_exclusive: bool) -> Result<Option<DirOpReply>> {
        self.queue_create(create, dir, is_exclusive)
    }

    fn has_deferred(&self) -> bool {
        let queue = self.deferred();
        !queue.files.is_empty() || !queue.refused.is_empty()
    }

    fn send_deferred(&self, scope: fabric::DeferredScope) -> Result<()> {
        self.send_scope(scope)
    }

    fn restore_deferred(&self, record: &[u8]) -> Result<()> {
        self.restore_record(record)
    }

    fn drain_refused(&self, report: &dyn Fn(&kos_types::DeferredCreate, &Error)) {
        self.report_refused(report);
    }
}

impl fabric::Files for Client {
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr> {
        self.look_up(parent, name)
    }

    fn reopened(&self) {
        self.close_inherited();
    }

    fn attr(&self, ino: Ino) -> Result<Attr> {
        self.current_attr(ino)
    }

    fn parent(&self, dir: Ino) -> Result<Ino> {
        answer!(Ino, self.call(&MountRequest::Parent(dir)))
    }

    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        self.list_entries(dir, after, max)
    }

    fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        self.bytes(&MountRequest::Readlink(ino))
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        self.bytes(&MountRequest::Xattr(ino, name.to_vec()))
    }

    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        answer!(Names, self.call(&MountRequest::Xattrs(ino)))
    }

    fn policy(&self, ino: Ino) -> Result<Policy> {
        answer!(Policy, self.call(&MountRequest::Policy(ino)))
    }

    fn sharing(&self, ino: Ino) -> Result<Sharing> {
        // A file that is cached under its directory's lease has no settings of its own, except that it is sealed.
        let dir = self.metadata_cache.read(|cache, now| cache.sealed_dir_of(now, ino));
        let sharing: Sharing = answer!(Sharing, self.call(&MountRequest::Sharing(dir.unwrap_or(ino))))?;
        Ok(Sharing { seal_on_close: sharing.seal_on_close && dir.is_none(), ..sharing })
    }

    fn prefetch(&self, ino: Ino, what: Prefetch) {
        self.prefetch_with_siblings(ino, what);
    }

    fn is_listing_cached(&self, dir: Ino, after: u64) -> bool {
        self.cached(&MountRequest::List { dir, after, max: 0 }).is_some()
    }

    fn may_buffer_attributes(&self, ino: Ino) -> bool {
        self.space_rule(ino).is_some_and(|rule| rule != SpaceRule::Exact)
            && self.cached(&MountRequest::Xattrs(ino)) == Some(Ok(MountResponse::Names(Vec::new())))
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        self.file_extents(ino, off, len)
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        answer!(Snapshots, self.call(&MountRequest::Snapshots))
    }

    fn open(&self, ino: Ino, access: Access) -> Result<Attr> {
        self.open_file(ino, access)
    }

    fn open_writer(&self, ino: Ino) -> Result<Attr> {
        self.open_file_for_writer(ino)
    }

    fn record_cache_opens(&self, opens: &[(Ino, u32)]) {
        lock(&self.cache_opens).add(opens);
    }

    fn close(&self, ino: Ino, access: Access) {
        self.close_file(ino, access);
    }

    fn lookup_sealed(&self, dir: Ino, name: &[u8]) -> Option<Attr> {
        self.metadata_cache.read(|cache, now| cache.lookup_sealed(now, dir, name))
    }

    fn is_cached_as_sealed(&self, ino: Ino) -> bool {
        self.metadata_cache.read(|cache, now| cache.sealed_dir_of(now, ino).is_some())
    }

    fn prefetch_sealed_dir(&self, dir: Ino) {
        self.fetch_sealed_page(dir);
    }
}

impl fabric::Stripes for Client {
    fn reserve(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        self.reserve_space(ino, bytes, grows)
    }

    fn release(&self, ino: Ino, bytes: u64) {
        self.release_space(ino, bytes);
    }

    fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        if let Ok(stripe) = self.write_direct(policy, data) {
            return Ok(stripe);
        }
        let request = MountRequest::WriteStripe(policy);
        answer!(Stripe, self.exchange(&request, data, &mut Attachments::default(), self.options.timeout))
    }

    fn drop_stripe(&self, stripe: StripeId) {
        // If the request fails, the leader discards the uncommitted stripe after a timeout.
        drop(self.call_once(&MountRequest::DropStripe(stripe)));
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        if self.read_direct(stripe, at as usize, out).is_ok() {
            return Ok(());
        }
        self.read_through_leader((stripe, at), out, self.options.timeout)
    }

    fn read_stripe_ahead(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        self.read_direct(stripe, at as usize, out).or_else(|_| {
            let _one_at_a_time = lock(&self.read_ahead_turn);
            self.read_through_leader((stripe, at), out, Duration::ZERO)
        })
    }
}

impl Client {
    fn read_through_leader(
        &self,
        (stripe, at): (StripeId, u64),
        out: &mut [u8],
        timeout: Duration,
    ) -> Result<()> {
        let len = u32::try_from(out.len()).map_err(|_| Error::new(Kind::Invalid, "read: too long"))?;
        let (request, mut out) = (
            MountRequest::ReadStripe { stripe, at, len },
            Attachments { bytes: out, ..Attachments::default() },
        );
        let read = self.exchange(&request, b"", &mut out, timeout);
        match read.inspect_err(|_| self.metadata_cache.with(|cache, _| cache.invalidate_extents(stripe)))? {
            MountResponse::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}

impl fabric::Locks for Client {
    fn test_lock(&self, ino: Ino, lock: &FileLock) -> Result<Option<FileLock>> {
        answer!(Lock, self.call(&MountRequest::TestLock(ino, *lock)))
    }

    fn set_lock(&self, ino: Ino, wanted: &FileLock, wait: Option<u64>) -> Result<LockOutcome> {
        // For an unlock, update the client's own lock list before contacting the leader. Otherwise a failed
        // request would leave the lock in the list, and the client would restore it after a failover.
        if wanted.kind.is_none() && !lock(&self.locks).release(ino, *wanted) {
            return Ok(LockOutcome::Granted);
        }
        if wanted.kind.is_some() && lock(&self.locks).is_suspended() {
            return Ok(LockOutcome::Waiting);
        }
        self.take_lock(&MountRequest::SetLock(ino, *wanted, wait), ino, wanted)
    }

    fn restore_lock(&self, ino: Ino, held: &FileLock) -> Result<LockOutcome> {
        let (current, _) = self.session()?;
        if lock(&self.leased_session).is_some_and(|leased| leased != current.session) {
            // The lock belongs to a lost session, so the mount must reclaim it later. Suspend it at once.
            // Otherwise a reconnect would register it as a new lock, which would conflict with the reclaim.
            let mut locks = lock(&self.locks);
            locks.record(ino, *held);
            locks.suspend(None);
            return Ok(LockOutcome::Granted);
        }
        self.take_lock(&MountRequest::RestoreLock(ino, *held), ino, held)
    }

    fn locks_held(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        lock(&self.locks).relied_on(ino, owner, flock)
    }

    fn suspend_session(&self) -> Option<SessionId> {
        self.suspend()
    }

    fn reclaim_locks(&self, user_of: fabric::UserOfLock<'_>, lose: fabric::OnLocksLost<'_>) -> Result<()> {
        self.reclaim(user_of, lose)
    }

    fn cancel_lock(&self, request: u64) -> Result<()> {
        self.call(&MountRequest::CancelLock(request)).map(drop)
    }

    fn locks_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        answer!(Count, self.call(&MountRequest::LocksChanged { seen, wait }))
    }
}

impl Client {
    /// Sends a lock request, and records a granted lock so that it can be restored after a failover.
    fn take_lock(&self, request: &MountRequest, ino: Ino, wanted: &FileLock) -> Result<LockOutcome> {
        let leased = *lock(&self.leased_session);
        let restorations = lock(&self.locks).restorations;
        let ask = || answer!(LockOutcome, self.call(request));
        let answer = match ask() {
            // The leader has fenced (ended) this session.
            //
            // - For a lock request, return `Waiting`. The mount then retries the request in the next session.
            // - For an unlock, return success. The client sends the unlock again once it has got its locks
            //   back in the next session.
            Err(e) if e.kind() == Kind::Fenced && matches!(request, MountRequest::SetLock(..)) => {
                return Ok(if wanted.kind.is_some() { LockOutcome::Waiting } else { LockOutcome::Granted });
            }
            answer => answer?,
        };
        if answer == LockOutcome::Granted {
            lock(&self.locks).confirm(ino, wanted);
        }
        if answer == LockOutcome::Granted && wanted.kind.is_some() {
            let mut locks = lock(&self.locks);
            // The session was lost while the response was in flight, so the granted lock is no longer valid.
            if leased.is_some() && (leased != *lock(&self.leased_session) || locks.is_suspended()) {
                return Ok(LockOutcome::Waiting);
            }
            // Ask again if the client has restored its locks on a new leader meanwhile. The grant may come
            // from the previous leader, and the restored locks did not include it.
            if locks.restorations != restorations {
                drop(locks);
                return self.take_lock(request, ino, wanted);
            }
            locks.record(ino, *wanted);
        }
        Ok(answer)
    }
}

impl fabric::Jobs for Client {
    fn job(&self, id: JobId) -> Result<Job> {
        answer!(Job, self.call(&MountRequest::Job(id)))
    }

    fn job_spec(&self, id: JobId) -> Result<Vec<u8>> {
        self.bytes(&MountRequest::JobSpec(id))
    }

    fn job_tasks(&self, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        answer!(JobTasks, self.call(&MountRequest::JobTasks(id, from, max)))
    }

    fn job_why(&self, id: JobId) -> Result<String> {
        String::from_utf8(self.bytes(&MountRequest::JobWhy(id))?)
            .map_err(|_| Error::new(Kind::Io, "job: why: not UTF-8"))
    }

    fn job_of(&self, dir: Ino) -> Result<Option<JobId>> {
        answer!(JobOf, self.call(&MountRequest::JobOf(dir)))
    }

    fn jobs_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        answer!(Count, self.call(&MountRequest::JobsChanged { seen, wait }))
    }
}

impl fabric::SealedCacheAccess for Client {
    fn seal(&self, ino: Ino) -> Option<Seal> {
        lock(&self.open_files).get(&(ino, Access::Read))?.seal
    }

    fn prefetch_sealed(&self, ino: Ino) {
        // Ignore a failure, because prefetching is only a hint. The file is cached anyway when it is opened a
        // second time.
        drop(self.call_once(&MountRequest::PrefetchSealed(ino)));
    }

    fn borrow_cached(&self, ino: Ino) -> Option<File> {
        // The files of a large dataset use the page cache. A node has copies of only a few thousand files.
        if fabric::Files::is_cached_as_sealed(self, ino) {
            return None;
        }
        let term = lock(&self.session).map(|session| session.term)?;
        lock(&self.open_files).entry((ino, Access::Read)).and_modify(|open| open.cache_requested = true);
        // Record the cached copy as in use before requesting it. If a failover happens during the request,
        // the client then reports the copy to the new leader.
        if !lock(&self.loans).begin(ino, term) {
            return None;
        }
        let mut out = Attachments::default();
        let file = match self.exchange(&MountRequest::BorrowCached(ino), b"", &mut out, Duration::ZERO) {
            Ok(MountResponse::CachedFile(true)) => out.file.map(File::from),
            Ok(MountResponse::LocalCache(seal)) => {
                self.sealed_cache.open_complete(seal).inspect(|_| lock(&self.loans).mark_local(seal))
            }
            _ => None,
        };
        if file.is_none() {
            lock(&self.loans).end(ino);
        }
        file
    }

    fn read_cached(&self, ino: Ino, off: u64, out: &mut [u8]) -> bool {
        let asked =
            |open: &mut OpenFileCount| Some((open.seal?, std::mem::replace(&mut open.cache_requested, true)));
        let known = lock(&self.open_files).get_mut(&(ino, Access::Read)).and_then(asked);
        // Do not use the cache for a file in a snapshot. The cached copy belongs to the live file, which can
        // be made writable even while the snapshot's file is open.
        //
        // Comparing the inode numbers detects this case. For a file in a snapshot, `seal.ino` is the live
        // file's inode, so it differs from `ino`.
        let known = known.filter(|(seal, _)| seal.ino == ino && self.sealed_cache.is_enabled());
        let Some((seal, asked)) = known else { return false };
        if !asked && !fabric::Files::is_cached_as_sealed(self, ino) {
            // Tell the leader that this machine reads the file. To do so, request a cached copy and ignore
            // the response. Only mounts without FUSE passthrough need this step, because the others have
            // already sent the request.
            drop(self.call_once(&MountRequest::BorrowCached(ino)));
        }
        let read = self.sealed_cache.read(seal, off, out);
        // Discard the data unless the file is still open and still has the same sealed (immutable) version.
        // Two things may have happened during the read:
        //
        // - The file was closed.
        // - The client started a new session, and learned that the file is no longer sealed.
        let is_same = self.seal(ino) == Some(seal);
        if !is_same {
            self.sealed_cache.close(seal);
        }
        read && is_same
    }

    fn return_cached(&self, ino: Ino) {
        let is_from_server = lock(&self.loans).end(ino);
        if is_from_server {
            // Ignore a failure. If the server has gone, the client tells the next server only about the
            // copies that are still in use.
            drop(self.call_once(&MountRequest::ReturnCached(ino)));
        }
    }
}
